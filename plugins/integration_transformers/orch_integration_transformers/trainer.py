"""Patches that run the `Trainer.train` call of an unchanged script on orch.

The Trainer's own loop runs on every worker, with the script's own settings. :mod:`.steps` computes the gradient of each
step together with the other workers. Clipping, the optimizer, the scheduler and callbacks then run once per step
everywhere. One worker writes checkpoints while the others wait. :mod:`.evaluation` shares evaluations.
"""

import contextlib
import copy
import functools
import inspect
import json
import os
import sys
from collections.abc import Callable, Generator, Iterator
from operator import length_hint
from types import FrameType
from typing import Any

import torch
from transformers import Trainer
from transformers.trainer_callback import CallbackHandler, TrainerCallback, TrainerState
from transformers.trainer_utils import get_last_checkpoint

import orch_adapters
from orch_adapters import EarlierState, MixedIn, Training, say
from orch_core.contracts.errors import ConfigurationError
from orch_integration_transformers import process_identity, trl_token_count, unsupported_settings
from orch_integration_transformers.evaluation import CLOCKED, Evaluates
from orch_integration_transformers.per_worker_batches import CountsRanks
from orch_integration_transformers.steps import Placeholder, Steps, TrainLoader
from orch_integration_transformers.trainer_state import OWN, Callbacks, Counters, TrainerHistory
from orch_runtime.api.patches import Patch
from orch_runtime.api.training import ScriptStopped

PATCH = Patch(
    "transformers.Trainer.{train,is_local_process_zero,__class__}",
    "transformers.trainer_callback.{CallbackHandler.__class__,TrainerCallback.on_train_begin,TrainerCallback.on_log}",
    "accelerate.Accelerator.__class__",
    reason="Runs the Trainer's loop on orch: its steps, evaluations, checkpoints and reports.",
    off="--no-integrations",
)

#: Attributes of the Trainer that are no state of the script's, or that :mod:`.trainer_state` restores.
IGNORED: tuple[str, ...] = (*OWN, "state", "control", "_tr_loss", "is_in_train", "current_gradient_accumulation_steps")
IGNORED += ("train_dataset", "eval_dataset", "_eval_dataloaders", "_signature_columns", "accelerator")

EVALUATING = ("evaluate", "evaluation_loop")  # a library's Trainer may write results there on the main process
IDENTITY = ("is_world_process_zero", "is_local_process_zero")
PROGRESS = ("epoch", "num_input_tokens_seen", "total_flos", "best_metric", "best_model_checkpoint")  # of its state

_plain_train = Trainer.train


def adopt() -> None:
    """Make every Trainer train on orch, whichever subclass it is."""

    @functools.wraps(_plain_train)
    def train(self: Any, *args: Any, **options: Any) -> Any:
        if isinstance(self, OnOrch):
            return _plain_train(self, *args, **options)
        PATCH.mix_in(self, OnOrch)
        return self._train_on_orch(sys._getframe(1), *args, **options)

    PATCH.set(Trainer, "train", train)
    PATCH.set(Trainer, "is_local_process_zero", Trainer.is_world_process_zero)  # the local index names a device
    orch_adapters.watch(Trainer, *IDENTITY)
    orch_adapters.watch(TrainerState, *IDENTITY)


@contextlib.contextmanager
def _as_rank(state: Any, *, is_main: bool) -> Iterator[None]:
    """Make the Trainer and its callbacks treat this worker as rank 0 if `is_main`, and otherwise as another rank."""
    before = {name: getattr(state, name) for name in IDENTITY}
    vars(state).update(dict.fromkeys(IDENTITY, is_main))
    try:
        with process_identity.as_main(is_main=is_main):
            yield
    finally:
        vars(state).update(before)


class Job:
    """The orch side of one `Trainer.train` call: the job's epoch loop, which advances alongside the Trainer's."""

    loader: TrainLoader
    history: TrainerHistory

    def __init__(self, trainer: Any, training: Training, steps: Steps, *, continues_other: bool) -> None:
        self._trainer = trainer
        self.training = training
        self.steps = steps
        self.run = training.run
        self._continues_other = continues_other  # the script resumes from a checkpoint of the Trainer's
        self.comes_later = bool(self.run.step)
        self._epochs: Generator[int] | None = None
        self.epoch: int | None = None  # the job's current epoch, or None after the last one
        self.has_begun = self.is_writing = self.is_padding = self.is_exhausted = False
        self.evaluation: Any = None

    def start_clock(self) -> None:
        """Begin to measure the training time, as the Trainer has just done."""
        self.history = TrainerHistory(self._trainer)

    def begin(self) -> None:
        """Start the job, after the Trainer and the callbacks have created everything."""
        trainer = self._trainer
        run = self.run
        state = self._trainer.state
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        model_ids = {id(parameter) for parameter in trainer.model.parameters()}
        run.prepare(trainer.model, optimizer, trainer.lr_scheduler, *filter(None, [trainer.accelerator.scaler]))
        run.prepare(
            *(param for group in optimizer.param_groups for param in group["params"] if id(param) not in model_ids)
        )
        run.keep(trainer=Counters(trainer), callbacks=Callbacks(trainer), log_history=self.history)
        if "train" in getattr(trainer, "_metrics", ()):
            run.keep(collected=EarlierState(functools.partial(trl_token_count.load_earlier, trainer)))
        statements = self.training.main_statements
        kinds = type(trainer).__mro__
        methods = (vars(kind).get(name) for kind in kinds[: kinds.index(Trainer)] for name in EVALUATING)
        statements.library_methods = [
            inspect.unwrap(method).__code__ for method in methods if inspect.isfunction(method)
        ]
        statements.framework_objects = self._hook_arguments
        statements.log_position = lambda: len(trainer.state.log_history)
        statements.at_log_position = self._logged_until
        self.training.begin(
            scopes={"": {"trainer": trainer, "callbacks": trainer.callback_handler.callbacks}},
            ignored=[("", "trainer", name) for name in IGNORED],
            owners=[trainer],
        )
        self.training.histories.watch({"model": trainer.model, "callbacks": trainer.callback_handler.callbacks})
        self.training.reports.deliver = self._report
        self.comes_later = self.training.session.comes_later  # in the loop, it would count this worker itself
        if self._continues_other:  # a worker that joins later does not know how many steps that checkpoint had
            epoch, done = divmod(state.global_step, length_hint(self.loader.steps, state.max_steps) or state.max_steps)
            read = 0 if trainer.args.ignore_data_skip else self.loader.steps.samples_before(epoch, done)
            self._epochs = self.training.epochs(state.num_train_epochs, start=epoch, samples_read=read)
        else:
            self._epochs = self.training.epochs(steps=state.max_steps)
        self.epoch = next(self._epochs, None)

    def _hook_arguments(self) -> list[Any]:
        trainer = self._trainer
        names = ("args", "state", "control", "optimizer", "lr_scheduler", "processing_class", "accelerator")
        script_callbacks = [
            callback for callback in trainer.callback_handler.callbacks if orch_adapters.is_own(type(callback))
        ]
        return [
            trainer,
            self.loader,
            trainer.callback_handler.eval_dataloader,
            *(getattr(trainer, name) for name in names),
            *script_callbacks,
        ]

    @contextlib.contextmanager
    def _logged_until(self, count: int | None) -> Iterator[None]:
        state = self._trainer.state
        history, state.log_history = state.log_history, state.log_history[:count]
        try:
            yield
        finally:
            state.log_history = history

    def _report(self, report: tuple[Any, ...]) -> None:
        """Send a log entry that was missed while there was no main worker to the libraries' callbacks."""
        trainer = self._trainer
        (step, logs, *more) = report
        state = copy.copy(trainer.state)
        # Checkpoints of release 0.1.2 have only the step and the values.
        logged, progress = more or (sum(entry["step"] <= step for entry in state.log_history), {})
        vars(state).update(progress, global_step=step, log_history=state.log_history[:logged])
        trainer.callback_handler.log_again(trainer.args, state, copy.copy(trainer.control), dict(logs))

    def record(self, logs: dict[str, Any]) -> None:
        """Put a log entry into the job's curves. The metrics of evaluations also count for ``--keep-best``."""
        evaluated = {
            name: value
            for name, value in logs.items()
            if name.startswith("eval_") and not name.endswith(CLOCKED) and isinstance(value, int | float)
        }
        if evaluated and self._trainer.is_shared:
            self.run.log(**evaluated)
            orch_adapters.record_evaluation(self.run, logs, logged=evaluated, shown=evaluated)
        else:
            orch_adapters.record_logged(self.run, logs)

    def move_to(self, epoch: int) -> bool:
        """Advance the job's epoch loop to `epoch`, and return whether this worker has to train that epoch.

        The result is False if the job is already past `epoch`, as after a late join, or if training is over.
        """
        while self._epochs is not None and self.epoch is not None and self.epoch < epoch:
            self.epoch = next(self._epochs, None)
        return self.epoch == epoch

    def count_epochs(self) -> None:
        """Set `state.epoch` from the job's position.

        The Trainer would count from the batch at which this worker began.
        """
        state = self._trainer.state
        args = self._trainer.args
        batch = self.loader.newest
        accumulation = args.gradient_accumulation_steps
        in_epoch = self.loader.steps.micro_batches or state.max_steps * accumulation
        state.epoch = self.run.epoch + min((batch.number + 1) * accumulation, in_epoch) / in_epoch
        is_last = args.max_steps < 0 and state.global_step == state.max_steps and args.num_train_epochs % 1 == 0
        is_cut_short = self.loader.is_stream and is_last and self.run.epoch + batch.is_last < args.num_train_epochs
        if is_cut_short and self.training.session.spec.shards > 1:  # one process may have small batches too
            self.training.session.decisions.fail_at_end(
                "training has ended after the steps that len() of the stream has promised, before its last samples, "
                "because the stream's partitions ended at different times: give them equal lengths, use --shards 1, or "
                "set max_steps"
            )

    def end(self) -> None:
        """Close the job's epoch loop, and wait for all workers.

        If the script is written for a single process, only the main worker continues.

        A worker that joins now gets the state from before the Trainer computes its final metrics.
        """
        if self._epochs is not None:
            self._epochs.close()
        self.epoch = None
        self.run.log()
        self.training.session.seed_end()
        if self.training.ranks <= 1:
            self.training.session.leave_end_to_main()


class Handler(MixedIn, CallbackHandler):
    """A mixin for the Trainer's callback handler, which reports the progress of the Trainer's loop to the job."""

    added_attributes = ("job",)
    job: Job
    callbacks: list[Any]

    def on_train_begin(self, args: Any, state: Any, control: Any, **options: Any) -> Any:
        self.job.start_clock()
        as_other = functools.partial(_as_rank, state, is_main=False)
        with contextlib.ExitStack() as undo:
            for callback in self.callbacks:
                if orch_adapters.is_own(type(callback)) and "on_train_begin" not in vars(callback):
                    hook = functools.partial(orch_adapters.run_hook, as_other, callback.on_train_begin)
                    undo.enter_context(PATCH.temporarily(callback, "on_train_begin", hook))
            control = super().on_train_begin(args, state, control, **options)
        self.job.begin()
        return control

    def on_epoch_begin(self, args: Any, state: Any, control: Any, *, is_real: bool = False, **options: Any) -> Any:
        """Run the callbacks only if `is_real`, because the Trainer also calls this for epochs that a joiner skips."""
        return super().on_epoch_begin(args, state, control, **options) if is_real else control

    def on_substep_end(self, args: Any, state: Any, control: Any, **options: Any) -> Any:
        return control if self.job.is_padding else super().on_substep_end(args, state, control, **options)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **options: Any) -> Any:
        given = dict(logs)  # callbacks may add and remove entries
        report = state.global_step, given, len(state.log_history), {name: getattr(state, name) for name in PROGRESS}
        session = self.job.training.session
        is_main = state.is_world_process_zero

        def run_as_script(hook: Callable[..., Any], *given: Any, **more: Any) -> Any:
            with session.outputs.for_script(), _as_rank(state, is_main=is_main):
                return hook(*given, **more)

        def runs_again(callback: Any) -> bool:
            return _logs_by_itself(callback) or self.job.training.histories.has_history(callback)

        # Trackers get each report once. The script's own code runs again with its step, and orch takes back its rows.
        with contextlib.ExitStack() as stack:
            for callback in () if session.is_fast_forwarding else filter(runs_again, self.callbacks):
                hook = functools.partial(run_as_script, callback.on_log)
                stack.enter_context(PATCH.temporarily(callback, "on_log", hook))
            if not stack.enter_context(self.job.training.reports.sending(report, given)):
                stack.enter_context(_as_rank(state, is_main=False))
            control = super().on_log(args, state, control, logs, **options)
        self.job.record(given | logs)
        return control

    def log_again(self, args: Any, state: Any, control: Any, logs: Any) -> None:
        """Dispatch a missed log entry to the callbacks of libraries. The script's own have run on every worker."""
        callbacks = self.callbacks
        self.callbacks = [callback for callback in callbacks if not orch_adapters.is_own(type(callback))]
        try:
            super().on_log(args, state, control, logs)
        finally:
            self.callbacks = callbacks

    def on_step_end(self, *args: Any, **options: Any) -> Any:
        self.job.count_epochs()
        return super().on_step_end(*args, **options)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **options: Any) -> Any:
        """Run the callbacks, after clearing the stop flag that the Trainer sets when an epoch had no batch.

        An epoch has no batch if, for example, the job resumes at its end.
        """
        if self.job.is_exhausted:  # the Trainer's checkpoints record this flag, which only orch has set
            control.should_epoch_stop = self.job.is_exhausted = False
        control.should_training_stop &= self.job.loader.newest is not None
        return super().on_epoch_end(args, state, control, **options)


def _logs_by_itself(callback: Any) -> bool:
    """Return whether the script has written the `on_log` of `callback`, without building on a library's."""
    kinds = [kind for kind in type(callback).__mro__ if "on_log" in vars(kind) and kind is not TrainerCallback]
    return bool(kinds) and all(map(orch_adapters.is_own, kinds))


class ScalesLoss(CountsRanks):
    """A mixin for the Trainer's Accelerator, which weights the loss of each piece."""

    added_attributes = ("steps",)
    steps: Steps

    def backward(self, loss: torch.Tensor, **options: Any) -> None:
        super().backward(self.steps.weighted(loss), **options)  # type: ignore[misc]


class OnOrch(Evaluates):
    """The mixin that overrides methods of a script's `Trainer` to make it train on orch."""

    _orch: Job
    control: Any
    state: Any

    def _train_on_orch(
        self, frame: FrameType, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **options: Any
    ) -> Any:
        unsupported_settings.check(self, trial)
        run = orch_adapters.start()
        training = Training(run, frame)
        steps = Steps(self, super(), training)
        if resume_from_checkpoint is True and not run.step:
            resume_from_checkpoint = get_last_checkpoint(self.args.output_dir) or True
        requested = (
            os.fspath(resume_from_checkpoint)
            if isinstance(resume_from_checkpoint, os.PathLike)
            else resume_from_checkpoint
        )
        resume_from_checkpoint = orch_adapters.decide("resume_from_checkpoint", requested)
        self._orch = job = Job(self, training, steps, continues_other=bool(resume_from_checkpoint))
        PATCH.mix_in(self.callback_handler, Handler)
        PATCH.mix_in(self.accelerator, ScalesLoss)
        self.callback_handler.job = job
        self.accelerator.steps = steps
        if not run.step:
            size = self._train_batch_size * self.args.gradient_accumulation_steps
            say(run, f"the Trainer trains on orch: {training.batch_message(size)}; --no-integrations leaves it alone")
        elif resume_from_checkpoint or requested:
            say(run, f"training continues from orch's own state of step {run.step}, not from resume_from_checkpoint")
            resume_from_checkpoint = None
        try:
            return _plain_train(self, resume_from_checkpoint, trial, *args, **options)
        except ScriptStopped:
            if training.ranks <= 1:
                training.session.leave_end_to_main()
            raise

    # ---------------------------------------------------------------- the Trainer's loop

    def get_train_dataloader(self) -> Any:
        loader = super().get_train_dataloader()
        job = self._orch
        if not self.is_in_train or hasattr(job, "loader"):  # the script or a callback wants to look at the data
            return loader
        job.loader = TrainLoader(self, job.training, loader)
        return job.loader

    def get_total_train_batch_size(self, args: Any) -> int:
        return super().get_total_train_batch_size(args) * (self._orch.training.ranks or 1)

    def _evaluate(self, *args: Any, **options: Any) -> Any:
        """Evaluate, except for the `eval_on_start` evaluation on a worker that joins or resumes a training."""
        job = self._orch
        history = self.state.log_history
        if job.comes_later and not job.has_begun:
            return None
        before = len(history)
        metrics = super()._evaluate(*args, **options)
        if self.is_shared and type(self).evaluate is not Trainer.evaluate:  # it may compute and log on the main only
            entries = job.run.gather(json.dumps(history[before:], default=float) if job.run.is_main else "")
            if any(entries) and not job.run.is_main:
                history[before:] = json.loads(max(entries))
        return metrics

    def _run_epoch(self, *, epoch: int, **options: Any) -> None:
        job = self._orch
        if not job.move_to(epoch):
            self.control.should_training_stop = job.epoch is None
            return
        job.has_begun = True
        self.control = self.callback_handler.on_epoch_begin(self.args, self.state, self.control, is_real=True)
        options |= {"resume_from_checkpoint": None, "steps_trained_in_current_epoch": 0, "steps_in_epoch": sys.maxsize}
        if job.loader.is_stream:  # it may have more batches than its length says
            options["num_update_steps_per_epoch"] = sys.maxsize
        super()._run_epoch(epoch=epoch, **options)

    def get_batch_samples(self, epoch_iterator: Any, *args: Any, **options: Any) -> tuple[list[Placeholder], None]:
        if (batch := next(epoch_iterator, None)) is None:
            self.control.should_epoch_stop = self._orch.is_exhausted = True
            return [], None
        count = self._orch.training.micro_batches
        numbers = range(self.args.gradient_accumulation_steps)
        return [Placeholder(batch, number, is_padding=number >= count) for number in numbers], None

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        self._orch.is_padding = inputs.number + 1 >= self._orch.training.micro_batches
        return self._orch.steps.loss(model, inputs)

    def floating_point_ops(self, inputs: Any) -> int:
        return 0 if isinstance(inputs, Placeholder) else super().floating_point_ops(inputs)

    def _track_num_input_tokens(self, inputs: Any) -> None:
        """Do nothing: the passes count the tokens."""

    def _maybe_log_save_evaluate(
        self,
        tr_loss: Any,
        grad_norm: Any,
        model: Any,
        trial: Any,
        epoch: int,
        ignore_keys_for_eval: Any,
        start_time: float,
        **options: Any,
    ) -> Any:
        """Log, save and evaluate, with speeds that refer to the job's training time instead of this process's."""
        start_time = self._orch.history.start_time
        return super()._maybe_log_save_evaluate(
            tr_loss, grad_norm, model, trial, epoch, ignore_keys_for_eval, start_time, **options
        )

    def _finalize_training(self, trial: Any, num_train_samples: int, start_time: float) -> Any:
        self._orch.end()
        return super()._finalize_training(trial, num_train_samples, self._orch.history.start_time)

    # ---------------------------------------------------------------- what only one process does

    @property
    def is_shared(self) -> bool:
        job = self._orch
        is_alone = job.is_writing or orch_adapters.is_repeating()
        return job.has_begun and job.epoch is not None and job.loader.newest is not None and not is_alone

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        """Have one worker write the Trainer's checkpoint, and send the best checkpoint's path to all workers."""
        self.store_flos()
        job = self._orch
        state = self.state
        save = super()._save_checkpoint

        def write() -> Any:
            job.is_writing = True
            try:
                with _as_rank(state, is_main=True), orch_adapters.in_framework_save():
                    if self.args.push_to_hub and self.hub_model_id is None:  # only the main worker has done this
                        self.init_hf_repo()
                    save(model, trial)
            finally:
                job.is_writing = False
            return state.best_model_checkpoint, state.stateful_callbacks

        if written := job.run.once(write):
            state.best_model_checkpoint, state.stateful_callbacks = written
        best = state.best_model_checkpoint
        if self.args.load_best_model_at_end and best is not None and not os.path.isdir(best):
            raise ConfigurationError(
                f"load_best_model_at_end: {best} is not on this host; put output_dir where all hosts see it"
            )

    def save_model(self, *args: Any, **options: Any) -> None:
        with orch_adapters.in_framework_save():
            super().save_model(*args, **options)

    def log(self, logs: dict[str, float], *args: Any, **options: Any) -> None:
        if self._orch.steps.logged is not None:
            self._orch.steps.logged.append(dict(logs))
            return
        super().log(logs, *args, **options)
