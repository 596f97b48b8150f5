"""Advice for the user when orch cannot train a script as it is written.

The advice is appended to the error message. It gives the `orch torchrun` command that runs the script unchanged, unless
the script calls ``orch.init()``, which does not work under that command.
"""

import traceback
from dataclasses import dataclass

from orch_core.contracts.errors import ConfigurationError, LoopError, NeedsTorchrun, PluginError
from orch_core.contracts.job import JobSpec
from orch_runtime import torchrun_hint
from orch_runtime.local.own_code import is_orch_module
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer

NO_COMMAND = "`orch torchrun` is no alternative, because the script calls orch.init()"
# The errors of these modules are about the command line, the host or a checkpoint, and not about the script.
NOT_ABOUT_SCRIPT = (
    "orch_core.",
    "orch_checkpoint_",
    "orch_sync_",
    "orch_runtime.checkpoints.",
    "orch_runtime.local.",
    "orch_runtime.worker.checkpoint.",
    "orch_runtime.worker.failures.device_guard",
    "orch_runtime.worker.process.settings",
    "orch_runtime.worker.resume.",
    "orch_runtime.worker.user_code.script_loader",
)
# The exceptions among those modules: they refuse the way in which the script shards or saves its model.
ABOUT_SCRIPT = ("orch_runtime.worker.checkpoint.local_layout", "orch_runtime.worker.checkpoint.whole_tensors")


@dataclass(slots=True)
class _Script:
    calls_init: bool = False
    processes: int | None = None


_script = _Script()


def note_init() -> None:
    """Record that the script itself has called ``orch.init()``, which does not work under `orch torchrun`."""
    _script.calls_init = True


def calls_init() -> bool:
    """Return whether the script itself has called ``orch.init()``."""
    return _script.calls_init


def declare_processes(count: int) -> None:
    """Record the number of processes for which the script has configured its training framework.

    If orch cannot train the script, it suggests an `orch torchrun` command with this number.
    """
    _script.processes = count


def is_refusal(error: BaseException) -> bool:
    """Return whether orch has raised `error` because it cannot train the script as it is written."""
    if isinstance(error, NeedsTorchrun | LoopError | StatesDiffer):
        return True
    if not isinstance(error, ConfigurationError) or isinstance(error, PluginError):
        return False
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(modules) and _refuses_scripts(modules[-1])


def _refuses_scripts(module: str) -> bool:
    return module in ABOUT_SCRIPT or (is_orch_module(module) and not module.startswith(NOT_ABOUT_SCRIPT))


def way_out(error: BaseException, spec: JobSpec, *, is_distributed: bool) -> str:
    """Return advice for a script that orch cannot train: the `orch torchrun` command that runs it unchanged.

    If the script calls ``orch.init()``, no such command exists. The result is then empty, unless the script was
    written for torchrun and its user may therefore think of that command.

    The command uses the number of processes that the script demands, or else the value of ``--per-worker-batches``.
    `is_distributed` says whether the script was written for several processes. If it was not, the default is one
    process, because more would change the batch size or train separate models.
    """
    if _script.calls_init:
        return NO_COMMAND if is_distributed or isinstance(error, NeedsTorchrun) else ""
    asked = (error.processes if isinstance(error, NeedsTorchrun) else 0) or _script.processes
    command = torchrun_hint.for_job(spec, asked or spec.per_worker_batches or (0 if is_distributed else 1))
    return f"To run the script unchanged: {command}"
