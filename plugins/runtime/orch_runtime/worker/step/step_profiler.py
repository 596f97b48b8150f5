"""Long-term averages of a worker's step times, from which orch derives its performance advice.

The worker's `Stopwatch` measures the steps, and passes on their totals only every few seconds. So this module adds no
work to an ordinary step.
"""

import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from orch_core import cgroups
from orch_runtime.messages.step_profile import StepProfile

INTERVALS_KEPT = 90  # at least three minutes, which include several checkpoints
LEAST_INTERVALS = 3
CHANGED_SHARE = 0.5  # of a step: after a lasting change of this size, the earlier steps no longer count
IN_STEP: Final = ("data", "forward", "backward", "sync", "optimizer")


class Conditions(NamedTuple):
    """The circumstances under which steps were timed, such as the shard count and time spent on checkpoints."""

    view: int | None  # steps of different views, or with different numbers of shards, cannot be averaged
    shards: int
    checkpoints_s: float  # the total time for which checkpoints have paused the script
    writing_s: float  # the total processor time of the thread that writes them
    is_on_cpu: bool
    round_trip_s: float = 0.0  # this and `gradient_bytes` are as in `StepProfile`
    gradient_bytes: int = 0
    trials: int = 0  # the number of a framework adapter's trials so far


class StepProfiler:
    """A moving average of the time that each phase of a step takes. Only the script's thread may use it.

    When new measurements are added, the callback `report` gets the updated averages. It gets None instead while there
    are too few measurements.
    """

    def __init__(self, conditions: Callable[[], Conditions], report: Callable[[StepProfile | None], None]) -> None:
        self._conditions = conditions
        self._report = report
        self._intervals: deque[Counter[str]] = deque()
        self._window = Counter[str]()  # the sum of `_intervals`
        self._clocks_ns = Counter[str]()
        self._view: int | None = None
        self._shards: int | None = None
        self._trials = 0
        self._cores = 0.0

    def add(self, phases_ns: Mapping[str, int], steps: int, samples: int) -> None:
        """Add the total time of each phase in the steps since the last call."""
        conditions = self._conditions()
        clocks_ns = Counter(
            wall=time.perf_counter_ns(),
            checkpoint=round(1e9 * conditions.checkpoints_s),
            writing=round(1e9 * conditions.writing_s),
            core_wait=_core_wait_ns(),
        )
        interval = clocks_ns - self._clocks_ns + Counter(phases_ns) + Counter(steps=steps, samples=samples)
        self._clocks_ns = clocks_ns
        if (conditions.view, conditions.shards) != (self._view, self._shards):
            # This interval has the first step or a recovery, so it is left out too.
            self._view = conditions.view
            self._shards = conditions.shards
            self._cores = cgroups.cpus() if conditions.is_on_cpu else 0.0
            self._intervals.clear()
            self._window.clear()
        elif conditions.trials == self._trials:  # trials become rare, and their passes would count as the optimizer's
            self._intervals.append(interval)
            self._window += interval
        self._trials = conditions.trials
        kept = LEAST_INTERVALS if self._have_steps_changed() else INTERVALS_KEPT
        while len(self._intervals) > kept:
            self._window -= self._intervals.popleft()
        self._report(self._profile(conditions) if len(self._intervals) >= LEAST_INTERVALS else None)

    def _have_steps_changed(self) -> bool:
        """Return whether the phases of a step have become much longer, or much shorter, in all the newest intervals.

        Phases are compared separately, because one may grow while another shrinks. Checkpoints and the work between
        steps come and go, and are what the long average is for. So what they can explain is no change.
        """
        if len(self._intervals) < 2 * LEAST_INTERVALS:
            return False
        newest = [self._intervals[-back] for back in range(1, LEAST_INTERVALS + 1)]
        recent = sum(newest, Counter[str]())
        earlier = self._window - recent
        gained_ns = lost_ns = 0.0
        for phase in IN_STEP:
            changes_ns = [_mean_ns(interval, phase) - _mean_ns(earlier, phase) for interval in newest]
            gained_ns += max(0.0, min(changes_ns))
            lost_ns += max(0.0, -max(changes_ns))
        change_ns = max(gained_ns - _mean_ns(recent, "writing"), lost_ns - _mean_ns(earlier, "writing"))
        return change_ns > CHANGED_SHARE * min(_mean_ns(earlier, *IN_STEP), _mean_ns(recent, *IN_STEP))

    def _profile(self, conditions: Conditions) -> StepProfile:
        def mean_ms(*names: str) -> float:
            return round(_mean_ns(self._window, *names) / 1e6, 3)

        explained_ms = mean_ms(*IN_STEP, "checkpoint")
        return StepProfile(
            data_ms=mean_ms("data"),
            passes_ms=mean_ms("forward", "backward"),
            sync_ms=mean_ms("sync"),
            optimizer_ms=mean_ms("optimizer"),
            checkpoint_ms=mean_ms("checkpoint"),
            between_ms=round(max(0.0, mean_ms("wall") - explained_ms), 3),
            core_wait_ms=mean_ms("core_wait"),
            writer_wait_ms=min(mean_ms("core_wait"), mean_ms("writing")),
            has_samples=self._window["samples"] > 0,
            cores=self._cores,
            view=self._view,
            round_trip_ms=round(1000 * conditions.round_trip_s, 3),
            gradient_bytes=conditions.gradient_bytes,
        )


def _mean_ns(totals: Counter[str], *names: str) -> float:
    return sum(totals[name] for name in names) / max(1, totals["steps"])


def _core_wait_ns() -> int:
    """Return the total time that this thread has waited in the scheduler's queue, or 0 if the kernel does not tell."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text().split()[1])
    except OSError, IndexError, ValueError:
        return 0
