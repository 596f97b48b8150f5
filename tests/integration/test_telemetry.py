"""A real job tells a receiver what it does: one recovery is one trace, a step is one, and the bits stay the same."""

import json
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from orch_core import telemetry
from orch_testing.live import LiveJob, plain_weights
from tests.support.otlp_receiver import Receiver, Span

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"
ALL = {"w0.1", "w1.1", "w2.1"}
PHASES = {"data", "forward", "backward", "sync", "optimizer"}
NEAR_NS = 50_000_000

pytestmark = pytest.mark.live


def by_trace(spans: list[Span]) -> dict[str, list[Span]]:
    found = defaultdict(list)
    for span in spans:
        found[span.trace].append(span)
    return found


def senders(spans: list[Span], name: str) -> set[str]:
    return {span.resource["orch.process"] for span in spans if span.name == name}


def of_step(spans: list[Span], step: int) -> list[Span]:
    """Without the recoveries that happened in it."""
    return [span for span in spans if span.attributes.get("orch.step") == step and "orch.view" not in span.attributes]


def whole_step(spans: list[Span]) -> int | None:
    """One that has come from everybody."""
    return next((step for step in range(15) if senders(of_step(spans, step), "step") == ALL), None)


def is_in_step_5(status: dict[str, Any], worker: str) -> bool:
    return any(row["id"] == worker and row["doing"].endswith("of step 5") for row in status["workers"])


def newest_view(receiver: Receiver, worker: str) -> float:
    told = [p.value for p in receiver.points if (p.resource["orch.process"], p.name) == (worker, "orch.view.number")]
    return told[-1] if told else 0


def assert_seen_to_its_end(spans: list[Span], dead: str, died_ns: int) -> None:
    """Its bars have no hole before its death, and the last one, which it was in, reaches to that."""
    mine = [span for span in spans if span.resource.get("orch.worker") == dead]
    assert len({tuple(sorted(span.resource.items())) for span in mine}) == 1  # whoever has sent them
    cut_off = [span for span in mine if span.attributes.get("orch.cut_off")]
    assert len(cut_off) == 2
    [whole] = [span for span in cut_off if span.name == "step"]
    [last] = [span for span in cut_off if span is not whole]
    assert last.name in PHASES
    assert last.parent == whole.id
    assert whole.end_ns == last.end_ns == max(span.end_ns for span in mine)
    assert abs(whole.end_ns - died_ns) <= NEAR_NS
    steps = {span.attributes["orch.step"]: span for span in mine if span.name == "step"}
    assert sorted(steps) == list(range(len(steps)))
    for step in steps.values():
        phases = sorted((span for span in mine if span.parent == step.id), key=lambda span: span.start_ns)
        edges = [step.start_ns, *(at for span in phases for at in (span.start_ns, span.end_ns)), step.end_ns]
        assert all(0 <= begin - end <= NEAR_NS for end, begin in zip(edges[::2], edges[1::2], strict=True)), step


def assert_one_tree(spans: list[Span]) -> Span:
    """Exactly one root, and every other span hangs on one that is there; the root."""
    ids = {span.id for span in spans}
    assert len(ids) == len(spans)
    [root] = [span for span in spans if not span.parent]
    assert {span.parent for span in spans} - {""} <= ids
    return root


def assert_last_checkpoint_is_one_trace(receiver: Receiver) -> None:
    """The end of training writes it. All members write a part, and one completes it."""
    newest = [span for span in receiver.spans if span.name == "checkpoint"][-1]
    spans = by_trace(receiver.spans)[newest.trace]
    root = assert_one_tree(spans)
    assert (root.name, root.attributes["orch.step"]) == ("checkpoint", 15)
    members = senders(spans, "checkpoint")
    assert len(members) >= 2
    assert senders(spans, "write") == members
    sizes = [point.value for point in receiver.points if point.name == "orch.checkpoint.size"]
    assert sizes[-1] == root.attributes["orch.bytes"] > 0
    assert not [point for point in receiver.points if point.name == "orch.checkpoint.failures"]
    ages = [point for point in receiver.points if point.name == "orch.checkpoint.age"]
    assert {point.resource["orch.role"] for point in ages} == {"coordinator"}


@pytest.mark.clock
@pytest.mark.proves("telemetry_otlp")
def test_an_otlp_receiver_gets_all_telemetry_of_a_job_with_one_trace_per_recovery(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    with Receiver() as receiver:
        env = {**receiver.environment("grpc"), "GATE": str(gate), "PAUSE": "0.02", "CRAWL_AT": "5"}
        with LiveJob(tmp_path / "job", SMALL, workers=3, options=["--telemetry", "otlp"], env=env) as job:
            job.wait("a step of all at the receiver", lambda _: whole_step(receiver.spans) is not None)
            dead = "w2.1"
            job.wait(f"a pass of {dead}, which takes a second now", lambda status: is_in_step_5(status, dead))
            job.kill_worker(dead)
            died_ns = time.time_ns()
            job.wait_out(dead)
            job.wait("the next view at the receiver", lambda _: newest_view(receiver, "w0.1") > 1)  # sent now and then
            gate.touch()
            ended = job.finish()
            log = (job.home / "live" / "agent.log").read_text()
            job_file = json.loads((job.home / "live" / "job.json").read_text())
    assert ended.code == 0, ended.output[-3000:]
    assert not ended.leftovers
    assert ended.summary is not None
    assert ended.summary["weights_sha256"] == plain_weights(SMALL, EPOCHS="3")
    assert "event=cold-start" not in log
    assert "event=telemetry" not in log

    logged = [point.attributes["orch.name"] for point in receiver.points if point.name == "orch.train.logged"]
    assert set(logged) == {"samples"}, "the loss has a metric of its own"

    view = ended.summary["recoveries"][0]["view"]
    trace = telemetry.trace_of(telemetry.RECOVERY, "live", job_file["started_at"], view)
    recovery = by_trace(receiver.spans)[trace.id.to_bytes(16).hex()]
    root = assert_one_tree(recovery)
    assert (root.name, root.id) == ("recovery", trace.root.to_bytes(8).hex())
    survivors = ALL - {dead}
    for name in ("recovery", "detect", "agree", "reform", "redo"):
        assert senders(recovery, name) == survivors, name
    assert senders(recovery, "death") == {"agent"}
    assert [s.attributes["orch.worker"] for s in recovery if s.name == "death"] == [dead]
    [leader] = senders(recovery, "view")
    assert leader in {"c0", "c1", "c2"}

    assert_seen_to_its_end(receiver.spans, dead, died_ns)

    number = whole_step(receiver.spans)
    assert number is not None
    trace = telemetry.trace_of(telemetry.STEP, "live", job_file["started_at"], number)
    step = by_trace(receiver.spans)[trace.id.to_bytes(16).hex()]
    root = assert_one_tree(step)
    assert (root.name, root.id) == ("step", trace.root.to_bytes(8).hex())
    assert senders(step, "step") == ALL
    assert len(step) == len(of_step(receiver.spans, number))
    for worker in ALL:
        mine = [span for span in step if span.resource["orch.process"] == worker]
        [whole] = [span for span in mine if span.name == "step"]
        phases = [span for span in mine if span is not whole]
        assert {span.name for span in phases} - {"wait"} == PHASES
        assert all(whole.start_ns <= span.start_ns <= span.end_ns <= whole.end_ns for span in phases)
        assert {span.parent for span in phases} == {whole.id}

    assert_last_checkpoint_is_one_trace(receiver)

    newest = {(p.resource["orch.process"], p.name): p for p in receiver.points if not p.attributes}
    assert newest["w0.1", "orch.step.number"].value == 15
    assert newest["w0.1", "orch.step.duration"].value == 15
    assert newest["w0.1", "orch.recovery.duration"].value == 1
    assert newest["w0.1", "orch.view.number"].value >= view
    assert newest[leader, "orch.raft.commit.duration"].value > 3
    assert min(newest[replica, "orch.raft.commit.index"].value for replica in ("c0", "c1", "c2")) > 3
    assert {p.resource["orch.process"] for p in receiver.points if p.name.startswith("system.")} == {"agent"}
    assert {p.value for p in receiver.points if p.name == "orch.telemetry.dropped"} == {0}

    written = [json.loads(line) for line in (job.home / "live" / "events.jsonl").read_text().splitlines()]
    assert [(e.name, e.text) for e in receiver.events] == [(f"orch.{e['kind']}", e["text"]) for e in written]
    assert [e.attributes["orch.event.number"] for e in receiver.events] == list(range(len(written)))
    assert {"orch.died", "orch.view", "orch.finished"} <= {event.name for event in receiver.events}


def test_a_hanging_telemetry_receiver_blocks_neither_training_nor_exit(tmp_path: Path) -> None:
    with Receiver(answers=False) as receiver:
        env = receiver.environment("http/protobuf")
        with LiveJob(tmp_path, SMALL, workers=2, options=["--telemetry", "otlp"], env=env) as job:
            ended = job.finish()
            log = (job.home / "live" / "agent.log").read_text()
    assert receiver.requests > 0
    assert ended.code == 0, ended.output[-3000:]
    assert not ended.leftovers
    assert ended.summary is not None
    assert ended.summary["restarts"] == 0
    assert log.count("event=telemetry-unreachable") <= 1


def test_an_unknown_telemetry_plugin_is_refused_with_the_installed_names(tmp_path: Path) -> None:
    with LiveJob(tmp_path, SMALL, options=["--telemetry", "jaeger"]) as job:
        ended = job.finish()
    assert ended.code == 2
    assert "no telemetry plugin is called 'jaeger' (installed: otlp)" in ended.output
    assert not (job.home / "live").exists()


def test_an_invalid_otel_variable_fails_the_job_before_it_starts(tmp_path: Path) -> None:
    env = {"OTEL_EXPORTER_OTLP_PROTOCOL": "http/json"}
    with LiveJob(tmp_path, SMALL, options=["--telemetry", "otlp"], env=env) as job:
        ended = job.finish()
    assert ended.code == 2
    assert "OTEL_EXPORTER_OTLP_PROTOCOL is 'http/json': it should be grpc or http/protobuf" in ended.output
