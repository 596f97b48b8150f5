"""The rule that a job has one run in an experiment tracker, although every worker runs the line that opens it."""

import functools
import os
import sys
from collections.abc import Callable
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.outputs.differences import mentions_artifacts, mentions_rank, tells_workers_apart
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.user_code.script_code import is_own_module

PATCH = Patch(
    "wandb.init",
    "mlflow.start_run",
    "{torch.utils.tensorboard,tensorboardX}.writer.FileWriter.__init__",
    reason="Keeps the workers other than the main one from opening a tracker run of their own.",
    off="--no-integrations",
)
MLFLOW = (
    "every worker runs the whole script, so mlflow.start_run() would open a run for each: call it, and log to it, "
    "under `if run.is_main:`"
)
ARTIFACTS = (
    "every worker opens a W&B run of its own, because the script uses an artifact: to get one run, download it with "
    "wandb.Api().artifact(), and call wandb.init() only on the main worker"
)


class SingleTrackers:
    """The patches of the trackers on a worker other than the main one.

    `rely_on_main` is called when this worker leaves a run to the main worker, without which the job must then not
    train. `uses_own_api` returns whether the script has called ``orch.init()``.
    """

    def __init__(
        self, outputs: ScriptOutputs, rely_on_main: Callable[[], None], uses_own_api: Callable[[], bool]
    ) -> None:
        self._outputs = outputs
        self._rely_on_main = rely_on_main
        self._uses_own_api = uses_own_api
        self._has_mlflow_run = False

    def install(self, after_import: Callable[[str, Callable[[], object]], None]) -> None:
        def patch(module: str, owner: str, name: str, wrapper: Callable[..., Any]) -> None:
            target = getattr(sys.modules[module], owner, None) if owner else sys.modules[module]
            if target is not None and hasattr(target, name):  # a folder of runs has the same name as its package
                PATCH.wrap(target, name, wrapper)

        after_import("wandb", functools.partial(patch, "wandb", "", "init", self._open_wandb))
        after_import("mlflow", functools.partial(patch, "mlflow", "", "start_run", self._open_mlflow))
        for module in ("torch.utils.tensorboard.writer", "tensorboardX.writer"):
            after_import(module, functools.partial(patch, module, "FileWriter", "__init__", self._open_events))

    def check(self) -> None:
        """Raise ConfigurationError if a script for orch's own API opens an MLflow run on every worker."""
        if self._has_mlflow_run and self._uses_own_api():
            raise ConfigurationError(MLFLOW)

    def _open_wandb(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        has_group = options.get("group") or os.environ.get("WANDB_RUN_GROUP")
        if self._is_copy() and not (has_group and tells_workers_apart()):  # W&B's pattern for a run per process
            if (options.get("mode") or os.environ.get("WANDB_MODE")) != "disabled":
                if mentions_artifacts():  # a disabled run returns None for them
                    self._outputs.warn(ARTIFACTS)
                    return plain(*args, **options)
                self._rely_on_main()
            options["mode"] = "disabled"
        return plain(*args, **options)

    def _open_mlflow(self, plain: Callable[..., Any], *args: Any, **options: Any) -> Any:
        # MLflow has no run that discards its data.
        is_new = not ((args and args[0]) or options.get("run_id") or os.environ.get("MLFLOW_RUN_ID"))
        self._has_mlflow_run |= is_new and self._is_copy() and not tells_workers_apart()
        self.check()
        return plain(*args, **options)

    def _open_events(self, plain: Callable[..., Any], writer: Any, folder: Any, *args: Any, **options: Any) -> Any:
        may_be_per_worker = tells_workers_apart() or (mentions_rank() and any(map(str.isdigit, str(folder))))
        if self._is_copy() and not may_be_per_worker:
            self._rely_on_main()
            folder = self._outputs.diverted(str(folder))
        return plain(writer, folder, *args, **options)

    def _is_copy(self) -> bool:
        """Return whether the script makes the present call, and the main worker makes it too."""
        frame = sys._getframe(1)
        passing_on = ("orch_", "torch.utils.tensorboard", "tensorboardX")
        while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(passing_on):
            frame = frame.f_back
        return is_own_module(frame.f_globals.get("__name__", "")) and not self._outputs.acts_for_job
