"""The code that runs a script inside a process of a mode."""

from orch_runtime.worker import script_loader
from orch_runtime.worker.internals import import_hooks, pinned_imports
