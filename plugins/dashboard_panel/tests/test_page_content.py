"""Tests of what the pages say, without a browser, about the simulated job of synthetic.py."""

import asyncio
import functools
import math
import pickle
import re
from types import SimpleNamespace

import numpy as np
import panel as pn
import pytest

from orch_core.curves.reader import Curve
from orch_dashboard_panel import page_data
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.pages import Card, JobView, Line, Missing, app, explore, logs, resources
from orch_dashboard_panel.pages.content import (
    confirmations,
    curves,
    header,
    job_summary,
    key_figures,
    lines,
    lists,
    logged_grid,
    markers,
    membership,
    processes,
    reach,
    steps,
    timelines,
    training,
)
from orch_dashboard_panel.pages.content.history import incident_of
from orch_dashboard_panel.pages.content.job_view import Loading
from orch_dashboard_panel.worker_output import Excerpt
from synthetic import SyntheticJob, folder_of

NOW_S = 1_700_000_000.0
TAG = "<img src=x>"

pytestmark = pytest.mark.filterwarnings("ignore:The inplace keyword")  # of pandas, about Bokeh's code


def results_of(board):
    """Return a function that responds to requests as the dashboard's socket does."""
    pickled = functools.cache(lambda request: pickle.dumps(asyncio.run(page_data.result(board, *request))))
    return lambda request: {} if request == ("curves",) else pickle.loads(pickled(request))


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    job = SyntheticJob(folder_of(tmp_path_factory.mktemp("job"), NOW_S))
    board = DashboardState(job, clock=lambda: NOW_S)
    job.begin(board.store, until_s=NOW_S)
    yield results_of(board)
    board.history.close()


@pytest.fixture
def view(results):
    """Return a factory of views in which some results, by kind or by argument, and fields of the status differ."""

    def make(replaced=(), period_s=300.0, **status):
        def result(request):
            for key in {*request[:2]} & {*replaced}:
                if replaced[key] is Loading:
                    raise Loading
                return replaced[key]
            return results(request) | status if request == ("status",) else results(request)

        return JobView(result, period_s)

    return make


def series(ago_s, values, **labels):
    return labels, NOW_S - np.array(ago_s, float), np.full(len(ago_s), values, float)


def text(markup):
    return re.sub("<[^>]*>", "", markup)


def shown(viewer, job):
    viewer.invalidate()
    viewer.refresh(job, 0, {})
    return "".join(pane.object for pane in viewer.__panel__().select(pn.pane.HTML) if pane.visible)


def all_pages():
    return [
        app.Overview(),
        app.OverviewDetails(),
        app.Cluster(),
        app.Incidents(),
        app.Traces(),
        app.Resources(),
        app.Alerts(None),
        app.Explore(None),
    ]


def test_an_accuracy_that_levels_off_keeps_its_line(view):
    values = np.minimum(np.arange(200) / 20, 0.9)
    job = view({"orch.train.evaluated": [series(range(200, 0, -1), values, orch_name="accuracy")]})
    [line] = curves.evaluated(job).lines
    assert np.isfinite(line.y).all()
    assert (line.x[0] / 1000, line.x[-1] / 1000, line.y[-1]) == (NOW_S - 200, NOW_S - 1, 0.9)


def test_sparse_old_points_keep_their_line_however_many_new_ones_follow(view):
    _, x, y = series([*range(290, 100, -10), *np.arange(100, 0, -0.25)], 1.0)
    assert lines.over_time(view(), [Line("", x, y)]).lines[0].y.tolist() == y.tolist()


def test_an_outage_breaks_a_line_and_a_single_value_is_a_dot(view):
    chart = lines.over_time(view(), [Line("", *series([100, 99, 98, 1], 1.0)[1:], "red")])
    np.testing.assert_array_equal(chart.lines[0].y, [1, 1, 1, np.nan, np.nan, 1])
    assert chart.dots() == [(NOW_S - 1, 1.0, "red")]


def test_a_death_causes_no_peak_of_the_throughput(view):
    dead = series(range(40, 20, -1), 10 * np.arange(1, 21))
    survivor = series(range(40, 0, -1), np.cumsum([10] * 20 + [20] * 20))
    assert {*training.samples_per_s(view({"orch.train.samples": [dead, survivor]})).y} == {20}


@pytest.mark.parametrize(("page", "late"), [(app.Incidents, "details"), (app.Traces, "traces"), (app.Traces, "trace")])
def test_a_trace_that_is_loading_is_not_reported_as_missing(view, page, late):
    markup = shown(page(), view({late: Loading}))
    assert "Loading…" in markup
    assert "missing" not in markup and "stored" not in markup


def test_every_logged_value_has_a_chart_by_time(view):
    curve = Curve(step=np.array([7, 8]), time=NOW_S - np.array([3.0, 2.0]), value=np.array([0.3, 0.2]))
    job = view({"curves": {"lr": curve}, "orch.train.logged": [series([2, 1], [0.2, 0.1], orch_name="lr")]})
    assert training.logged_names(job) == ["lr", "loss", "eval/accuracy", "eval/loss"]
    assert training.logged(job, "lr").lines[0].y.tolist() == [0.3, 0.2, 0.1]


def test_a_partition_is_seen_while_it_lasts_and_when_it_is_healed(view):
    assert re.search(r"healedw1 and w3[\d:]{8}9 s[^:]*cannot reach each other", text(reach.connectivity(view()).body))
    one_way = {
        "leader": "c1", "nodes": ["c1", "w0.1", "w1.1"], "unknown": [],
        "cut": [{"hearer": "w0.1", "heard": "w1.1", "why": "it says so"}],
        "partitions": [{"ends": ["w0", "w1"], "text": "", "since_s": NOW_S - 2, "healed_s": None}],
    }  # fmt: skip
    body, note = reach.connectivity(job := view({"reach": one_way}))
    assert re.findall('<td class="cut" title="(.*?)"', body) == ["w0.1 receives nothing from w1.1: it says so"]
    assert (body.count('<td class="ok"'), note) == (5, "1 direction broken")
    assert "ongoingw0 and w1" in text(body)
    assert "w0 and w1: cut off for 2 s" in membership.lanes(job).label


def test_labels_of_markers_overlap_neither_each_other_nor_the_edge():
    flags = [markers.Marker(at_s, "w3.2 died", rank=rank) for rank, at_s in enumerate((0, 1, 50, 99, 99.5))]
    places = [*markers.placed(flags, 0, 100, 500).values()]
    assert places == [(0, "left"), (1, "left"), (0, "left"), (0, "right"), (1, "right")]
    assert 8 <= len(markers.placed([markers.Marker(at_s, "a worker died") for at_s in range(60)], 0, 60, 300)) <= 16


def test_accelerators_have_charts_once_one_is_reported(view):
    assert resources.gpu(view()) is None
    values = {resources.BUSY: 0.5, resources.USED: 2**30, resources.LIMIT: 2**31}
    job = view({name: [series([2, 1], x, hw_id="0", hw_name="GPU", host_name="a")] for name, x in values.items()})
    assert "GPU 0a50.0%1 GiB of 2 GiB" in text(resources.devices(job))
    assert [resources.gpu(job, name).lines[0].y[-1] for name in values] == [*values.values()]


def test_a_coordinator_that_was_killed_and_started_again_leaves_a_gap_in_its_lane(view):
    job = view({"orch.raft.term": [series([9, 6, 4, 1], 3, orch_process="c7")]})
    death = {"kind": "coordinator-lost", "at": NOW_S - 5, "coordinators": ["c7"], "workers": []}
    job.history["incidents"] = [job.history["incidents"][0] | death]
    assert [label for label in membership.lanes(job).label if "c7: away" in label] == ["c7: away for 1 s"]


def test_the_only_coordinator_is_away_while_the_job_has_no_leader(view):
    job = view({"orch.raft.term": [series([12, 9, 6], 3, orch_process="c7")]})
    outage = {"kind": "no-leader", "cause": "unreachable", "at": NOW_S - 5, "coordinators": [], "workers": []}
    job.history["incidents"] = [job.history["incidents"][0] | outage]
    assert [label for label in membership.lanes(job).label if "c7: away" in label] == ["c7: away for 5 s"]


def test_a_member_that_sends_no_metrics_is_not_away(view):
    views = [
        {"at_s": NOW_S - ago, "attributes": {"orch.workers": ids}} for ago, ids in ((20, "w7.1"), (60, "w7.1,w8.1"))
    ]
    labels = membership.lanes(view({"orch.view": views}, view=None)).label
    assert [label for label in labels if re.match("w.: away", label)] == ["w8: away for 20 s"]


def test_a_job_of_many_workers_shows_the_slowest_and_the_extremes(view):
    many = [Line(f"w{index}", *series([2, 1], index)[1:]) for index in range(64)]
    rows, note = steps.slowest(view(), [f"a{index}" for index in range(63)] + ["w2"])
    assert (len(rows), rows[-1], note) == (24, "w2", "the 24 slowest of 64 workers")
    found = [(line.label, line.y[0]) for line in lines.extremes(many)]
    assert found == [("lowest of 64 (w0)", 0), ("median", 32), ("highest (w63)", 63)]


def test_a_job_that_stands_still_is_not_drawn_as_training(view):
    stalled = {"state": "stalled", "idle_s": 42, "text": "training stands still"}
    job = view(progress=stalled, problems=[{"text": f"no leader on {TAG}", "remedy": "orch stop"}], stale=True)
    assert header.verdict(job) == ("Stalled", "bad")
    assert 'on &lt;img src=x&gt;</b><span class="remedy">orch stop' in header.problems(job)
    for words in ("no step for 42 s", "throughput0/s", "workers?/4"):
        assert words in text(key_figures.figures(job))
    assert "w0.1: paused for 42 s" in membership.lanes(job).label


@pytest.mark.parametrize("how", ["stopped", "left", "killed"])
def test_a_workers_command_is_not_offered_to_continue_the_job(view, how):
    end = {"how": how, "at": NOW_S, "part": "agent", "command": "orch worker", "checkpoint": {"step": 3}}
    card = job_summary.ending(view(status="stopped", end=end))
    assert "To take part again" in card
    assert "To continue" not in card


def test_the_header_says_that_the_job_was_started_again(view):
    job = view(status="stopped", has_new_run=True)
    assert header.verdict(job) == ("Earlier run", "warn")
    assert "The job was started again" in header.problems(job)


def test_outdated_data_is_shown_with_its_age(view):
    job = view(progress={"state": "unknown", "text": "no worker reports"}, stale=True, age_s=40)
    assert header.verdict(job)[0] == "Progress unknown"
    assert "as of 40 s ago" in key_figures.figures(job)
    assert "w0.1: no report for 40 s" in membership.lanes(job).label
    assert "status is 30 s old" in header.problems(view(received_s=NOW_S - 30))


def test_without_data_every_card_says_what_is_missing(tmp_path):
    board = DashboardState(Job(folder_of(tmp_path)))
    job = JobView(results_of(board), math.inf)
    assert header.verdict(job)[0] == "Waiting for the job"
    for page in all_pages():
        assert "This card has failed" not in shown(page, job)
        assert not page.__panel__().select(pn.pane.Bokeh)
        for card in page.__panel__().select(lambda one: "card" in one.css_classes and "hidden" not in one.css_classes):
            assert re.search(
                '<p class="none.*?">[A-Z]|<table>', "".join(one.object for one in card.select(pn.pane.HTML))
            )
    board.history.close()


def test_texts_of_the_job_stay_text_on_every_page(results):
    texts = {"job", "text", "reason", "outcome", "remedy", "host", "host_name", "orch_name", "doing", "query", "title"}

    def tagged(value):
        if isinstance(value, dict):
            return {key: TAG if key in texts else tagged(one) for key, one in value.items()}
        return type(value)(map(tagged, value)) if isinstance(value, list | tuple) else value

    job = JobView(lambda request: tagged(results(request)), 300.0)
    for markup in (header.facts(job), *(shown(page, job) for page in all_pages()[:-1])):
        assert "&lt;img" in markup
        assert "<img" not in markup and "This card has failed" not in markup


def test_a_card_shows_text_objects_and_errors_in_turn(view):
    contents = iter((lambda: TAG, lambda: int(TAG), lambda: {"a": 1}, lambda: {"a": 2}))
    card = Card("Mine", lambda _: next(contents)())
    assert "&lt;img" in shown(card, view())
    assert re.search("ValueError.*&lt;img", shown(card, view()))
    for number in (1, 2):
        assert "failed" not in shown(card, view())
        assert card.__panel__()[1].object == {"a": number}


def test_a_death_belongs_to_its_own_incident_although_another_begins_with_it():
    known = [{"run": 1, "at": at, "workers": [who]} for at, who in ((5, "w0.1"), (5, "w3.1"), (5, "w1.1"), (9, "w3.1"))]
    job = SimpleNamespace(history={"incidents": known, "runs": [{"number": 1, "started_at": 0}]})
    assert incident_of(job, {"name": "orch.died", "at_s": 5, "attributes": {"orch.worker": "w3.1"}}) is known[1]


def recorded(*values):
    """Return a curve that was recorded an hour ago."""
    return Curve(np.arange(len(values)), NOW_S - 3600 + np.arange(len(values)), np.array(values, float))


def test_the_loss_chart_has_the_whole_job_by_step_whatever_the_period(view):
    job = view({"curves": {"train_loss": recorded(3, 2, 1), "eval/loss": recorded(4), "eval/f1": recorded(0.5)}}, 60.0)
    trained, evaluated = curves.loss(job).lines
    assert (curves.loss(job).axis, trained.x.tolist(), trained.y.tolist()) == ("step", [0, 1, 2], [3, 2, 1])
    assert (evaluated.label, [line.label for line in curves.evaluated(job).lines]) == ("eval/loss", ["eval/f1"])
    deaths = {one["step"] for one in job.history["incidents"] if one["kind"] == "worker-lost"}
    assert deaths and deaths <= {mark.x for mark in trained.marks if mark.kind == "incident"}


def test_explore_finds_logged_values_by_name_and_suggests_similar_names(view):
    job = view({"curves": {"lr": recorded(0.3, 0.2), "eval/f1": recorded(0.5)}}, 7200.0)
    assert [explore.result(job, name).lines[0].y.tolist() for name in ("lr", "f1")] == [[0.3, 0.2], [0.5]]
    assert {"lr", '{"eval/f1"}'} <= {*explore.catalogue(job)["in queries"]}
    with pytest.raises(Missing, match="Similar names: orch_raft_term"):
        explore.result(job, "term")


def test_confirmations_describe_the_main_worker_refusals_and_restarts(view):
    removal = confirmations.for_removal(view())
    assert "highest number instead" in removal["w0.1"] and "instead" not in removal[""]
    assert "will refuse" in confirmations.for_removal(view(min_workers=4))[""]
    assert "will refuse" in confirmations.for_replacement(view(workers=view().status["workers"][:1]))[""]
    assert "All workers restart" in confirmations.for_scaling(view(mode="torchrun"))[""]
    assert "not be bit-identical" in confirmations.for_scaling(view({"spec": {"fixed_shards": False}}))[""]


def test_output_stays_text_and_is_only_for_the_owner(view):
    job = view({"logs": [Excerpt("w0.1", [f"secret {TAG}"], is_complete=True)]})
    assert "secret <mark>&lt;img</mark> src=x&gt;" in logs.output(job, "<IMG").body
    assert "secret &lt;img" in shown(logs.Logs(is_owner=True), job)
    assert "secret" not in shown(logs.Logs(is_owner=False), job)


def test_agents_on_one_machine_give_one_evenly_spaced_line():
    first = lines.Line("", np.array([0.0, 5, 10]), np.ones(3))
    second = lines.Line("", np.array([0.5, 5.5, 15.5, 20.5]), np.ones(4))
    [line] = lines.merged([first, second], lambda _: "host")
    assert line.x.tolist() == [0, 5, 10, 15.5, 20.5]


@pytest.mark.parametrize(("missing", "cell"), [(0, "0"), (5, "5 missing")])
def test_the_card_of_tables_shows_each_servers_share_and_explains_missing_copies(view, missing, cell):
    blocks = {"blocks": 32, "rows": 110_000, "missing_copies": missing, "bytes_sent": 2048, "bytes_received": 3072}
    server = {"id": "s0.1", "host": "node1", "state": "member", "owned_bytes": 14 << 20, "blocks": blocks}
    body, note = processes.holders(view(workers=[server]))
    cells = [text(found) for found in re.findall("<td.*?</td>", body)]
    assert cells == ["s0.1", "node1", "110,000", "14 MiB", "2 KiB", "3 KiB", cell]
    assert ("--bad" in body) == ("loses the steps" in note) == bool(missing)


def test_a_job_without_tables_has_no_card_for_them(view):
    assert processes.holders(view()) is None


def phases(*rows):
    """Return the phases of three steps, given (worker, passes, seconds per pass) for each worker."""
    names = ["forward", "backward", "wait", *(worker for worker, *_ in rows)]
    columns = []
    for step in range(3):
        for worker, passes, pass_s in rows:
            edges = NOW_S - 3 + step + np.arange(2 * passes + 1) * pass_s / 2
            code = names.index(worker)
            columns += [(edges[at], edges[at + 1], step, code, at % 2) for at in range(2 * passes)]
            columns.append((edges[-1], NOW_S - 2 + step, step, code, 2))
    return np.array(columns).T, dict(enumerate(names))


def test_a_worker_with_two_shards_is_no_straggler_and_a_server_is_not_compared(view):
    chart = timelines.heatmap(
        view({"phases": phases(("w0.1", 2, 0.1), ("w1.1", 1, 0.1), ("w2.1", 1, 0.3), ("s0.1", 0, 0))})
    )
    assert chart.rows == ["w0", "w1", "w2"]
    assert [label.split(", ")[-1] for label in chart.label] == [
        f"{x} times the median" for x in ("1.00", "1.00", "3.00")
    ]


def test_a_worker_has_one_colour_in_all_charts_whichever_others_are_shown(view):
    def colors(*labels):
        return [line.color for line in lines.over_time(view(), [Line(x, *series([2, 1], 1)[1:]) for x in labels]).lines]

    everybody = colors("agent", "c0", "s0", "w0", "w1", "w2")
    assert len(set(everybody)) == 6
    assert colors("w2", "worker w1.3") == [everybody[5], everybody[4]]
    assert len(set(colors("worker w0.1, phase data", "worker w0.1, phase sync"))) == 2


def test_advice_is_a_sentence_in_which_only_commands_are_code(view):
    fields = {"id": "a:b", "kind": "a", "severity": "info", "title": "Slow", "evidence": "w1 waits", "gain": "5%"}
    markup = lists.insights(view({"insights": [fields | {"action": "replace it with `orch drain <w1>`"}]}))
    assert "<p>w1 waits.</p>" in markup
    assert "Replace it with <code>orch drain &lt;w1&gt;</code>." in markup
    assert "Possible gain: 5%." in text(markup)


@pytest.mark.parametrize(("dismissed", "reason"), [(0, "Measuring"), (1, "have been dismissed")])
def test_insights_are_called_dismissed_only_if_the_viewer_has_dismissed_them(view, dismissed, reason):
    assert reason in lists.attention(view({"insights": [], "dismissed": dismissed}))


def test_the_overview_draws_no_logged_value_twice(view):
    drawn = {"loss": recorded(3, 2), "eval/loss": recorded(4), "eval/f1": recorded(0.5)}
    assert logged_grid.all_logged(view({"curves": drawn})) is None
    assert re.findall(
        'route="explore/(\\w+)', logged_grid.all_logged(view({"curves": drawn | {"lr": recorded(1)}}))
    ) == ["lr"]
