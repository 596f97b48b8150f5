"""The agent's record of a rank's process: its files, its step counters, and its report for the leader."""

import logging
import os
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from orch_core.contracts.ids import WorkerId
from orch_runtime.api.agent import Child, Host
from orch_runtime.api.host import ExitReport, SharedMemory
from orch_torchrun import step_counters as counters
from orch_torchrun.agent import log_files
from orch_torchrun.agent.save_pipe import SavePipe
from orch_torchrun.agent.stall_probe import StallProbe, is_dying
from orch_torchrun.reports import RankReport, SaveReport
from orch_torchrun.settings import settings_of

RATE_SAMPLES = 10  # the step rate is measured over so many heartbeats with a step

logger = logging.getLogger(__name__)


class Rank:
    """The agent's record of one process. Call `open` before the process is started, and `close` in the end."""

    def __init__(self, host: Host, worker: WorkerId, rank: int, local_rank: int) -> None:
        self._host = host
        self.worker = worker
        self.rank = rank
        self.local_rank = local_rank
        self.report: RankReport | None = None  # None until the process has started
        self.folder: Path | None = None  # in torchrun's log folder
        self.pipes: dict[int, int] = {}  # redirected descriptor of the process -> the agent's end of its pipe
        self.child: Child | None = None
        self.killed_s: float | None = None  # for how long the agent has run since SIGKILL, or since a failed exit began
        self.saves = SaveReport()
        self.save_pipe: SavePipe | None = None
        self._error: ExitReport | None = None  # a copy of the error file in memory, because the disk may be full
        self._shared: SharedMemory | None = None
        self._probe: StallProbe | None = None
        self._recent: deque[tuple[int, float]] = deque(maxlen=RATE_SAMPLES)  # steps, and the time of the last one

    @property
    def counters_path(self) -> str:
        """The path at which the process opens its step counters, or "" if it has none."""
        return "" if self._shared is None else self._shared.path

    @property
    def error_path(self) -> str:
        """The path at which the process leaves a copy of its error file, or "" if it has none."""
        return "" if self._error is None else self._error.path

    @property
    def is_running(self) -> bool:
        """Whether the process has started, and has neither exited nor been given up."""
        return self.report is not None and self.report.exit is None

    def open(self, logs: log_files.LogFolder, generation: int) -> int:
        """Create the process's files, and return the descriptor for its output. A full disk does not prevent that."""
        host = self._host
        log = self._host.folder.log_of(self.worker)
        try:
            self._shared = SharedMemory("orch-steps", counters.SIZE)
            self._error = ExitReport()
            self.save_pipe = SavePipe(self._on_save_report)
        except OSError as error:
            logger.warning("event=no-step-counters why=%r", str(error))
        try:
            self.folder = logs.create(generation, self.local_rank)
            for stream, is_shown in logs.redirected(self.local_rank).items():
                copy = self.folder / log_files.STREAMS[stream]
                self.pipes[stream] = host.pump.open(self.worker, log, shown=is_shown, copy=copy)
        except OSError as error:
            host.supervisor.announce(f"the log folder of {self.worker} cannot be written: {error}")
        try:
            return host.pump.open(self.worker, log, shown=logs.is_shown(self.local_rank))
        except OSError as error:
            host.supervisor.announce(
                f"the output of {self.worker} is lost: its log cannot be opened ({error.strerror})"
            )
            return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)

    def started(self, child: Child) -> None:
        spec = self._host.job.spec
        folder = self._host.folder.path
        self.child = child
        self.report = RankReport(self.rank, child.pid, time.time())
        self._probe = StallProbe(child, folder, self.worker, settings_of(spec).patience_s, spec.step_timeout_s)

    def counters(self) -> Sequence[float]:
        """Return a copy of the step counters with the fingerprints that have been written."""
        if self._shared is None:
            return [0.0] * counters.RING
        return memoryview(self._shared.memory[:]).cast("d")

    def set_counter(self, index: int, value: int) -> None:
        """Write one of the step counters that the process reads."""
        if self._shared is not None:
            with memoryview(self._shared.memory) as memory, memory.cast("d") as values:
                values[index] = value

    @property
    def can_save(self) -> bool:
        """Whether the process is running and takes part in votes on saving at this moment."""
        return self.is_running and bool(self._header()[counters.CAN_SAVE])

    def refresh(self, passed_s: float) -> None:
        """Update the report on a live process, `passed_s` seconds after the previous update."""
        if self.report is None or self._probe is None or self.report.exit is not None:
            return
        if self.killed_s is not None:
            self.killed_s += passed_s
        elif self.report.stalled_s and is_dying(self.report.pid):
            self.killed_s = 0.0
        steps = self.report.steps
        probe = self._probe
        report = self._counted(self.report)
        probe.advance(passed_s, has_stepped=report.steps != steps)
        self.report = replace(
            report, stalled_s=probe.stalled_s, quiet_s=probe.quiet_s, stopped_s=probe.stopped_s, stack=probe.stack
        )

    def exited(self, code: int, asked_at: float | None, *, is_unkillable: bool = False) -> None:
        """Complete the report. `asked_at` is the Unix time at which the agent signaled the process, if it did."""
        assert self.report is not None
        files = [] if self.folder is None else [self.folder / log_files.ERROR_FILE]
        files += [Path(self.error_path)] if self.error_path else []
        ended = log_files.read_exit(files, code, time.time(), asked_at)
        self.report = replace(self._counted(self.report), stack=None, exit=ended, is_unkillable=is_unkillable)

    def interrupted(self) -> None:
        """Record that the process's exit code means nothing, because its descendants are ended before their time."""
        if self.report is not None and self.report.exit is not None:
            self.report = replace(self.report, exit=replace(self.report.exit, was_asked=True))

    def close(self) -> None:
        """Release the pipes and the shared memory. Idempotent."""
        while self.pipes:
            os.close(self.pipes.popitem()[1])
        if self._shared is not None:
            self._shared.close()
            self._shared = None
        if self._error is not None:
            self._error.close()
            self._error = None
        if self.save_pipe is not None:
            self.save_pipe.close()
            self.save_pipe = None

    def _on_save_report(self) -> None:
        self._read_saves()
        self._host.supervisor.changed()

    def _read_saves(self) -> None:
        if self.save_pipe is not None:
            self.saves = self.save_pipe.read()

    def _header(self) -> Sequence[float]:
        size = 8 * counters.RING
        return memoryview(bytes(size) if self._shared is None else self._shared.memory[:size]).cast("d")

    def _counted(self, report: RankReport) -> RankReport:
        if self._shared is None:
            return report
        header = self._header()
        self._read_saves()  # after the steps, so that they never arrive without `SaveReport.first_step`
        if (steps := int(header[counters.STEPS])) == report.steps:
            return report
        first_at = header[counters.FIRST_STEP_AT]
        last_at = header[counters.LAST_STEP_AT]
        earlier_steps, earlier_at = self._recent[0] if self._recent else (1, first_at)
        self._recent.append((steps, last_at))
        rate = (steps - earlier_steps) / (last_at - earlier_at) if last_at > earlier_at else 0.0
        times = replace(report, first_step_at=first_at, last_step_at=last_at, pass_s=header[counters.PASS_S])
        return replace(times, steps=steps, steps_per_s=rate)
