"""The classes that keep a worker's processes in lockstep by giving all of them the same sequence of tasks.

Each process has one thread that runs the script, and a background *control thread* that handles messages. The two share
an object called a *bridge*. From it, the script's thread gets its next *task*, such as running a pass or entering a
view.

A state machine, :class:`Stepper`, chooses the tasks in local rank 0. Rank 0 sends each task to the other ranks. It
leaves out links, training state and step results, because each rank has its own.

The other ranks keep replicas of the state machine, which their control threads never change. A replica changes only
through the tasks from rank 0 and through the script's calls, which are the same on all ranks. Some of those calls fail
if the view has just ended. Rank 0 decides for all ranks whether they do (:meth:`ControlBridge.agreed`).

The description of a view is sent only once, by the control thread. So the messages for tasks do not grow with the
number of members.
"""

from collections.abc import Callable, Collection
from copy import replace
from typing import Any

from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.protocol.worker.stepper_tasks import (
    ApplyCatchUpStep,
    End,
    EnterView,
    LoadCatchUpState,
    Open,
    Reduce,
    Task,
)
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.view.control_bridge import ControlBridge, Ended, Lost, ScriptStatus, takes_fields_of
from orch_runtime.worker.view.local_rank_messages import Closed, ClusterUpdate, Opened, StatusFields

NEXT_TASK = "the next task"
FORWARDED = ("unsaved", "unwritten", "warnings", "writes_frozen")  # the fields of `ScriptStatus` that any rank may set

type PlanKey = tuple[ViewNumber, bool]  # a worker that finishes alone reuses its view's number


class FirstRankBridge(ControlBridge):
    """The object through which the script's thread and orch's background thread communicate in local rank 0.

    It tells the script's thread what to do next, such as running a pass. To keep the worker's other processes in
    lockstep, it sends them each of these decisions, as well as new views and the leader's instructions.
    """

    def __init__(self, spec: JobSpec, ranks: LocalRanks) -> None:
        super().__init__(spec.shards, balances_by_speed=spec.deal != "equal", reshardings=spec.cuts)
        self._ranks = ranks
        self._last_update: ClusterUpdate | None = None

    def next_within(self, patience_s: float | None) -> Task | None:
        try:
            task = super().next_within(patience_s)
        except Ended:
            self._ranks.decided(NEXT_TASK, lambda: (End(), False))
            raise
        self.feeds.in_use = self.feeds.has_joiners
        self._ranks.decided(NEXT_TASK, lambda: (_without_payload(task), self.feeds.in_use))
        return task

    def agreed(self, place: str, change: Callable[[Stepper], bool]) -> bool:
        with self as stepper:
            accepted = change(stepper)
        return self._ranks.decided(place, lambda: accepted)

    def offer(self, plan: Plan, group: PeerGroup | None = None) -> None:
        self._ranks.post(Opened(plan))
        super().offer(plan, group)

    def close(self) -> Position:
        self._ranks.post(Closed())  # first, so that they stop watching their links before the peers close them
        return super().close()

    def set_instructions(
        self,
        instructions: Instructions,
        *,
        job_runs: bool,
        living: Collection[WorkerId] | None = None,
        awaits: bool = False,
    ) -> None:
        super().set_instructions(instructions, job_runs=job_runs, living=living, awaits=awaits)
        if (update := ClusterUpdate(instructions, job_runs, self.news, self.stands_at)) != self._last_update:
            self._last_update = update
            self._ranks.post(update)


class OtherRankBridge(ControlBridge):
    """The object through which the script's thread and orch's background thread communicate in local ranks above 0.

    It receives the script's next action from rank 0, such as entering a view. It then attaches what the action needs in
    this process, such as the process's own links or the tensors that it has downloaded.
    """

    def __init__(self, spec: JobSpec, ranks: LocalRanks) -> None:
        super().__init__(spec.shards)
        self._ranks = ranks
        self._opened: dict[PlanKey, tuple[Plan, PeerGroup | None]] = {}  # not entered yet, oldest first
        self._states: dict[Step, Snapshot] = {}  # received as a joiner
        self._results: dict[Step, Results] = {}
        self._is_member = False

    # ---------------------------------------------------------------- the script's thread

    def next_within(self, patience_s: float | None) -> Task | None:
        sent, self.feeds.in_use = self._ranks.decided(NEXT_TASK, _never)
        if isinstance(sent, End):
            raise Ended
        if sent is None:
            return None
        with self as stepper:
            return stepper.adopt(self._with_payload(sent))

    def agreed(self, place: str, change: Callable[[Stepper], bool]) -> bool:
        if not self._ranks.decided(place, _never):
            return False
        with self as stepper:
            accepted = change(stepper)
        assert accepted, f"local rank {self._ranks.rank} cannot follow rank 0 at {place}"
        return True

    def lose(
        self, view: ViewNumber, peer: int | None, *, silent: bool = False, quiet: frozenset[int] = frozenset()
    ) -> None:
        """Report a broken link to rank 0, which ends the view for the whole worker. Any thread may call this."""
        self._ranks.post(Lost(view, peer, silent, quiet))

    @takes_fields_of(ScriptStatus)
    def tell(self, **changes: Any) -> None:
        super().tell(**changes)
        if forwarded := {name: changes.get(name) for name in FORWARDED if name in changes}:
            self._ranks.post(StatusFields(forwarded))

    def _with_payload(self, sent: Task | PlanKey) -> Task:
        match sent:
            case tuple():
                self._discard_catch_up_data()
                return EnterView(*self._await_view(sent))
            case LoadCatchUpState(step):
                return LoadCatchUpState(step, self._states.pop(step))
            case Open(step, has_results):
                return Open(step, self._results[step] if has_results else None)
            case ApplyCatchUpStep(step):
                del self._sizes[step]
                return ApplyCatchUpStep(step, self._results.pop(step))
        return sent

    def _discard_catch_up_data(self) -> None:
        """Free the training states and step results that this process has downloaded as a joiner.

        The worker is now becoming a member, so it has already applied everything that it needs.
        """
        self._is_member = True
        self._states = {}
        self._results = {}
        self._sizes = {}

    def _await_view(self, key: PlanKey) -> tuple[Plan, PeerGroup | None]:
        """Wait until the background thread has prepared a view, and return the view's description and links.

        `key` identifies the view. Older views that were prepared but never used are discarded, and their links are
        closed.
        """
        while key not in self._opened:
            self._wait()
        while (oldest := next(iter(self._opened))) != key:
            if (group := self._opened.pop(oldest)[1]) is not None:
                group.close()
        return self._opened.pop(key)

    # ---------------------------------------------------------------- the other threads

    def offer(self, plan: Plan, group: PeerGroup | None = None) -> None:
        """Store the description (`plan`) and the links (`group`) of a new view for the script's thread.

        That thread takes them when local rank 0 tells it to enter the view. They are discarded if rank 0 skips to a
        later view.
        """
        with self:
            self._opened[_key_of(plan)] = plan, group

    def keep_received(self, item: Snapshot | Results, size: int) -> None:
        """Buffer `item`, which this process of a joiner has downloaded in order to catch up.

        The item is a training state or the results of one step. It is kept until local rank 0 tells all of the worker's
        processes to apply it.
        """
        with self:
            if self._is_member:
                return
            if isinstance(item, Snapshot):
                self._states[item.step] = item
            else:
                self._results[item.step] = item
                self._sizes[item.step] = size

    def drop_received_after(self, had: Step | None) -> None:
        """Discard surplus downloads before this process of a joiner makes a new attempt to catch up.

        `had` is the last step that local rank 0 counts as received. Data for later steps is discarded, because it would
        never be applied or freed. If `had` is None, everything is discarded.
        """
        with self:
            for step in [step for step in self._results if had is None or step > had]:
                del self._results[step], self._sizes[step]
            if had is None:
                self._states.clear()

    def await_room_unless(self, is_cancelled: Callable[[], bool]) -> None:
        """Block while this joiner's buffer of downloaded step results is full, unless `is_cancelled()` is true."""
        with self._changed:
            while self._is_full() and not is_cancelled():
                self._wait()


def _key_of(plan: Plan) -> PlanKey:
    return plan.view.number, plan.alone


def _without_payload(task: Task | None) -> Task | PlanKey | None:
    match task:
        case EnterView(plan):
            return _key_of(plan)
        case LoadCatchUpState():
            return replace(task, state=None)
        case Open(step, results):
            return Open(step, results is not None)
        case ApplyCatchUpStep():
            return replace(task, results=None)
        case Reduce(step, _, index):
            return Reduce(step, (), index)
    return task


def _never() -> Any:
    raise AssertionError("only local rank 0 decides")
