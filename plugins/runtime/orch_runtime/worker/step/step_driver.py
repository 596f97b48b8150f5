"""The code that runs a training step on a worker.

The state machine :class:`Stepper` chooses each task, such as a pass or a state transfer. This module only carries the
tasks out, with tensors and connections. The calls come in this order::

    begin()           handles any view change or state transfer, and starts a step
      enter()         the script begins its loop over the batch's shards
      run_step()      yields each shard to compute, then averages the gradients with the other members
    ...               the script runs its optimizer, with the mean gradient in `.grad`
    end()             after the last step: keeps the state available until the leader commits the job's end

Read :meth:`StepDriver.run_step` first, which shows a whole step. The driver delegates the details:

* `StartingPoint` brings the script to the point at which the job starts or continues.
* `Contributions` collects the gradients of this worker's passes, and `StepEnd` applies a step's results.
* `Exchanges` runs collective operations without gradients, such as evaluations.
* `TaskRunner` runs the tasks that do not need the script, such as view changes and state transfers.
* `TrainingEnd` ends training together with the other members.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from orch_core.contracts.cluster_state import Failure, Training
from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.errors import NeedsTorchrun, ViewBroken
from orch_core.contracts.ids import MAIN, GlobalStep, Shard, Step, WorkerId, slot_and_incarnation
from orch_runtime.dataplane.device.ordered_calls import OrderedCalls
from orch_runtime.dataplane.step.gradient_reducer import GradientReducer
from orch_runtime.dataplane.tensors.buffer_pool import release_free_memory
from orch_runtime.local import local_ranks
from orch_runtime.protocol.checkpoint.part_writers import Writers, alone, writers_in
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import Fetch, Open, Pass, Reduce
from orch_runtime.worker.checkpoint.joint_save import UnfinishedStep
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.resume.initial_hyperparameters import options_of
from orch_runtime.worker.resume.schedule_position import Position
from orch_runtime.worker.state.capture import Start, capture
from orch_runtime.worker.state.carried_values import CarriedValues
from orch_runtime.worker.state.history import LoopHistory
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.step import recut_checks
from orch_runtime.worker.step.alignment import Place
from orch_runtime.worker.step.checkpoint_restore import CheckpointRestore
from orch_runtime.worker.step.contributions import Contributions
from orch_runtime.worker.step.curve_recorder import CurveRecorder
from orch_runtime.worker.step.exchanges import Exchanges
from orch_runtime.worker.step.failure_comparison import FailureComparison
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.step.member_links import MemberLinks
from orch_runtime.worker.step.owner_setup import set_up_owners
from orch_runtime.worker.step.starting_point import StartingPoint
from orch_runtime.worker.step.step_end import StepEnd, StepWork
from orch_runtime.worker.step.step_guard import StepGuard
from orch_runtime.worker.step.step_profiler import Conditions
from orch_runtime.worker.step.task_runner import TaskRunner
from orch_runtime.worker.step.training_end import TrainingEnd
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.step.update_hold import UpdateHold
from orch_runtime.worker.view.control_bridge import ControlBridge

if TYPE_CHECKING:  # only jobs with tables import their support
    from orch_runtime.worker.servers.block_training import BlockTraining


class StepDriver:
    """The executor of one worker's training steps. Call it from the script's thread only."""

    gradients: GradientCollection  # this, `guard` and `_end` exist after start()
    guard: StepGuard
    _end: StepEnd

    def __init__(
        self,
        setting: WorkerSettings,
        bridge: ControlBridge,
        prepared: Prepared,
        make_reducer: Callable[[], GradientReducer],
        checkpoints: CheckpointWriter,
        carried: CarriedValues,
        curves: CurveRecorder,
    ) -> None:
        self._setting = setting
        self._spec = spec = setting.spec
        self._bridge = bridge
        self._prepared = prepared
        self._make_engine = make_reducer
        self._checkpoints = checkpoints
        with bridge as stepper:
            self._stepper: Stepper = stepper  # read without the lock: only this thread advances it
        state = TrainingState(spec, bridge, stepper, prepared, checkpoints, carried, curves)
        self._state = state
        self.data_position = self._state.data_position
        self._links = MemberLinks(bridge, stepper)
        self._ranks = local_ranks.current()
        self.contributions = Contributions(bridge, stepper, state, prepared, self._links)
        restore = CheckpointRestore(spec, bridge, stepper, state, prepared, checkpoints, curves)
        self._tasks = TaskRunner(bridge, stepper, state, self._links, checkpoints, self.contributions, restore)
        self._update_hold = UpdateHold(spec, bridge, self._state, checkpoints, self._tasks.serve_briefly)
        self.starting_point = StartingPoint(bridge, stepper, state, prepared, self._tasks)
        self.exchanges = Exchanges(
            bridge, stepper, state, self._tasks, self.contributions, self._update_hold, self.run_step
        )
        self.ending = TrainingEnd(spec, bridge, stepper, state, prepared, self._links, checkpoints, self._tasks)
        self.failure_comparison: FailureComparison | None = None
        if spec.checkpoint and self._ranks.size == 1 and not spec.mixed_hardware:
            self.failure_comparison = FailureComparison(
                bridge,
                stepper,
                prepared,
                self._state,
                checkpoints,
                lambda: not self.data_position.is_in_pass and self._has_starting_state(),
            )
        self.carried = carried
        self.curves = curves
        self.exactness = self._state.exactness
        self.epoch = self._state.epoch
        self.trials = 0  # that a framework's adapter has run
        self.differing_logs = self._state.differing_logs
        self.started = False

    @property
    def history(self) -> LoopHistory:
        return self.data_position.history

    @property
    def cursor(self) -> Cursor:
        """The position in the data of the current step, or of the next one if no step is running."""
        return self.data_position.history.cursor

    @property
    def global_step(self) -> GlobalStep:
        """The number of training steps completed so far."""
        return self.data_position.history.cursor.global_step(self._stepper.loop.next_step)

    @property
    def blocks(self) -> BlockTraining | None:
        """The training of partitioned weights, or None if the model has none. It exists once training has begun."""
        return self._state.blocks

    @property
    def resumed_at(self) -> GlobalStep:
        """The global step of the checkpoint that this worker has restored; 0 if it has restored none."""
        return self._state.resumed_at

    @property
    def has_restored(self) -> bool:
        """Whether this worker has begun from a checkpoint or from the first step, and not beside other members."""
        return bool(self._state.resumed_at) or not self._state.global_step

    @property
    def applied(self) -> Step | None:
        """The number of the last completed step, where evaluations and all-gathers count as steps too.

        It is negative before the first step, and None while this worker has no training state.
        """
        return self._stepper.loop.applied

    @property
    def next_step(self) -> Step:
        return self._stepper.loop.next_step

    @property
    def had_gradient(self) -> bool:
        """Whether any shard of the last applied training step had a gradient."""
        return self._end.had_gradient

    @property
    def end_reason(self) -> str:
        """The reason why training is over, or "" if it is not."""
        return self._state.end_reason

    @property
    def may_exchange(self) -> bool:
        """Whether the other members still take part in evaluations and all-gathers."""
        return self._state.may_exchange

    @property
    def work(self) -> StepWork:
        """This worker's bookkeeping for the newest training step or evaluation, such as its passes and bytes sent."""
        return self.contributions.work

    @property
    def is_stopped_from_outside(self) -> bool:
        """Whether a command or a signal has stopped the job, as opposed to its script."""
        return self._bridge.news.is_stopped

    @property
    def cost(self) -> int:
        """The typical duration of one of this worker's passes, in microseconds; 0 if unknown."""
        return self._stepper.work.pass_us

    @property
    def comparing_s(self) -> float:
        """The seconds that this worker has spent on the digests with which the members compare their states."""
        return self._end.comparison.spent_s

    @property
    def is_mean(self) -> bool:
        """Whether gradients are synchronized by plain averaging, as opposed to compression, for example."""
        return self._state.reducer.strategy.is_mean

    @property
    def has_owners(self) -> bool:
        return bool(self._state.owners.names)

    @property
    def members(self) -> int:
        """The number of members in the current view; 1 before there is a view."""
        return 1 if self._stepper.plan is None else len(self._stepper.plan.view.members)

    @property
    def main_worker(self) -> WorkerId | None:
        """The member in slot `w0`, where ``run.is_main`` is true, or None if the current view has no such member."""
        workers = () if self._stepper.plan is None else self._stepper.plan.view.workers
        return next((worker for worker in workers if slot_and_incarnation(worker)[0] == MAIN), None)

    @property
    def is_first(self) -> bool | None:
        """Whether this is the first process of the view's first member, or None if that is not known yet."""
        return self._links.is_first

    def start(self, remember_error: Callable[[Any], Any]) -> None:
        """Finish initialization once the script has registered all its models and optimizers.

        No more can be registered afterwards. Raises ConfigurationError if they do not suit the job's options.

        Errors that are found during training are given to the callback `remember_error`. It stores them, so that they
        are raised again if the script catches and ignores them.
        """
        prepared = self._prepared
        state = self._state
        bridge = self._bridge
        prepared.close()
        bridge.tell(device=next((parameter.device for parameter in prepared.parameters if not parameter.is_cpu), None))
        reducer = state.reducer = self._make_engine()
        is_sharded = prepared.is_sharded or self._ranks.size > 1
        if is_sharded and not reducer.strategy.supports_sharded_models:
            raise NeedsTorchrun(
                f"--sync {reducer.name} does not work with a sharded model, which needs a plain mean without owners: "
                f"leave it out"
            )
        self.started = True
        self.carried.reshard(reducer.shards)
        self.gradients = GradientCollection(prepared, remember_error)
        state.sparse_updates.watch(prepared.optimizers)
        set_up_owners(self._setting, bridge, prepared, state, self.exchanges)
        if state.blocks is not None:
            self._checkpoints.comparisons.blocks = state.blocks.owners
        recut_checks.check_script(self._spec, self.carried, has_owners=bool(state.owners.names))
        bridge.on_failure = self._on_failure
        self.guard = StepGuard(self._spec, bridge, prepared, state, self.gradients, remember_error)
        self._end = StepEnd(
            self._spec,
            bridge,
            self._stepper,
            prepared,
            self.gradients,
            state,
            self._links,
            self._checkpoints,
            self.guard,
        )
        self.contributions.start(self.gradients, self.guard)
        self._tasks.start(self._end)
        self.exchanges.start(self._end.alignment)
        names = [*prepared.names, *(buffer.name for buffer in prepared.buffers)]
        self._checkpoints.start(names, prepared, models=prepared.layout(), options=options_of(prepared))
        capture(prepared, Start.of(prepared))  # raises now, rather than when the state has to be sent
        release_free_memory()  # such as the memory in which the script has built a model that is now on a device

    def train(self, training: Training, *, is_own_loop: bool = False) -> None:
        """Record the script's number of epochs, number of samples and batch size, and report them to the leader.

        In a resumed job, these numbers may move the learning rate schedules, but only in the script's own loop. A
        framework counts steps itself, and ends training by that count.

        Raises ConfigurationError if they differ from those of the job that this worker has joined.
        """
        self._state.arrival.compare(training)
        position = Position(training, self.cursor, self.global_step)
        self._state.arrival.place_schedules(self._prepared, position, may_move=is_own_loop)
        self.history.training = training
        self._bridge.tell(training=training)

    def shards_wanted(self, step: Step) -> tuple[Shard, ...]:
        """Return the shards that this worker still has to compute in `step`, according to the current plan."""
        return self._stepper.missing(step)

    # ---------------------------------------------------------------- between two steps

    @property
    def repeats(self) -> bool:
        """Whether the script of a joining or resumed worker is still on its way to the job's position in mid-epoch.

        On that way it repeats code that the job has already run, but without the training state that the job had then.
        """
        return self._state.repeats

    def begin(self, cursor: Cursor, *, last: bool = False) -> GlobalStep | None:
        """Begin the next training step at the data position `cursor`, after any view change or state transfer.

        `last` is true for the epoch's last batch. If this worker receives a training state during the call, it moves to
        that state's position instead. So read the actual position from :attr:`cursor` afterwards.

        Returns the number of training steps completed so far, or None if training is over.
        """
        state = self._state
        self.data_position.is_in_pass = False
        self.guard.end_step()
        cursor = self.exchanges.align(Place.BEFORE_STEP, cursor)
        state.move_to(cursor)
        with self._bridge as stepper:
            may_end = not (cursor.trip or state.history.accumulates)
            stepper.begin(entrance=state.is_joinable, may_end=may_end, starts_epoch=cursor.is_epoch_start)
        while isinstance(task := self._tasks.run_between_steps(), Open):
            step = task.step
            results = task.results
            state.install()
            if results is None and not self._tasks.try_in_view(
                partial(state.owners.begin_step, step, self._links.group)
            ):
                continue  # the view has ended, so try again in the next one
            members_cursor = None if results is None else results.parts[0].cursor
            self.contributions.work = StepWork(ends_epoch=last, members_cursor=members_cursor)
            state.begin(step)
            if self.gradients.is_loader_loop:  # the forward pass comes before `enter` there
                self._end.comparison.begin_passes(self._stepper.plan)
            self._update_hold.wait()
            self._bridge.clear_activity()
            return self.global_step
        state.install()
        return None

    def give_way(self, why: str) -> NoReturn:
        """Log `why` and exit, so that the agent starts a new worker in this slot."""
        self._tasks.give_way(why)

    def leave_batches(self, cursor: Cursor, *, whole: bool, is_over: bool) -> None:
        """Handle the end of a loop over batches, and start any checkpoint that is due.

        `cursor` is the position in the data at which the loop has ended. `whole` is true if no batches are left, and
        `is_over` is true if training is over.

        The checkpoint is taken before the script's code after the loop. A resumed job runs that code again, so its
        effects would otherwise be applied twice. Some scripts can be resumed only at the start of an epoch. For them,
        no checkpoint is taken here after the epoch's last batch.
        """
        if self.applied is None or self.applied < 0:
            return
        self.guard.end_step()
        self._update_hold.wait()
        self._end.alignment.note_loop_end()
        cursor = self.exchanges.align(Place.AFTER_BATCHES, cursor)
        self._end.alignment.note_loop_end()
        self.epoch.leave_batches()
        self._state.leave_batches()  # a resumed job may continue here, without another batch
        if (whole and self.history.irregular) or (self.history.accumulates and not is_over):
            return
        if is_over and (self.end_reason or not whole):
            self._checkpoints.is_interrupted = not whole and (self._bridge.news.is_stopped or self.end_reason == "left")
            self.ending.save_stopped(cursor)
        elif not is_over:
            self._checkpoints.begin(self.next_step, lambda: self._state.snapshot(cursor), None)
            self._update_hold.wait()

    def leave_batches_early(self) -> None:
        """Note that the script has left a loop over batches by `break`, `return` or an exception.

        This may record hashes of the weights, to detect later changes to them. It does not wait for the other workers,
        because they may still be in the loop.
        """
        self._end.alignment.note_loop_end()

    # ---------------------------------------------------------------- protocol steps without gradients

    def survey(self, look: Callable[[Shard], None]) -> Sequence[str]:
        """Have the members inspect a streamed data set, and return each member's findings as a string.

        The callback `look` is called with each of this member's shards, and inspects the stream that feeds that shard.
        The findings are then all-gathered.
        """
        self.exchanges.begin(ExchangeKind.SURVEY, 0)
        self.exchanges.run_without_passes(look)
        return self.work.gathered

    def record_evaluation(self, evaluated: Mapping[str, float]) -> None:
        """Record the mean metrics of an evaluation that this worker has run alone, without the other members."""
        self._state.record_evaluation(evaluated)

    def display_values(self, values: Mapping[str, float]) -> None:
        """Report metrics that the script has logged outside a step, for the job's status and its plots."""
        self._state.report_evaluated(values)

    # ---------------------------------------------------------------- in the inner loop

    def enter(self) -> None:
        """Commit this worker to the current step, when the script begins to loop over the batch's shards.

        From now on the step's position in the data is fixed. A joiner exits here if the members have run this step at a
        different position.
        """
        if self.work.members_cursor not in (None, self.cursor):
            self.give_way(f"it is at {self.cursor}, the members at {self.work.members_cursor}")
        self._state.settle_old_gradients()
        self.gradients.begin_step()
        if not self.gradients.is_loader_loop:
            self._end.comparison.begin_passes(self._stepper.plan)
        if self._ranks.size > 1 and self._may_have_no_pass():
            self._tasks.await_local_ranks()  # otherwise the local ranks synchronize in a pass
        with self._bridge as stepper:
            stepper.enter()
        self.data_position.is_in_pass = False

    def _may_have_no_pass(self) -> bool:
        """Return whether the current step has shards without samples, or no shard for this worker."""
        return self.cursor.size < self.cursor.shards or not self.shards_wanted(self.next_step)

    def run_step(self, is_empty: Callable[[Shard], bool] = lambda shard: False) -> Iterator[Shard]:
        """Run one step: yield each shard to compute, then reduce the gradients with all members and apply the
        result.

        The caller computes each shard and reports it to `contributions`. Shards for which `is_empty` is true are not
        yielded and count as zeros. When the iteration ends, the step is applied; after a training step `.grad` holds
        the mean gradient.

        If the view ends at any point, the step continues in the next view. Finished passes are kept, the shards of
        lost members may be yielded here, and the reduction runs again.
        """
        end = self._end
        reducer = self._state.reducer
        while self._stepper.loop.entered is not None:
            task = self._tasks.wait_for_task()
            work = self.contributions.work
            group = self._links.group
            sent_before = 0 if group is None else group.bytes_sent
            try:
                match task:
                    # 1. Passes: one for each shard that is assigned to this worker.
                    case Pass(shard) if is_empty(shard):
                        self.contributions.add_zeros(task)
                    case Pass(shard):
                        work.task = task
                        work.began = time.perf_counter()
                        work.passes += 1
                        self.data_position.is_in_pass = True
                        yield shard
                        self.data_position.is_in_pass = False
                        self.curves.add_traffic(work.count_traffic(group, sent_before))  # sent during the pass
                    case Reduce(_, assignment, me):
                        keep = self._state.wants_results
                        report = end.barrier_report(work, stop=self.ending.stop_wanted)
                        # 2. Reduce the gradients with all members. 3. Exchange the reports in the barrier.
                        results = reducer.finish(
                            assignment,
                            me,
                            group,
                            report,
                            ended_in=end.view,
                            summed=end.before_barrier,
                            keep=keep,
                            lockstep=self._links.lockstep,
                            push=end.push_to_holders(task),
                        )
                        self.curves.add_traffic(work.count_traffic(group, sent_before))
                        # 4. Apply: write the mean gradient to `.grad`, and advance the cursor.
                        end.apply_reduced(results, work, keep=keep)
                        del results  # if the view has ended, the sums must not stay in memory during further passes
                    # 5. Recovery: other members passed this step's barrier in a view that has ended since.
                    case Fetch():
                        end.apply_fetched(task, work)
                    # Enter a new view, transfer state, or on a joiner apply the results that a member has sent.
                    case _:
                        self._tasks.run(task)
            except ViewBroken as error:
                self._tasks.leave_view(error)

    @property
    def ordered_calls(self) -> OrderedCalls | None:
        """The thread that delays orch's collective calls while the script may be making collective calls of its own.

        It is None if the way in which gradients are transported needs no such delay.
        """
        return self._state.reducer.transport.ordered

    def conditions(self) -> Conditions:
        """Return the facts that affect step times, such as the view, shard count and time spent on checkpoints."""
        with self._bridge as stepper:
            view = None if stepper.plan is None else stepper.plan.view.number
        is_on_cpu = all(parameter.is_cpu for parameter in self._prepared.parameters)
        reducer = self._state.reducer
        return Conditions(
            view,
            self.cursor.shards,
            self._checkpoints.paused_s,
            self._checkpoints.writing_s,
            is_on_cpu,
            reducer.transport.round_trip_s(),
            reducer.gradient_bytes,
            self.trials,
        )

    def report_post_backward(self, *, after_loop: bool = False) -> None:
        """Report the values logged after the backward pass, for display and for choosing the best checkpoint.

        `after_loop` means that the script has logged them after its loop over batches.
        """
        outer = self.history.outer
        if outer:
            self._bridge.tell(means={**self.history.means, **outer})
            self._checkpoints.measures.record(outer, after_loop=after_loop)
            self._checkpoints.add_metrics(self.global_step)

    # ---------------------------------------------------------------- the end

    def fall_back(self) -> NoReturn:
        """Report that a pass has run out of memory, and wait until this worker is replaced.

        Meanwhile it sends its training state to any worker that needs it to repeat the step.
        """
        self._state.reducer.overlap.end()
        with self._bridge as stepper:
            stepper.run_out_of_memory()
        self._bridge.tell_now(activity="has run out of memory")
        raise AssertionError(f"{self._tasks.run_between_steps()} came to a script that has ended")

    def _on_failure(self, failure: Failure) -> None:
        """Help a failed worker to save the state. The control thread calls this when the leader announces a failure."""
        if self.failure_comparison is not None:
            self.failure_comparison.on_failure(failure)
        if self.has_owners:
            self._checkpoints.joint.follow(self.open_step)

    def lone_writer(self) -> Writers | None:
        """Return an assignment of checkpoint writers in which this worker saves the whole state by itself.

        This is for saving in the middle of a step. Returns None if the state from the step's start cannot be saved, or
        if other members may hold parts of it.

        Another thread may call this and :meth:`snapshot`, but only while the step is unable to finish.
        """
        plan = self._stepper.plan
        if plan is None or not self._has_starting_state() or self._needs_other_members:
            return None
        return alone(plan.me, plan.view.number)

    def open_step(self) -> UnfinishedStep | None:
        """Return what the members need in order to save together the state from the start of the current step.

        Returns None if that state cannot be saved, or if this worker holds all of it and needs no help. It also returns
        None on mixed hardware, where the members' states differ slightly. Any thread may call this.
        """
        with self._bridge as stepper:
            plan = stepper.plan
            if plan is None or self._spec.mixed_hardware:
                return None
            if not (self._has_starting_state() and self._needs_other_members):
                return None
            step = self.next_step
            global_step = self.global_step

        def is_intact() -> bool:
            return not self._state.parameter_changes.has_changes and self.next_step == step

        writers = writers_in(plan)
        return None if writers is None else UnfinishedStep(global_step, writers, self.snapshot, is_intact)

    @property
    def _needs_other_members(self) -> bool:
        """Whether other members may hold parts of the training state that this worker lacks."""
        return self.has_owners and self.members > 1

    def _has_starting_state(self) -> bool:
        """Return whether this member is in a training step, and could save the state with which that step began.

        Passes do not prevent that, because their changes, for example to buffers, can be undone. The result is False
        once parameters have changed during this batch. It is also False at a position in the data from which no worker
        could resume.
        """
        applied = self.applied
        has_begun = self.data_position.is_in_pass or self._stepper.loop.entered is not None
        has_trained = applied is not None and applied >= 0
        if not has_begun or self._stepper.plan is None or not has_trained or self.gradients.stepped:
            return False
        is_resumable = self.cursor.kind is ExchangeKind.STEP and self._state.is_joinable
        return is_resumable and not self._state.parameter_changes.has_changes

    def snapshot(self) -> Snapshot:
        """Return the whole training state as it was at the start of the current step."""
        return self._state.snapshot()

    def end(self, why: str, cursor: Cursor, before_report: Callable[[], None] = lambda: None) -> None:
        """End training for the reason `why`, and write the last checkpoint.

        `cursor` is the position in the data at which the next batch would begin. Until the leader has committed the
        job's end, this worker still sends its state to workers that need it. `before_report` is called once the
        script has the final state, while the job can still return to a checkpoint.
        """
        self.guard.end_training()
        self.data_position.set_accumulating(accumulates=False)  # no step will need those gradients
        self._update_hold.wait()
        self.data_position.is_in_pass = False
        self.data_position.end_at(self.exchanges.align(Place.END, cursor))
        if self._state.lineage.is_stray:  # its successor receives the members' final state
            self.give_way("it has caught up to the end of training on other hardware than the members")
        with self._bridge as stepper:
            stepper.loop.leave_loops(why)
        self._state.arrival.schedules = ()  # a resumed job may end without a loop over batches
        self._state.leave_batches()
        self.gradients.stop_watching()
        before_report()
        self.ending.finish()
