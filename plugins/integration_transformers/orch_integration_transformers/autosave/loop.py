"""The patches that save one call of `Trainer.train` between its steps, and that complete and check its resume.

The ranks vote when the Trainer fetches a step's batches, because only then are the previous step's logging, evaluation
and end of epoch over. A resume restores the script's state at the same place.
"""

import functools
import json
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from types import FrameType
from typing import Any

from orch_adapters import Generators, RankState, listed, sample_checksum
from orch_integration_transformers import own_data
from orch_integration_transformers.autosave import trainer_files
from orch_integration_transformers.autosave.trainer_files import replaced
from orch_torchrun.api import Autosave

FINISHED = sys.maxsize  # the epoch of the save after the last step, so that a resume enters no epoch
FOR_LOGS = {("", "trainer", name) for name in ("_tr_loss", "current_flos")}  # each rank has its own


@dataclass(frozen=True, slots=True)
class Facts:
    """The description of a saved Trainer."""

    step: int
    epoch: int  # the Trainer would derive this and the next field from `step`, which is wrong for a stream
    steps_in_epoch: int
    ranks: int
    samples: int  # of a step, on all ranks
    settings: dict[str, str]
    checksums: dict[str, int]
    trainable: list[bool]  # of the model's parameters, because a callback may freeze some
    is_training: bool  # the model's mode, which matters to the script's code after `train`
    makes_data: bool = True  # see `own_data`; earlier releases have not observed it


class SavedLoop:
    """The saving and resuming of one call of `Trainer.train`. `earlier_steps` counts the steps of earlier calls."""

    _state: RankState
    _log: list[Any]  # this and `_groups`: as they were loaded, before a resume repeats callbacks
    _groups: list[dict[str, Any]]

    def __init__(self, autosave: Autosave, trainer: Any, frame: FrameType, stage: int, earlier_steps: int) -> None:
        self._autosave, self._votes, self._trainer, self._frame = autosave, autosave.votes, trainer, frame
        self._stage, self._earlier_steps, self.has_begun = stage, earlier_steps, False
        self._before = trainer_files.script_objects(trainer, frame).fingerprints()
        self._settings = autosave.votes.gather(trainer_files.settings(trainer))[0]
        self._resumed: Facts | None = None  # until the script's state is restored
        self._unchecked = ""  # the save whose next batches and loss are awaited
        self._saved_step = self._epoch = self._epoch_began_at = self._batches = 0
        self._makes_data = False

    def resume(self, train: Callable[[Any], Any], name: str, facts: Facts) -> Any:
        """Like :meth:`run`, from the save `name`."""
        self._resumed, self._unchecked, self._makes_data = facts, name, facts.makes_data
        if changed := ", ".join(one for one, value in facts.settings.items() if self._settings.get(one) != value):
            if facts.epoch == FINISHED:
                self._autosave.refuse(
                    f"call {self._stage + 1} of train() has finished before with another {changed}; choose another "
                    "folder, or make the same calls in every run of the script"
                )
            self._autosave.warn(f"the script continues from {name}, which was saved with another {changed}")
        if facts.epoch == FINISHED and not self._votes.order.inherited.newest_save:
            self._autosave.warn(f"an earlier job has finished this training, so train() only loads {name}")
        load = functools.partial(trainer_files.load_uncast, self._trainer._load_optimizer_and_scheduler)
        with replaced(self._trainer, _load_optimizer_and_scheduler=load):
            return self.run(train, str(trainer_files.checkpoint_in(self._autosave.path / name, facts.step)))

    def run(self, train: Callable[[Any], Any], start: Any) -> Any:
        """Return `train(start)`, during which the Trainer's methods are wrapped in those below."""
        trainer, handler = self._trainer, self._trainer.callback_handler
        wrappers: dict[str, Callable[..., Any]] = {
            "_init_training_state": self._find_position,
            "_evaluate": self._evaluate,
            "_run_epoch": self._run_epoch,
            "get_batch_samples": self._fetch,
            "training_step": self._compute,
            "_finalize_training": self._finish,
        }
        with (
            replaced(
                trainer, **{name: functools.partial(one, getattr(trainer, name)) for name, one in wrappers.items()}
            ),
            replaced(handler, on_train_begin=functools.partial(self._begin, handler.on_train_begin)),
        ):
            try:
                return train(start)
            except BaseException:
                self._votes.withdraw(is_alone=True)
                raise

    def _find_position(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        position, facts = plain(*args, **options), self._resumed
        if facts is None:
            return position
        return facts.epoch, facts.steps_in_epoch * self._trainer.args.gradient_accumulation_steps

    def _begin(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        trainer, votes, self.has_begun = self._trainer, self._votes, True
        self._log, self._groups = [*trainer.state.log_history], [*map(dict, trainer.optimizer.param_groups)]
        control, self._saved_step = plain(*args, **options), trainer.state.global_step
        self._state = RankState(trainer_files.script_objects(trainer, self._frame), self._autosave.rank, votes.gather)
        self._state.begin_since(self._before)
        votes.send(first_step=votes.report.first_step if votes.steps else self._earlier_steps + self._saved_step)
        return control

    def _evaluate(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Evaluate, but do not repeat `eval_on_start` at a resume: early stopping would see no improvement."""
        return plain(*args, **options) if self._resumed is None else {}

    def _run_epoch(self, plain: Callable[..., Any], **given: Any) -> Any:
        trainer, self._epoch = self._trainer, given["epoch"]
        skipped = given["steps_trained_in_current_epoch"] if self._epoch == given["epochs_trained"] else 0
        self._epoch_began_at = trainer.state.global_step - skipped // trainer.args.gradient_accumulation_steps
        return plain(**given)

    def _fetch(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if self._resumed is not None:
            self._restore(self._resumed)
        if self._votes.vote():
            if self._trainer.state.global_step > self._saved_step:
                self._save()
            else:
                self._votes.park_if_asked()
        fetched = plain(*args, **options)
        if self._unchecked:
            self._batches = sum(sample_checksum(batch, 0) for batch in fetched[0])
        return fetched

    def _compute(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with own_data.watched(self._trainer, self._keep_size):
            loss, name, self._unchecked = plain(*args, **options), self._unchecked, ""
        if name:
            self._autosave.check_next(name, self._batches, float(loss))
            self._votes.park_if_asked_since_save()
        return loss

    def _keep_size(self, evidence: str) -> None:
        """Allow no other number of ranks from now on, because the Trainer makes its own data."""
        if not self._makes_data:
            self._makes_data = True
            self._votes.send(sizes=(self._autosave.ranks,))

    def _finish(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Save the result, so that an end during the rest of the script repeats no step.

        A later training may overwrite `output_dir`. So the save has the best model if the Trainer ends with that, and a
        call that only loads the save neither reads nor deletes checkpoints there.
        """
        trainer, facts = self._trainer, self._resumed
        if facts is not None:
            self._restore(facts)
            trainer._load_rng_state(str(trainer_files.checkpoint_in(self._autosave.path / self._unchecked, facts.step)))
            trainer.model.train(facts.is_training)
        else:
            self._epoch = FINISHED
            self._votes.vote(insists=True)
            if trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
                trainer._load_best_model()
            self._save()
            self._votes.park_if_asked()
            self._votes.withdraw()
        limit = trainer.args.save_total_limit if facts is None else None
        with replaced(trainer, _load_best_model=lambda: None), replaced(trainer.args, save_total_limit=limit):
            return plain(*args, **options)

    def _save(self) -> None:
        trainer, autosave, step = self._trainer, self._autosave, self._trainer.state.global_step
        samples, sums = trainer.get_total_train_batch_size(trainer.args), trainer_files.checksums(trainer, autosave)
        position = step, self._epoch, step - self._epoch_began_at
        trainable = [parameter.requires_grad for parameter in trainer.model.parameters()]
        facts = Facts(
            *position,
            autosave.ranks,
            samples,
            self._settings,
            sums,
            trainable,
            trainer.model.training,
            self._makes_data,
        )
        writers = functools.partial(trainer_files.write, trainer), lambda _: self._state.collect(), self._state.write
        with Generators.now():
            self._unchecked = autosave.save(
                self._stage, self._earlier_steps + step, json.dumps(asdict(facts)), *writers
            )
        if self._unchecked:
            self._saved_step = step
        else:
            self._votes.park_if_asked()

    def _restore(self, facts: Facts) -> None:
        trainer, autosave, self._resumed = self._trainer, self._autosave, None
        folder, sums = autosave.path / self._unchecked, trainer_files.checksums(trainer, autosave)
        if wrong := [name for name, value in facts.checksums.items() if sums.get(name) != value]:
            autosave.refuse(
                f"after loading {folder}, {len(wrong)} tensors differ from those that were saved, such as "
                f"{trainer_files.described(trainer, wrong[0])}; if that folder is damaged, move it away, and otherwise "
                "make the Trainer's subclass save and load them"
            )
        trainer.state.log_history[:] = self._log
        for group, loaded in zip(trainer.optimizer.param_groups, self._groups, strict=False):
            group.update(loaded)
        for parameter, is_trainable in zip(trainer.model.parameters(), facts.trainable, strict=True):
            parameter.requires_grad_(is_trainable)
        is_resized, losses = facts.ranks != autosave.ranks, list[str]()
        differing = self._state.read(folder, facts.ranks, trainer.args.device, is_resized=is_resized)
        self._state.report_losses(losses.append)
        for text in dict.fromkeys(text for texts in self._votes.gather(losses) for text in texts):
            autosave.warn(text)
        if differing := [path for path in differing if path not in FOR_LOGS]:
            autosave.warn(f"{listed(differing)} differed between the ranks, and cannot follow a change of their number")
