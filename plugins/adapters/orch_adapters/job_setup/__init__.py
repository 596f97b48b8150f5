"""Patches by which every worker's set-up arrives at the folders, names and tracker runs of the job's first one.

The set-up is the part of the script before its training loop. New workers run it again, at another time and among the
files that the job has written since.
"""

import functools
from collections.abc import Callable

from orch_adapters.job_setup import folders, log_files, timestamps, trackers
from orch_runtime.api.training import AdapterSession


@functools.cache
def install_setup(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Apply the patches that all frameworks share."""
    timestamps.install()
    folders.install()
    log_files.install()
    after_import("mlflow.tracking.client", trackers.continue_mlflow_runs)
    after_import("wandb", trackers.continue_wandb_runs)


def end_setup(session: AdapterSession) -> None:
    """Record that the script has reached its training loop."""
    folders.end_setup(session)
    log_files.end_setup()
