"""A worker's accelerator, which a scenario can make hang. The real `StallClock` measures it."""

import itertools

from orch_runtime.protocol.worker.stall_clock import Sample, Stall, StallClock

ABORT_S = 3.0  # how long an aborted collective still holds up the device


class Device:
    """The least convenient healthy device: while a collective waits, its markers do not complete either."""

    def __init__(self) -> None:
        self.hangs = False
        self.hides = False  # it hangs only after its own work, so that it seems to wait in the collective
        self.collective_hangs = False  # in the current view
        self._clock = StallClock()
        self._numbers = itertools.count()
        self._marker = next(self._numbers)
        self._job: int | None = None
        self._free_at = 0.0

    def enter_collective(self) -> None:
        self._job = next(self._numbers)

    def leave_collective(self) -> None:
        self._job = None

    def abort(self, now: float) -> None:
        """Abandon the collective, because the view has ended."""
        if self._job is not None and self._clock.update(self._sample, now).in_collective:
            self._free_at = now + ABORT_S
        self._job, self.hides, self.collective_hangs = None, False, False

    def stall(self, now: float) -> Stall:
        if not self.hangs and self._job is None and now >= self._free_at:
            self._marker = next(self._numbers)
        return self._clock.update(self._sample, now)

    @property
    def _sample(self) -> Sample:
        return Sample(self._marker, self._job, self._job is not None)
