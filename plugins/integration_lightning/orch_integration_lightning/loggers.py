"""Lightning's loggers on orch: all workers use one version of each, and a new main worker continues its files."""

import csv
import functools
import importlib
import os
from typing import Any

import orch_adapters


def adopt(framework: str) -> None:
    """Patch the loggers of `framework` that write local files."""
    loggers = importlib.import_module(f"{framework}.loggers")
    for kind in (loggers.CSVLogger, loggers.TensorBoardLogger):
        _decide_folder(kind)
    # MLflow's local stores fail if two processes create them at once.
    loggers.MLFlowLogger.__init__ = orch_adapters.main_first()(loggers.MLFlowLogger.__init__)
    _continue_file(loggers.csv_logs.ExperimentWriter)
    base = next(one for one in loggers.TensorBoardLogger.__mro__[1:] if one.__name__ == "TensorBoardLogger")
    plain = base.log_hyperparams
    base.log_hyperparams = lambda *args, **options: orch_adapters.once_in_setup(
        "hyperparameters", lambda: plain(*args, **options)
    )


def flush(logger: Any) -> None:
    """Write what a logger with local files has buffered, so that it survives a kill."""
    writer = getattr(logger, "_experiment", None)
    if type(writer).__name__ == "SummaryWriter":
        logger.experiment.flush()
    elif type(writer).__name__ == "ExperimentWriter":
        logger.save()


def _decide_folder(kind: Any) -> None:
    plain_init, plain_next = kind.__init__, kind._get_next_version

    @functools.wraps(plain_init)
    def make(self: Any, *args: Any, **options: Any) -> None:
        plain_init(self, *args, **options)
        orch_adapters.settle(self, "_root_dir", "_save_dir", "_name", "_version")
        self._orch_name = orch_adapters.name_here(
            f"version of {kind.__name__} in {os.path.relpath(self.root_dir or '.')}"
        )

    kind.__init__ = make
    kind._get_next_version = lambda self: orch_adapters.decide(self._orch_name, plain_next(self))


def _continue_file(writer: Any) -> None:
    delete = writer._check_log_dir_exists

    def prepare(self: Any) -> None:
        if not orch_adapters.continues_experiment():
            delete(self)
        elif self._fs.isfile(self.metrics_file_path):
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])

    writer._check_log_dir_exists = prepare
