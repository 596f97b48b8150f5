"""The ranks' agreement on the step after which they save.

Requests reach the ranks at different times: through each agent, as SIGTERM, or from a timer. So between two steps all
ranks vote with one small all-reduce, and act only on its result. After the save for a planned end they *park*: they
wait to be killed, because a script that left its loop would publish a half-trained model.
"""

import contextlib
import math
import os
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NoReturn

from orch_core import telemetry
from orch_core.contracts import codec
from orch_core.contracts.job import JobFile
from orch_runtime.api.host import attach
from orch_torchrun import step_counters as counters
from orch_torchrun.process.orders import RankOrder
from orch_torchrun.process.sigterm import Deferral
from orch_torchrun.process.tracker_errors import TrackerErrors
from orch_torchrun.reports import SaveReport, SaveVote
from orch_torchrun.settings import settings_of

MIN_INTERVAL_S = 60.0  # the minimum time between two saves
POLL_S = 0.01
SAVE_TIME_SHARE = 0.02  # the share of the time that saves may take while nothing has crashed

current: SaveVotes | None = None  # for the script's own calls, in a rank without `--autosave`


def interval_s(took_s: float, crashes: int, age_s: float) -> float:
    """Return the seconds until the next save, given the duration of a save and the job's crashes in `age_s` seconds.

    The interval keeps saving within its share of the total time. After crashes, the interval that minimizes the
    expected loss of time (Young, 1974) is used if it is shorter.
    """
    best_s = math.sqrt(2 * took_s * max(0.0, age_s) / crashes) if crashes else math.inf
    return max(MIN_INTERVAL_S, min(took_s / SAVE_TIME_SHARE, best_s))


class SaveVotes:
    """One rank's interface for voting on when to save. All ranks must call the methods in the same order."""

    def __init__(self, order: RankOrder, job: JobFile, flush_telemetry: Callable[[], None]) -> None:
        self._flush_telemetry = flush_telemetry
        self.order = order
        self.job = job
        self.report = SaveReport()
        self._settings = settings_of(job.spec)
        self._sigterm = Deferral()
        self._shared: memoryview[Any] = memoryview(attach(order.counters, counters.SIZE)).cast("d")
        self.tracker_errors = TrackerErrors(self.has_notice)
        self._result = SaveVote.TRAIN  # the newest vote's result
        self._request = 0
        self._failures = 0  # the number of consecutive failed saves
        self._next_save_at = math.inf
        self._began_at: float | None = None  # Unix time: when the ranks agreed on the save in progress

    @property
    def steps(self) -> int:
        """The number of optimizer steps of this process."""
        return int(self._shared[counters.STEPS])

    @property
    def has_group(self) -> bool:
        """Whether the default process group has all ranks, or there is only one."""
        import torch.distributed as dist

        return (dist.get_world_size() if dist.is_initialized() else 1) == self.order.world_size

    @property
    def must_park(self) -> bool:
        """Whether the last vote requires the ranks to stop training after the save, and wait to be killed."""
        return self._result is SaveVote.LEAVE or (self._result is SaveVote.RESIZE and not self._failures)

    def steps_behind(self) -> int:
        """Return by how many steps a script that has restarted from scratch is behind its earlier self, or else 0.

        Call this only after the first step. It waits until the leader has judged that step.
        """
        while not self._shared[counters.FIRST_STEP]:
            time.sleep(POLL_S)
        return max(0, int(self._shared[counters.STEPS_BEHIND]) - self.steps)

    def can_save(self) -> bool:
        """Return whether this rank takes part in votes. Its forked processes may ask, too."""
        return bool(self._shared[counters.CAN_SAVE])

    def has_notice(self) -> bool:
        """Return whether this rank will vote for a last save."""
        return self.can_save() and (self._sigterm.has_arrived or self._shared[counters.AGENT_VOTE] == SaveVote.LEAVE)

    def vote(self, *, insists: bool = False) -> bool:
        """Vote with all ranks, and return whether any rank requests a save now.

        The first call also reports to the agent that this rank is able to save.
        """
        if not self.can_save():
            self._shared[counters.CAN_SAVE] = 1
            self._sigterm.begin()
            self._schedule()
            self.send(can_save=True, can_resume=True)
        self._shared[counters.HAS_VOTED] = 1
        self.tracker_errors.guard_wandb()
        vote = int(self._shared[counters.AGENT_VOTE])
        is_due = insists or time.monotonic() >= self._next_save_at
        if self._sigterm.has_arrived:
            vote = SaveVote.LEAVE
        elif vote == SaveVote.RESIZE and self._failures and not is_due:
            vote = SaveVote.TRAIN
        vote, request = self.reduce([max(vote, int(is_due)), int(self._shared[counters.SAVE_REQUEST])], "MAX")
        self._result = SaveVote(vote)
        self._request = max(self._request, request)
        saves = self._result is not SaveVote.TRAIN or self._request > self.report.request
        self._began_at = (self._began_at or time.time()) if saves else None
        return saves

    def attempted(self, name: str = "", error: str = "") -> None:
        """Report a save that all ranks have completed, or its `error`, and schedule the next one."""
        began_at = self._began_at or self._shared[counters.LAST_STEP_AT] or time.time()
        self._began_at = None
        self._failures = self._failures + 1 if error else 0
        saved = {} if error else {"name": name, "steps": self.steps, "took_s": max(0.0, time.time() - began_at)}
        self.send(attempts=self.report.attempts + 1, request=self._request, error=error, **saved)
        self._schedule()
        if self.order.rank == 0:
            self._record_metrics()

    def park_if_asked(self) -> None:
        if self.must_park:
            self.park()

    def park_if_asked_since_save(self) -> None:
        """Vote again after a save, and stop training if a shutdown was requested during the save.

        Call this method before the next step. Without this vote, a preemption notice that arrives during a save would
        need time for the rest of that save, a step and another save.
        """
        self.vote()
        self._began_at = None  # any other request to save is still pending at the next vote
        self.park_if_asked()

    def park(self) -> NoReturn:
        """Wait to be killed, once all ranks are ready for that."""
        _flush()
        self._flush_telemetry()
        self._shared[counters.CAN_SAVE] = 1
        self.reduce([0], "MAX")
        self.send(is_parked=True)
        while True:
            time.sleep(MIN_INTERVAL_S)

    def withdraw(self, *, is_alone: bool = False) -> None:
        """Stop taking part in votes. Pass `is_alone` if only this rank stops, to leave the shared report unchanged."""
        self._shared[counters.CAN_SAVE] = 0
        if not is_alone:
            self.send(can_save=False)
        self._sigterm.end()

    def refuse(self, why: str) -> NoReturn:
        """End the job without a restart. A single rank may call this, and the script cannot catch it."""
        self.send(refusal=why)
        _flush()
        os._exit(2)

    def send(self, **fields: Any) -> None:
        """Change fields of the report, and send it to the agent."""
        self.report = replace(self.report, serial=self.report.serial + 1, **fields)
        with open(self.order.save_reports, "wb") as pipe:
            pipe.write(codec.encode(self.report) + b"\n")

    def reduce(self, values: list[int], operation: str) -> list[int]:
        """Return the "MAX" or the "SUM" of all ranks' 64-bit integers."""
        import torch
        import torch.distributed as dist

        if self.order.world_size == 1:
            return values
        devices = [pair.partition(":")[0] for pair in dist.get_backend_config().split(",")]
        device = "cpu" if "cpu" in devices else getattr(dist.group.WORLD, "bound_device_id", None) or devices[0]
        tensor = torch.tensor(values, dtype=torch.int64, device=device)
        dist.all_reduce(tensor, getattr(dist.ReduceOp, operation))
        return tensor.tolist()

    def gather[Value](self, value: Value) -> list[Value]:
        """Return the values of all ranks."""
        import torch.distributed as dist

        values = [value] * self.order.world_size
        if len(values) > 1:
            dist.all_gather_object(values, value)
        return values

    def _schedule(self) -> None:
        every_s = self._settings.autosave_every_s
        if every_s is None:
            every_s = interval_s(self.report.took_s, self.order.inherited.crashes, time.time() - self.job.started_at)
        pause_s = MIN_INTERVAL_S * 2 ** min(self._failures - 1, 6) if self._failures else 0.0
        self._next_save_at = time.monotonic() + max(every_s, pause_s)

    def _record_metrics(self) -> None:
        if self.report.error:
            telemetry.CHECKPOINT_FAILURES.add(1, {"orch.reason": "store"})
        else:
            telemetry.CHECKPOINT_WRITE_DURATION.record(self.report.took_s)
        telemetry.hurry()


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
