"""Agreement among all workers on a framework's output folders, logger versions and experiment tracker runs.

A script chooses these during its *set-up*, the code before its training loop. A new worker runs that code later, and
could choose differently because it sees another time and the files that the job has written. The runtime's package
`worker/outputs` keeps the new worker from damaging those files.
"""

import functools
import time
from collections.abc import Callable

from orch_adapters.job_setup import folders, mlflow_runs, timestamps, wandb_runs
from orch_adapters.job_setup.decisions import SETUP_END
from orch_runtime.api.training import AdapterSession, adapter_session


@functools.cache
def install_setup(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Patch `time.strftime`, MLflow and W&B, so that the job looks like one experiment although it has many workers.

    All workers then get the same timestamps before training, for example for folder names. A replacement worker
    continues its predecessor's MLflow or W&B run.
    """
    session = adapter_session()
    session.outputs.attempts.may_be_adapted = not session.uses_own_api
    timestamps.install()
    after_import("mlflow.tracking.client", mlflow_runs.install)
    after_import("wandb", wandb_runs.install)


def end_setup(session: AdapterSession) -> None:
    """Record that the script has reached its training loop."""
    session.decisions.record(SETUP_END, time.time())
    session.outputs.declare_adapted()
    folders.end_setup()
