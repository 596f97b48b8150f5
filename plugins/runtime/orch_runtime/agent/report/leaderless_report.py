"""Reports in which an agent records whether its workers are alive and training while the job has no leader.

Normally `orch status` asks the leader about the workers. If there is no leader, it reads these reports from the job's
folder. An agent that orch has launched on another host also prints its reports. The host on which the user started the
job reads that output, and stores the reports in its own folder.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import quote

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.agent.worker_restarts import Process
from orch_runtime.protocol.step_clock import StepClock

FOLDER = "leaderless"
EVERY_S = 1.0
REPORTS_KEPT = 2048


@dataclass(frozen=True, slots=True)
class LeaderlessReport:
    """The progress of one host's workers while the job has no leader. Times are Unix seconds on that host."""

    host: str
    at: float
    watched_since: float  # this and the next two: see `Progress`
    stepped_at: float | None
    usual_step_s: float | None
    workers: Mapping[WorkerId, int | None]  # the live ones, each with its step count if that is known
    step: int | None = None  # the highest count, also if that worker has exited since


class LeaderlessWatch:
    """The component of an agent that regularly writes its workers' progress to a file while the job has no leader.

    `read_steps` is a function that returns each worker's step count. It may block, so it is passed to the function
    `in_background`, which runs it on another thread.
    """

    def __init__(
        self, folder: Path, host: str, read_steps: Callable[[], Mapping[str, int]], in_background: Callable[..., None]
    ) -> None:
        self.send: Callable[[LeaderlessReport], None] | None = None
        self._folder = folder
        self._host = host
        self._read_steps = read_steps
        self._in_background = in_background
        self._outage: tuple[float, StepClock] | None = None
        self._due_at = 0.0

    def look(self, now: float, processes: Sequence[Process], progress: Progress | None, *, is_led: bool) -> None:
        """Report the progress of this host's workers in the background, if there is no leader and a report is due.

        Normally the leader reports progress. Call this regularly. `progress` is the last report that a leader has sent,
        and `is_led` says whether a leader is reachable now.
        """
        if is_led or progress is None:
            self._outage = None
        elif processes and now >= self._due_at:
            self._outage = self._outage or (time.time(), StepClock())
            self._due_at = float("inf")
            living = [process.worker for process in processes if not process.ended]
            self._in_background(self._report, *self._outage, living, progress)

    def _report(self, since: float, clock: StepClock, workers: Sequence[WorkerId], last: Progress) -> None:
        due_at = time.monotonic() + EVERY_S
        steps = self._read_steps()
        self._due_at = due_at
        clock.sample(steps, wall := time.time())
        times = clock.stepped_at or last.stepped_at, clock.usual_s or last.usual_step_s
        report = LeaderlessReport(
            self._host, wall, since, *times, {worker: steps.get(worker) for worker in workers}, clock.step
        )
        if self.send is not None:
            self.send(report)
        store(self._folder, report)


def store(folder: Path, report: LeaderlessReport) -> None:
    """Write a host's report on its workers into the job's folder, where `orch status` reads it if there is no leader.

    Errors are ignored. `orch status` then shows the state of these workers as unknown.
    """
    path = folder / FOLDER / f"{quote(report.host, safe='')}.json"
    with suppress(OSError):
        if not path.exists():
            path.parent.mkdir(exist_ok=True)
            for old in sorted(path.parent.iterdir(), key=lambda file: file.stat().st_mtime)[:-REPORTS_KEPT]:
                old.unlink()
        (new := path.with_suffix(".new")).write_bytes(codec.encode(report))
        new.replace(path)


def completed(progress: Progress, folder: Path, cluster_state: ClusterState) -> Progress:
    """Return the leader's last progress report, `progress`, updated with the steps trained after the leader was lost.

    While there is no leader, agents write their workers' step counts to files in `folder`. The highest count is used.
    """
    step = max((report.step or 0 for report in read(folder) if report.at > cluster_state.active_at), default=0)
    if step <= progress.step:
        return progress
    return replace(progress, step=GlobalStep(step), means={}, cursor_step=progress.step)


def read(folder: Path) -> Iterator[LeaderlessReport]:
    """Yield each host's last :class:`LeaderlessReport` from a job's folder, however old it is."""
    with suppress(OSError):
        for path in folder.glob(f"{FOLDER}/*.json"):
            with suppress(OSError, MalformedMessage):
                yield codec.decode(LeaderlessReport, path.read_bytes())
