"""The rules by which members agree on when to write a checkpoint, and on who writes which part of it.

The leader sends numbered checkpoint requests, called *orders* (see `leader.checkpoint_schedule`). At the end of each
step, the members vote: each sends the number of the newest request that it can fulfil, and the lowest number wins. If
that request is new, each member writes its part of the state at the start of the next batch.

A view change after the vote does not affect the result. So members that have applied the same steps write parts of the
same checkpoint, and a worker that joins later writes nothing. If a member dies before it has written its part, the
checkpoint is abandoned, and another one is written soon.

The job's final checkpoint cannot be replaced by a later one. So all members keep their state until it is complete, and
the first living member writes the parts of dead members (:func:`left_to`). If they all die, a worker that joined later
writes a whole checkpoint by itself (:meth:`SaveAgreement.heir`). :mod:`.missing_units` covers state that only some
members hold.

If every member holds the whole state, a checkpoint has at most `PARTS_LIMIT` parts. That many writers saturate most
stores, and reading more parts would take more requests.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from orch_core.contracts.ids import MAIN, ViewNumber, WorkerId, slot_and_incarnation
from orch_core.contracts.rollback import Rollback
from orch_runtime.protocol.worker.view_plan import Plan

PARTS_LIMIT = 64


@dataclass(frozen=True, slots=True)
class Writers:
    """The members that write one checkpoint together, and this member's index among them.

    All of them write to the same store. If hosts have separate stores, such as local disks, each store has its own
    group of writers and gets a complete checkpoint.
    """

    index: int
    workers: tuple[WorkerId, ...]
    view: ViewNumber
    standby: int = 0  # this many of the last `workers` have no part, and only write for dead members at the end

    @property
    def count(self) -> int:
        """The number of parts into which the checkpoint is split. Each part is written by one member."""
        return len(self.workers) - self.standby

    @property
    def has_part(self) -> bool:
        """Whether this member writes a part of the checkpoint, instead of only standing by."""
        return self.index < self.count

    def limited(self) -> Writers:
        """Return a copy in which at most PARTS_LIMIT members share the writing of the checkpoint.

        Use this only if every member holds the whole state. The writers are picked at even intervals from the list of
        members, which spreads them over the hosts. The first member keeps its position. The worker in slot w0 is always
        picked, because the script may keep some objects only on that worker.
        """
        members = len(self.workers)
        if self.count <= PARTS_LIMIT:
            return self
        chosen = {part * members // PARTS_LIMIT for part in range(PARTS_LIMIT)}
        main = next((index for index, worker in enumerate(self.workers) if slot_and_incarnation(worker)[0] == MAIN), 0)
        chosen = chosen if main in chosen else chosen - {max(chosen)} | {main}
        order = sorted(range(members), key=lambda index: index not in chosen)
        workers = tuple(self.workers[index] for index in order)
        return replace(self, index=order.index(self.index), workers=workers, standby=members - PARTS_LIMIT)


def alone(me: WorkerId, view: ViewNumber) -> Writers:
    """Return the `Writers` of a member that writes a whole checkpoint by itself."""
    return Writers(0, (me,), view)


@dataclass(frozen=True, slots=True)
class News:
    """The facts from the leader that a worker needs in order to write checkpoints.

    They include the newest checkpoint request and the list of live members. The worker receives them in the background,
    even while the user's script is busy.
    """

    order: int = 0  # the number of the newest checkpoint request
    living: Collection[WorkerId] | None = None  # the live members, oldest first; None: unknown
    awaits: bool = False  # the job wants more members: a worker may be about to join
    rollbacks: Sequence[Rollback] = ()
    is_trying_update: bool = False  # the job may yet return to its old code, so nothing is saved
    is_stopped: bool = False  # the user, and not the script, has stopped the job
    too_few: int = 0  # see `Recutting`
    is_preempted: bool = False  # a member leaves without having been drained, so it has little time


@dataclass(slots=True)
class SaveAgreement:
    """One worker's record of which checkpoint requests the members have agreed to, and which part it must write."""

    followed: int = 0  # the newest request that all members accepted; sent to joiners with the state
    _due: Writers | None = None
    _has_applied: bool = False  # the worker has applied a step, so its state is newer than an earlier run's checkpoint
    _has_entered: bool = False  # the worker has entered a view
    #: The writers in each view, from the view that ended the last applied step onwards.
    _writers: dict[ViewNumber, Writers] = field(default_factory=dict)

    def enter(self, plan: Plan) -> None:
        """Record which members share this worker's checkpoint store in a view that it has entered."""
        self._has_entered = True
        if (writers := writers_in(plan)) is not None:
            self._writers[plan.view.number] = writers

    def save_vote(self, requested: int, *, free: bool, wants: bool = False) -> int:
        """Return this member's vote on writing a checkpoint: the number of the newest request that it can fulfil.

        The members exchange their votes in every step, and the lowest one wins.

        `requested` is the number of the leader's newest request. `free` is true if this member could write now. `wants`
        is true if it would like a checkpoint even without a request, in which case it votes for the next unused number.
        If all members do so, they write a checkpoint, and the leader's next request gets a higher number.
        """
        return max(requested, self.followed + wants) if free else self.followed

    def decide(self, order: int, ended_in: ViewNumber) -> None:
        """Record whether the members have agreed, at the end of a step, to write a checkpoint.

        The leader numbers its checkpoint requests, and each member reports the newest one that it can fulfil. `order`
        is the lowest reported number. If it is higher than all earlier values, a checkpoint becomes due.

        `ended_in` is the view in which the step ended, whose members write that checkpoint. It need not be the current
        view, because a member may learn a step's result several views later.
        """
        self._writers = {view: writers for view, writers in self._writers.items() if view >= ended_in}
        self._has_applied = True
        if order > self.followed:
            self._due = self._writers.get(ended_in)
            self.followed = order

    def take(self) -> Writers | None:
        """Return the members that must write a checkpoint now, or None if no checkpoint is due.

        After this call, the checkpoint no longer counts as due. Call this only at the start of a batch, and only if
        training could be resumed from that point.
        """
        writers = self._due
        self._due = None
        return writers

    def last(self, ended_in: ViewNumber) -> Writers | None:
        """Return the members that write the job's final checkpoint, or None if this worker is not one of them.

        `ended_in` is the view in which the last step was completed.
        """
        self._due = None
        return self._writers.get(ended_in)

    def heir(self, ended_in: ViewNumber, me: WorkerId) -> Writers | None:
        """Return a `Writers` with only this worker, so that it can write the final checkpoint if the others die.

        This is for a worker that has joined after the last step, and so is not among that checkpoint's regular writers.
        For any other worker, return None. :meth:`inherits` decides whether the worker really has to write.
        """
        if not ended_in or ended_in in self._writers:
            return None
        if not self._writers:  # a joiner may catch up to the end before it is admitted
            return alone(me, ended_in) if self._has_applied and not self._has_entered else None
        newest = self._writers[max(self._writers)]
        return alone(newest.workers[newest.index], newest.view)

    def inherits(self, me: WorkerId, news: News) -> bool:
        """Return whether the worker `me`, which joined after the last step, must now write the final checkpoint.

        It must do so once all older members that use the same store are gone. A worker that has not entered a view yet
        does not know who uses which store, so it waits until all older members are gone. Any thread may call this.
        """
        if news.living is None:
            return False
        if not (writers := {**self._writers}):
            return next(iter(news.living), me) == me  # the last member may die before the heir is admitted
        newest = writers[max(writers)]
        return {*newest.workers[: newest.index]}.isdisjoint(news.living)


def left_to(writers: Writers, missing: Collection[int], news: News) -> tuple[int, ...] | None:
    """Return the indices of the parts of the final checkpoint that this member must write for dead members.

    That task falls to the first living member. All other members get None.

    `missing` has the indices of the parts that are not in the store, and `news` says who is alive. Get `news` first,
    because a member may write its part just before it dies.
    """
    living = {*(writers.workers if news.living is None else news.living)}
    gone = {index for index, worker in enumerate(writers.workers) if index != writers.index and worker not in living}
    if any(index not in gone for index in range(writers.index)):
        return None
    return tuple(index for index in sorted(missing) if index in gone)


def why_given_up(order: int, missing: Sequence[WorkerId], news: News, *, last: bool = False) -> str:
    """Return why the checkpoint for request number `order` will never be completed, or "" if that is still possible.

    `missing` lists the workers whose files are not in the store, and `news` says who is alive. Get `news` first,
    because a worker may write its files just before it dies. `last` is true for the job's final checkpoint, which is
    not given up when the leader requests a newer one.
    """
    living = {*(missing if news.living is None or not missing else news.living)}
    if gone := [worker for worker in missing if worker not in living]:
        return f"{gone[0]} is gone, and its part is missing"
    return "the leader has ordered another one" if news.order > order and not last else ""


def writers_in(plan: Plan) -> Writers | None:
    """Return the members that write checkpoints to the same store as this member.

    Returns None if this member could not open its store, but another member could. If nobody could, all members are
    assumed to share one store, so that they can write checkpoints as soon as it works.
    """
    view = plan.view
    stores = dict(zip(view.workers, plan.stores, strict=True)) if plan.stores else dict.fromkeys(view.workers, 1)
    own_store = stores[plan.me]
    if not own_store and any(stores.values()):
        return None
    workers = tuple(worker for worker in view.workers if stores[worker] == own_store)
    return Writers(workers.index(plan.me), workers, view.number)
