"""The Trainer's training data: one *global batch* for each step, of which each worker computes its part.

A global batch is what the script has in a step: the loader's `batch_size`, times `accumulate_grad_batches`, times the
devices that the Trainer asks for. The loader's own batches are its *micro-batches*. A worker's part is cut where a
micro-batch ends, so that no device has to hold more samples at once than the script says.
"""

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, NoReturn

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, Sampler

from orch_core import Run
from orch_core.contracts.errors import ConfigurationError


class GlobalBatch:
    """What the Trainer's loop and its hooks take for the batch of a step."""

    def __init__(self, batch: Any) -> None:
        self.batch, self.size = batch, int(batch.size)

    def _refuse(self, *_: Any) -> NoReturn:
        raise ConfigurationError(
            "on_train_batch_start() and on_train_batch_end() have no samples on orch, because each worker has others: "
            "look at them in training_step()"
        )

    __getitem__ = __iter__ = __len__ = __contains__ = _refuse


@dataclass(frozen=True, slots=True)
class Piece:
    """Samples of one micro-batch that a pass computes at once."""

    inputs: Any
    size: int
    share: float  # of that micro-batch


class Order(Sampler[int]):
    """What the script's loader reads in an epoch. It follows from the epoch.

    On one process a shuffled loader draws from the script's own generator, and so does each loader that is gone
    through, once. That is repeated here: a model that draws nothing itself sees the same batches. `validations`: how
    many times other loaders have been gone through before an epoch.
    """

    def __init__(self, sampler: Any, length: int, validations: Callable[[int], int]) -> None:
        self._sampler, self._length, self._validations = sampler, length, validations
        self._epoch, self._state = 0, torch.get_rng_state()

    def set_epoch(self, epoch: int) -> None:
        """orch calls it."""
        self._epoch = epoch
        if callable(set_epoch := getattr(self._sampler, "set_epoch", None)):
            set_epoch(epoch)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        torch.set_rng_state(self._state)
        own = 2 if isinstance(self._sampler, RandomSampler) else 1
        for _ in range(self._epoch * own + self._validations(self._epoch) + 1):
            torch.empty((), dtype=torch.int64).random_()
        return islice(iter(self._sampler), self._length)


class TrainBatches:
    """In place of the script's DataLoader.

    `accumulate`, `devices`, `limit`: as the Trainer was given them. `validations`: see :class:`Order`; it gets the
    length of an epoch, too. `next_epoch`: begins the job's next one, if there is one.
    """

    sampler: Any

    def __init__(
        self,
        run: Run,
        loader: DataLoader[Any],
        accumulate: int,
        *,
        devices: int,
        limit: int | float,
        validations: Callable[[int, int], int],
        next_epoch: Callable[[], bool],
    ) -> None:
        _check(loader)
        self._run, self._collate, self._next_epoch = run, loader.collate_fn, next_epoch
        own = loader.batch_sampler
        assert isinstance(own, BatchSampler)
        self.dataset, self.sampler, self.accumulate = loader.dataset, own.sampler, accumulate
        self._micro_size = own.batch_size * devices
        self.batch_size = self._micro_size * accumulate
        self._options: dict[str, Any] = {
            "batch_size": self.batch_size,
            "collate_fn": list if accumulate > 1 else loader.collate_fn,
            "num_workers": loader.num_workers,
            "pin_memory": loader.pin_memory and accumulate == 1,
            "persistent_workers": loader.persistent_workers,
        }
        self._open: Generator[Any] | None = None
        self._is_whole = False  # the newest batch is its epoch's last one
        self.given = 0  # batches of the present epoch, by the job
        self._options |= self._reading(loader, limit, validations)

    def _reading(self, loader: Any, limit: int | float, validations: Callable[[int, int], int]) -> dict[str, Any]:
        """Which samples an epoch has, as arguments of `run.batches`."""
        self.samples = self._limited(len(self.sampler), limit, drop_last=loader.batch_sampler.drop_last)
        return {"sampler": Order(self.sampler, self.samples, partial(validations, len(self)))}

    def _limited(self, rows: int, limit: int | float, *, drop_last: bool) -> int:
        whole = rows - rows % self._micro_size if drop_last else rows
        count = -(-whole // self._micro_size)
        most = min(limit, count) if isinstance(limit, int) else int(limit * count)
        return min(whole, most * self._micro_size)

    @property
    def longest(self) -> int:
        """No epoch has more batches."""
        return len(self)

    def __len__(self) -> int:
        return -(-self.samples // self.batch_size)

    def __iter__(self) -> Iterator[GlobalBatch]:
        """One epoch. It ends early if there is no other one, or if this worker has joined later."""
        self.finish()
        while self._next_epoch():
            self._open = iter(self._run.batches(self.dataset, **self._options))  # type: ignore[assignment]
            assert self._open is not None
            for batch in self._open:
                self.given, self._is_whole = self.given + 1, batch.is_last
                yield GlobalBatch(batch)
            self._open = None

    def finish(self) -> None:
        """The Trainer counts batches, and does not ask whether there is another one after the last."""
        before, self._open = self._open, None
        if before is not None:
            if self._is_whole:
                next(before, None)
            before.close()
        self.given = 0

    @property
    def micro_batches(self) -> int:
        """In an epoch."""
        return -(-self.samples // self._micro_size)

    def fullness(self, batch: Any) -> float:
        """The last batch of an epoch may have fewer micro-batches. The Trainer divides by the usual number."""
        return -(-int(batch.size) // self._micro_size) / self.accumulate

    def pieces(self, batch: Any, data: Any) -> list[Piece]:
        """Of the present pass, which has this `data`."""
        part, size = batch.part, self._micro_size
        if self.accumulate == 1:
            return [Piece(data, len(part), len(part) / batch.size)]
        found = []
        for start in range(part.start - part.start % size, part.stop, size):
            first, last = max(start, part.start), min(start + size, part.stop)
            samples = data[first - part.start : last - part.start]
            found.append(Piece(self._collate(samples), last - first, (last - first) / min(size, batch.size - start)))
        return found


def _check(loader: Any) -> None:
    """Raises ConfigurationError for data of which nobody could say who reads what."""
    if not isinstance(loader, DataLoader) or loader.batch_sampler is None:
        raise ConfigurationError(
            f"the Trainer cannot train on orch with a {type(loader).__name__} that has no batch_size: give it one "
            f"DataLoader that makes batches of single samples"
        )
    if type(loader.batch_sampler) is not BatchSampler:
        raise ConfigurationError(
            f"{type(loader.batch_sampler).__name__} makes batches of its own, which the Trainer cannot train on orch: "
            f"give the DataLoader a batch_size and a sampler"
        )
