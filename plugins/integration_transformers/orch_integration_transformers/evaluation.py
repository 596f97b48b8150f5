"""Evaluations during training: the workers share the batches, and each gets what the model says to all of them.

So `compute_metrics` sees all rows on every worker, and all decide the same. The Trainer's own loop over the data runs
afterwards, over row numbers, and finds the results there. It makes the same of them as on one process.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset
from transformers import Trainer

from orch_core import Run

ROWS = "orch's row numbers"
RANGES = 4  # for each shard: who is done early gets the next share when somebody has died
CLOCKED = ("_runtime", "_per_second", "_time")  # how names of what depends on the worker's clock end


def is_clocked(name: str) -> bool:
    return name.endswith(CLOCKED)


class Evaluates(Trainer):
    """What a Trainer on orch does otherwise when it evaluates."""

    run: Run
    preprocess_logits_for_metrics: Any
    _metrics: dict[str, dict[str, list[float]]]  # of TRL's trainers
    _results: list[Any] | None = None  # by batch

    @property
    def is_shared(self) -> bool:
        """The workers wait for each other."""
        raise NotImplementedError

    def evaluation_loop(self, dataloader: Any, *args: Any, **options: Any) -> Any:
        if not self.is_shared or not _can_be_shared(dataloader) or "inputs" in self.args.include_for_metrics:
            return super().evaluation_loop(dataloader, *args, **options)
        rows = DataLoader(_Rows(len(dataloader.dataset)), dataloader.batch_sampler.batch_size, collate_fn=_numbers)
        preprocess, self.preprocess_logits_for_metrics = self.preprocess_logits_for_metrics, None
        self._evaluated, self._preprocess = dataloader, preprocess
        try:
            return super().evaluation_loop(self.accelerator.prepare(rows), *args, **options)
        finally:
            self.preprocess_logits_for_metrics, self._results = preprocess, None
            self.accelerator._dataloaders.pop()

    def prediction_step(self, model: Any, inputs: Any, prediction_loss_only: bool, ignore_keys: Any = None) -> Any:
        if ROWS not in inputs:
            return super().prediction_step(model, inputs, prediction_loss_only, ignore_keys)
        if self._results is None:  # everything is ready for the first batch
            self._results = self._shared(model, prediction_loss_only, ignore_keys)
        size = self._evaluated.batch_sampler.batch_size
        result, metrics = self._results[int(inputs[ROWS][0]) // size]
        self._add_metrics(metrics)
        return tuple(_moved(part, self.args.device) for part in result)

    def _shared(self, model: Any, prediction_loss_only: bool, ignore_keys: Any) -> list[Any]:
        """What the model says to each batch, computed by some worker."""
        loader = self._evaluated
        batches = list(loader.batch_sampler)
        count = min(len(batches), RANGES * self.run.shards)
        edges = [len(batches) * index // count for index in range(count + 1)]

        def evaluate(index: int) -> list[Any]:
            mine = DataLoader(
                loader.dataset,
                batch_sampler=batches[edges[index] : edges[index + 1]],
                collate_fn=loader.collate_fn,
                num_workers=loader.num_workers,
            )
            return [self._predicted(model, inputs, prediction_loss_only, ignore_keys) for inputs in mine]

        return [result for part in self.run.map(evaluate, range(count)) for result in part]

    def _predicted(self, model: Any, inputs: Any, prediction_loss_only: bool, ignore_keys: Any) -> Any:
        with self._without_metrics() as metrics:
            loss, logits, labels = self.prediction_step(model, inputs, prediction_loss_only, ignore_keys)
        if logits is not None and self._preprocess is not None:
            logits = self._preprocess(logits, labels)
        return (loss, logits, labels), metrics

    # ---------------------------------------------------------------- what TRL's trainers collect beside the loss

    @contextlib.contextmanager
    def _without_metrics(self) -> Iterator[dict[str, list[float]]]:
        """Yields what is collected meanwhile, which the trainer does not keep."""
        found: dict[str, list[float]] = defaultdict(list)
        kept = getattr(self, "_metrics", None)
        if kept is None:
            yield found
            return
        tokens = getattr(self, "_total_train_tokens", 0)
        self._metrics = dict.fromkeys(kept, found)  # the model may change between train() and eval() meanwhile
        try:
            yield found
        finally:
            self._metrics, self._total_train_tokens = kept, tokens

    def _add_metrics(self, metrics: Mapping[str, list[float]]) -> None:
        for name, values in metrics.items():
            self._metrics["eval"][name] += values


class _Rows(torch.utils.data.Dataset[int]):
    def __init__(self, length: int) -> None:
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> int:
        return index


def _numbers(rows: list[int]) -> dict[str, torch.Tensor]:
    return {ROWS: torch.tensor(rows)}


def _can_be_shared(loader: Any) -> bool:
    dataset: Any = getattr(loader, "dataset", None)
    sampler = getattr(loader, "batch_sampler", None)
    return not isinstance(dataset, IterableDataset) and type(sampler) is BatchSampler and len(dataset) > 0


def _moved(value: Any, device: torch.device) -> Any:
    if isinstance(value, torch.Tensor):
        return value.to(device)
    if isinstance(value, list | tuple):
        return type(value)(_moved(item, device) for item in value)
    if isinstance(value, Mapping):
        return {key: _moved(item, device) for key, item in value.items()}
    return value
