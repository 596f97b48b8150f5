"""The object that ``run.loader`` returns, which replaces a DataLoader and takes the same arguments."""

import functools
from collections.abc import Iterator, Mapping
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
from orch_runtime.worker.loops.loop_setup import LoopSetup

NO_SIZE = "run.loader() needs a batch_size, because all workers share each batch: let the data set give single samples"
TRAINS_OUTSIDE = (
    "the script trains in a loop over run.loader() outside of run.epochs(): loop over it inside "
    "`for epoch in run.epochs(n):`"
)
BEGUN_OUTSIDE = (
    "an iterator over run.loader() was created outside of run.epochs(), and is used inside: "
    "write `for x, y in loader:` inside `for epoch in run.epochs(n):`"
)


class TrainingLoader:
    """A replacement for a DataLoader in which each batch is one training step, shared by all workers.

    Under ``torch.no_grad()``, and before or after ``run.epochs``, it is a plain loader: every worker gets all batches
    whole, and no step runs.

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
        if isinstance(dataset, DataLoader):
            options = {**arguments_of(dataset), **options}
            dataset = dataset.dataset
        dataset = plugins.installed().open_dataset(dataset)
        if isinstance(dataset, IterableDataset) and "batch_size" not in options:
            raise ConfigurationError(NO_SIZE)
        self._dataset = dataset
        self._options = {"batch_size": 1, "shuffle": False, **options}
        self._loader = self._make()

    def _make(self) -> Loader:
        return self._loops.make_loader(self._dataset, **self._options)

    def _current(self) -> Loader:
        """Return the underlying loader. It is rebuilt first if the script has changed the length of the data set."""
        if isinstance(self._loader, IndexedLoader) and self._loader.sampling.length != samples_in(self._dataset):
            self._loader = self._make()
        return self._loader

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
        return TrainingLoader(self._loops, self._dataset, self._options)

    def __iter__(self) -> Iterator[Any]:
        position = self._loops.position
        if not torch.is_grad_enabled():
            return self._make().whole_batches(position.epoch)
        if position.in_epochs:
            return self._loops.iterations(self._current())
        self._loops.check()
        return self._read_outside_of_epochs()

    def _read_outside_of_epochs(self) -> Iterator[Any]:
        """Yield whole batches before or after training, and raise LoopError if the script trains on them.

        A backward pass alone is allowed, because scripts also compute gradients in order to inspect a model.
        """
        loops = self._loops

        def refuse(_: torch.optim.Optimizer) -> None:
            if not loops.position.in_epochs:  # the script may have kept this iterator after looking at one batch
                raise loops.wrong(TRAINS_OUTSIDE)

        parameters = [parameter for model in loops.context.prepared.models for parameter in model.parameters()]
        with optimizer_steps.observed(refuse):
            for batch in self._make().whole_batches(loops.position.epoch):
                if loops.position.in_epochs:
                    raise loops.wrong(BEGUN_OUTSIDE)
                versions = [parameter._version for parameter in parameters]
                yield batch
                loops.check()
                pairs = zip(parameters, versions, strict=True)
                is_updated = any(each._version != version and each.grad is not None for each, version in pairs)
                if is_updated and not loops.position.in_epochs:
                    raise loops.wrong(TRAINS_OUTSIDE)  # with an update of its own instead of an optimizer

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
