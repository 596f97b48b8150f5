"""The code that runs the user's script in a process that a plugin, such as `orch torchrun`, has started."""

from orch_runtime.worker.internals.import_hooks import ImportHooks
from orch_runtime.worker.internals.pinned_imports import end_setup
from orch_runtime.worker.user_code.script_loader import program as script_program
