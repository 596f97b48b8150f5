"""The lock around a worker's :class:`Stepper`, and what else its threads pass to each other.

::

    script's thread     task = handover.next(); with handover as stepper: stepper.passed(...)
    keeper's thread     position = handover.close(); handover.offer(plan, group)
    a follower's link   handover.arrive(...)

The keeper is woken as soon as the machine has news for the leader.
"""

import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NoReturn

from msgspec import Struct, field
from msgspec.structs import replace

from orch_core.contracts.cluster_state import Finished, Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import GlobalStep, Shard, Step, ViewNumber, WorkerId
from orch_core.contracts.job import JobSpec
from orch_core.dataplane.step.step_results import Results
from orch_core.dataplane.wire.group import Group
from orch_core.local import cgroups
from orch_core.protocol.checkpoint.parts import News
from orch_core.protocol.sharding.shard_assignment import Position
from orch_core.protocol.worker.member import EVICTED, Plan
from orch_core.protocol.worker.stepper import ApplyBeside, End, Instructions, Stepper, Task, Wait
from orch_core.worker.state.snapshot import Snapshot
from orch_core.worker.view.state_sender import Feeds

APPLIED_KEPT = 32
#: Bytes of results that may wait for a follower's script.
ARRIVED_BYTES = min(8 << 30, cgroups.memory_limit() // 4)


@dataclass(frozen=True, slots=True)
class Announcement:
    """What the script reports once, when it is ready to be a member."""

    fingerprint: str
    model: tuple[str, ...]
    training: Training | None  # None: it joins a job that runs and learns the numbers with the state
    store: int = 1  # where it writes checkpoints: see Hello


@dataclass(frozen=True, slots=True)
class Lost:
    """The script met a broken link before the keeper did."""

    view: ViewNumber
    peer: int | None  # index in the view
    silent: bool = False  # nothing came back any more
    quiet: frozenset[int] = frozenset()  # other members from which nothing comes, as indices


class Told(Struct, frozen=True):
    """What the script's thread reports in addition to the machine's state. Values are replaced, never changed. That
    happens in each step, which a dataclass is too slow for."""

    announcement: Announcement | None = None
    training: Training | None = None
    doing: str = ""
    epoch: int = 0
    cursor: Cursor | None = None  # of the next step, or the open one
    means: Mapping[str, float] = field(default_factory=dict)
    evaluated: Mapping[str, float] = field(default_factory=dict)  # the newest value of each name
    evaluated_at: GlobalStep | None = None
    left: Step | None = None
    stops: Step | None = None  # the script wants no step after this one, and waits for the others' answer
    newcomer: bool = False  # it joined in the middle of an epoch, and has not begun one itself
    astray: WorkerId | None = None  # a member whose script was at another place in the open step
    paused: bool = False  # it waits for more members
    saved: tuple[str, int] | None = None  # the newest checkpoint that it has completed, and the order's number
    unsaved: tuple[int, str] | None = None  # the newest order for one of which it could not write its part; why
    warnings: tuple[str, ...] = ()  # about the checkpoints that it has written
    is_saving: bool = False  # the script has failed, and its state is being saved
    goes_with: str = ""  # the checkpoint that has its whole state: its process ends
    starts_anew: bool = False  # it could not read any checkpoint
    unread: str = ""  # why, if there may be one
    owned_bytes: int = 0  # of the parameters whose optimizer state is here
    read_older: bool = False  # it could not read the newest one, but an older one
    done: Finished | None = None
    first_step_at: float | None = None
    applied_at: tuple[float, ...] = ()  # time.monotonic() of the newest applied steps, oldest first


@dataclass(frozen=True, slots=True)
class Reading:
    """How far the script is, read in one instant."""

    position: Position
    told: Told
    holds: ViewNumber | None  # the newest view whose state it holds
    begun: Step | None  # the step that it is in, or before which it already exchanges state
    exchanges: bool  # ... but its script is not there yet
    shards: tuple[Shard, ...]  # dealt to it in the open step
    pass_us: int  # what one of its passes takes; 0: not known
    has_shard_state: bool  # of the strategy, for shards that it carries
    settled: bool  # optimizer state is where it should be
    follows: bool  # it is a follower: its state came outside the view
    level: bool  # ... and it has caught up with the members


class Ended(Exception):
    """Training is over for this process: the end is committed, or there is nothing more to wait for."""


def _stay(code: int, why: str) -> None:
    raise AssertionError(f"there is nobody to give way to: {why}")


class ControlBridge:
    """Thread-safe. As a context manager it takes the lock and returns the machine.

    `wake` is called when the keeper should look at once; it must not block.
    """

    def __init__(self, shards: int, wake: Callable[[], None] = lambda: None, *, costs_count: bool = True) -> None:
        self.wake = wake
        self.leave: Callable[[int, str], None] = _stay  # ends the process
        self.feeds = Feeds()  # the followers that this worker feeds
        self.stands_at = GlobalStep(0)  # steps that the job has made, as the leader said last
        self._stepper = Stepper(shards, costs_count=costs_count)
        self._changed = threading.Condition()
        self._waiting = 0  # threads
        self._group: Group | None = None  # offered and not yet taken
        self._told = Told()
        self._lost: Lost | None = None
        self._job_runs: bool | None = None  # there is a view; None: nothing has been heard yet
        self.news = News()  # for whoever writes checkpoints; replaced, never changed
        self._sizes: dict[Step, int] = {}  # of results that wait for the script, in bytes
        self._news: tuple[ViewNumber | None, bool, bool] = (None, False, True)

    @classmethod
    def of(cls, spec: JobSpec) -> "ControlBridge":
        return cls(spec.shards, costs_count=spec.deal != "equal")

    def __enter__(self) -> Stepper:
        self._changed.acquire()
        return self._stepper

    def __exit__(self, *_: object) -> None:
        self._wake_if_there_is_news()
        if self._waiting:  # a step comes here ten times, and nobody does
            self._changed.notify_all()
        self._changed.release()

    def _wait(self, patience_s: float | None = None) -> bool:
        """With the lock, for a change. False: there was none for so long."""
        self._waiting += 1
        try:
            return self._changed.wait(patience_s)
        finally:
            self._waiting -= 1

    def _wake_if_there_is_news(self) -> None:
        news = (self._stepper.holds, self._stepper.level, self._stepper.settled)
        if news != self._news:
            self._news = news
            self.wake()

    # ---------------------------------------------------------------- the script's thread

    def next(self) -> Task:
        """What to do next. Waits while there is nothing to do. Raises Ended."""
        while (task := self.next_within(None)) is None:
            pass
        return task

    def next_within(self, patience_s: float | None) -> Task | None:
        """The same; None if there is nothing to do for so long."""
        with self as stepper:
            while True:
                match task := stepper.next(time.monotonic()):
                    case Wait(paused):
                        if paused:
                            self._say_that_it_is_paused()
                        self._wake_if_there_is_news()
                        if not self._wait(patience_s):
                            return None
                        continue
                    case End():
                        raise Ended
                    case ApplyBeside(step):
                        self._sizes.pop(step, None)
                return task

    def _say_that_it_is_paused(self) -> None:
        plan = self._stepper.plan
        assert plan is not None
        doing = f"paused: {len(plan.view.members)} of {plan.min_workers} workers"
        if self._told.doing != doing:
            self._told = replace(self._told, doing=doing, paused=True)
            self.wake()

    def job_runs(self) -> bool:
        """Whether there was a view before this worker was ready. Waits for the first document."""
        with self._changed:
            while self._job_runs is None and not self._stepper.ended:
                self._wait()
            return bool(self._job_runs)

    def lose(
        self, view: ViewNumber, peer: int | None, *, silent: bool = False, quiet: frozenset[int] = frozenset()
    ) -> None:
        """The script's thread found a broken link. From now on no group is open."""
        with self as stepper:
            first = stepper.lose()
            if first:
                self._lost = Lost(view, peer, silent, quiet)
        if first:
            self.wake()

    def applied(self, means: Mapping[str, float], cursor: Cursor) -> None:
        """A step's gradient goes to the outer body. `cursor`: of the next step."""
        with self._changed:
            told = self._told
            applied_at = (*told.applied_at[-APPLIED_KEPT:], time.monotonic())
            first_step_at = told.first_step_at or time.time()
            self._told = replace(told, means=means, cursor=cursor, first_step_at=first_step_at, applied_at=applied_at)

    def evaluated(self, values: Mapping[str, float], step: GlobalStep) -> None:
        """They say how good the weights are after so many steps."""
        with self._changed:
            self._told = replace(self._told, evaluated={**self._told.evaluated, **values}, evaluated_at=step)
            is_over = self._told.done is not None
        if is_over:
            self.wake()

    def tell(self, **news: object) -> None:
        """Replace fields of :class:`Told`."""
        with self._changed:
            self._told = replace(self._told, **news)

    def clear_doing(self) -> None:
        """The script waits for nothing any more."""
        if self._told.doing:  # only the script's thread writes it
            self.tell(doing="", paused=False)

    def tell_now(self, **news: object) -> None:
        self.tell(**news)
        self.wake()

    def give_way(self, why: str) -> NoReturn:
        """This process cannot go on with the others; a new life takes its place."""
        self.leave(EVICTED, why)
        raise AssertionError("the process goes on")

    def end_with(self, checkpoint: str) -> NoReturn:
        """This process ends as soon as the leader knows the checkpoint that has its state."""
        self.tell_now(goes_with=checkpoint)
        while True:
            time.sleep(3600)

    # ---------------------------------------------------------------- the link of a follower

    def await_room(self) -> None:
        """Wait until the script has used enough of what is here: its first pass may take a minute, if it compiles."""
        with self._changed:
            while sum(self._sizes.values()) > ARRIVED_BYTES and self._stepper.takes_more:
                self._wait()

    def arrive_state(self, state: Snapshot) -> bool:
        """A state is here as a whole. False: too late."""
        with self as stepper:
            return stepper.arrive_state(state.step, state, state.ended_in)

    def arrive_results(self, results: Results, size: int) -> bool:
        """Of the step after all that arrived before; `size` in bytes. False: too late."""
        with self as stepper:
            self._sizes[results.step] = size
            return stepper.arrive_results(results.step, results, ViewNumber(results.ended_in))

    # ---------------------------------------------------------------- the keeper's thread

    def offer(self, plan: Plan, group: Group | None = None) -> None:
        """`group` is None for a view of one."""
        with self as stepper:
            stepper.offer(plan, group)
            self._group, self._lost = group, None

    def close(self) -> Position:
        """Close the open group, and return the position, which this freezes."""
        with self as stepper:
            taken = not stepper.has_offer
            group, self._group = self._group, None
            position = stepper.close()
        if group is not None:
            if taken:
                group.abort()
            else:
                group.close()  # the script has never seen it
        return position

    def end(self) -> None:
        """Wake the script for good."""
        with self as stepper:
            stepper.ended = True

    def hear(
        self,
        orders: Instructions,
        *,
        job_runs: bool,
        living: Collection[WorkerId] | None = None,
        awaits: bool = False,
    ) -> None:
        """A document came. `living`: members. `awaits`: there should be more."""
        self.news = News(orders.save, living, awaits)
        with self as stepper:
            if self._job_runs is None or (job_runs and self._told.announcement is None):
                self._job_runs = job_runs
            stepper.hear(orders)

    def read(self) -> Reading:
        with self._changed:
            stepper = self._stepper
            return Reading(
                stepper.position,
                self._told,
                stepper.holds,
                stepper.begun,
                stepper.exchanges,
                stepper.dealt(stepper.next_step),
                stepper.pass_us,
                stepper.has_shard_state,
                stepper.settled,
                stepper.follows,
                stepper.level,
            )

    def take_lost(self) -> Lost | None:
        with self._changed:
            lost, self._lost = self._lost, None
            return lost
