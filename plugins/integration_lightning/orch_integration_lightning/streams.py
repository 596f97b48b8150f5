"""Training data that are a stream.

Where the Trainer knows no length it reads a batch ahead, to learn which one is the last. On orch that would begin a
step before the one before it is made. So it is told with each batch.
"""

import math
from collections.abc import Callable, Iterator
from operator import length_hint
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_integration_lightning.batches import GlobalBatch, TrainBatches

ENDLESS = 2**48  # samples


class StreamBatches(TrainBatches):
    def __init__(self, trainer: Any, *args: Any, **options: Any) -> None:
        self._trainer = trainer
        super().__init__(*args, **options)

    def _reading(self, loader: Any, limit: int | float, validations: Callable[[int, int], int]) -> dict[str, Any]:
        rows, self._is_limited = length_hint(self.dataset), isinstance(limit, int) or limit != 1.0
        self._is_sized = bool(rows) or isinstance(limit, int)
        self.samples = self._limited(rows or ENDLESS, limit, drop_last=loader.drop_last)
        if self._is_limited and (not self._is_sized or self.micro_batches % self.accumulate):
            raise ConfigurationError(
                f"limit_train_batches={limit} makes no whole number of steps of this stream: give it a multiple of "
                f"accumulate_grad_batches={self.accumulate}"
            )
        return {"drop_last": loader.drop_last, "worker_init_fn": loader.worker_init_fn}

    def __len__(self) -> int:
        if not self._is_sized:
            raise TypeError("this stream does not know its length")
        return super().__len__()

    @property
    def longest(self) -> int:
        return len(self) if self._is_limited else ENDLESS

    def __iter__(self) -> Iterator[GlobalBatch]:
        self._trainer.fit_loop._data_fetcher.prefetch_batches = 0
        return map(self._announced, super().__iter__())

    def _announced(self, given: GlobalBatch) -> GlobalBatch:
        """A stream may have more batches than its length says, or fewer."""
        trainer, fit = self._trainer, self._trainer.fit_loop
        is_last = given.batch.is_last or self.given >= self.longest
        fit._data_fetcher.length = 0 if is_last else math.inf
        if self._is_sized:
            fit.max_batches = self.given if is_last else max(len(self), self.given + 1)
            if isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1.0:
                trainer.val_check_batch = fit.max_batches
        return given
