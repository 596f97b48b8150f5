"""Scripts with a loop of their own for Hugging Face's Accelerate, on orch.

Accelerate sees one process, and so counts, accumulates and schedules as on one. What the script has made is prepared
for orch when its loop over epochs begins (:mod:`orch_integration_transformers.epochs`). From then on a loop over
prepared data, while a model is in `train()`, is one over ``run.loader``: a step for each batch, which all workers
share, and `accelerator.backward()` returns with the mean gradient. Any other loop reads all data on each worker.
"""

import functools
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from accelerate.utils import concatenate, recursively_apply, send_to_device
from torch import Tensor
from torch.utils.data import IterableDataset

import orch_core as orch
from orch_core.contracts.errors import ConfigurationError
from orch_integration_transformers import processes, refused_loops
from orch_integration_transformers.epochs import EpochLoop, Watch, is_for_main
from orch_integration_transformers.items import Items
from orch_integration_transformers.job import begin, say
from orch_integration_transformers.shuffled import Draws, options_of

FRAMEWORKS = {"transformers", "trl"}  # their trainers have an Accelerator, too

_plain_init = Accelerator.__init__
_trains: "OnOrch | None" = None  # whose loop over epochs is running


def adopt() -> None:
    """From now on every Accelerator that a script makes is one on orch."""

    @functools.wraps(_plain_init)
    def make(self: Any, *args: Any, **options: Any) -> None:
        if sys._getframe(1).f_globals.get("__name__", "").partition(".")[0] in FRAMEWORKS:
            _plain_init(self, *args, **options)
            return
        refused_loops.check_accelerator(options, os.environ)
        run = begin()
        _plain_init(self, *args, **options)
        refused_loops.check_device(self.device, run.device)
        self.__class__ = type(type(self).__name__, (OnOrch, type(self)), {"__module__": type(self).__module__})
        self._attach(run)

    Accelerator.__init__ = make
    for kind in (DataLoaderShard, DataLoaderDispatcher):
        kind.__iter__ = _reading(kind.__iter__)


def _reading(plain: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    @functools.wraps(plain)
    def read(self: Any) -> Iterator[Any]:
        if _trains is None or not torch.is_grad_enabled() or not any(model.training for model in _trains._models):
            return plain(self)
        return _trains.batches(self)

    return read


class Epochs:
    """In place of the script's `range`."""

    def __init__(self, accelerator: "OnOrch", epochs: Iterable[int], length: int) -> None:
        self._accelerator, self._epochs, self._length = accelerator, epochs, length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        global _trains
        _trains = self._accelerator
        try:
            yield from self._epochs
        finally:
            _trains = None


class Counted:
    """What Accelerate counts, for workers that join later. Only the main one may have saved something."""

    may_differ = True

    def __init__(self, accelerator: "OnOrch") -> None:
        self._accelerator = accelerator

    def state_dict(self) -> dict[str, Any]:
        one = self._accelerator
        return {"step": one.step, "synced": one.sync_gradients, "saved": one.project_configuration.iteration}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        one = self._accelerator
        one.step, one.sync_gradients = saved["step"], saved["synced"]
        one.project_configuration.iteration = saved["saved"]


@dataclass
class Trip:
    """Through the training loop's body. `counted`: Accelerate's `step` when it began."""

    number: int = -1  # in its epoch
    counted: int = 0
    in_pass: bool = False
    in_outer: bool = False


class OnOrch(Accelerator):
    """Before an Accelerator's class in the bases of the one that it becomes."""

    run: orch.Run

    def _attach(self, run: orch.Run) -> None:
        self.run = run
        self._watch, self._items, self._trip = Watch(self._take), Items(), Trip()
        self._loaders: dict[int, Any] = {}  # run.loader(), by the id of the script's
        self._reads: Any = None  # the script's, in the training loop
        self._draws: Draws | None = None
        self._was_loaded = self._writes = False
        self._began_late = run.step > 0

    # ---------------------------------------------------------------- before training

    def prepare(self, *args: Any, **options: Any) -> Any:
        made = super().prepare(*args, **options)
        if self._optimizers and _trains is None:
            self._watch.begin(sys._getframe(1))
        return made

    def _take(self, loop: EpochLoop, found: range) -> Epochs | None:
        """It is the loop over epochs if it reads prepared data."""
        values = [*loop.values]
        if not any(one is other for one in values for other in self._dataloaders):
            return None
        self._watch.end()
        refused_loops.check_epochs(found)
        run = self.run
        run.prepare(*self._models, *(one.optimizer for one in self._optimizers))
        run.prepare(*(one.scheduler for one in self._schedulers), *self._custom_objects)
        run.prepare(*filter(_has_state, values))
        if self.scaler is not None:
            run.prepare(self.scaler)
        run.keep(*sorted(loop.counters), accelerator=Counted(self))
        for model in self._models:
            self._items.watch(model)
        if not self._was_loaded:  # a worker that joins later may find another checkpoint
            self._draws = Draws(torch.get_rng_state(), found.start, len(self._dataloaders) - 1)
        if not run.step:
            say(
                run,
                "Accelerate trains on orch: each batch is that of one process, and all workers share it; "
                "`orch run --no-integrations` leaves Accelerate alone",
            )
        return Epochs(self, run.epochs(found.stop, start=found.start), len(found))

    def load_state(self, *args: Any, **options: Any) -> None:
        """orch's own state comes later, and counts."""
        if self.run.step and _trains is None:
            say(self.run, f"training goes on from orch's own state of step {self.run.step}, not from load_state()")
        self._was_loaded = True
        with processes.as_main():
            super().load_state(*args, **options)

    # ---------------------------------------------------------------- a trip through the training loop

    def batches(self, loader: Any) -> Iterator[Any]:
        """What the script gets from prepared data."""
        refused_loops.check_data(loader)
        if id(loader) not in self._loaders:
            self._loaders[id(loader)] = self.run.loader(loader.dataset, **options_of(loader, self._draws))
        loader.begin()
        self._reads, ours = loader, self._loaders[id(loader)]
        if isinstance(loader.dataset, IterableDataset):
            loader.set_epoch(self.run.epoch)
        try:
            for number, batch in enumerate(ours):
                loader.end_of_dataloader = ours.is_last
                self._begin_trip(number)
                yield batch
        finally:
            self._trip = Trip()
            loader.end()

    def _begin_trip(self, number: int) -> None:
        if number == self._trip.number:  # the script has left its trip before the backward pass, and makes it again
            self.step = self._trip.counted
        self._trip = Trip(number, self.step, in_pass=True)

    def _do_sync(self) -> None:
        """The loop's body may run for several parts of a batch, which counts once."""
        if self._trip.in_pass:
            self.step = self._trip.counted
        super()._do_sync()

    def backward(self, loss: Tensor, **options: Any) -> None:
        """Afterwards `loss` is that of the whole batch."""
        trip = self._trip
        if not (trip.in_pass or trip.in_outer):
            raise ConfigurationError(refused_loops.BACKWARD)
        super().backward(self._weighed(loss) if trip.in_pass else loss, **options)
        trip.in_pass, trip.in_outer = False, True
        loss.detach().fill_(self._loaders[id(self._reads)].means["loss"])

    def _weighed(self, loss: Tensor) -> Tensor:
        """The model's loss is a mean over its labels, and each part of the batch has another number of them."""
        count = self._items.take()
        if count is not None:
            self.run.weigh(count)
        if count == 0:
            loss = loss.new_zeros((), requires_grad=True)
        self.run.log(loss=loss)
        return loss

    # ---------------------------------------------------------------- what workers tell each other

    @property
    def _is_shared(self) -> bool:
        """Each worker has its part of a batch, and they wait for each other. In an evaluation each has everything."""
        return self._trip.in_outer and self.gradient_state.active_dataloader is self._reads

    def gather(self, tensor: Any) -> Any:
        return self._rows(tensor) if self._is_shared else super().gather(tensor)

    def _rows(self, value: Any) -> Any:
        """Of all workers, one after the other."""
        listed = recursively_apply(lambda one: one.detach()[None] if one.ndim == 0 else one.detach(), value)
        return concatenate([send_to_device(part, self.device) for part in self.run.gather(listed)])

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if not self._is_shared or reduction == "none":
            return super().reduce(tensor, reduction, scale)
        act = {"sum": lambda rows: rows.sum(0), "mean": lambda rows: rows.sum(0) / len(rows)}.get(reduction)
        if act is None:
            raise ConfigurationError(f"accelerator.reduce() on orch knows sum and mean, and was given {reduction!r}")
        return recursively_apply(act, self._rows(recursively_apply(lambda one: one[None], tensor)))

    def wait_for_everyone(self) -> None:
        if not (self._trip.in_pass or self._writes):
            self.run.once(lambda: None)

    # ---------------------------------------------------------------- what is written once

    def save_state(self, output_dir: Any = None, *args: Any, **options: Any) -> Any:
        config = self.project_configuration
        number, folder = config.iteration, None
        if config.automatic_checkpoint_naming:
            folders = Path(self.project_dir, "checkpoints")
            while self._began_late and is_for_main(sys._getframe(1)) and (folders / f"checkpoint_{number}").exists():
                number += 1  # the worker that has counted them is dead
            config.iteration, folder = number, folders / f"checkpoint_{number}"
        is_older = folder is not None and folder.exists() and not self._began_late

        def write() -> str:
            if folder is not None and not is_older:  # by a worker that has died, or before the job was resumed
                shutil.rmtree(folder, ignore_errors=True)
            return str(super(OnOrch, self).save_state(output_dir, *args, **options))

        self._once(write, sys._getframe(1))
        config.iteration = number + 1
        return folder or Path(output_dir)

    def save_model(self, *args: Any, **options: Any) -> None:
        self._once(lambda: super(OnOrch, self).save_model(*args, **options), sys._getframe(1))

    def _once(self, act: Callable[[], Any], frame: FrameType) -> None:
        """`frame`: the script's. Many scripts save on the main process only: there the others do not wait."""

        def write() -> None:
            self._writes = True
            try:
                with processes.as_main():
                    act()
            finally:
                self._writes = False

        if not (self._trip.in_pass or is_for_main(frame)):
            self.run.once(write)
        elif self.run.is_main:
            write()


def _has_state(value: object) -> bool:
    """A scheduler, or a moving average, that the script uses without having prepared it."""
    if isinstance(value, type | torch.nn.Module) or type(value).__module__.partition(".")[0] == "accelerate":
        return False
    return all(callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))
