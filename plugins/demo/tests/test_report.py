"""The report is one page that needs nothing else, and JSON with every number."""

import json
from html.parser import HTMLParser
from pathlib import Path
from xml.etree import ElementTree

import pytest

from orch_demo import report
from orch_demo.charts import Bar, Bars, Chart, Lanes, Lines, Mark, Scale, Series, Span
from orch_demo.claims import Claim
from orch_demo.scenario_context import Scenario, Stage

SCENARIO = Scenario("mine", "A <demo>", "It does & shows things.", 5, lambda stage: None)
CHARTS: list[Chart] = [
    Lines("Speed", "as it was", [Series("a & b", [(1.0, 2.0), (3.0, 5.0)]), Series("c", [(1.0, 1.0)], dots=True)]),
    Bars("Parts", "of it", ["wait", "work"], [Bar("one", [1.0, 2.0]), Bar("two", [0.0, 4.0])], "ms"),
    Lanes("Lives", "of workers", [("w0", [Span(0, 4, "w0.1"), Span(5, 9, "w0.2", 1)])], [Mark(4, "<killed>")]),
]


class Page(HTMLParser):
    """What it would load, and what it says."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.loads: list[str | None] = []
        self.said = ""
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.loads += [value for name, value in attrs if name in ("src", "href", "xlink:href", "data")]

    def handle_data(self, data: str) -> None:
        self.said += data


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    made = Stage(tmp_path, charts=CHARTS)
    made.say("It <begins>.")
    made.claim(Claim.at_most("it is fast & good", 0.5, 1.0, "s"))
    made.figures["pause_s"] = 0.5
    return made


def test_the_page_loads_nothing_and_says_everything(stage: Stage):
    text = report.write(SCENARIO, stage).read_text()
    page = Page(text)
    assert page.loads == []
    assert "url(" not in text and "@import" not in text and "<script" not in text
    for words in ("A <demo>", "It does & shows things.", "It <begins>.", "it is fast & good", "500 ms", "<killed>"):
        assert words in page.said
    assert "the claim holds" in page.said


def test_a_failed_claim_is_shown_as_failed(stage: Stage):
    stage.claim(Claim.broken("it ends"))
    page = Page(report.write(SCENARIO, stage).read_text())
    assert "1 of 2 claims failed" in page.said
    assert not json.loads((stage.folder / "report.json").read_text())["passed"]


def test_the_json_has_the_numbers_of_claims_figures_and_charts(stage: Stage):
    report.write(SCENARIO, stage)
    found = json.loads((stage.folder / "report.json").read_text())
    assert found["passed"]
    assert found["claims"][0]["measured"] == 0.5
    assert found["figures"] == {"pause_s": 0.5}
    assert found["charts"][0]["series"][0]["points"] == [[1.0, 2.0], [3.0, 5.0]]
    assert found["charts"][1]["bars"][1] == {"name": "two", "parts": [0.0, 4.0]}


@pytest.mark.parametrize("chart", CHARTS, ids=lambda chart: type(chart).__name__)
def test_a_chart_stays_within_its_frame(chart: Chart):
    svg = ElementTree.fromstring(chart.svg().partition("</svg>")[0] + "</svg>")
    _, _, wide, high = map(float, svg.attrib["viewBox"].split())
    for one in svg.iter():
        x, y = float(one.get("x", 0)), float(one.get("y", 0))
        assert 0 <= x <= x + float(one.get("width", 0)) <= wide
        assert 0 <= y <= y + float(one.get("height", 0)) <= high


@pytest.mark.parametrize("chart", [Lines("", "", [Series("", [])]), Bars("", "", [], [], ""), Lanes("", "", [])])
def test_a_chart_of_nothing_is_empty_and_no_error(chart: Chart):
    assert chart.svg().startswith("<svg")


def test_ticks_are_round_and_on_the_scale():
    assert list(Scale(9.7, 30.4, 0, 100, exact=True).ticks()) == pytest.approx([10, 15, 20, 25, 30])
    assert list(Scale(0, 0.93, 0, 100).ticks()) == pytest.approx([0, 0.2, 0.4, 0.6, 0.8, 1.0])
