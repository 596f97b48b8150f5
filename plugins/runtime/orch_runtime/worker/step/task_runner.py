"""A worker's tasks that run none of the script's code, such as view changes and state transfers."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NoReturn

from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import is_server
from orch_runtime.dataplane.reduce.rounds import CursorMismatch
from orch_runtime.dataplane.wire.peer_group import WAIT_NS, WAITS_LIMIT
from orch_runtime.local import local_ranks
from orch_runtime.protocol.checkpoint.part_writers import alone
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import (
    ApplyCatchUpStep,
    CheckForNewerCheckpoint,
    EnterView,
    FallBack,
    LeaveLoops,
    LoadCatchUpState,
    MoveState,
    Open,
    Pass,
    ReceiveState,
    Restore,
    SaveAlone,
    SendState,
    Task,
)
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.step import state_transfers
from orch_runtime.worker.step.checkpoint_restore import CheckpointRestore
from orch_runtime.worker.step.contributions import Contributions
from orch_runtime.worker.step.member_links import MemberLinks
from orch_runtime.worker.step.step_end import StepEnd
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge

POLL_S = 0.02  # how often to check whether the last checkpoint is complete

_NEEDS_SCRIPT = Open | Pass | LeaveLoops

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class TaskRunner:
    """The runner of a worker's tasks that do not involve the script, such as view changes and state transfers."""

    _bridge: ControlBridge
    _stepper: Stepper
    _state: TrainingState
    _links: MemberLinks
    _checkpoints: CheckpointWriter
    _contributions: Contributions
    _checkpoint_restore: CheckpointRestore
    _end: StepEnd = field(init=False)  # exists after start()

    def __post_init__(self) -> None:
        self._ranks = local_ranks.current()

    def start(self, end: StepEnd) -> None:
        """Set the object that applies each step's results. It exists only once the model and optimizers are known."""
        self._end = end

    def wait_for_task(self) -> Task:
        """Wait until this worker has something to do, such as a pass or a state transfer, and return that task.

        A long wait is recorded in the step's statistics. Raises Ended when training is over.
        """
        began = time.perf_counter_ns()
        task = self._bridge.next()
        ended = time.perf_counter_ns()
        if ended - began >= WAIT_NS and len(self._contributions.work.waits) < WAITS_LIMIT:
            self._contributions.work.waits.append((began, ended))
        return task

    def run_between_steps(self, is_done: Callable[[], bool] = lambda: False) -> Open | Pass | LeaveLoops | None:
        """Run tasks such as view changes and state transfers, and return the first task that needs the script.

        Returns None as soon as `is_done()` is true. Raises Ended when training is over.
        """
        while not is_done():
            task = self.wait_for_task()
            if isinstance(task, _NEEDS_SCRIPT):
                return task
            self.try_in_view(partial(self.run, task))
        return None

    def serve_briefly(self) -> None:
        """Wait up to POLL_S for a task, such as sending the state to another member, and run it."""
        if (task := self._bridge.next_within(POLL_S)) is not None:
            self.try_in_view(partial(self.run, task))

    def try_in_view(self, action: Callable[[], object]) -> bool:
        """Call `action`, and return False if the view ends meanwhile. The next view then repeats the work."""
        try:
            action()
        except ViewBroken as error:
            self.leave_view(error)
            return False
        return True

    def leave_view(self, error: ViewBroken) -> None:
        """Report why the view has ended, and close its links."""
        logger.info("event=view-ended step=%d cause=%r", self._stepper.loop.next_step, str(error))
        if isinstance(error, CursorMismatch):
            self._links.report_mismatch(error, self._state.global_step, self._state.cursor)
        self._contributions.work.waits += self._links.lose(error)

    def run(self, task: Task) -> None:
        """Run one task that does not involve the script, such as a state transfer. Raises ViewBroken."""
        state = self._state
        links = self._links
        match task:
            case EnterView(plan, group, lost):
                links.enter_view(plan, group)
                servers = [index for index, worker in enumerate(plan.view.workers) if is_server(worker)]
                state.reducer.enter_view(group, [member.address for member in plan.view.members], servers)
                state.enter_view(plan, lost)
            case SendState():
                self._send_state(task)
            case ReceiveState():
                if self._receive_state(task) and not state.is_joinable:
                    why = "only workers that have begun the epoch can continue from its state of"
                    # This worker cannot have joined during a pause, because a job never pauses here.
                    self.give_way(f"{why} {self._state.cursor}")
            case LoadCatchUpState(_, snapshot):
                self._start_catching_up(snapshot)
            case Restore(names):
                self._checkpoint_restore.restore(names)
            case SaveAlone():
                self._save_alone()
            case CheckForNewerCheckpoint():
                find_newer = partial(
                    self._checkpoints.reader.newer_than, self._state.global_step, self._stepper.last_step.ended_in
                )
                if name := self._ranks.decided("looking for a newer checkpoint", find_newer):
                    self.give_way(f"other workers have continued without it, and have saved {name}")
                with self._bridge as stepper:
                    stepper.found_no_newer_checkpoint()
            case FallBack():
                state.fall_back()
            case MoveState():
                self._move_shard_state(task)
            case ApplyCatchUpStep(_, results):
                self._end.apply_received(results, self._contributions.work)
            case _:
                raise AssertionError(f"{task} came to a script that is {self._stepper.loop.stage.value}")

    def await_local_ranks(self) -> None:
        """Wait until all processes of this worker are ready to start the step.

        This lets the leader notice when one of them hangs. Without the wait, the worker would report that it is in the
        step but is not running a pass. The leader would conclude that it is merely waiting for other members.
        """
        self._ranks.gather("entering a step", None)

    def give_way(self, why: str) -> NoReturn:
        """Log `why` and exit, so that the agent starts a new worker in this slot."""
        logger.warning("event=gives-way step=%d why=%r", self._stepper.loop.next_step, why)
        self._bridge.give_way(why)

    def _save_alone(self) -> None:
        """Write a checkpoint without the other workers, and then end this process.

        This is for a worker that must exit while no other worker can take over its training state. If the script is at
        a point from which a job cannot resume, do nothing. The worker then tries again later.
        """
        plan = self._stepper.plan
        if plan is None or not self._state.is_joinable:
            return
        self._bridge.tell_now(activity="saving its state, because it has to exit")
        snapshot = partial(self._state.snapshot, self._state.data_position.final_cursor)
        name = self._checkpoints.lone.save(alone(plan.me, plan.view.number), snapshot)
        if self._ranks.decided("saving before the exit", lambda: bool(name)):
            self._bridge.end_with(name)
        self._bridge.clear_activity()

    # ---------------------------------------------------------------- transfers of the training state
    # Those that use the view's links raise ViewBroken if it ends. Each transfer ends by telling the stepper, which
    # would otherwise ask for the transfer again.

    def _send_state(self, task: SendState) -> None:
        """Send the state, or only the previous step's results, to the members that lack them."""
        state = self._state
        send = partial(state_transfers.send_state, self._links.to_others, task, state.reducer, state.snapshot)
        self._links.agreement.together("sending a state", send)
        with self._bridge as stepper:
            stepper.state_sent()

    def _move_shard_state(self, task: MoveState) -> None:
        """Transfer per-shard state, such as compression residuals, for the shards that the view has reassigned."""
        plan = self._plan
        reducer = self._state.reducer
        exchange = partial(state_transfers.exchange, self._links.to_others, task, reducer, plan.me, plan.view.workers)
        self._links.agreement.together("moving strategy state", exchange)
        with self._bridge as stepper:
            stepper.exchanged(task.step, reducer.state_shards)

    def _receive_state(self, task: ReceiveState) -> bool:
        """Receive the training state from a member of the view, and return whether this worker has adopted it.

        Returns False if the view ends right after the transfer.
        """
        state = self._state
        # A worker without its own copies of frozen weights must exit if its script changes one of them. So it makes
        # copies if it may become the only holder of some state.
        may_be_only_holder = self._plan.falls_back or bool(state.owners.names) or not state.reducer.strategy.is_mean
        receive = partial(
            state_transfers.receive_state,
            self._links.to_others,
            task.step,
            task.donor,
            self._bridge.own_tensors,
            needs_copies=lambda: may_be_only_holder or self._bridge.has_leavers,
        )
        snapshot = self._links.agreement.together("receiving a state", receive)
        is_adopted = self._bridge.adopt(
            "adopting a state",
            snapshot.history.cursor,
            lambda stepper: stepper.adopt_state(
                snapshot.step,
                stateful=snapshot.stateful,
                end_reason=snapshot.end_reason,
                resharding=snapshot.resharding,
                ended_in=snapshot.ended_in,
            ),
        )
        if is_adopted:
            state.adopt(snapshot)
        return is_adopted

    def _start_catching_up(self, snapshot: Snapshot) -> None:
        """Take over the training state that a member has sent to this joiner, outside any view."""
        with self._bridge as stepper:
            stepper.resume_from(
                snapshot.step,
                stateful=snapshot.stateful,
                end_reason=snapshot.end_reason,
                resharding=snapshot.resharding,
                ended_in=snapshot.ended_in,
            )
            # Under the same lock, so that no status combines the new step with the old position in the data.
            self._bridge.tell(cursor=snapshot.history.cursor)
        self._state.adopt(snapshot)

    @property
    def _plan(self) -> Plan:
        assert self._stepper.plan is not None
        return self._stepper.plan
