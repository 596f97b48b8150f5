"""The worker's interface for framework adapters, which need more than the public training API offers.

An adapter is a plugin that lets an unchanged script for a framework such as Lightning train under orch. It must know
how far training has progressed, and it runs orch's loops on behalf of the script. This module provides both, so that
adapters do not depend on the worker's internal classes.
"""

import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NoReturn, TypedDict

import torch
from torch import Tensor

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.device_messages import Device
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_runtime.local import slurm_allocation, user_signals
from orch_runtime.local.known_secrets import with_public_names
from orch_runtime.protocol.leader.decisions import REQUEUE
from orch_runtime.protocol.worker.loop_progress import INTERRUPTED
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.seeds import end_seed, seed_all
from orch_runtime.worker.failures import refusals
from orch_runtime.worker.loops.accumulation import Accumulation
from orch_runtime.worker.loops.batch_loop import Batch
from orch_runtime.worker.loops.loader_loop import Iteration, IterationStage, LoaderLoop
from orch_runtime.worker.loops.step_loop import StepLoop
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.step_driver import StepDriver


class LoaderArguments(TypedDict):
    """The keyword arguments that orch adds to the script's own when it creates a plugin's data loader."""

    steps: StepDriver
    prepared: Prepared
    seed: int
    device: torch.device


class AdapterSession:
    """The worker's interface for a plugin that adapts a training framework, such as Lightning, to orch.

    Get the instance from the function `adapter_session`.

    Attributes:
        spec: The job's settings.
        folder: The job's folder on this host, or None under plain Python.
        started_at: The Unix time at which the job started.
        is_main: Whether this process is the main worker.
        prepared: The objects that were given to ``run.prepare`` and ``run.keep``.
        decisions: The values that are chosen once before training, and then used by all workers.
        outputs: The observer of the files that the script writes.
        warn_once: Prints warnings about the environment, each once and only in the main worker.
        at_script_end: The functions to call if the script ends without an exception. An adapter may append to it.
        step_loop: The operations for a script whose loop counts steps instead of epochs.
        accumulation: The operations for adding up gradients over several steps before workers exchange them.
    """

    def __init__(self, session: Session) -> None:
        setting = session.setting
        self.spec = setting.spec
        self.folder = setting.folder
        self.is_main = session.is_main
        self.started_at = setting.started_at
        self.prepared = session.prepared
        self.decisions = session.decisions
        self.at_script_end = session.at_script_end
        self.outputs = session.outputs
        self.warn_once = session.warn_once
        self._session = session
        self._steps = session.steps
        self._position = session.loops.position
        self._batch_loop = session.loops.batch_loop
        self.step_loop = StepLoop(self._batch_loop, self.decisions)
        self.accumulation = Accumulation(self._batch_loop)

    # ---------------------------------------------------------------- the set-up

    def begin(self) -> None:
        """Initialize orch in this process as ``orch.init()`` does, but do not seed the random generators."""
        self._session.begin(seeds=False)

    @property
    def is_in_setup(self) -> bool:
        """Whether the script has yet to reach its training loop."""
        return not self._steps.started

    @property
    def is_forked(self) -> bool:
        """Whether the caller runs in a child of the worker, such as a loader process."""
        return self._session.pid != os.getpid()

    @property
    def uses_own_api(self) -> bool:
        """Whether the script itself called ``orch.init()`` before a framework adapter could initialize orch."""
        return self._session.uses_own_api

    @property
    def step(self) -> GlobalStep:
        """The number of the current training step, as in ``run.step``.

        Before the training loop, this is the step at which this worker will join or resume training.
        """
        return self._session.step

    @property
    def comes_later(self) -> bool:
        """Whether this worker joins or resumes a training that has begun. Read this before the training loop.

        :attr:`step` cannot tell that. It is 0 until the leader has reported the end of the job's first step, although
        a worker that arrives in that time gets the state of a later step.
        """
        return bool(self.step) or self._session.joins_members

    @property
    def device(self) -> torch.device:
        """The device to which batches are moved."""
        return self._session.device

    def loader_arguments(self) -> LoaderArguments:
        return LoaderArguments(steps=self._steps, prepared=self.prepared, seed=self.spec.seed, device=self.device)

    # ---------------------------------------------------------------- the main worker

    @property
    def main_worker(self) -> WorkerId | None:
        """The id of the main worker, which is the one in slot `w0`, or None if it is not in the current view."""
        return self._steps.main_worker

    @property
    def stands_in_for_main(self) -> bool:
        """Whether the job trains without a main worker, and this is its first member."""
        return self.is_training and self.main_worker is None and bool(self._steps.is_first)

    @property
    def main_prepares(self) -> bool:
        """Whether the worker in slot `w0` is still running the script's code before the training loop."""
        return self._session.main_prepares

    def set_main_duties(self, duties: MainDuties) -> None:
        """Tell the job which parts of the script cannot run without the main worker (`w0`).

        Call this before training begins.
        """
        self._session.set_main_duties(duties)

    def leave_end_to_main(self) -> None:
        """Exit this process unless it is the main worker (`w0`). Call this after training.

        The rest of the script then runs only once. No process exits if the script itself has called ``orch.init()``,
        because such a script is written to run on every worker.
        """
        if not (self.is_main or refusals.calls_init()):
            self._session.exit_script()

    # ---------------------------------------------------------------- the loops

    def epochs(self, count: int | None, steps: int | None, start: int, samples_read: int) -> Iterable[int]:
        """Return an iterable of the remaining epoch numbers, as ``run.epochs`` does.

        Training lasts either `count` epochs or `steps` steps. A new job begins in the epoch `start`, and skips the
        first `samples_read` samples of that epoch.
        """
        return self._session.loops.make_epochs(count, steps, start, samples_read)

    def batches(self, loader: Loader) -> Iterator[Batch]:
        """Iterate over the remaining batches of `loader`, as a script does that calls ``run.batches``."""
        return self._batch_loop.batches(loader)

    def refuse_double_resume(self, departure: str) -> None:
        """Keep the script from skipping work because it has loaded its own checkpoint in addition to orch's.

        If the script has loaded such a checkpoint, it is restarted without it. ConfigurationError is raised if a
        restart is impossible. `departure` is a phrase for the message, such as "skips epoch 3".
        """
        self._session.loops.context.double_resume.refuse(departure)

    # ---------------------------------------------------------------- the progress of training

    @property
    def is_training(self) -> bool:
        """Whether the script is in the loop over epochs."""
        return self._position.in_epochs and not self.step_loop.has_left()

    @property
    def can_exchange(self) -> bool:
        """Whether the script is at a point of its training at which ``run.gather`` reaches all workers.

        The top of an epoch is no such point, because a worker that joins within the epoch runs it alone.
        """
        is_between_steps = self.is_training and not (self.is_before_exchange or self.accumulation.is_open)
        is_at_top = self._session.loops.context.main_code.is_at_top_of_epoch
        return is_between_steps and not is_at_top and self._session.loops.waits_for_others("a broadcast")

    @property
    def has_main_code(self) -> bool:
        """Whether the training loop has code that only the main worker runs, other than printing."""
        return self._session.loops.context.main_code.duties is MainDuties.TRAINING

    @property
    def is_fast_forwarding(self) -> bool:
        """Whether the script is skipping ahead from the start of an epoch to the job's current step.

        This happens when a worker joins or resumes in the middle of an epoch. The worker does not have the job's
        training state while it skips ahead.
        """
        return self._steps.repeats

    @property
    def has_ended(self) -> bool:
        """Whether this worker has finished training. It may still be waiting for the other workers to finish."""
        return self._position.has_ended

    @property
    def is_mean(self) -> bool:
        """Whether the job combines gradients as a plain mean, and not with compression, for example."""
        return self._steps.is_mean

    @property
    def is_stopped(self) -> bool:
        """Whether training has ended early because the job or the script has asked for that."""
        return self._steps.end_reason in ("stop", INTERRUPTED)

    @property
    def epoch(self) -> int:
        return self._position.epoch

    @property
    def steps_applied(self) -> GlobalStep:
        """The number of training steps completed so far, as this worker sees it.

        A step counts as soon as its gradients have been combined, which is before ``optimizer.step()``.
        """
        return self._steps.global_step

    @property
    def resumed_at(self) -> GlobalStep:
        """The step of the checkpoint that this worker has restored, or 0."""
        return self._steps.resumed_at

    # ---------------------------------------------------------------- the present step

    @property
    def is_in_step(self) -> bool:
        """Whether the script has fetched a batch and has not yet finished the loop body for it."""
        return self._batch_loop.batch is not None

    @property
    def is_before_exchange(self) -> bool:
        """Whether the script has fetched a batch whose gradients have not been exchanged yet."""
        return self._batch_loop.batch is not None and not self._batch_loop.inner_done

    @property
    def is_in_passes(self) -> bool:
        """Whether the worker is running the forward and backward passes of a step."""
        return self._batch_loop.in_inner

    @property
    def restarts(self) -> int:
        """A number that grows whenever new processes replace all workers, because the job returns to a checkpoint."""
        return self._session.setting.generation

    @property
    def generation(self) -> int:
        """The number of the job's latest rollback after which the repeated steps may give other results, or 0."""
        return self._session.changed_generation

    @property
    def is_rehearsal(self) -> bool:
        """Whether the current pass is a joiner's test, whose results are discarded."""
        return self._steps.work.task is not None and self._steps.work.task.rehearsal

    @property
    def planned_steps(self) -> int | None:
        """The number of steps after which training will end, or None if that cannot be predicted."""
        return None if (training := self._steps.history.training) is None else training.steps

    @property
    def batch_start(self) -> int:
        """The number of samples that precede the current batch in the loop over the data loader."""
        return self._position.start

    @property
    def pass_positions(self) -> range:
        """The indices, within the whole batch, of the samples that the current pass computes.

        Raises LoopError if no pass is running.
        """
        return self._batch_loop.part

    # ---------------------------------------------------------------- passes that are not part of a step

    def allow_extra_passes(self) -> None:
        """Allow backward passes through the model outside of a training step, until the next step begins."""
        self._steps.gradients.stop_watching()

    def take_gradients(self) -> list[Tensor | None]:
        """Return the `.grad` of every parameter registered with ``run.prepare``, and set it to None."""
        return self._steps.gradients.take()

    def put_gradients(self, gradients: Sequence[Tensor | None]) -> None:
        self._steps.gradients.put(gradients)

    def seed_generators(self, seed: int) -> None:
        """Seed the global random generators and ``run.generator``."""
        seed_all(seed, self._session.generator)

    def seed_end(self) -> None:
        """Seed the generators for the code after training, so that it draws the same numbers if it runs again."""
        self.seed_generators(end_seed(self.spec.seed))

    @property
    def host_devices(self) -> tuple[Device, ...]:
        """The accelerators that the job may use on this host, including those that are hidden from this worker.

        Reading this property does not initialize the GPU driver.
        """
        return () if self._session.guard is None else self._session.guard.host_devices

    @property
    def own_device(self) -> Device | None:
        """A description of the accelerator that is assigned to this worker, or None if the host has none."""
        return None if self._session.guard is None else self._session.guard.own_device

    def requeue_at(self, number: signal.Signals) -> None:
        """Ask for the Slurm job to be put back into the queue when it receives the signal `number`.

        This replaces a training framework's own handling of that signal. If orch cannot requeue the job, the main
        worker prints the reason. Outside of Slurm, nothing happens.
        """
        if slurm_allocation.of_job(self.spec) is None or self.spec.requeue or self.folder is None:
            return
        if number not in user_signals.NUMBERS:
            why = "orch does that only at SIGUSR1 or SIGUSR2, so choose one of those"
        elif not self.spec.is_repeated:
            why = "add --auto-resume, without which the training would begin anew"
        else:
            self.decisions.record(REQUEUE, number.name)
            return
        if self.is_main:
            print(f"orch: the Slurm job is not requeued at {number.name}: {why}", file=sys.stderr, flush=True)

    # ---------------------------------------------------------------- reports

    def warn(self, text: str) -> None:
        """Print the notice `text`, and add it to the job's final summary. The result must be right in spite of it."""
        result_warnings.warn(text)

    def doubt(self, text: str) -> None:
        """Warn that a failure or a resume may have changed a result, and mark the job as not bit-exact."""
        result_warnings.doubt(text)

    def note_loss(self, text: str) -> None:
        """Like :meth:`doubt`, for state that this worker lacks. It then joins only if it computes equal gradients."""
        self._steps.exactness.note_loss(text)

    def refuse(self, text: str) -> NoReturn:
        """End the job with the error `text`, which names a cause and a remedy, even if the script catches it."""
        raise self._session.loops.wrong(text)

    def before_end(self, act: Callable[[], None]) -> None:
        """Call `act` before this worker reports the end of training, after which the job can repeat no step."""
        self._session.loops.context.main_code.before_end = act

    def repeat_main_code(self, step: GlobalStep, subjects: str, *, is_after_code: bool = False) -> None:
        """Let the job return to a checkpoint, because the main worker's code after `step` steps is incomplete.

        This process then ends. If the job cannot go back, the call returns, and the job fails at its end.

        Args:
            subjects: The files or variables that this code writes, as text for a message.
            is_after_code: Whether a checkpoint of `step` itself will do, because only the code's results were lost.
        """
        self._session.loops.context.main_code.repeat(step, subjects, latest=step if is_after_code else step - 1)
        # The adapter's journal moves on, so only a checkpoint can tell a resumed job about the gap.
        affected = f", so {subjects} may be wrong" if subjects else ""
        self.decisions.fail_at_end(f"the main worker's code after step {step} is incomplete{affected}")

    def note_trial(self) -> None:
        """Keep the present step out of the advice on speed, because a trial computes some of its samples again."""
        self._steps.trials += 1

    def report_activity(self, activity: str, *, in_trial: bool = False) -> None:
        """Show the text `activity` in the job's status as this worker's activity, until the next step begins.

        Set `in_trial` while a framework adapter is testing how to divide a batch and the other members wait for it.
        """
        self._session.report_current_activity(activity, in_trial=in_trial)

    def record_with_step(self, values: Mapping[str, float | Tensor]) -> None:
        """Add `values` to the job's training curves at the current step, without synchronizing with the device."""
        self._steps.curves.add_to_step(with_public_names(values))

    def record_evaluation(self, values: Mapping[str, float], *, shown: Mapping[str, float]) -> None:
        """Add the evaluation metrics `values` to the job's training curves.

        `shown` is a separate mapping of metrics to display in the job's status, final summary and telemetry.
        """
        if shown:
            self._steps.display_values(with_public_names(shown))
        self._steps.curves.evaluation(self._steps.global_step, with_public_names(values))


class AdapterLoop(LoaderLoop):
    """The base class of the batch iterators that framework adapters supply to hand-written training loops.

    A subclass overrides `_compute`, which computes the gradients of one step. It should call the helper methods of this
    class, and not access the worker's internals through attributes inherited from `LoaderLoop`.
    """

    saves_early_failures = False  # leaving the loop replaces the script's state from the start of the step

    def __init__(self, session: AdapterSession, loader: Loader) -> None:
        super().__init__(session._batch_loop, loader)

    @property
    def is_last(self) -> bool:
        """Whether the current batch is the last one that the loop over batches will yield."""
        return self._context.position.is_last_batch

    def _forbid_joins_within_epochs(self) -> None:
        self._steps.data_position.mark_irregular()

    def _enter(self, iteration: Iteration) -> None:
        """Begin the forward and backward passes for the batch that the script's loop is processing."""
        self._batch_loop.enter(iteration.batch)

    def _run_undivided(self, iteration: Iteration, run: Callable[[], None], loss: Tensor | None) -> None:
        """Run a training step in which a single shard holds the whole batch.

        The script has already run the forward pass, whose result is `loss`. `run` is the function that runs the
        backward pass. Only the worker to which the shard is assigned calls it.
        """
        passes = iteration.passes
        has_run = False
        for _ in passes.run_step():
            assert self._steps.work.task is not None
            if has_run:
                self._steps.give_way("it would have to repeat a backward pass")
            passes.count(iteration.began)
            if not self._steps.work.task.rehearsal:
                run()
                has_run = True
            elif loss is not None:
                self._stage = IterationStage.OUTER
                loss.backward(retain_graph=True)
            iteration.watch(None)
            passes.end()
        iteration.watch(None)
        self._end(iteration)
