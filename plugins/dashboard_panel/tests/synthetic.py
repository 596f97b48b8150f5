"""A real dashboard for a simulated job with four workers, three coordinators, a straggler, deaths and partitions.

    python plugins/dashboard_panel/tests/synthetic.py [--port 8090] [--workers 64] [--accelerators]

It is for developing and testing the pages, so the scenario is always the same. It starts with four minutes of history,
in which c1 took over from c0. Once a minute, w3 dies and returns after 6 s. Half a minute later, w3 and w1 cannot reach
each other for 9 s, and then c2 does not respond for 5 s. The process exits on a signal or when stdin closes.
"""

import argparse
import asyncio
import json
import math
import os
import random
import tempfile
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from event_log import EventLog
from orch_core.contracts import codec
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.metric_names import Kind, Labels, Metric
from orch_dashboard_panel.server import Settings, end_with_signals, serve_board, set_when_stdin_closes
from orch_dashboard_panel.status_types import JobStatusJson
from orch_dashboard_panel.store import Logged, Part, Phase, Span, Store

HISTORY_S, EXPORT_S, STEP_S = 240.0, 0.5, 0.2
CYCLE_S, FIRST_S, RECOVERY_S, ELECTED_S = 60.0, HISTORY_S / 2, 0.062, 150.0
DIES_S, BACK_S, CUT_S, READY_S, HEALED_S, MUTE_S, HEARD_S = 0.0, 6.0, 30.0, 31.5, 39.0, 45.0, 50.0  # within a cycle
LASTED_S = 100.0  # duration of a finished job
EVALUATED_S = 30.0
SAVED_S, COPY_S, WRITE_S, SIZE = 30.0, 0.021, 0.34, 301.2e6  # checkpoint interval, durations and size
WORKERS, COORDINATORS, SHARDS = 4, ("c0", "c1", "c2"), 12
PHASES = {"data": 0.009, "forward": 0.035, "backward": 0.055, "sync": 0.03, "optimizer": 0.011}  # seconds
PARTS = {"detect": 0.1, "agree": 0.25, "reform": 0.2, "redo": 0.45}
SLOW, SLOWNESS = "w2", 1.6
SAMPLES_PER_S = 4 * 32 / STEP_S
STRAGGLER = {  # as in the status of a real job
    "kind": "straggler", "subject": "w2.1", "severity": "warning", "title": "w2.1 is slower than the others",
    "evidence": "waiting for w2.1, whose passes are 1.6 times as long as usual, takes 30% of the time",
    "gain": "at most 43% more samples/s",
    "action": "end other programs on alpha, or replace the worker with `orch drain w2 --replace`",
    "figures": {"share": 0.3, "gain": 0.43, "step_s": STEP_S, "data_share": 0.05, "compute_share": 0.72,
                "exchange_share": 0.15, "optimizer_share": 0.06, "checkpoint_share": 0.0, "between_share": 0.02},
}  # fmt: skip
UNLUCKY, OUT_OF_REACH, MUTE = "w3", "w1", "c2"
DEVICE, DEVICE_SIZE = "NVIDIA H200", 140.0 * 2**30


@dataclass(slots=True)
class Story:
    """The state of the simulated job `at_s` seconds after the start of its history."""

    at_s: float
    workers: int = WORKERS

    @property
    def cycle(self) -> int:
        """The index of the current failure cycle, or -1 before the first."""
        return math.floor((self.at_s - FIRST_S) / CYCLE_S) if self.at_s >= FIRST_S else -1

    @property
    def into_s(self) -> float:
        return (self.at_s - FIRST_S) % CYCLE_S if self.cycle >= 0 else CYCLE_S - 1.0

    @property
    def is_dead(self) -> bool:
        return DIES_S <= self.into_s < BACK_S

    @property
    def is_cut(self) -> bool:
        return CUT_S <= self.into_s < HEALED_S

    @property
    def is_mute(self) -> bool:
        return MUTE_S <= self.into_s < HEARD_S

    @property
    def incarnation(self) -> str:
        """The id of the latest worker in the failing slot, which loses two incarnations per cycle."""
        return f"{UNLUCKY}.{1 + self.losses}"

    @property
    def losses(self) -> int:
        return 2 * self.cycle + 1 + (self.into_s >= CUT_S) if self.cycle >= 0 else 0

    @property
    def member_ids(self) -> tuple[str, ...]:
        """The members of the current view."""
        everybody = (f"w{i}.1" if f"w{i}" != UNLUCKY else self.incarnation for i in range(self.workers))
        return tuple(
            incarnation
            for incarnation in everybody
            if incarnation != self.incarnation or not (self.is_dead or self.is_cut)
        )

    @property
    def speaking(self) -> tuple[str, ...]:
        """The workers that send telemetry: the members, and a worker that is waiting to join."""
        return (*self.member_ids, self.incarnation) if self.is_cut else self.member_ids

    @property
    def view(self) -> int:
        return 1 + 2 * self.losses - (self.is_dead or self.is_cut)

    @property
    def cause(self) -> tuple[str, str]:
        """The cause of the current view, as a keyword and as a sentence."""
        lost = f"{UNLUCKY}.{self.losses}"
        if self.is_dead:
            return "death", f"{lost} was killed by signal 9"
        if self.is_cut:
            return "unreachable", f"{OUT_OF_REACH}.1 and {lost} cannot reach each other"
        return (
            ("join", f"{self.incarnation} has joined")
            if self.losses
            else ("start", f"{self.workers} workers are ready")
        )

    @property
    def leader(self) -> str:
        return "c0" if self.at_s < ELECTED_S else "c1"

    @property
    def term(self) -> int:
        return 3 if self.at_s < ELECTED_S else 4

    @property
    def step(self) -> int:
        return int(self.at_s / STEP_S)

    @property
    def saves(self) -> int:
        """The number of checkpoints so far."""
        return int(self.at_s / SAVED_S)

    @property
    def entries(self) -> int:
        """The number of log entries that the leader has committed."""
        return 40 + 3 * int(self.at_s)


class SyntheticJob(Job):
    """A fake `Job` that generates its status and writes simulated telemetry to the store."""

    store: Store

    def begin(
        self, store: Store, workers: int = WORKERS, *, with_devices: bool = False, until_s: float = math.inf
    ) -> None:
        self.store, self.workers, self._with_devices = store, workers, with_devices
        self._began_s = self.started_s - HISTORY_S
        self.log = EventLog(store, self._began_s)
        self._random = random.Random(7)
        self._totals: dict[tuple[str, str], float] = {}
        self._reported: Story | None = None
        at_s = self._began_s
        while at_s < min(until_s, time.time()):  # the clock advances meanwhile
            self._tell(at_s)
            at_s += EXPORT_S

    async def watch(self) -> None:
        while True:
            self._tell(time.time())
            await asyncio.sleep(EXPORT_S)

    def _tell(self, at_s: float) -> None:
        story = Story(at_s - self._began_s, self.workers)
        self._lasted_s = story.at_s - (self._reported.at_s if self._reported else 0.0)
        self._phases: list[Phase] = []
        for worker in story.member_ids:
            self._worker(story, worker, at_s)
        for lost in set(self._reported.member_ids if self._reported else ()) - set(story.member_ids):
            self._steps(story, lost, 1.0, at_s)
        self.store.add_phases(self._phases)
        for step in range(self._reported.step if self._reported else 0, story.step):
            values = {"loss": _loss(step * STEP_S), "accuracy": 1 - _loss(step * STEP_S) / 4}
            self.store.add_logged(Logged(step, self._began_s + (step + 1) * STEP_S, values))
        for replica in COORDINATORS:
            self._replica(story, replica, at_s)
        self._host(at_s)
        self._evaluation(at_s, story.at_s)
        if self._with_devices:
            for number, worker in enumerate(story.member_ids):
                self._device(number, worker, at_s)
        self._happenings(self._reported or story, story, at_s)
        self.status = cast(JobStatusJson, _status(story, self) | self.log.status(at_s, story.step))
        self._reported = story

    def _worker(self, story: Story, worker: str, at_s: float) -> None:
        slow = SLOWNESS if worker.startswith(f"{SLOW}.") and story.at_s > HISTORY_S * 0.6 else 1.0
        labels = _labels("worker", worker, orch_worker=worker, orch_place=worker.split(".")[0])
        noise = self._random.gauss
        self._gauge("orch.train.loss", "1", labels, at_s, _loss(story.at_s) + noise(0, 0.03))
        self._gauge("orch.step.number", "{step}", labels, at_s, story.step)
        self._gauge("orch.view.number", "{view}", labels, at_s, story.view)
        self._gauge("orch.view.members", "{worker}", labels, at_s, len(story.member_ids))
        self._gauge("orch.pass.duration", "s", labels, at_s, 0.042 * slow)
        self._gauge(
            "process.memory.usage",
            "By",
            labels,
            at_s,
            (620 + 8 * int(worker[1:].split(".")[0]) + 0.05 * story.at_s) * 2**20,
        )
        self._gauge("process.cpu.utilization", "1", labels, at_s, 0.21 + noise(0, 0.008))
        self._count(
            "orch.train.samples",
            "{sample}",
            labels,
            at_s,
            self._lasted_s * SAMPLES_PER_S / len(story.member_ids) * (1 + noise(0, 0.02)),
        )
        self._count("orch.sync.bytes", "By", labels, at_s, self._lasted_s / STEP_S * 2.5e6)
        self._steps(story, worker, slow)

    def _steps(self, story: Story, worker: str, slow: float, ends_s: float = math.inf) -> None:
        """Add the worker's phases for the steps since the last update. A finite `ends_s` cuts the last step short."""
        phases = []
        for step in range(self._reported.step if self._reported else 0, story.step + (ends_s < math.inf)):
            begin, end = self._began_s + step * STEP_S, self._began_s + (step + 1) * STEP_S
            dawdles = random.Random(f"{worker}{step}").random() < 0.02
            together = end - PHASES["sync"] - PHASES["optimizer"]  # when the gradient exchange starts
            phases.append(Phase(begin, end, step, worker, "step"))
            for name in ("data", "forward", "backward"):
                format_duration = (
                    PHASES[name] * slow * (1.2 if dawdles else 1.0) * (0.97 + 0.06 * self._random.random())
                )
                phases.append(Phase(begin, min(begin + format_duration, together), step, worker, name))
                begin = min(begin + format_duration, together)
            phases.append(Phase(begin, together, step, worker, "wait"))
            phases.append(Phase(together, together + PHASES["sync"], step, worker, "sync"))
            phases.append(Phase(together + PHASES["sync"], end, step, worker, "optimizer"))
        self._phases += [replace(p, end_s=min(p.end_s, ends_s)) for p in phases if p.start_s < ends_s]

    def _replica(self, story: Story, replica: str, at_s: float) -> None:
        labels, is_mute = _labels("coordinator", replica), replica == MUTE and story.is_mute
        behind = 3 * int(story.into_s - MUTE_S) if is_mute else 0
        self._gauge("orch.raft.term", "{term}", labels, at_s, story.term)
        self._gauge("orch.raft.quorum", "1", labels, at_s, float(not is_mute))
        self._gauge("orch.raft.commit.index", "{entry}", labels, at_s, story.entries - behind)
        self._gauge("process.memory.usage", "By", labels, at_s, 61 * 2**20)
        self._gauge("process.cpu.utilization", "1", labels, at_s, 0.01)
        if replica == story.leader:
            self._gauge("orch.partitions", "{partition}", labels, at_s, story.is_cut + story.is_mute)
            self._gauge("orch.checkpoint.age", "s", labels, at_s, story.at_s % SAVED_S)
            self._gauge("orch.checkpoint.interval", "s", labels, at_s, SAVED_S)
            for worker in story.speaking:
                of, age_s = (*labels, ("orch_worker", worker)), 0.1 + 0.08 * self._random.random()
                self._gauge("orch.worker.heartbeat.age", "s", tuple(sorted(of)), at_s, age_s)

    def _evaluation(self, at_s: float, into_s: float) -> None:
        """Report the latest evaluation result, which changes twice a minute."""
        loss = _loss(into_s - into_s % EVALUATED_S)
        for name, value in (("loss", loss + 0.15), ("accuracy", 1.2 - loss / 4)):
            self._gauge("orch.train.evaluated", "1", _labels("agent", "agent", orch_name=name), at_s, value)

    def _host(self, at_s: float) -> None:
        labels = _labels("agent", "agent")
        self._gauge("system.cpu.utilization", "1", labels, at_s, 0.86 + self._random.gauss(0, 0.02))
        self._gauge("system.memory.utilization", "1", labels, at_s, 0.42 + self._random.gauss(0, 0.002))
        for direction, size in (("receive", 3.1e6), ("transmit", 2.4e6)):
            of = (*labels, ("network_io_direction", direction))
            self._count("system.network.io", "By", tuple(sorted(of)), at_s, size * (1 + self._random.gauss(0, 0.1)))
        for direction, size in (("read", 2e5), ("write", 8e5)):
            of = (*labels, ("disk_io_direction", direction))
            self._count("system.disk.io", "By", tuple(sorted(of)), at_s, size * self._random.random())

    def _device(self, number: int, worker: str, at_s: float) -> None:
        labels = _labels("agent", "agent", hw_id=str(number), hw_name=DEVICE)
        busy = (0.93 if worker.startswith(f"{SLOW}.") else 0.71) + self._random.gauss(0, 0.02)
        self._gauge("hw.gpu.utilization", "1", labels, at_s, min(1.0, busy))
        self._gauge("hw.gpu.memory.usage", "By", labels, at_s, (38 + number % 8) * 2**30)
        self._gauge("hw.gpu.memory.limit", "By", labels, at_s, DEVICE_SIZE)

    def _happenings(self, before: Story, story: Story, at_s: float) -> None:
        lost, tell = f"{UNLUCKY}.{story.losses}", partial(self.log.add, at_s, step=story.step)
        pair = {"ends": (OUT_OF_REACH, UNLUCKY), "workers": (f"{OUT_OF_REACH}.1", lost)}
        if story.is_dead and not before.is_dead:
            tell("died", story.cause[1], worker=lost, cause="SIGKILL", host="alpha")
        if story.is_cut and not before.is_cut:
            tell("partition", story.cause[1], cause="unreachable", **pair)
            tell("removed", f"{lost} is removed", cause="unreachable", workers=(lost,))
        if story.view > before.view or story is before:
            self._new_view(story, at_s)
        if story is before:
            tell("first-step", "training began")
        if before.is_cut and not story.is_cut:
            tell("healed", f"{OUT_OF_REACH} and {UNLUCKY} can reach each other again", took_s=HEALED_S - CUT_S, **pair)
        if story.is_mute and not before.is_mute:
            text = f"coordinator {MUTE} does not answer the leader: it is dead, or its network has failed"
            tell("partition", text, ends=(MUTE,), coordinator=MUTE, cause="silence")
        if before.is_mute and not story.is_mute:
            tell("healed", f"coordinator {MUTE} answers again", took_s=HEARD_S - MUTE_S, ends=(MUTE,), coordinator=MUTE)
        if story.saves > before.saves:
            self._save(story, at_s)
        if story.term > before.term:
            tell("leader", f"a new leader has taken over in term {story.term}")
            told = {"orch.term": story.term}
            self.store.add_span(_span(f"{story.term:032x}", "election", at_s, at_s + 0.08, "c1", told))

    def _save(self, story: Story, at_s: float) -> None:
        name, trace, failed = _saved_name(story), f"{0xC0FFEE00 + story.saves:032x}", story.saves % 5 == 3
        told: dict[str, Any] = {"orch.step": story.step, "orch.checkpoint": name}
        for worker in story.member_ids:
            copied_s = at_s + COPY_S * (1 + 0.2 * self._random.random())
            about = {"orch.reason": "late"} if failed else {"orch.bytes": int(SIZE)}
            became = about if worker == story.member_ids[0] else {}
            whole = _span(trace, "checkpoint", at_s, copied_s + WRITE_S, worker, told | became)
            self.store.add_span(whole)
            self.store.add_span(_span(trace, "copy", at_s, copied_s, worker, told, whole.id))
            self.store.add_span(_span(trace, "write", copied_s, copied_s + WRITE_S, worker, told, whole.id))
        if failed:
            text = "w0.1 could not write its part: w1.1 has not written its part within 60 s"
            self.log.add(at_s, "checkpoint-failed", text, step=story.step, cause="unwritten")
            return
        self.log.add(at_s, "checkpoint", f"checkpoint {name} is complete", step=story.step, checkpoint=name)
        self._gauge("orch.checkpoint.size", "By", _labels("worker", story.member_ids[0]), at_s, SIZE)

    def _new_view(self, story: Story, at_s: float) -> None:
        (cause, reason), trace = story.cause, f"{0xABC0000 + story.view:032x}"
        told: dict[str, Any] = {"orch.view": story.view, "orch.step": story.step, "orch.cause": cause}
        tell = partial(self.log.add, view=story.view, step=story.step)
        text = f"view {story.view}: {', '.join(story.member_ids)} ({reason})"
        tell(at_s, "view", text, cause=cause, workers=story.member_ids)
        tell(at_s, "formed", f"view {story.view} is formed")
        about = {**told, "orch.members": len(story.member_ids), "orch.reason": reason}
        self.store.add_span(_span(trace, "view", at_s + 0.004, at_s + 0.02, story.leader, about))
        if cause == "death":
            lost = {"orch.worker": f"{UNLUCKY}.{story.losses}", **told}
            self.store.add_span(_span(trace, "death", at_s, at_s + 0.03, "agent", lost))
        if cause not in ("start", "join"):
            tell(at_s + RECOVERY_S, "recovered", f"recovered at step {story.step}", took_s=RECOVERY_S)
            self._recovery(story, trace, told, at_s)

    def _recovery(self, story: Story, trace: str, told: dict[str, Any], at_s: float) -> None:
        for worker in story.member_ids:
            format_duration = RECOVERY_S * (0.9 + 0.2 * self._random.random())
            self._count_recovery(worker, at_s, format_duration)
            whole = _span(trace, "recovery", at_s, at_s + format_duration, worker, told)
            self.store.add_span(whole)
            begin = at_s
            for name, part in PARTS.items():
                self.store.add_span(_span(trace, name, begin, begin + part * format_duration, worker, told, whole.id))
                begin += part * format_duration

    def _gauge(self, name: str, unit: str, labels: Labels, at_s: float, value: float) -> None:
        self._add(Metric(name, Kind.GAUGE, unit), labels, at_s, value)

    def _count(self, name: str, unit: str, labels: Labels, at_s: float, more: float) -> None:
        total = self._totals[name, str(labels)] = self._totals.get((name, str(labels)), 0.0) + more
        self._add(Metric(name, Kind.COUNTER, unit), labels, at_s, total)

    def _count_recovery(self, worker: str, at_s: float, lasted_s: float) -> None:
        labels, metric = (
            _labels("worker", worker, orch_worker=worker),
            Metric("orch.recovery.duration", Kind.HISTOGRAM, "s"),
        )
        total = self._totals[metric.name, worker] = self._totals.get((metric.name, worker), 0.0) + lasted_s
        self._add(metric, labels, at_s - EXPORT_S, total - lasted_s, "sum")
        self._add(metric, labels, at_s, total, "sum")

    def _add(self, metric: Metric, labels: Labels, at_s: float, value: float, part: Part = "") -> None:
        with self.store.lock:
            series = self.store.series_of(metric, part, labels)
            if series is not None:
                self.store.add(series, at_s, value)


def _loss(at_s: float) -> float:
    return 2.2 * math.exp(-at_s / 300) + 1.2


def _labels(role: str, process: str, **more: str) -> Labels:
    common = {
        "job": "orch",
        "host_name": "alpha",
        "instance": f"demo/{process}",
        "orch_process": process,
        "orch_role": role,
    }
    return tuple(sorted({**common, **more}.items()))


def _span(trace: str, name: str, start_s: float, end_s: float, by: str, told: dict[str, Any], parent: str = "") -> Span:
    role = {"w": "worker", "c": "coordinator"}.get(by[0], "agent")
    resource = {"orch.process": by, "orch.role": role, **({"orch.worker": by} if role == "worker" else {})}
    return Span(trace, f"{abs(hash((trace, name, by))):016x}"[-16:], parent, name, start_s, end_s, told, resource)


def _saved_name(story: Story) -> str:
    return f"1a28fd39f93-step-{story.step:09d}-{story.view}"


def _status(story: Story, job: Job) -> dict[str, Any]:
    cause, reason = story.cause
    partitions = [
        {"ends": ends, "since": job.started_s}
        for ends, lasts in (((OUT_OF_REACH, UNLUCKY), story.is_cut), ((MUTE,), story.is_mute))
        if lasts
    ]
    view = {
        "number": story.view, "members": [{"worker": incarnation, "address": ""} for incarnation in story.member_ids],
        "at_step": story.step, "cause": cause, "reason": reason, "at_s": _view_began_s(story) - HISTORY_S,
    }  # fmt: skip
    return {
        "version": 1, "job": job.name, "status": "running", "step": story.step, "epoch": 2, "view": view,
        "workers": _workers(story), "partitions": partitions, "started_at": job.started_s,
        "coordinators": [{"id": c, "pid": 4000 + i, "address": f"127.0.0.1:{7000 + i}",
                          "role": "leader" if c == story.leader else "follower"} for i, c in enumerate(COORDINATORS)],
        "leader": story.leader, "term": story.term, "quorum": True, "stale": False, "wanted": story.workers,
        "lost_steps": 0,
        "leader_changes": 1, "views": story.view, "steps_per_s": 1 / STEP_S, "remaining_s": 5400.0, "checkpoints": [],
        "events": [], "samples_per_s": SAMPLES_PER_S, "insights": [STRAGGLER],
        "checkpoint": {"name": _saved_name(story), "step": int(story.saves * SAVED_S / STEP_S),
                       "age_s": story.at_s % SAVED_S},
    }  # fmt: skip


def _view_began_s(story: Story) -> float:
    """Return when the current view began, in seconds since the start of the history."""
    began = [moment for moment in (DIES_S, BACK_S, CUT_S, HEALED_S) if moment <= story.into_s]
    return FIRST_S + CYCLE_S * story.cycle + began[-1] if story.cycle >= 0 else 0.0


def _workers(story: Story) -> list[dict[str, Any]]:
    member_ids = story.member_ids
    rows = [
        _row(
            incarnation,
            "member",
            4100 + i,
            story.step,
            [shard for shard in range(SHARDS) if shard % len(member_ids) == i],
        )
        for i, incarnation in enumerate(member_ids)
    ]
    if story.is_dead:
        rows.append(_row(f"{UNLUCKY}.{story.losses}", "gone", None, None, []))
    if story.is_cut and story.into_s < READY_S:
        rows.append(_row(story.incarnation, "starting", 4200, None, []))
    elif story.is_cut:
        answered = [incarnation for incarnation in member_ids if not incarnation.startswith(f"{OUT_OF_REACH}.")]
        rows.append(_row(story.incarnation, "ready", 4200, story.step, []) | {"reached": answered})
    return rows


def _row(incarnation: str, state: str, pid: int | None, step: int | None, shards: list[int]) -> dict[str, Any]:
    pass_ms = 0.0 if state != "member" else 42.0 * (SLOWNESS if incarnation.startswith(f"{SLOW}.") else 1)
    return {
        "id": incarnation, "pid": pid, "host": "alpha", "state": state, "shards": shards, "step": step, "doing": "",
        "pass_ms": pass_ms, "unreachable": [], "reached": [],
    }  # fmt: skip


def past(root: Path, started_s: float) -> Path:
    """Create the folder of a finished simulated job, with its history and summary, and return it."""
    folder = folder_of(root, started_s)
    ended_s = started_s + LASTED_S
    job = SyntheticJob(folder)
    board = DashboardState(job, clock=lambda: ended_s)
    job.begin(board.store, until_s=ended_s)
    asyncio.run(board.close())
    assert job.status["view"] is not None
    view = job.status["view"].copy()
    view["members"] = [member["worker"] for member in view["members"]]
    view["at_s"] += HISTORY_S
    folder_of(root, started_s - HISTORY_S)
    (folder / "events.jsonl").write_text("".join(f"{json.dumps(codec.to_json(one))}\n" for one in job.log.events))
    summary = {"status": "finished", "steps": job.status["step"], "wall_s": HISTORY_S + LASTED_S, "views": [view]}
    summary["insights"] = [STRAGGLER]
    (folder / "summary.json").write_text(json.dumps(summary))
    return folder


def folder_of(root: Path, started_s: float | None = None) -> Path:
    folder = root / "demo"
    folder.mkdir(exist_ok=True)
    described = {
        "job": "demo",
        "agent_pid": os.getpid(),
        "coordinators": [],
        "token": "synthetic",
        "spec": {"name": "demo", "script": "train.py", "sync": "allreduce"},
        "started_at": time.time() if started_s is None else started_s,
    }
    (folder / "job.json").write_text(json.dumps(described))
    return folder


async def _serve(root: Path, port: int, url: str, workers: int, *, with_devices: bool) -> None:
    job = SyntheticJob(folder_of(root))
    board = DashboardState(job)
    job.begin(board.store, workers, with_devices=with_devices)
    ended = asyncio.Event()
    end_with_signals(ended)
    set_when_stdin_closes(ended)
    await serve_board(
        board,
        Settings(job.folder, port=port, url=url),
        lambda addresses: print(addresses.visit, flush=True),
        ended,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--url", default="", help="where a proxy shows it")
    parser.add_argument("--workers", type=int, default=WORKERS, help="four and more")
    parser.add_argument("--accelerators", action="store_true", help="one per worker")
    parser.add_argument("--within", help="where to create the temporary folder of the job")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=given.within) as root:
        asyncio.run(_serve(Path(root), given.port, given.url, given.workers, with_devices=given.accelerators))


if __name__ == "__main__":
    main()
