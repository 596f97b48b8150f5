"""Which checkpoints a member writes a part of, and when. The leader's side is in `checkpoint_orders`.

Each barrier part names the newest order that its sender is willing to follow. The oldest of these counts, for all
members of that barrier. They write the state with which the next batch begins, each its part of it.

Nothing here depends on views that come after the barrier. So two members that have applied the same steps write parts
of the same checkpoint, whatever happens in between. A worker that joins later writes no part of it. If one of the
members goes, its part is missing, and the checkpoint is given up: the next one follows soon.

No other one follows the last one. So all members keep its state until it is whole, and the first that lives writes what
the dead have left undone (:func:`left_to`). If none of them lives, a worker that has joined since writes a whole
checkpoint by itself (:meth:`SaveAgreement.heir`).
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_core.protocol.worker.member import Plan


@dataclass(frozen=True, slots=True)
class Writers:
    """Which part this member writes. Members that see the same store share the work; every other store gets a complete
    copy."""

    index: int
    workers: tuple[WorkerId, ...]
    view: ViewNumber

    @property
    def count(self) -> int:
        return len(self.workers)


def alone(me: WorkerId, view: ViewNumber) -> Writers:
    """Of a member that writes a whole checkpoint by itself."""
    return Writers(0, (me,), view)


@dataclass(frozen=True, slots=True)
class News:
    """The newest information from the leader. It arrives whatever the script is doing."""

    order: int = 0  # the newest one
    living: Collection[WorkerId] | None = None  # members; None: not known
    awaits: bool = False  # the job wants more members: a worker may be about to join


@dataclass(slots=True)
class SaveAgreement:
    """One per worker."""

    followed: int = 0  # the newest order that all members follow. Part of the state: a joining worker learns it
    _due: Writers | None = None
    #: Since the view that has ended the last applied step.
    _writers: dict[ViewNumber, Writers] = field(default_factory=dict)

    def enter(self, plan: Plan) -> None:
        """This worker is a member of a view."""
        if (writers := writers_in(plan)) is not None:
            self._writers[plan.view.number] = writers

    def willing(self, heard: int, *, free: bool, wants: bool = False) -> int:
        """The newest order that this member can follow. `heard`: the newest one. `free`: it could write now. `wants`:
        it would write a checkpoint without an order. If all members want that, they do, and the leader goes on counting
        from there."""
        return max(heard, self.followed + wants) if free else self.followed

    def decide(self, order: int, ended_in: ViewNumber) -> None:
        """A step is applied. `order`: the oldest one in its barrier. `ended_in`: the view of that barrier. Other
        views may have come and gone before a member that is a step behind learns what it has decided."""
        self._writers = {view: writers for view, writers in self._writers.items() if view >= ended_in}
        if order > self.followed:
            self.followed, self._due = order, self._writers.get(ended_in)

    def take(self) -> Writers | None:
        """A batch begins where another worker could begin. This member's part of the state, if it has to write one."""
        writers, self._due = self._due, None
        return writers

    def last(self, ended_in: ViewNumber) -> Writers | None:
        """Training is over, and its last barrier was in this view: the last state is written, too."""
        self._due = None
        return self._writers.get(ended_in)

    def heir(self, ended_in: ViewNumber) -> tuple[Writers, tuple[WorkerId, ...]] | None:
        """The same of a worker that has joined after the last barrier: its writers, which it takes if all of these
        workers are gone and no checkpoint has the state."""
        if not ended_in or ended_in in self._writers or not self._writers:
            return None
        newest = self._writers[max(self._writers)]
        return alone(newest.workers[newest.index], newest.view), newest.workers[: newest.index]


def left_to(writers: Writers, missing: Collection[int], news: News) -> tuple[int, ...] | None:
    """Which of the last checkpoint's `missing` parts this member writes in addition to its own, before it completes it.
    None: another member does that. Find out what is missing after `news` has come."""
    gone = {
        index
        for index, worker in enumerate(writers.workers)
        if index != writers.index and news.living is not None and worker not in news.living
    }
    if any(index not in gone for index in range(writers.index)):
        return None
    return tuple(index for index in sorted(missing) if index in gone)


def are_gone(workers: Collection[WorkerId], news: News) -> bool:
    return news.living is not None and not any(worker in news.living for worker in workers)


def why_given_up(order: int, missing: Sequence[WorkerId], news: News, *, last: bool = False) -> str:
    """Why nobody will complete the checkpoint of this order; "" if somebody may. `missing`: those whose parts are not
    durable; find out after `news` has come. `last`: training is over, and no other checkpoint follows."""
    if news.living is not None and (gone := [worker for worker in missing if worker not in news.living]):
        return f"{gone[0]} is gone, and its part is missing"
    return "the leader has ordered another one" if news.order > order and not last else ""


def writers_in(plan: Plan) -> Writers | None:
    """None: this member sees no store."""
    view = plan.view
    stores = dict(zip(view.workers, plan.stores, strict=True)) if plan.stores else dict.fromkeys(view.workers, 1)
    mine = stores[plan.me]
    if not mine:
        return None
    workers = tuple(worker for worker in view.workers if stores[worker] == mine)
    return Writers(workers.index(plan.me), workers, view.number)
