"""Writing of Lightning's checkpoints by one worker while the others wait, under paths on which all workers agree."""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePath
from typing import Any

from orch_adapters import claim_folder, say, warn_of_other_path
from orch_core import Run
from orch_runtime.api.training import adapter_session, current

PATH_SETTINGS = ("dirpath", "filename", "CHECKPOINT_NAME_LAST")  # of a ModelCheckpoint


def agree_on_paths(callbacks: Sequence[Any]) -> None:
    """Give the callbacks that write checkpoints the folders and file names that the job's first main worker has chosen.

    Each worker may have picked a free number by itself, as in `lightning_logs/version_3`, so its names may differ. A
    resumed job keeps the names too, unless the user has changed the script or its arguments.
    """
    if not callbacks:
        return
    session = adapter_session()
    program = session.decisions.program
    own: dict[str, Any] = {"program": program, "paths": [_path_settings(callback) for callback in callbacks]}
    chosen = session.decisions.hand_down(
        "the paths of checkpoints", own, lambda earlier: earlier if earlier["program"] == program else own
    )
    for callback, settings in zip(callbacks, chosen["paths"], strict=False):
        for name, value in _path_settings(callback).items():
            if settings.get(name, value) != value:
                setattr(callback, name, settings[name])
                say(current(), f"a checkpoint's {name} stays {settings[name]}, although the script now gives {value}")
        claim_folder(getattr(callback, "dirpath", None))


def _path_settings(callback: Any) -> dict[str, str]:
    values = {name: getattr(callback, name, None) for name in PATH_SETTINGS}
    return {name: str(value) for name, value in values.items() if isinstance(value, str | PurePath)}


class Files:
    """The coordinator of the Trainer's checkpoint files, which one worker writes.

    Its state lists the files that training has saved so far. Any other file that the same experiment has written is
    from steps that run again, so its name is free. Lightning would otherwise save a second file, whose name ends in
    "-v1". A resume from an older checkpoint begins a new experiment, which leaves the old one's files alone.

    Args:
        run: The orch run.
        is_shared: Returns whether the workers can currently wait for each other in a collective call.
    """

    changes_in_passes = False
    may_differ = True  # the script may save only on the main worker

    def __init__(self, run: Run, is_shared: Callable[[], bool]) -> None:
        self._run = run
        self._is_shared = is_shared
        self._saved: set[str] = set()
        self._knows_all = True  # false after a checkpoint of a release that has no such list

    def state_dict(self) -> dict[str, Any]:
        return {"saved_paths": sorted(self._saved), "knows_all": self._knows_all}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._saved = {*state.get("saved_paths", ())}
        self._knows_all = state.get("knows_all", False)

    def save(self, write: Callable[[Any], None], path: Any) -> None:
        """Write a checkpoint on one worker, by calling `write` with the path to write to.

        A local file is written under a temporary name and then renamed. A URL or a folder is written directly.
        """

        def act() -> str:
            if "://" in str(path) or os.path.isdir(path):
                write(path)
            else:
                part = f"{path}.part"
                write(part)
                os.replace(part, path)
            return str(path)

        warn_of_other_path(self._run, path, self.once(act))
        self._saved.add(os.path.relpath(path))

    def remove(self, delete: Callable[[Any], None], path: Any) -> None:
        self.once(lambda: delete(path))
        self._saved.discard(os.path.relpath(path))

    def once(self, act: Callable[[], Any]) -> Any:
        if self._is_shared():
            return self._run.once(act)
        return act() if self._run.is_main else None

    def exists(self, callback: Any, _plain: Any, filepath: Any, trainer: Any) -> bool:
        """Return whether a checkpoint's name is taken. This replaces the method `file_exists` of `callback`."""

        def look() -> bool:
            is_unsaved = self._knows_all and os.path.relpath(filepath) not in self._saved
            session = adapter_session(self._run)
            is_repeated = is_unsaved and session.outputs.has_written(str(filepath), since=session.decisions.began_at)
            return not is_repeated and bool(callback._fs.exists(filepath))

        return bool(self._run.once(look)) if self._is_shared() else look()
