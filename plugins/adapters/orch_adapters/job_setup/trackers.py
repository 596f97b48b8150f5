"""Patches by which a new main worker continues the job's runs in MLflow and in Weights & Biases."""

import functools
import sys
from typing import Any

from orch_adapters.job_setup.decisions import name_here, session_in_setup
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "mlflow.tracking.client.MlflowClient.create_run",
    "wandb.init",
    reason="Makes a new main worker, and a resumed job, continue the job's run instead of creating another.",
    off="--no-integrations",
)

opened = 0  # runs, by this process


def continue_mlflow_runs() -> None:
    """Patch the method through which all of MLflow's interfaces create a run."""
    if (client := getattr(sys.modules.get("mlflow.tracking.client"), "MlflowClient", None)) is None:
        return
    plain = client.create_run

    @functools.wraps(plain)
    def create_run(self: Any, *args: Any, **options: Any) -> Any:
        global opened
        if (session := session_in_setup()) is None or not session.is_main:
            return plain(self, *args, **options)
        name, opened = name_here("MLflow run"), opened + 1
        if (known := session.decisions.get(name)) is not None:
            try:
                self.update_run(known, status="RUNNING")
                return self.get_run(known)
            except sys.modules["mlflow.exceptions"].MlflowException as error:
                print(f"orch: MLflow's run {known} cannot be continued, so a new one begins: {error}", file=sys.stderr)
        run = plain(self, *args, **options)
        session.decisions.decide(name, run.info.run_id)
        return run

    PATCH.set(client, "create_run", create_run)


def continue_wandb_runs() -> None:
    wandb: Any = sys.modules.get("wandb")
    if (plain := getattr(wandb, "init", None)) is None:  # a folder of runs has the same name as the package
        return

    @functools.wraps(plain)
    def init(*args: Any, **options: Any) -> Any:
        global opened
        if (session := session_in_setup()) is None or not session.is_main:
            return plain(*args, **options)
        name, opened = name_here("W&B run"), opened + 1
        if (known := session.decisions.get(name)) is not None:
            options = {key: value for key, value in options.items() if key not in ("fork_from", "resume_from")}
            options |= {"id": known, "resume": "allow", "allow_val_change": True}
        run = plain(*args, **options)
        session.decisions.decide(name, str(run.id))
        return run

    PATCH.set(wandb, "init", init)
