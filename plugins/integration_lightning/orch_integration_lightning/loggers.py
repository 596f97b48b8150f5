"""Lightning's loggers on orch: all workers use one version of each, and a new main worker continues its files."""

import csv
import functools
import importlib
import os
from contextlib import suppress
from typing import Any

import orch_adapters
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "lightning.pytorch.loggers.{CSVLogger,TensorBoardLogger}.{__init__,_get_next_version}",
    "lightning.pytorch.loggers.{MLFlowLogger.__init__,csv_logs.ExperimentWriter._check_log_dir_exists}",
    "lightning.fabric.loggers.TensorBoardLogger.log_hyperparams",
    reason="Gives all workers one folder for each logger, and lets a new main worker continue its files.",
    off="--no-integrations",
)


def adopt(framework: str) -> None:
    """Patch the loggers of `framework` that write local files."""
    loggers = importlib.import_module(f"{framework}.loggers")
    for kind in (loggers.CSVLogger, loggers.TensorBoardLogger):
        _decide_folder(kind)
    # MLflow's local stores fail if two processes create them at once.
    PATCH.set(loggers.MLFlowLogger, "__init__", orch_adapters.main_first()(loggers.MLFlowLogger.__init__))
    _continue_file(loggers.csv_logs.ExperimentWriter)
    base = next(parent for parent in loggers.TensorBoardLogger.__mro__[1:] if parent.__name__ == "TensorBoardLogger")
    PATCH.wrap(base, "log_hyperparams", _log_once)


def flush(logger: Any) -> None:
    """Flush a TensorBoard or CSV logger to disk, so that its entries survive if the worker is killed."""
    writer = getattr(logger, "_experiment", None)
    if type(writer).__name__ == "SummaryWriter":
        logger.experiment.flush()
    elif type(writer).__name__ == "ExperimentWriter":
        logger.save()


def _log_once(original: Any, *args: Any, **options: Any) -> None:
    orch_adapters.once_in_setup("hyperparameters", lambda: original(*args, **options))


def _decide_folder(kind: Any) -> None:
    plain_init = kind.__init__
    plain_next = kind._get_next_version

    @functools.wraps(plain_init)
    def make(self: Any, *args: Any, **options: Any) -> None:
        plain_init(self, *args, **options)
        orch_adapters.settle(self, "_root_dir", "_save_dir", "_name", "_version")
        orch_adapters.claim_folder(self.save_dir)
        self._version_key = orch_adapters.name_here(
            f"version of {kind.__name__} in {os.path.relpath(self.root_dir or '.')}"
        )

    def next_version(self: Any) -> Any:
        key = getattr(self, "_version_key", None)  # a logger that was unpickled may have none
        return plain_next(self) if key is None else orch_adapters.decide(key, plain_next(self))

    PATCH.set(kind, "__init__", make)
    PATCH.set(kind, "_get_next_version", next_version)


def _continue_file(writer: Any) -> None:
    delete = writer._check_log_dir_exists

    def prepare(self: Any) -> None:
        if not orch_adapters.continues_experiment():
            delete(self)
        else:  # a set-up from which the job's files are hidden can still open them
            with suppress(FileNotFoundError), self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])

    PATCH.set(writer, "_check_log_dir_exists", prepare)
