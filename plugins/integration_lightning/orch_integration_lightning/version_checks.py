"""The check that Lightning has the internals that this plugin relies on."""

import functools
import importlib
import sys
from collections.abc import Iterator
from typing import Any

from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.api.versions import Needs, admit, unused

#: The private names that orch replaces or reads, by the class that must use them.
USED = {
    ("trainer.trainer", "Trainer"): "_logger_connector _accelerator_connector _signal_connector _run_sanity_check",
    ("loops.fit_loop", "_FitLoop"): "_data_fetcher _combined_loader on_advance_end on_run_end",
    ("loops.training_epoch_loop", "_TrainingEpochLoop"): "_results _batches_that_stepped _on_before_batch_transfer",
    ("loops.evaluation_loop", "_EvaluationLoop"): "_combined_loader _on_before_batch_transfer",
    ("core.module", "LightningModule"): "_current_fx_name",
    ("trainer.connectors.logger_connector", "_LoggerConnector"): "_current_fx _first_loop_iter log_metrics",
    ("trainer.connectors.accelerator_connector", "_AcceleratorConnector"): "_layer_sync use_distributed_sampler",
}


def check(framework: str) -> str:
    """Return a warning if Lightning's version is untested. Raise NeedsTorchrun if it lacks required internals."""
    package = framework.partition(".")[0]
    return admit(package, str(sys.modules[package].__version__), needs(framework), NeedsTorchrun)


def needs(framework: str) -> Needs:
    """Return the compatibility checks for `framework`, which is "lightning.pytorch" or "pytorch_lightning"."""
    return Needs(functools.partial(_names, framework), functools.partial(_behaviour, framework))


def _names(framework: str) -> Iterator[str]:
    for (module, name), names in USED.items():
        if (kind := _find(framework, module, name)) is None:
            yield f"{framework}.{module}.{name}"
        else:
            yield from unused(kind, names)


def _behaviour(framework: str) -> Iterator[str]:
    """Check that the fetcher of a loader with a length reads no batch ahead, which would begin a step too early."""
    fetcher = _find(framework, "loops.fetchers", "_PrefetchDataFetcher")
    combined = _find(framework, "utilities.combined_loader", "CombinedLoader")
    if fetcher is None or combined is None:
        yield f"{framework}.loops.fetchers._PrefetchDataFetcher"
        return
    read: list[int] = []

    class Loader:
        def __len__(self) -> int:
            return 3

        def __iter__(self) -> Iterator[int]:
            for number in range(3):
                read.append(number)
                yield number

    batches = fetcher()
    batches.setup(combined(Loader()))
    next(iter(batches))
    if (read, getattr(batches, "fetched", None), getattr(batches, "length", None)) != ([0], 1, 3):
        yield "a data fetcher that reads and counts one batch at a time"


def _find(framework: str, module: str, name: str) -> Any:
    try:
        return getattr(importlib.import_module(f"{framework}.{module}"), name, None)
    except ImportError:
        return None
