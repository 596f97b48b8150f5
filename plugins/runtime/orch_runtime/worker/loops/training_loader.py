"""The object that ``run.loader`` returns, which replaces a DataLoader and takes the same arguments."""

import functools
import sys
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from types import FrameType
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.data.dataloader_arguments import arguments_of
from orch_runtime.worker.data.indexed_loader import IndexedLoader, samples_in
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.internals import optimizer_steps
from orch_runtime.worker.internals.loop_body import TWO_LOADERS
from orch_runtime.worker.loops.loop_setup import LoopSetup
from orch_runtime.worker.loops.own_loop import OwnLoop
from orch_runtime.worker.loops.seeded_loader import SeededLoader
from orch_runtime.worker.user_code import loader_use

NO_SIZE = "run.loader() needs a batch_size, because all workers share each batch: let the data set give single samples"
TRAINS_OUTSIDE = (
    "the script trains in a loop over run.loader() outside of run.epochs(): loop over it inside "
    "`for epoch in run.epochs(n):`"
)
BEGUN_OUTSIDE = (
    "an iterator over run.loader() was created outside of run.epochs(), and is used inside: "
    "write `for x, y in loader:` inside `for epoch in run.epochs(n):`"
)
TRAINS_ON_NEXT = (
    "the script trains on a batch that it has taken from run.loader() with next(), which is not read by a `for` loop "
    f"and is only for looking at: train in `for x, y in loader:`. {TWO_LOADERS}"
)
TRAINS_IN_EVAL = (
    "the script trains in a loop over run.loader() that orch has taken for a validation, because the model was in "
    "eval() and the loop seemed to have no backward pass: call model.train() before the loop, and eval() on its layers"
)


class TrainingLoader:
    """A replacement for a DataLoader in which each batch is one training step, shared by all workers.

    Where the script does not train, it is a plain loader: every worker gets all batches whole, and no step runs. That
    is so under ``torch.no_grad()``, before and after ``run.epochs``, for ``next(iter(loader))``, and in a loop that
    skips its backward pass while the models are in `eval()`.

    Args:
        loops: The object that creates and checks this worker's loops over epochs and batches.
        dataset: A data set, or a DataLoader whose data set and arguments are taken over.
        options: The DataLoader arguments that the script has given.

    Raises:
        ConfigurationError: If an IterableDataset or a DataLoader comes without a batch size, or if a DataLoader
            builds its batches in a custom way that orch cannot reproduce.
    """

    def __init__(self, loops: LoopSetup, dataset: Any, options: Mapping[str, Any]) -> None:
        self._loops = loops
        self._replaced_sampler = None  # orch's own order may take its place, but its seed counts
        if isinstance(dataset, DataLoader):
            self._replaced_sampler = dataset.batch_sampler
            options = {"generator": dataset.generator, **arguments_of(dataset), **options}
            dataset = dataset.dataset
        dataset = plugins.installed().open_dataset(dataset)
        if isinstance(dataset, IterableDataset) and "batch_size" not in options:
            raise ConfigurationError(NO_SIZE)
        self._dataset = dataset
        self._has_looked = False
        self._options = {"batch_size": 1, "shuffle": False, **options}
        self._loader = self._seeded()

    def _seeded(self) -> SeededLoader[Loader]:
        me = weakref.proxy(self)  # a cycle would keep persistent processes alive after the script drops this loader
        return SeededLoader(lambda: me._read_seed(), lambda seed: me._make(seed))

    def _read_seed(self) -> int:
        samplers = self._options.get("sampler"), self._options.get("batch_sampler"), self._replaced_sampler
        return self._loops.context.seed.of_loader(self._options.get("generator"), *samplers)

    def _make(self, seed: int) -> Loader:
        options = {name: value for name, value in self._options.items() if name != "generator"}
        return self._loops.make_loader(self._dataset, seed=seed, **options)

    def _current(self) -> Loader:
        """Return the underlying loader. It is rebuilt first if the script has changed the length of the data set."""
        loader = self._loader.get()
        if isinstance(loader, IndexedLoader) and loader.sampling.length != samples_in(self._dataset):
            self._loader = self._seeded()
        return self._loader.get()

    def __len__(self) -> int:
        return len(self._current())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle and deep-copy this loader as a DataLoader with the same arguments, which is no part of the job."""
        options = dict(self._options)
        if "batch_sampler" in options:
            options |= {"batch_size": 1, "drop_last": False}
        if "batch_sampler" in options or "sampler" in options or isinstance(self._dataset, IterableDataset):
            options["shuffle"] = False
        options["persistent_workers"] = bool(options.get("persistent_workers") and self.num_workers)
        return functools.partial(DataLoader, **options), (self._dataset,)

    def __copy__(self) -> TrainingLoader:
        copied = TrainingLoader(self._loops, self._dataset, self._options)
        copied._replaced_sampler = self._replaced_sampler
        return copied

    def __iter__(self) -> Iterator[Any]:
        if not torch.is_grad_enabled():
            return self._whole_batches()
        if not self._loops.position.in_epochs:
            self._loops.check()
            return self._read_outside_of_epochs()
        caller = sys._getframe(1)
        if loader_use.calls_iter(caller):
            return _StoredIterator(self._begin_loop, self._look(), self.__len__)
        return self._begin_loop(caller)

    def _whole_batches(self) -> Iterator[Any]:
        return self._make(self._read_seed()).whole_batches(self._loops.position.epoch)

    def _begin_loop(self, caller: FrameType) -> Iterator[Any]:
        """Return the iterator for a loop inside ``run.epochs``, which the frame `caller` is starting."""
        models = self._loops.context.prepared.models
        if models and not any(model.training for model in models) and loader_use.skips_backward(caller):
            return self._read_without_training(TRAINS_IN_EVAL)
        self._loops.context.seed.check_loader(self._read_seed())
        return OwnLoop(self._loops.batch_loop, self._current())

    def _look(self) -> Iterator[Any]:
        """Yield whole batches to ``next()`` inside ``run.epochs``."""
        loops = self._loops
        for batch in self._whole_batches():
            # A backward pass outside a step is refused anyway, but only once the first step has begun.
            has_trained_alone = self._has_looked and loops.steps.gradients.stepped and not loops.batch_loop.has_yielded
            is_in_pass = loops.batch_loop.batch is not None and not loops.batch_loop.inner_done
            if has_trained_alone or is_in_pass:
                raise loops.wrong(TRAINS_ON_NEXT)
            self._has_looked = True
            yield batch

    def _read_outside_of_epochs(self) -> Iterator[Any]:
        with closing(self._read_without_training(TRAINS_OUTSIDE)) as batches:
            for batch in batches:
                if self._loops.position.in_epochs:
                    raise self._loops.wrong(BEGUN_OUTSIDE)
                yield batch

    def _read_without_training(self, problem: str) -> Generator[Any]:
        """Yield whole batches, and raise LoopError with the text `problem` if the script trains on them.

        Outside of ``run.epochs`` a backward pass alone is allowed, because scripts also compute gradients in order to
        inspect a model.
        """
        loops = self._loops
        began_in_epochs = loops.position.in_epochs

        parameters = [parameter for model in loops.context.prepared.models for parameter in model.parameters()]
        prepared = {*map(id, (*parameters, *loops.context.prepared.loose))}

        def refuse(optimizer: torch.optim.Optimizer) -> None:
            # The script may have kept this iterator after one batch, even beyond this training.
            trained = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
            if loops.position.in_epochs == began_in_epochs and (trained & prepared or not prepared):
                raise loops.wrong(problem)

        with optimizer_steps.observed(refuse):
            for batch in self._whole_batches():
                versions = [parameter._version for parameter in parameters]
                yield batch
                loops.check()
                pairs = zip(parameters, versions, strict=True)
                is_updated = any(each._version != version and each.grad is not None for each, version in pairs)
                if is_updated and not loops.position.in_epochs:
                    raise loops.wrong(problem)  # with an update of its own instead of an optimizer

    @property
    def means(self) -> Mapping[str, float]:
        """The means over the whole batch of the values logged in the last step's passes, equal on all workers.

        Read them after ``loss.backward()`` to get those of the current batch.
        """
        self._loops.check()
        return self._loops.steps.history.means

    @property
    def is_last(self) -> bool:
        """Whether the current batch is the last one of the training loop."""
        return self._loops.position.is_last_batch

    # ---------------------------------------------------------------- attributes of a DataLoader

    @property
    def dataset(self) -> Any:
        return self._dataset

    @property
    def batch_size(self) -> int:
        """The `batch_size` argument, which counts the samples of all workers together.

        If the script has given a `batch_sampler`, the actual batches may have a different size.
        """
        return int(self._options["batch_size"])

    @property
    def sampler(self) -> Any:
        """The sampler that the script has given, or by default a RandomSampler or SequentialSampler.

        The default exists only for compatibility with DataLoader. orch does not use it to order the samples.
        """
        if (own := self._options.get("sampler")) is not None:
            return own
        return (RandomSampler if self._options["shuffle"] else SequentialSampler)(self._dataset)

    @property
    def batch_sampler(self) -> Any:
        own = self._options.get("batch_sampler")
        return BatchSampler(self.sampler, self.batch_size, self.drop_last) if own is None else own

    @property
    def drop_last(self) -> bool:
        return bool(self._options.get("drop_last"))

    @property
    def num_workers(self) -> int:
        return int(self._options.get("num_workers", 0))

    @property
    def collate_fn(self) -> Any:
        return self._options.get("collate_fn") or default_collate

    @property
    def pin_memory(self) -> bool:
        return bool(self._options.get("pin_memory"))


class _StoredIterator:
    """The result of ``iter(loader)`` inside ``run.epochs``. A `for` loop over it trains, and ``next()`` only looks.

    `begin_loop` returns the iterator for a loop that the given frame starts. `looks` yields the batches for ``next()``.
    """

    def __init__(
        self, begin_loop: Callable[[FrameType], Iterator[Any]], looks: Iterator[Any], count: Callable[[], int]
    ) -> None:
        self._count = count
        self._begin_loop = begin_loop
        self._batches = looks
        self._is_used = False

    def __iter__(self) -> Iterator[Any]:
        if not self._is_used:
            self._batches = self._begin_loop(sys._getframe(1))
            self._is_used = True
        return self._batches

    def __len__(self) -> int:
        return self._count()

    def __bool__(self) -> bool:
        return True  # a stream has no length

    def __next__(self) -> Any:
        self._is_used = True
        return next(self._batches)
