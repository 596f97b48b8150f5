"""Writing of Lightning's checkpoints by one worker while the others wait, under paths on which all workers agree."""

import os
from collections.abc import Callable, Mapping
from typing import Any

from orch_core import Run
from orch_integration_lightning import provisional_checkpoints


class Files:
    """The coordinator of the Trainer's checkpoint files: one worker writes them, and all agree on their paths.

    Args:
        run: The orch run.
        callbacks: The callbacks that write checkpoints.
        is_shared: Returns whether the workers can currently wait for each other in a collective call.
    """

    def __init__(self, run: Run, callbacks: list[Any], is_shared: Callable[[], bool]) -> None:
        self._run = run
        self._is_shared = is_shared
        self._callbacks = [callback for callback in callbacks if hasattr(callback, "dirpath")]
        self._agreed = not self._callbacks

    def save(self, write: Callable[[Any], None], path: Any) -> None:
        """Write a checkpoint on one worker, by calling `write` with the path to write to.

        A local file is written under a temporary name and then renamed. A URL or a folder is written directly.
        """

        def act() -> None:
            if "://" in str(path) or os.path.isdir(path):
                write(path)
                return
            part = f"{path}.part"
            write(part)
            os.replace(part, path)
            provisional_checkpoints.unmark(path)

        self.once(act)

    def once(self, act: Callable[[], Any]) -> None:
        if self._is_shared():
            self._run.once(act)
        elif self._run.is_main:
            act()

    def exists(self, callback: Any, _plain: Any, filepath: Any, trainer: Any) -> bool:
        """Return whether a checkpoint's name is taken. This replaces the method `file_exists` of `callback`."""

        def look() -> bool:
            return bool(callback._fs.exists(filepath)) and not provisional_checkpoints.is_marked(filepath)

        return bool(self._run.once(look)) if self._is_shared() else look()

    def agree(self) -> None:
        """Make all workers use the main worker's checkpoint folders. Call this after the first step.

        Each worker has picked a free version number by itself, as in `lightning_logs/version_3`, so they may differ.
        """
        if self._agreed:
            return
        proposed = [str(callback.dirpath) for callback in self._callbacks] if self._run.is_main else []
        for folders in self._run.gather(proposed):
            for callback, folder in zip(self._callbacks, folders, strict=False):
                callback.dirpath = folder
                self._agreed = True

    def state_dict(self) -> dict[str, Any]:
        return {"agreed": self._agreed}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        self._agreed = saved["agreed"]
