"""Protection of a job's results from a restarted script that has begun from scratch.

Such a restart is harmless if the script had written nothing yet. So it may train, but the job ends if the script is
about to replace or delete a file of an earlier generation before it has caught up with that generation.

The guard begins after the first step, because only that step shows where the script has resumed. It sees Python's file
operations, `torch.save` and safetensors. It cannot see into a child process, so it examines the command instead.
"""

import contextlib
import os
import re
import stat
import sys
from collections.abc import Callable
from typing import Any

from orch_runtime.api.file_events import FileEvent, Operation, listening
from orch_runtime.api.patches import Patch
from orch_torchrun.process.save_votes import SaveVotes
from orch_torchrun.settings import scratch_advice, settings_of

PATCH = Patch(
    "safetensors.torch.serialize_file",
    "sys.addaudithook",
    reason="Ends a script that `orch torchrun` has restarted from scratch, before it overwrites later results.",
)
COMMANDS = {"subprocess.Popen": 1, "os.system": 0}  # audit event -> the position of its command


class OverwriteGuard:
    """The guard of one restarted rank, which has started at the Unix time `began_at`."""

    def __init__(self, votes: SaveVotes, began_at: float) -> None:
        self._votes = votes
        self._began_at = began_at
        self._listening = contextlib.ExitStack()

    def install(self, after_import: Callable[[str, Callable[[], object]], None]) -> None:
        """Begin to check the file operations of this process and of those that it forks."""
        self._listen()
        os.register_at_fork(after_in_child=self._listen)
        PATCH.hook(sys.addaudithook, self._on_audit)
        after_import("safetensors.torch", self._wrap_safetensors)

    def _listen(self) -> None:
        self._listening.enter_context(listening(self._on_file))

    def _wrap_safetensors(self) -> None:
        def serialize_file(original: Callable[..., Any], tensors: Any, filename: Any, *args: Any, **more: Any) -> Any:
            self._check(os.fspath(filename))
            return original(tensors, filename, *args, **more)

        if hasattr(module := sys.modules["safetensors.torch"], "serialize_file"):
            PATCH.wrap(module, "serialize_file", serialize_file)

    def _on_file(self, event: FileEvent) -> None:
        if event.operation not in (Operation.READ, Operation.APPEND, Operation.MAKE_FOLDER):
            self._check(event.path)

    def _on_audit(self, name: str, args: tuple[Any, ...]) -> None:
        if name in COMMANDS:
            command = args[COMMANDS[name]]
            for argument in map(os.fsdecode, command if isinstance(command, list | tuple) else [command]):
                for word in (argument, *re.split(r"""[\s"'<>=;&|]+""", argument)):
                    self._check(word)

    def _check(self, path: str) -> None:
        """End the job if the file at `path` is a result that this rank has not caught up with."""
        if self._is_earlier_result(path) and (steps := self._votes.steps_behind()):
            self._votes.refuse(
                f"the restarted script has begun from scratch, and was ended before it could overwrite {path}, which "
                f"may be up to {steps} steps ahead: {scratch_advice(settings_of(self._votes.job.spec))}"
            )

    def _is_earlier_result(self, path: str) -> bool:
        try:
            found = os.lstat(path)
        except OSError, ValueError:
            return False
        has_data = stat.S_ISREG(found.st_mode) and found.st_size > 0
        return has_data and self._votes.job.started_at <= found.st_mtime < self._began_at
