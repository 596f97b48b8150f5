"""``Trainer.train`` of any script, on orch.

The Trainer's own loop goes on as ever: it gets one :class:`GlobalBatch` for each optimizer step, and its
`training_step` goes through this worker's passes over it. Afterwards `.grad` holds the mean over the whole batch on
every worker. So clipping, optimizer, scheduler and callbacks are orch's outer body, and run once per step everywhere.

What only one process may do is done by one (:meth:`Run.once`), and what all have to agree on is exchanged
(:meth:`Run.gather`). Evaluations are in :mod:`orch_integration_transformers.evaluation`.
"""

import math
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import nullcontext
from operator import length_hint
from typing import Any

import torch
from transformers import Trainer, TrainerCallback

import orch_core as orch
from orch_core.contracts.errors import ConfigurationError
from orch_integration_transformers import processes, refused
from orch_integration_transformers.batches import GlobalBatch, TrainBatches
from orch_integration_transformers.collected import Collected
from orch_integration_transformers.evaluation import Evaluates, is_clocked
from orch_integration_transformers.job import begin, say
from orch_integration_transformers.kept import Callbacks, Counters, History, forgetful
from orch_integration_transformers.losses import depends_on_items, scales

_plain_train = Trainer.train


def adopt() -> None:
    """From now on every Trainer trains on orch, whichever subclass it is."""

    def train(self: Any, *args: Any, **options: Any) -> Any:
        if not isinstance(self, OnOrch):
            self.__class__ = type(type(self).__name__, (OnOrch, type(self)), {"__module__": type(self).__module__})
            return self.train(*args, **options)
        return _plain_train(self, *args, **options)

    Trainer.train = train


class Loop(TrainerCallback):
    """The job's loop over epochs, beside the Trainer's. It is the first callback, and so runs before the script's."""

    def __init__(self, trainer: "OnOrch", run: orch.Run) -> None:
        self._trainer, self._run = trainer, run
        self._epochs: Iterator[int] = iter(())
        self.epoch: int | None = None  # the job's present one; None: there are no more
        self.is_open = False

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Everything that the Trainer makes is there."""
        trainer, run = self._trainer, self._run
        run.prepare(trainer.model, getattr(trainer.optimizer, "optimizer", trainer.optimizer), trainer.lr_scheduler)
        if trainer.accelerator.scaler is not None:
            run.prepare(trainer.accelerator.scaler)
        run.keep(trainer=Counters(trainer), callbacks=Callbacks(trainer), log_history=History(trainer))
        if "train" in getattr(trainer, "_metrics", ()):
            trainer.collected = Collected(trainer, run)
        steps, batches = trainer.steps_per_epoch, trainer.batches
        start, done = divmod(state.global_step, steps)
        read = 0 if args.ignore_data_skip else min(done * batches.batch_size, batches.samples or sys.maxsize)
        if trainer.continues_other:  # a worker that joins later does not know how many steps that had made
            epochs = run.epochs(state.num_train_epochs, start=start, samples_read=read)
        else:
            epochs = run.epochs(steps=state.max_steps)
        self._epochs = iter(epochs)
        self.epoch, self.is_open = next(self._epochs, None), True

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """The Trainer counts from where this worker has begun."""
        trainer, micro = self._trainer, self._trainer.micro_batches
        batches = trainer.batches
        whole, done = divmod(state.global_step - 1, trainer.steps_per_epoch)
        if batches.is_stream:
            whole, done = self._run.epoch, batches.newest.number
            if args.max_steps < 0 and state.global_step == state.max_steps and args.num_train_epochs % 1 == 0:
                self._check_end(whole + batches.newest.is_last, args.num_train_epochs)
        in_epoch = -(-batches.samples // batches.micro_size) or state.max_steps * micro
        state.epoch = whole + min((done + 1) * micro, in_epoch) / in_epoch

    def _check_end(self, epochs: int, wanted: float) -> None:
        if epochs < wanted:
            say(
                self._run,
                "training ends after the steps that len() of the stream has promised, before its last samples, because "
                "some batches were smaller: see Ends in docs/streams.md",
            )

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """A job that was resumed at the end of an epoch has no batch in it. The Trainer takes that for the end."""
        if not self._trainer.batches.given:
            control.should_training_stop = False

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.is_open = False
        if isinstance(self._epochs, Generator):
            self._epochs.close()
        self._run.log()  # waits until all workers are here: what the script does from now on is its own

    def move_to(self, epoch: int) -> bool:
        """Whether the job has steps in this epoch. False: this worker has joined later, or training is over."""
        while self.epoch is not None and self.epoch < epoch:
            self.epoch = next(self._epochs, None)
        self.is_open = self.epoch is not None
        return self.epoch == epoch


class OnOrch(Evaluates):
    """Before a Trainer's class in the bases of the one that it becomes."""

    micro_batches: int  # in a global batch
    batches: TrainBatches
    current_flos: float
    collected: Collected | None = None  # by TRL's trainers
    _loop: Loop
    _scale = 1.0  # of the present piece's loss
    _writes = False  # this worker writes what one writes for all
    _over_items: bool | None = None  # the loss is divided by the number of items; None: not known

    # ---------------------------------------------------------------- the whole training

    def train(self, resume_from_checkpoint: Any = None, trial: Any = None, **options: Any) -> Any:
        refused.check(self, trial)
        run = self.run = begin()
        args, self.continues_other = self.args, bool(resume_from_checkpoint)
        if run.step and resume_from_checkpoint:
            say(run, f"training goes on from orch's own state of step {run.step}, not from resume_from_checkpoint")
            resume_from_checkpoint = None
        self.micro_batches, args.gradient_accumulation_steps = args.gradient_accumulation_steps, 1
        if not run.step:
            self._introduce(run)
        self._loop = Loop(self, run)
        self.callback_handler.callbacks.insert(0, self._loop)
        try:
            return super().train(resume_from_checkpoint, trial, **options)
        finally:
            args.gradient_accumulation_steps = self.micro_batches
            self.callback_handler.callbacks.remove(self._loop)

    def _introduce(self, run: orch.Run) -> None:
        size = self._train_batch_size * self.micro_batches
        say(
            run,
            f"the Trainer trains on orch: each step has {size} samples, as on one process, and all workers share them; "
            f"`orch run --no-integrations` leaves the Trainer alone",
        )
        if names := forgetful(self.callback_handler.callbacks):
            say(
                run,
                f"{', '.join(names)} of your callbacks will not know what it has counted on a worker that replaces "
                f"another: make it a transformers.trainer_callback.ExportableState",
            )

    # ---------------------------------------------------------------- what the Trainer's loop asks for

    def get_train_dataloader(self) -> Any:
        args = self.args
        args.gradient_accumulation_steps = self.micro_batches  # group_by_length makes groups of whole batches
        loader = super().get_train_dataloader()
        args.gradient_accumulation_steps = 1  # the Trainer's loop has one global batch for each step
        self.batches = TrainBatches(self.run, loader, self.micro_batches)
        self.steps_per_epoch = length_hint(self.batches, args.max_steps)
        return self.batches

    def get_total_train_batch_size(self, args: Any) -> int:
        return self.batches.batch_size

    def _run_epoch(self, *, epoch: int, **options: Any) -> None:
        if self._loop.move_to(epoch):
            options |= {"resume_from_checkpoint": None, "steps_trained_in_current_epoch": 0}  # orch knows the place
            if self.batches.is_stream:  # it may have more batches than it says
                options["num_update_steps_per_epoch"] = sys.maxsize
            super()._run_epoch(epoch=epoch, **options)
        elif self._loop.epoch is None:
            self.control.should_training_stop = True

    def get_batch_samples(self, *args: Any, **options: Any) -> Any:
        """The Trainer would go on asking an epoch that has ended."""
        found = super().get_batch_samples(*args, **options)
        self.control.should_epoch_stop = self.control.should_epoch_stop or (self.batches.is_stream and not found[0])
        return found

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        """All of this worker's passes. Returns the loss over the whole batch."""
        batch, tokens = inputs.batch, self.state.num_input_tokens_seen
        for data in batch:
            self._pass(model, batch, data)
        if self.collected is not None:
            self.collected.add()
        if self.args.include_num_input_tokens_seen not in ("no", False):
            self.state.num_input_tokens_seen = tokens + int(self._sum(self.state.num_input_tokens_seen - tokens))
        return torch.tensor(batch.means["loss"], device=self.args.device)

    def _pass(self, model: Any, batch: Any, data: Any) -> None:
        pieces, micro_batches = self.batches.pieces(batch, data), self.batches.micro_batches(batch)
        items = self._get_num_items_in_batch([piece.inputs for piece in pieces], self.args.device)
        adds_up = self._adds_up(items)
        if self._over_items is None and adds_up and items is not None and micro_batches > 1:
            self._over_items = self._depends_on_items(model, pieces[0].inputs, items)
        over_items = adds_up and bool(self._over_items)
        found = scales(pieces, items, micro_batches, over_items=over_items, adds_up=adds_up)
        self.run.weigh(found.weight)  # before the backward pass, in which gradients may be sent
        self.current_gradient_accumulation_steps, loss = 1, 0.0
        try:
            for piece, self._scale in zip(pieces, found.pieces, strict=True):
                self.current_flos += float(super().floating_point_ops(piece.inputs))
                super()._track_num_input_tokens(piece.inputs)
                with nullcontext() if self.collected is None else self.collected.of(piece):
                    loss += float(super().training_step(model, piece.inputs, found.items))
        finally:
            self._scale = 1.0
        self.run.log(loss=loss)

    def compute_loss(self, model: Any, inputs: Any, *args: Any, **options: Any) -> Any:
        found = super().compute_loss(model, inputs, *args, **options)
        if self._scale == 1.0:
            return found
        return (found[0] * self._scale, *found[1:]) if isinstance(found, tuple) else found * self._scale

    def _adds_up(self, items: torch.Tensor | None) -> bool:
        """The Trainer does not divide the losses of micro-batches by their number."""
        scaled = getattr(self, "loss_is_scaled_for_ga", None)
        if scaled is not None:
            return bool(scaled)
        return (self.model_accepts_loss_kwargs and items is not None) or self.compute_loss_func is not None

    def _depends_on_items(self, model: Any, inputs: Any, items: torch.Tensor) -> bool:
        def compute(count: torch.Tensor) -> torch.Tensor:
            with self.compute_loss_context_manager(), self._without_metrics():
                return self.compute_loss(model, self._prepare_inputs(dict(inputs)), num_items_in_batch=count)

        return depends_on_items(compute, items)

    def floating_point_ops(self, inputs: Any) -> int:
        return 0 if isinstance(inputs, GlobalBatch) else super().floating_point_ops(inputs)

    def _track_num_input_tokens(self, inputs: Any) -> None:
        pass

    # ---------------------------------------------------------------- what only one process does

    @property
    def is_shared(self) -> bool:
        """Not before the first step, after training, or where one worker does something for all."""
        return "_loop" in vars(self) and self._loop.is_open and bool(self.batches.given) and not self._writes

    def _sum(self, value: float) -> float:
        """Of what each worker has counted."""
        total = self.run.sum(value) if self.is_shared else value
        return value if math.isnan(total) else total

    def store_flos(self) -> None:
        self.current_flos = self._sum(self.current_flos)
        super().store_flos()

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        """One worker writes the folder, and all know which one is the best."""
        self.store_flos()

        def write() -> Any:
            self._writes = True
            try:
                with processes.as_main():
                    super(OnOrch, self)._save_checkpoint(model, trial)
            finally:
                self._writes = False
            return self.state.best_model_checkpoint

        best = self.state.best_model_checkpoint = self.run.once(write) or self.state.best_model_checkpoint
        if self.args.load_best_model_at_end and best is not None and not os.path.isdir(best):
            raise ConfigurationError(
                f"load_best_model_at_end: {best} is not on this host; put output_dir where all hosts see it"
            )

    def _save(self, output_dir: Any = None, state_dict: Any = None) -> None:
        """With the arguments as the script has given them."""
        args = self.args
        present, args.gradient_accumulation_steps = args.gradient_accumulation_steps, self._own_accumulation()
        try:
            super()._save(output_dir, state_dict)
        finally:
            args.gradient_accumulation_steps = present

    def _own_accumulation(self) -> int:
        return self.micro_batches if self.is_in_train else int(self.args.gradient_accumulation_steps)

    # ---------------------------------------------------------------- what is logged

    def log(self, logs: dict[str, float], *args: Any, **options: Any) -> None:
        super().log(logs, *args, **options)
        evaluated = {name: value for name, value in logs.items() if name.startswith("eval_") and not is_clocked(name)}
        if evaluated and self.is_shared:
            self.run.log(**evaluated)
