"""The Trainer's optimizer steps, computed by all workers.

The Trainer's loop runs as ever, with the script's own gradient accumulation. In place of each micro-batch it gets a
:class:`Placeholder`. The first one of a step makes this worker compute its share of the whole step. Each placeholder
then gives the loop the loss of its micro-batch.
"""

import copy
import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import length_hint
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, IterableDataset

from orch_adapters import Generators, Outcome, Piece, StandsIn, Training, as_data_loader, count_tokens, sample_checksum
from orch_integration_transformers import own_data, trl_token_count, unsupported_settings
from orch_integration_transformers.per_worker_batches import batches_of_ranks
from orch_runtime.api.training import device_generator_state, set_device_generator_state

ITEMS = "items"
FLOPS = "floating-point operations"
PADDED = "padded"
TOKENS_SEEN = "num_input_tokens_seen"
LOGGED = "what compute_loss() logs"


class Placeholder(dict[str, Any]):
    """An empty stand-in that the Trainer's loop receives instead of a micro-batch.

    Every step has `gradient_accumulation_steps` placeholders, by which the loop knows when to call the optimizer. Those
    beyond the end of a short step are padding.
    """

    def __init__(self, batch: Any, number: int, *, is_padding: bool) -> None:
        super().__init__()
        self.batch = batch
        self.number = number
        self.is_padding = is_padding


class TrainLoader(StandsIn):
    """A replacement for the Trainer's DataLoader that yields one batch per optimizer step.

    Its `len` still counts micro-batches.
    """

    def __init__(self, trainer: Any, training: Training, loader: Any) -> None:
        self._training = training
        self._plain = loader
        loader = as_data_loader(loader, training.ranks)
        is_plain = type(loader) in (DataLoader, DataLoaderShard, DataLoaderDispatcher)
        self.is_stream = is_plain and isinstance(loader.dataset, IterableDataset)
        most = max(0, trainer.args.max_steps) * trainer.args.gradient_accumulation_steps
        training.idle_warning.allows_per_worker_batches = not unsupported_settings.divides_data_by_rank(trainer.args)
        self.steps = training.loader(
            loader,
            trainer.args.gradient_accumulation_steps,
            is_plain=is_plain,
            batch_sampler=batches_of_ranks(loader, training.ranks, trainer.accelerator),
            limit=None if self.is_stream else -(-length_hint(loader) // (training.ranks or 1)) or most,
        )
        self.newest: Any = None  # the present epoch's last batch on this worker

    def __len__(self) -> int:
        if not self.steps.micro_batches:
            raise TypeError("this stream does not know its length")
        return self.steps.micro_batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plain, name)

    def set_epoch(self, epoch: int) -> None:
        if self.is_stream and hasattr(self.steps.dataset, "set_epoch"):
            self.steps.dataset.set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        self.newest = None
        for self.newest in self._training.batches(self.steps):  # noqa: B020 - the attribute is the loop's variable
            yield self.newest


class _UseOf(TorchFunctionMode):
    """A context that records whether a tensor is an argument of any PyTorch function, alone or in a list."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor = tensor
        self.is_used = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for arg in (*args, *(kwargs or {}).values()):
            self.is_used |= any(item is self.tensor for item in (arg if isinstance(arg, list | tuple) else [arg]))
        return func(*args, **(kwargs or {}))


class Steps:
    """Computes the Trainer's steps. `plain` is the trainer without orch's methods, as `super()` returns it."""

    def __init__(self, trainer: Any, plain: Any, training: Training) -> None:
        self._trainer = trainer
        self._plain = plain
        self._training = training
        self._model: Any = None
        self._outcomes: Sequence[Outcome] = ()
        self._has_computed = False  # whether this worker has computed a piece of the present step
        self._uses_items: bool | None = None
        self._assumed_uses: set[bool] = set()  # the values assumed for `_uses_items` before it was known
        self._main_input: str | None = None
        self._ops_per_element = 0
        self._may_read_data = own_data.is_possible(trainer)  # until `_check_preparation` has passed
        self._refuse = functools.partial(unsupported_settings.refuse_own_data, trainer)
        self.scale = 1.0  # of the loss of the piece that is being computed
        self.logged: list[dict[str, float]] | None = None  # by that piece, for the Trainer to log later
        training.count = self._count
        training.weigh_rank = self._weigh_rank
        training.declared[trl_token_count.TOTAL] = ["add changes"]

    def loss(self, model: Any, placeholder: Placeholder) -> torch.Tensor:
        """Return the loss of the micro-batch that `placeholder` stands for.

        The first call in a step computes the whole step with the other workers, and leaves its gradient in `.grad`.
        """
        trainer = self._trainer
        outcome = Outcome()
        if not placeholder.number:
            if not model.training:
                model.train()
            if callable(getattr(trainer.optimizer, "train", None)):
                trainer.optimizer.train()
            trainer.current_gradient_accumulation_steps = self._training.micro_batches
            self._model = model
            trl_token_count.take_token_count(trainer, "train")  # or the first pass would seem to remove the last step's
            self._has_computed = False
            self._outcomes = self._training.compute(placeholder.batch, self._compute)
            if not self._has_computed:
                model.train()  # as `training_step` does on the others, also for submodules
        if not placeholder.is_padding:
            outcome = self._outcomes[placeholder.number]
            self._training.apply(outcome, placeholder.number)
            trainer.current_flos += self._flops_of(outcome)
            trainer.state.num_input_tokens_seen += outcome.results.get(TOKENS_SEEN, 0)
            trl_token_count.put_token_count(trainer, "train", outcome.results)
            for logs in outcome.results.get(LOGGED, ()):
                trainer.log(dict(logs))
        return torch.tensor(outcome.loss or 0.0, device=trainer.args.device)

    def _flops_of(self, outcome: Outcome) -> float:
        """Return the FLOPs of a micro-batch as one process would count them, with all parts padded to the longest."""
        if self._training.ranks or not outcome.counts[PADDED] or len(outcome.parts) < 2:
            return outcome.counts[FLOPS]
        return outcome.size * max(part.counts[FLOPS] / part.size for part in outcome.parts)

    def _count(self, inputs: Any) -> dict[str, float]:
        items = self._trainer._get_num_items_in_batch([inputs], self._trainer.args.device)
        counts = count_tokens(inputs) | {
            FLOPS: self._floating_point_ops(inputs),
            PADDED: float(isinstance(inputs, Mapping) and "attention_mask" in inputs),
        }
        return counts if items is None else counts | {ITEMS: float(items)}

    def _floating_point_ops(self, inputs: Any) -> float:
        """Return the Trainer's estimate of the operations for `inputs`.

        Its own formula is proportional to the size of the main input, and counts the model's parameters each time,
        which can take a tenth of a step. That is done only once here, because the parameters cannot change on orch.
        """
        estimate = self._plain.floating_point_ops
        if getattr(estimate, "__module__", "") != "transformers.trainer":
            return float(estimate(inputs))
        if self._main_input is None:
            self._main_input = getattr(self._trainer.model, "main_input_name", "input_ids")
            self._ops_per_element = estimate({self._main_input: torch.empty(1)})
        is_counted = self._ops_per_element and self._main_input in inputs
        return float(self._ops_per_element * inputs[self._main_input].numel() if is_counted else 0)

    def _items(self, pieces: Sequence[Piece]) -> torch.Tensor | None:
        """Return the `num_items_in_batch` argument for a pass over `pieces`, or None if the Trainer counts no items.

        Together with the pass's weight in the mean, this count gives the loss of the whole step.
        """
        if ITEMS not in pieces[0].counts:
            return None
        count = int(sum(piece.counts[ITEMS] for piece in pieces))
        ranks = self._training.ranks if self._trainer.args.average_tokens_across_devices else 0
        return torch.tensor(count * (ranks or 1), device=self._trainer.args.device)

    def _compute(self, piece: Piece, pieces: Sequence[Piece]) -> tuple[float, dict[str, Any]]:
        trainer = self._trainer
        state = self._trainer.state
        self._has_computed = True
        if self._may_read_data:
            self._check_preparation(piece)
        results = {}
        seen = state.num_input_tokens_seen
        self._plain._track_num_input_tokens(piece.inputs)
        if state.num_input_tokens_seen != seen:
            results[TOKENS_SEEN] = state.num_input_tokens_seen - seen
            state.num_input_tokens_seen = seen
        trainer.accelerator.ranks = self._training.ranks
        self.scale = piece.scale
        try:
            with self._recording() as logged, own_data.watched(trainer, self._refuse):
                loss = self._plain.training_step(self._model, piece.inputs, self._items(pieces))
        finally:
            self.scale = 1.0
            trainer.accelerator.ranks = 0
        results |= {LOGGED: logged} if logged else {}
        return float(loss), results | trl_token_count.take_token_count(trainer, "train")

    def _check_preparation(self, piece: Piece) -> None:
        """Refuse a `_prepare_inputs` whose result depends on state that orch cannot restore, such as an iterator."""
        trainer = self._trainer
        checksums = set()

        def prepare(piece: Piece, pieces: Sequence[Piece]) -> tuple[None, dict[str, Any]]:
            with self._recording(), own_data.watched(trainer, self._refuse):
                prepared = trainer._prepare_inputs(copy.deepcopy(piece.inputs))
            checksums.add(sample_checksum([tensor.detach().cpu() for tensor in own_data.tensors_in(prepared)], 0))
            return None, {}

        on_device = device_generator_state()
        for _ in range(2):
            with Generators.now():
                self._training.probe(piece, prepare)
        set_device_generator_state(on_device)
        if len(checksums) > 1:
            self._refuse("returns other data each time for the same batch")
        self._may_read_data = False

    @contextmanager
    def _recording(self) -> Iterator[list[dict[str, float]]]:
        self.logged = []
        try:
            yield self.logged
        finally:
            self.logged = None

    def weighted(self, loss: torch.Tensor) -> torch.Tensor:
        """Return the loss of the present piece, scaled for the backward pass."""
        self._training.exchange.note_loss(loss)
        return loss if self.scale == 1.0 else loss * self.scale

    def _weigh_rank(self, pieces: Sequence[Piece]) -> float | None:
        """Return the weight of one emulated torchrun rank's gradient in the mean over ranks, or None for equal weights.

        If the loss is divided by the number of items of all ranks, the weight is the rank's number of items.
        """
        items = self._items(pieces)
        if items is None or not self._trainer.args.average_tokens_across_devices:
            return None
        uses_items = self._uses_items
        if uses_items is None:
            uses_items = not items or self._test_use_of_items(pieces, items)
            self._assumed_uses.add(uses_items)
            if len(self._assumed_uses) > 1:
                self._training.session.refuse(
                    "a rank whose first batches had no tokens or a loss of 0 was weighted otherwise than under "
                    "torchrun: start the job with `orch torchrun`, or remove such samples"
                )
        return float(items) if uses_items else None

    def _test_use_of_items(self, pieces: Sequence[Piece], items: torch.Tensor) -> bool:
        """Return whether the loss depends on `num_items_in_batch`, and cache the result if it is conclusive."""
        piece = next(piece for piece in pieces if piece.counts[ITEMS])
        least = torch.ones_like(items)
        if not (loss := self._probe(piece, least)):  # no count changes that value, but it may have a gradient
            with (use := _UseOf(least)):
                self._probe(piece, least)
            return use.is_used
        # The counts are far apart, so that their effect is far above the noise of 16-bit kernels.
        self._uses_items = abs(loss - self._probe(piece, 2 * items)) > 0.1 * abs(loss)
        return self._uses_items

    def _probe(self, piece: Piece, items: torch.Tensor) -> float:
        trainer = self._trainer

        def compute(piece: Piece, pieces: Sequence[Piece]) -> tuple[float, dict[str, Any]]:
            with torch.no_grad(), self._recording(), trainer.compute_loss_context_manager():
                inputs = trainer._prepare_inputs(dict(piece.inputs))
                return float(trainer.compute_loss(self._model, inputs, num_items_in_batch=items)), {}

        return self._training.probe(piece, compute) or 0.0
