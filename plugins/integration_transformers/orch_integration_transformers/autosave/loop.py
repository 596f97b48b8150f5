"""Patches that save a running `Trainer.train` call between steps, and that restore and verify its state on resume.

The ranks vote when the Trainer fetches a step's batches, because only then are the previous step's logging, evaluation
and end of epoch over. A resume restores the script's state at the same place.

A training *pauses* if it returns before its last step, unless early stopping has decided so. The reason may be a time
limit, so a later job continues it. But a restart of the same job needs what `train` has returned, after the callbacks
for the end of the epoch and with the best model. If that differs from the state to continue from, both are saved.
"""

import functools
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

from transformers import TrainerCallback

from orch_adapters import Generators, RankState, listed, sample_checksum
from orch_integration_transformers import own_data
from orch_integration_transformers.autosave import own_checkpoints, trainer_files, zero_refusals, zero_weights
from orch_integration_transformers.autosave.callbacks import CallbackWatch
from orch_integration_transformers.autosave.patches import replaced, wrapped
from orch_integration_transformers.autosave.resume_point import ResumePoint
from orch_integration_transformers.autosave.save_metadata import FINISHED, SaveMetadata
from orch_torchrun.api import Autosave

FOR_LOGS = {("", "trainer", name) for name in ("_tr_loss", "current_flos")}  # each rank has its own
FILES_NAMED = 5


class SavedLoop:
    """A wrapper around one call of `Trainer.train` that saves it between steps and resumes it.

    Args:
        earlier_steps: The steps of earlier calls.
        note_own_state: Records for later generations that the script has state which its own checkpoints lack.
    """

    _state: RankState
    _log: list[Any]  # this and `_groups`: as they were loaded, before a resume repeats callbacks
    _groups: list[dict[str, Any]]
    _omitted_at_start: dict[str, int]  # the checksums of the weights that DeepSpeed's checkpoint omits

    def __init__(
        self,
        autosave: Autosave,
        trainer: Any,
        frame: FrameType,
        point: ResumePoint,
        earlier_steps: int,
        note_own_state: Callable[[], None],
    ) -> None:
        self._autosave = autosave
        self._votes = autosave.votes
        self._trainer = trainer
        self._frame = frame
        self._point = point
        self._earlier_steps = earlier_steps
        self._note_own_state = note_own_state
        self._before = trainer_files.script_objects(trainer, frame).fingerprints()
        self._callbacks = CallbackWatch(autosave, trainer.callback_handler)
        self.has_begun = False
        self._resumed = point.metadata  # until the script's state is restored
        self._unchecked = point.save  # the save whose next batches and loss are awaited
        self._saved_step = self._epoch = self._epoch_began_at = self._epoch_steps = self._batches = 0
        self._makes_data = point.metadata is not None and point.metadata.makes_data
        self._lost_best = "" if point.metadata is None else point.metadata.lost_best
        self._has_own_state = self._is_save_due = self._is_exhausted = False
        self._paused_log: int | None = None  # the length of the Trainer's log at the save for a pause

    def run(self, train: Callable[[Any], Any]) -> Any:
        """Call `train` with the checkpoint to resume from, while this class's wrappers are installed on the Trainer."""
        trainer = self._trainer
        handler = self._trainer.callback_handler
        methods: dict[str, Callable[..., Any]] = {
            "_init_training_state": self._find_position,
            "_evaluate": self._evaluate,
            "_run_epoch": self._run_epoch,
            "get_batch_samples": self._fetch,
            "training_step": self._compute,
            "_finalize_training": self._finish,
        }
        if self._point.save:
            load = functools.partial(trainer_files.load, trainer)
            methods |= {"_load_from_checkpoint": load, "_load_optimizer_and_scheduler": load}
        events: dict[str, Callable[..., Any]] = {
            "on_train_begin": self._begin,
            "on_epoch_begin": self._begin_epoch,
            "on_epoch_end": self._end_epoch,
            "on_save": self._follow_checkpoint,
        }
        with (
            wrapped(trainer, **methods),
            wrapped(handler, **events),
            replaced(handler, call_event=vars(handler).get("call_event", self._callbacks.call_event)),
        ):
            try:
                return train(self._point.start)
            except BaseException:
                if self._votes.has_notice():
                    traceback.print_exc()  # the deferred SIGTERM is about to end this process
                self._votes.withdraw(is_alone=True)
                raise

    def _find_position(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        position = plain(*args, **options)
        metadata = self._resumed
        state = self._trainer.state
        if self._point.is_over or (self._point.may_be_last and state.global_step >= state.max_steps):
            return FINISHED, 0
        if metadata is None:
            return position
        return metadata.epoch, metadata.steps_in_epoch * self._trainer.args.gradient_accumulation_steps

    def _begin(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        trainer = self._trainer
        votes = self._votes
        if trainer.is_deepspeed_enabled:
            for why in zero_refusals.of_engine(trainer.model_wrapped):
                self._autosave.refuse(f"{why}, or leave out --autosave")
        self.has_begun = True
        self._log = [*trainer.state.log_history]
        self._groups = [*map(dict, trainer.optimizer.param_groups)]
        self._omitted_at_start = zero_weights.omitted_checksums(trainer)
        control = plain(*args, **options)
        self._saved_step = trainer.state.global_step
        self._state = RankState(trainer_files.script_objects(trainer, self._frame), self._autosave.rank, votes.gather)
        self._state.begin_since(self._before)
        votes.send(first_step=votes.report.first_step if votes.steps else self._earlier_steps + self._saved_step)
        if self._point.start:
            where = f"step {self._saved_step} of {trainer.state.max_steps}, from {self._point.start}"
            self._autosave.announce(f"train() {'has ended' if self._point.is_over else 'continues'} at {where}")
        if lost := votes.gather(own_checkpoints.lost_best(self._point.start))[0]:
            self._lost_best = lost
            self._autosave.announce(f"the best checkpoint so far, {lost}, is gone")
        return control

    def _begin_epoch(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if self._resumed is not None and self._resumed.is_before_epoch:
            self._restore(self._resumed)
        return plain(*args, **options)

    def _evaluate(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Evaluate, but do not repeat `eval_on_start` at a resume: early stopping would see no improvement."""
        return plain(*args, **options) if self._resumed is None else {}

    def _run_epoch(self, plain: Callable[..., Any], **given: Any) -> Any:
        trainer = self._trainer
        self._epoch = given["epoch"]
        skipped = given["steps_trained_in_current_epoch"] if self._epoch == given["epochs_trained"] else 0
        self._epoch_began_at = trainer.state.global_step - skipped // trainer.args.gradient_accumulation_steps
        self._epoch_steps = given["num_update_steps_per_epoch"]
        self._is_exhausted = False
        return plain(**given)

    def _fetch(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if self._resumed is not None:
            self._restore(self._resumed)
        insists, self._is_save_due = self._is_save_due, False
        if self._votes.vote(insists=insists):
            if self._trainer.state.global_step > self._saved_step:
                self._save(self._epoch)
            else:
                self._votes.park_if_asked()
        fetched = plain(*args, **options)
        self._is_exhausted = not fetched[0]
        if self._unchecked:
            self._batches = sum(sample_checksum(batch, 0) for batch in fetched[0])
        return fetched

    def _compute(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with own_data.watched(self._trainer, self._fix_world_size):
            loss = plain(*args, **options)
            name = self._unchecked
            self._unchecked = ""
        if name:
            self._autosave.check_next(name, self._batches, float(loss))
            self._votes.park_if_asked_since_save()
        return loss

    def _fix_world_size(self, evidence: str) -> None:
        """Fix the world size from now on, because the Trainer generates training data that depends on it."""
        if not self._makes_data:
            self._makes_data = True
            self._votes.send(sizes=(self._autosave.ranks,))

    def _follow_checkpoint(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Schedule an autosave after a Trainer checkpoint that lacks script state, as restarts use the newer one."""
        self._votes.send(own_steps=self._votes.steps)
        self._is_save_due = self._find_own_state()
        if self._is_save_due:
            self._note_own_state()
        return plain(*args, **options)

    def _find_own_state(self) -> bool:
        self._has_own_state = (
            self._has_own_state
            or trainer_files.lacks_state(self._trainer, self._state)
            or zero_weights.omitted_checksums(self._trainer) != self._omitted_at_start
        )
        return self._has_own_state

    def _end_epoch(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        is_complete = self._trainer.state.global_step - self._epoch_began_at >= self._epoch_steps or self._is_exhausted
        if self._is_pausing() and not is_complete:
            self._pause(self._epoch)
        return plain(*args, **options)

    def _is_pausing(self) -> bool:
        state = self._trainer.state
        is_stopping = self._trainer.control.should_training_stop
        has_no_data = self._is_exhausted and state.global_step == self._epoch_began_at
        return is_stopping and not (
            state.global_step >= state.max_steps or has_no_data or self._callbacks.has_stopped_early
        )

    def _pause(self, epoch: int) -> None:
        self._paused_log = len(self._trainer.state.log_history)
        self._votes.vote(insists=True)
        self._save(epoch, is_result=True)

    def _finish(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Save the final state of training, so that a failure later in the script does not repeat any step.

        A later training may overwrite `output_dir`. So the save has the best model if the Trainer ends with that, and a
        call that only loads the save neither reads nor deletes checkpoints there.
        """
        trainer = self._trainer
        metadata = self._resumed
        has_best = trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None
        if metadata is None:
            self._save_result(has_best=has_best)
        else:
            self._restore(metadata)
            trainer._load_rng_state(self._point.start)
            trainer.model.train(metadata.is_training)
            if has_best and metadata.epoch != FINISHED:
                trainer._load_best_model()
        if self._lost_best.endswith(f"-{trainer.state.best_global_step}") and (metadata is None or metadata.lost_best):
            gone = f"the best checkpoint, {self._lost_best}, is gone"
            if trainer.args.load_best_model_at_end:
                self._autosave.refuse(
                    f"{gone}, so train() cannot end with that model; the last one is saved in {self._autosave.path}. "
                    "Keep output_dir on storage that outlives a job"
                )
            self._autosave.warn(gone)
        limit = trainer.args.save_total_limit if metadata is None else None
        with replaced(trainer, _load_best_model=lambda: None), replaced(trainer.args, save_total_limit=limit):
            return plain(*args, **options)

    def _save_result(self, *, has_best: bool) -> None:
        trainer = self._trainer
        state = self._trainer.state
        differs = True
        if self._paused_log is not None:
            ends_epoch = (
                type(callback).on_epoch_end is not TrainerCallback.on_epoch_end for callback in self._callbacks.own
            )
            differs = any(ends_epoch) or len(state.log_history) != self._paused_log
        elif self._is_pausing() and self._epoch + 1 < state.num_train_epochs:
            self._pause(self._epoch + 1)
            differs = False
        if self._votes.vote(insists=differs or has_best):
            if has_best:
                trainer._load_best_model()
            self._save(FINISHED, is_result=True)
        self._votes.park_if_asked()
        if self._paused_log is not None and self._is_pausing():
            self._autosave.warn(
                f"train() has returned at step {state.global_step} of {state.max_steps}, and the same command "
                "continues the training from there"
            )
        self._votes.withdraw()

    def _save(self, epoch: int, *, is_result: bool = False) -> None:
        trainer = self._trainer
        autosave = self._autosave
        step = self._trainer.state.global_step
        metadata = SaveMetadata(
            step=step,
            epoch=epoch,
            steps_in_epoch=step - self._epoch_began_at if epoch == self._epoch else 0,
            ranks=autosave.ranks,
            samples=trainer.get_total_train_batch_size(trainer.args),
            settings=self._point.settings,
            checksums=trainer_files.checksums(trainer, autosave),
            trainable=[parameter.requires_grad for parameter in trainer.model.parameters()],
            is_training=trainer.model.training,
            makes_data=self._makes_data,
            has_own_state=self._find_own_state(),
            has_paused=self._paused_log is not None and self._is_pausing(),
            is_before_epoch=epoch == self._epoch + 1,
            stoppers=self._callbacks.stoppers,
            lost_best=self._lost_best,
        )
        writers = functools.partial(trainer_files.write, trainer), lambda _: self._state.collect(), self._state.write
        with Generators.now():
            self._unchecked = autosave.save(self._point.stage, self._earlier_steps + step, metadata.encode(), *writers)
        if self._unchecked:
            self._saved_step = step
            return
        if is_result:
            self._votes.send(unsaved_result=self._votes.report.error)
        self._votes.park_if_asked()

    def _restore(self, metadata: SaveMetadata) -> None:
        trainer = self._trainer
        autosave = self._autosave
        self._resumed = None
        folder = autosave.path / self._unchecked
        zero_weights.restore(trainer, folder)
        sums = trainer_files.checksums(trainer, autosave)
        if wrong := [name for name, value in metadata.checksums.items() if sums.get(name) != value]:
            autosave.refuse(
                f"after loading {folder}, {len(wrong)} tensors differ from those that were saved, such as "
                f"{trainer_files.described(trainer, wrong[0])}; if that folder is damaged, move it away, and otherwise "
                "make the Trainer's subclass save and load them"
            )
        trainer_files.drop_unsaved_state(trainer, metadata.checksums)
        trainer.state.log_history[:] = self._log
        for group, loaded in zip(trainer.optimizer.param_groups, self._groups, strict=False):
            group.update(loaded)
        for parameter, is_trainable in zip(trainer.model.parameters(), metadata.trainable, strict=True):
            parameter.requires_grad_(is_trainable)
        is_resized = metadata.ranks != autosave.ranks
        losses = list[str]()
        stoppers = [
            callback for callback in trainer.callback_handler.callbacks if type(callback).__name__ in metadata.stoppers
        ]
        differing = self._state.read(
            folder,
            metadata.ranks,
            trainer.args.device,
            is_resized=is_resized,
            stoppers=stoppers if metadata.has_paused and not self._point.is_over else None,
        )
        self._state.report_losses(losses.append)
        if (missing := self._state.missing_files) and not self._point.is_over:
            named = ", ".join(missing[:FILES_NAMED]) + ", ..." * (len(missing) > FILES_NAMED)
            losses.append(f"the script's restored variables refer to files that are gone: {named}")
        autosave.warn_of_any(losses)
        if differing := [path for path in differing if path not in FOR_LOGS]:
            autosave.warn(f"{listed(differing)} differed between the ranks, and cannot follow a change of their number")
