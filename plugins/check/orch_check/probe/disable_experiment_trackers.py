"""Turns off experiment trackers and uploads to the Hugging Face Hub, also where the script's code turns them on."""

from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from orch_check.probe.imports import after_import
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "wandb.{init,login}",
    "swanlab.init",
    "neptune.init_run",
    "comet_ml.start",
    "mlflow.set_tracking_uri",
    "huggingface_hub.{HfApi,hf_api}.*",
    reason="Under orch check and orch replay, turns off experiment trackers and writes to the Hugging Face Hub.",
)

HUB_WRITES = (
    *("create_commit", "upload_file", "upload_folder", "upload_large_folder", "preupload_lfs_files"),
    *("create_branch", "create_tag", "delete_branch", "delete_tag", "delete_file", "delete_folder", "delete_repo"),
    *("update_repo_settings", "super_squash_history"),
)


def variables(scratch: Path) -> dict[str, str]:
    """Return the environment variables that disable trackers, or make them write to `scratch`."""
    return {
        "WANDB_MODE": "disabled",
        "MLFLOW_TRACKING_URI": (scratch / "mlruns").as_uri(),
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "COMET_MODE": "OFFLINE",
        "COMET_START_ONLINE": "0",
        "COMET_OFFLINE_DIRECTORY": str(scratch / "comet"),
        "NEPTUNE_MODE": "debug",
        "CLEARML_OFFLINE_MODE": "1",
        "SWANLAB_MODE": "disabled",
        "OTEL_SDK_DISABLED": "true",
        "HF_HUB_DISABLE_TELEMETRY": "1",
    }


def disable() -> None:
    """Patch the calls by which a script would override :func:`variables`, and those that write to the Hub."""
    after_import("wandb", lambda module: _override(module, "init", mode="disabled"))
    after_import("wandb", lambda module: _skip(module, "login"))
    after_import("swanlab", lambda module: _override(module, "init", mode="disabled"))
    after_import("neptune", lambda module: _override(module, "init_run", mode="debug"))
    after_import("comet_ml", lambda module: _override(module, "start", online=False))
    after_import("mlflow", lambda module: _skip(module, "set_tracking_uri"))
    after_import("huggingface_hub.hf_api", _disable_uploads)


def _override(module: Any, name: str, **forced: Any) -> None:
    if hasattr(module, name):
        PATCH.wrap(module, name, lambda original, /, *args, **kwargs: original(*args, **kwargs | forced))


def _skip(module: Any, name: str) -> None:
    if hasattr(module, name):
        PATCH.wrap(module, name, lambda *args, **kwargs: None)


def _disable_uploads(module: Any) -> None:
    def create_repo(original: Callable[..., Any], api: Any, repo_id: str, **_: Any) -> Any:
        return module.RepoUrl(f"{api.endpoint}/{repo_id if '/' in repo_id else f'user/{repo_id}'}", api.endpoint)

    def write(original: Callable[..., Any], *_: Any, run_as_future: bool = False, **__: Any) -> Future[None] | None:
        done: Future[None] = Future()
        done.set_result(None)
        return done if run_as_future else None

    for name, replacement in {**dict.fromkeys(HUB_WRITES, write), "create_repo": create_repo}.items():
        if hasattr(module.HfApi, name):
            PATCH.wrap(module.HfApi, name, replacement)
            PATCH.set(module, name, getattr(module.api, name))  # the module's functions are methods of this instance
