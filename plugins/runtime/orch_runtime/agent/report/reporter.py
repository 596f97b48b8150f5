"""The agent's reports: its status for the leader, the event log, and the job summary."""

import json
import logging
import math
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from orch_core import telemetry
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Event, Failure
from orch_core.contracts.dashboard_messages import DashboardStatus
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import AgentId, GlobalStep, ViewNumber, WorkerId
from orch_core.contracts.summary import Summary
from orch_core.filesystem import is_full, write_atomically
from orch_runtime.messages.status import (
    AgentStatus,
    CrashNote,
    Offer,
    ProcessReport,
    ProcessState,
    Stacks,
    WarningSignal,
)
from orch_runtime.protocol.agent.device_pool import DevicePool, reduced
from orch_runtime.protocol.agent.worker_restarts import Process, processes_to_report
from orch_runtime.protocol.job_summary import summary_json
from orch_runtime.protocol.leader.bad_hosts import is_excused
from orch_runtime.protocol.leader.decisions import final_failure

UNWRITTEN_KEPT = 4096

logger = logging.getLogger(__name__)


def first_sequence() -> int:
    """Return the sequence number for an agent's first status message to the leader.

    A restarted agent must begin above every number that it used before the restart. The current time in milliseconds
    ensures that, because an agent sends fewer than one message per millisecond.
    """
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class ExitRecord:
    """The information that an agent reads from a dead worker's files.

    It includes the pass that the worker was computing, its script's error, and the newest view that it knew of.
    """

    note: CrashNote | None = None
    failure: Failure | None = None
    saw: ViewNumber | None = None  # the newest view that it knew of
    step: GlobalStep | None = None  # of its last pass
    join_problem: str = ""  # why it could not train with the other workers, if it has exited for that reason


class Reporter:
    """The builder of the status messages that an agent sends to the leader.

    Each message is complete: it repeats everything that the leader may still need.
    """

    def __init__(
        self, host: str = "", agent: AgentId | None = None, offer: Offer | None = None, machine: str = ""
    ) -> None:
        self._host = host or socket.gethostname()
        self.machine = machine or self._host
        self.health: str | None = ""  # see `AgentStatus`
        self.offer = offer
        self.coming = 0  # for this and the next three, see `AgentStatus`
        self.leaving = False
        self.cannot_launch = ""
        self.ports: tuple[str, str] | None = None
        self.dashboard: DashboardStatus | None = None
        self.results = ""
        self.asked_by = ""  # see `ProcessReport`
        self.mode_report = ""
        self.disk_is_full = False
        self.warning: WarningSignal | None = None
        self.read_steps: Callable[[], Mapping[str, int]] = dict  # returns the live workers' step counts; may block
        self.started_at = time.time()
        self.agent = agent or AgentId(f"agent-{self._host}")
        self.devices = DevicePool(self.agent, self._host, wanted=0 if offer is None else offer.room, machine=machine)
        self._sequence = first_sequence()
        self._last_words: dict[WorkerId, ExitRecord] = {}
        self._stacks: dict[WorkerId, Stacks] = {}

    def withdraw(self) -> None:
        """Report in all future status messages to the leader that this host is leaving and accepts no workers."""
        self.offer = Offer(0)
        self.leaving = True

    def record_exit(self, worker: WorkerId, words: ExitRecord) -> None:
        self._last_words[worker] = words

    def captured(self, worker: WorkerId, stacks: Stacks) -> None:
        """Store a stuck worker's stack traces, to be included in every status that lists the worker."""
        self._stacks[worker] = stacks

    def status(
        self, processes: Iterable[Process], cluster_state: ClusterState | None, failure: Failure | None, stop: str
    ) -> AgentStatus:
        self._sequence += 1
        reported = processes_to_report(tuple(processes), cluster_state)
        self._last_words = {p.worker: self._last_words[p.worker] for p in reported if p.worker in self._last_words}
        for worker, record in self._last_words.items():
            if cluster_state is not None and record.failure is not None and is_excused(cluster_state, record.failure):
                self._last_words[worker] = replace(record, failure=None)
        self._stacks = {p.worker: self._stacks[p.worker] for p in reported if p.worker in self._stacks}
        room = self.devices.room
        living = [p.worker for p in reported if not p.ended]
        offer = None if self.offer is None else reduced(self.offer, room, living)
        return AgentStatus(
            agent=self.agent,
            sequence=self._sequence,
            host=self._host,
            processes=tuple(self.report_on(p) for p in reported),
            failure=failure,
            stop=stop,
            offer=offer,
            coming=self.coming,
            ports=self.ports,
            leaving=self.leaving,
            cannot_launch=self.cannot_launch,
            dashboard=self.dashboard,
            results=self.results,
            out_of_service=self.devices.out_of_service,
            room=room,
            lost_room=0 if self.offer is None or offer is None else self.offer.room - offer.room,
            mode_report=self.mode_report,
            machine=self.machine,
            health=self.health,
            disk_is_full=self.disk_is_full,
            started_at=self.started_at,
            warning=self.warning,
        )

    def report_on(self, process: Process) -> ProcessReport:
        """Return a report for the leader on one worker process, with its state and, if it has exited, the cause."""
        record = self._last_words.get(process.worker, ExitRecord())
        state = ProcessState.STOPPED if process.stopped else ProcessState.RUNNING
        return ProcessReport(
            worker=process.worker,
            pid=process.pid,
            state=ProcessState.EXITED if process.ended else state,
            exit_code=process.code,
            note=record.note,
            failure=record.failure or process.setup_failure,
            saw=record.saw,
            stacks=self._stacks.get(process.worker),
            agreed=process.leaderless.result,
            other_pids=process.other_pids,
            local_rank=process.local_rank,
            generation=process.generation,
            cause=process.cause,
            why=process.why,
            step=record.step,
            death=process.death,
            asked_by=self.asked_by,
            join_problem=record.join_problem,
            is_busy=process.is_busy and not (process.stopped or process.ended),
        )


def read_failure(folder: Path, process: str) -> Failure | None:
    """Read the record that a worker writes when its script fails, or return None if it is missing or unreadable."""
    path = folder / "failures" / f"{process}.json"
    try:
        return codec.decode(Failure, path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, MalformedMessage) as error:
        logger.warning("event=failure-record-unreadable worker=%s why=%r", process, str(error))
        return None


class EventLog:
    """The writer of ``events.jsonl``, the log of the events that the leader or this agent has reported.

    A write error, such as a full disk, does not stop training. Up to UNWRITTEN_KEPT of the newest events are kept in
    memory, and the write is retried when the next event arrives.

    Each event is written once. If the agent was restarted during the job, events already in the file are skipped.
    """

    def __init__(self, path: Path, warn: Callable[[str], None], on_full: Callable[[], None] | None = None) -> None:
        """Prepare to append events to the file `path`.

        `on_full` is called each time a write fails because the disk is full. If a write fails for another reason,
        `warn` is called with a message, but only the first time.
        """
        self._path = path
        self._warn = warn
        self._on_full = on_full
        self._written = 0
        self._unwritten: deque[str] = deque(maxlen=UNWRITTEN_KEPT)
        self._known_until = _newest(path)  # Unix time, seconds
        self._warned = False

    def append(self, cluster_state: ClusterState, *, exports: bool = True) -> None:
        """Append the events in `cluster_state` that have not been written yet to the job's event log.

        This blocks on the disk. Call it for each cluster state in order, from one thread at a time. If `exports` is
        true, the events are also sent to telemetry. Only one agent of a job sets that flag, to avoid duplicates.
        """
        new = cluster_state.events_total - self._written
        if new <= 0:
            return
        events = [event for event in cluster_state.numbered_events(self._written) if event.at > self._known_until]
        self._written = cluster_state.events_total
        for event in events if exports else ():
            _export(event)
        lines = [_line(event) for event in events]
        if new > len(cluster_state.events):
            lines.insert(
                0, json.dumps({"kind": "gap", "text": f"{new - len(cluster_state.events)} events are missing here"})
            )
        self._write(lines)

    def add(self, event: Event) -> None:
        """Write and export an event that only this agent has observed. Blocks."""
        _export(event)
        self._write([_line(event)])

    def _write(self, lines: list[str]) -> None:
        self._unwritten += lines
        try:
            append_whole(self._path, "".join(f"{line}\n" for line in self._unwritten).encode(errors="replace"))
            self._unwritten.clear()
        except OSError as error:
            if self._on_full is not None and is_full(error):
                self._on_full()
            elif not self._warned:
                self._warned = True
                self._warn(
                    f"events cannot be written to {self._path} ({error.strerror}); training continues without them"
                )


def append_whole(path: Path, data: bytes) -> None:
    """Append all of `data` to a file, or nothing, because half a line would spoil the next one. Raises OSError."""
    size = path.stat().st_size if path.exists() else 0
    try:
        with path.open("ab") as file:
            file.write(data)
    except OSError:
        with suppress(OSError):
            os.truncate(path, size)
        raise


def _newest(path: Path) -> float:
    """Return the Unix time of the latest event from the leader in the event log at `path`.

    Return -inf if the file has no such event or cannot be read.
    """
    try:
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
        events = (json.loads(line) for line in lines if '"at"' in line)
        return max((float(event["at"]) for event in events if event.get("number", 0) is not None), default=-math.inf)
    except OSError, ValueError:
        return -math.inf


def _line(event: Event) -> str:
    return json.dumps(codec.to_json(event), ensure_ascii=False)


def _export(event: Event) -> None:
    attributes: dict[str, str | int | float | None] = {
        "worker": event.worker,
        "view": event.view,
        "step": event.step,
        "shard": event.shard,
        "took_s": event.took_s,
        "stacks": event.stacks or None,
        "ends": ",".join(event.ends) or None,
        "host": event.host,
        "cause": event.cause,
        "workers": ",".join(event.workers) or None,
        "coordinator": event.coordinator,
        "checkpoint": event.checkpoint,
        "lost_steps": event.lost_steps,
    }
    known = {name: value for name, value in attributes.items() if value is not None}
    telemetry.event(event.kind, event.text, at_s=event.at, number=event.number, **known)


def write_summary(summary: Summary, path: Path) -> None:
    """Write a job summary atomically as JSON. Raises ConfigurationError if the file cannot be written."""
    try:
        write_atomically(path, summary_json(summary))
    except OSError as error:
        raise ConfigurationError(f"the summary cannot be written to {path}: {error.strerror}") from error


def first_failure(cluster_state: ClusterState | None, found: Iterable[Failure]) -> Failure | None:
    """Return the failure that is most likely the root cause of the job's end, or None if there is none.

    If the leader has recorded a failure in `cluster_state`, return that one. Otherwise return the earliest of `found`,
    the failures that the agent has seen itself, because later failures usually result from the first.
    """
    if cluster_state is not None and (failure := cluster_state.failure or final_failure(cluster_state)) is not None:
        return failure
    return min(found, key=lambda f: f.at or float("inf"), default=None)


def stamped(failure: Failure, wall: float) -> Failure:
    """Return `failure` with the Unix time `wall` as its timestamp. An existing timestamp is kept."""
    return replace(failure, at=wall) if not failure.at else failure
