"""Validation while a Trainer trains: the workers share the batches, if that is known to give the same results.

The Trainer's own loop runs on every worker. Its first batch is the real one. For each other batch the loop gets a
:class:`Row` with what some worker has logged and counted in torchmetrics objects. Rows are applied in the order of the
data. If `validation_step` changes anything else or asks for its rank or a logger, or if a hook looks at batches, every
worker validates everything.
"""

import importlib
import inspect
from collections.abc import Iterator
from itertools import islice
from typing import Any, Protocol

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler

import orch_adapters
from orch_adapters import Outcome, StandsIn, Training
from orch_integration_lightning import log_replay

BATCH_HOOKS = ("on_validation_batch_start", "on_validation_batch_end")
RANK_PROPERTIES = ("is_global_zero", "global_rank", "local_rank", "loggers")  # of the Trainer
WRITERS = {"logger", *RANK_PROPERTIES}  # a step with these names is not even tried, which at worst costs time


class ValidatingStrategy(Protocol):
    """The part of orch's Lightning strategy that :class:`SharedBatches` uses."""

    framework: str
    lightning_module: Any
    training: Training
    step_arguments: tuple[Any, ...]

    @property
    def is_shared(self) -> bool: ...

    def overrides(self, *hooks: str) -> bool: ...

    def moved(self, inputs: Any, dataloader_idx: int = 0) -> Any: ...

    def validation_step(self, given: Any, *rest: Any) -> Any: ...


class Row:
    """A stand-in for a validation batch of `size` samples, holding the already computed outcome of its step."""

    def __init__(self, size: int, outcome: Outcome) -> None:
        self.size = size
        self.outcome = outcome


class SharedBatches(StandsIn):
    """A wrapper around a validation DataLoader that divides its batches among the workers when that is safe."""

    def __init__(self, strategy: ValidatingStrategy, loader: Any) -> None:
        self._strategy = strategy
        self._plain = loader

    def __len__(self) -> int:
        return len(self._plain)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plain, name)

    def __iter__(self) -> Iterator[Any]:
        if not self._can_be_shared():
            yield from self._plain
            return
        first, *others = islice(self._plain.batch_sampler, self._limit())
        yield from orch_adapters.load(self._plain, [first])
        package = importlib.import_module(self._strategy.framework)
        ranks = {package.Trainer: RANK_PROPERTIES, package.utilities.rank_zero_only: ("rank",)}
        outcomes = orch_adapters.share(self._strategy.training, self._plain, others, self._validate, (), ranks)
        if outcomes is None:
            yield from orch_adapters.load(self._plain, others)
        else:
            yield from (Row(len(batch), outcome) for batch, outcome in zip(others, outcomes, strict=True))

    def _can_be_shared(self) -> bool:
        strategy = self._strategy
        loader = self._plain
        trainer = strategy.lightning_module.trainer
        module = strategy.lightning_module
        if not strategy.is_shared or not strategy.training.shares_evaluations or type(loader) is not DataLoader:
            return False
        if trainer.fit_loop.epoch_loop.val_loop._combined_loader._mode != "sequential":
            return False
        if isinstance(loader.dataset, IterableDataset) or type(loader.batch_sampler) is not BatchSampler:
            return False
        code = getattr(inspect.unwrap(module.validation_step), "__code__", None)
        if code is None or WRITERS & {*code.co_names} or strategy.overrides(*BATCH_HOOKS):
            return False
        return type(loader.batch_sampler.sampler) is SequentialSampler and self._limit() > 0

    def _limit(self) -> int:
        """Return how many batches the Trainer will ask for."""
        loop = self._strategy.lightning_module.trainer.fit_loop.epoch_loop.val_loop
        index = next(index for index, loader in enumerate(loop._combined_loader.flattened) if loader is self)
        return int(min(loop.max_batches[index], len(self)))

    def _validate(self, inputs: Any, position: int) -> dict[str, Any]:
        strategy = self._strategy
        module = self._strategy.lightning_module
        hook, module._current_fx_name = module._current_fx_name, "validation_step"
        index, *others = strategy.step_arguments or (None,)
        try:
            inputs = strategy.moved(inputs, *others)
            with log_replay.recorded(module, inputs) as results:
                strategy.validation_step(inputs, *(() if index is None else (position + 1, *others)))
        finally:
            module._current_fx_name = hook
        return results
