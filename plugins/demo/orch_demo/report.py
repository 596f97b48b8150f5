"""Writer of a demo's self-contained `report.html`, and of `report.json`, which holds all of its numbers."""

import json
import os
import platform
import textwrap
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from html import escape
from importlib.metadata import version
from pathlib import Path
from string import Template
from typing import Any

from orch_core import __version__
from orch_core.filesystem import write_atomically
from orch_demo.charts import section, style
from orch_demo.claims import Claim
from orch_demo.scenario_context import Scenario, Stage, width

PAGE = Path(__file__).with_name("page.html")


def verdict(claims: Sequence[Claim]) -> str:
    holding = sum(claim.holds for claim in claims)
    if holding == len(claims):
        return f"all {holding} claims hold" if holding > 1 else "the claim holds"
    return f"{len(claims) - holding} of {len(claims)} claims failed"


def table(claims: Sequence[Claim]) -> str:
    """Format the claims as a table for the terminal."""
    rows = [("", "claim", "measured", "expected")]
    rows += [("holds" if claim.holds else "FAILED", claim.text, claim.found, claim.expected) for claim in claims]
    wide = [max(len(row[column]) for row in rows) for column in range(4)]
    wide[1] = min(wide[1], max(24, width() - wide[0] - wide[2] - wide[3] - 6))
    lines = []
    for row in rows:
        first, *more = textwrap.wrap(row[1], wide[1])
        lines.append(f"{row[0]:{wide[0]}}  {first:{wide[1]}}  {row[2]:{wide[2]}}  {row[3]}".rstrip())
        lines += [f"{'':{wide[0]}}  {part}" for part in more]
    return "\n".join(lines) + "\n"


def wrapped(text: str) -> str:
    return textwrap.fill(text, width())


def machine() -> dict[str, Any]:
    return {
        "cores": len(os.sched_getaffinity(0)),
        "load": os.getloadavg()[0],
        "system": f"{platform.system()} {platform.machine()}",
        "python": platform.python_version(),
        "torch": version("torch"),
        "orch": __version__,
    }


def as_json(scenario: Scenario, stage: Stage, where: Mapping[str, Any], wall: float) -> dict[str, Any]:
    """Return the contents of `report.json`. `where` describes the machine, and `wall` is the Unix time of the end."""
    return {
        "version": 1,
        "demo": scenario.name,
        "passed": all(claim.holds for claim in stage.claims),
        "ended_at": wall,
        "machine": dict(where),
        "claims": [asdict(claim) for claim in stage.claims],
        "figures": stage.figures,
        "charts": [{"kind": type(chart).__name__.lower(), **asdict(chart)} for chart in stage.charts],
        "story": [{"at_s": at_s, "text": text} for at_s, text in stage.story],
    }


def as_html(scenario: Scenario, stage: Stage, where: Mapping[str, Any]) -> str:
    fine = all(claim.holds for claim in stage.claims)
    words = f"{where['cores']} cores, load {where['load']:.1f}; orch {where['orch']}, PyTorch {where['torch']}."
    return Template(PAGE.read_text(encoding="utf-8")).substitute(
        style=style(),
        name=escape(scenario.name),
        about=escape(scenario.about),
        plan=escape(scenario.plan),
        verdict=verdict(stage.claims),
        verdict_class="" if fine else "failed",
        claims="\n".join(map(_row, stage.claims)),
        charts="\n".join(map(section, stage.charts)),
        story="\n".join(f"<li><time>{at_s:.1f} s</time><span>{escape(text)}</span></li>" for at_s, text in stage.story),
        machine=escape(words),
    )


def write(scenario: Scenario, stage: Stage) -> Path:
    """Write both report files and return the path of the HTML page. May raise OSError."""
    where = machine()
    text = json.dumps(as_json(scenario, stage, where, time.time()), indent=1, allow_nan=False)
    write_atomically(stage.folder / "report.json", text.encode())
    page = stage.folder / "report.html"
    write_atomically(page, as_html(scenario, stage, where).encode())
    return page


def _row(claim: Claim) -> str:
    word, kind = ("holds", "holds") if claim.holds else ("failed", "fails")
    cells = (escape(text) for text in (claim.text, claim.found, claim.expected))
    return f'<tr><td class="{kind}">{word}</td>{"".join(f"<td>{cell}</td>" for cell in cells)}</tr>'
