"""The Trainer's evaluations during training: the workers share the batches, and each gets all results.

So `compute_metrics` sees all rows on every worker. The Trainer's own loop runs afterwards over row numbers, and finds
the result of each batch ready. Every worker evaluates everything if `prediction_step` changes the script's objects or
asks for its rank, if the loader does not read a map-style dataset completely and in order, or if
`include_for_metrics` has "inputs".
"""

from collections.abc import Sequence
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler
from transformers import Trainer, TrainingArguments

import orch_adapters
from orch_adapters import MixedIn, Outcome, Training
from orch_integration_transformers import trl_token_count

ROWS = "orch's row numbers"
CLOCKED = ("_runtime", "_per_second", "_time")  # the endings of metrics that depend on a worker's clock
RANK_ATTRIBUTES = {
    Accelerator: ("is_main_process", "is_local_main_process", "process_index", "local_process_index"),
    TrainingArguments: ("process_index", "local_process_index"),
}


class Evaluates(MixedIn, Trainer):
    """The Trainer mixin that divides evaluation batches among the workers."""

    added_attributes = ("_orch",)
    _orch: Any
    preprocess_logits_for_metrics: Any

    @property
    def is_shared(self) -> bool:
        """Whether all workers are in the training loop, so that they can wait for each other in a collective call."""
        raise NotImplementedError

    def evaluation_loop(self, dataloader: Any, *args: Any, **options: Any) -> Any:
        training: Training = self._orch.training
        if not (self.is_shared and training.shares_evaluations and _can_be_shared(dataloader, self.args)):
            return super().evaluation_loop(dataloader, *args, **options)
        rows = DataLoader(range(len(dataloader.dataset)), dataloader.batch_sampler.batch_size, collate_fn=_numbers)  # type: ignore[arg-type, var-annotated]
        preprocess, self.preprocess_logits_for_metrics = self.preprocess_logits_for_metrics, None
        self._orch.evaluation = _Evaluation(dataloader, preprocess)
        try:
            return super().evaluation_loop(self.accelerator.prepare(rows), *args, **options)
        finally:
            self.preprocess_logits_for_metrics = preprocess
            self._orch.evaluation = None
            self.accelerator._dataloaders.pop()

    def prediction_step(self, model: Any, inputs: Any, prediction_loss_only: bool, ignore_keys: Any = None) -> Any:
        evaluation = self._orch.evaluation
        plain = super().prediction_step
        if evaluation is None or ROWS not in inputs:
            return plain(model, inputs, prediction_loss_only, ignore_keys)

        def predict(batch: Any, number: int) -> dict[str, Any]:
            loss, logits, labels = plain(model, batch, prediction_loss_only, ignore_keys)
            if logits is not None and evaluation.preprocess is not None:
                logits = evaluation.preprocess(logits, labels)
            return {"prediction": (loss, logits, labels), **trl_token_count.take_token_count(self, "eval")}

        training: Training = self._orch.training
        loader = evaluation.loader
        rows = inputs[ROWS].tolist()
        if not rows[0]:  # the Trainer has made everything ready for its first batch
            lists = [trl_token_count.lists_of("eval")]
            evaluation.outcomes = orch_adapters.share(
                training, loader, [*loader.batch_sampler], predict, lists, RANK_ATTRIBUTES
            )
        if evaluation.outcomes is None:
            results = predict(next(orch_adapters.load(loader, [rows])), 0)
        else:
            outcome = evaluation.outcomes[rows[0] // loader.batch_sampler.batch_size]
            training.apply(outcome)
            results = dict(outcome.results)
        trl_token_count.put_token_count(self, "eval", results)
        return send_to_device(results["prediction"], self.args.device)


class _Evaluation:
    """The loader, the logits preprocessing function and the per-batch outcomes of the evaluation in progress."""

    def __init__(self, loader: Any, preprocess: Any) -> None:
        self.loader = loader
        self.preprocess = preprocess
        self.outcomes: Sequence[Outcome] | None = None


def _numbers(rows: list[int]) -> dict[str, torch.Tensor]:
    return {ROWS: torch.tensor(rows)}


def _can_be_shared(loader: Any, args: Any) -> bool:
    if type(loader) not in (DataLoader, DataLoaderShard) or isinstance(loader.dataset, IterableDataset):
        return False
    batches = loader.batch_sampler
    is_in_order = type(batches) is BatchSampler and type(batches.sampler) is SequentialSampler and not batches.drop_last
    return is_in_order and len(loader.dataset) > 0 and "inputs" not in args.include_for_metrics
