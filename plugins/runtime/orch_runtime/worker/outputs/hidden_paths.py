"""Patches that hide the job's output files while a new worker runs the script's code before the training loop.

If that code saw the files, it might refuse to overwrite them, or try to resume training from them.

The files are not moved, because other workers may be using them. Instead, the `os` functions pretend that they do not
exist. A hidden path becomes visible once the script creates it itself.
"""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Self

from orch_runtime.local.output_record import folders_above
from orch_runtime.patch_registry import Patch
from orch_runtime.worker.outputs.file_events import is_observed, located, unobserved

PATCH = Patch(
    "os.{stat,lstat,listdir,scandir,mkdir}",
    reason="Hides the job's own output from a set-up that has failed among it, or has resumed from it.",
    off="--no-integrations",
)
CLOCK_SKEW_S = 300.0  # between this host and a file server


class HiddenPaths:
    """Patches of `os` functions that make the job's output files appear absent to the script.

    `is_jobs` is a function that takes a path and returns whether to hide it. Paths that have not changed since the Unix
    time `since` are not checked and stay visible, so that scanning a data set remains fast.
    """

    def __init__(self, is_jobs: Callable[[str], bool], since: float) -> None:
        self._is_jobs = is_jobs
        self._since = since - CLOCK_SKEW_S
        self._stat = os.stat
        self._revealed: set[str] = set()
        self._process: int | None = None

    def begin(self) -> None:
        self._process = os.getpid()
        wrappers: dict[str, Callable[..., Any]] = {"stat": self._status, "lstat": self._status, "mkdir": self._mkdir}
        for name, wrapper in (wrappers | {"listdir": self._listdir, "scandir": self._scandir}).items():
            original = getattr(os, name)
            PATCH.replace_function(name, wrapper, os)
            for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
                functions.update([getattr(os, name)] if original in functions else [])

    def end(self) -> None:
        """Make the job's output files visible to the script again.

        The patched `os` functions stop hiding them but stay installed, because modules may have imported those
        functions.
        """
        self._process = None

    def reveal(self, path: str) -> bool:
        """Stop hiding `path` and its parent folders from the script. Return whether `path` was hidden until now."""
        was_hidden = path not in self._revealed and self._is_jobs(path)
        self._revealed.update([path, *folders_above(path)])
        return was_hidden

    def _may_be_affected(self, path: Any, options: dict[str, Any]) -> bool:
        if self._process is None or isinstance(path, int) or options.get("dir_fd") is not None:
            return False
        with suppress(OSError, TypeError, ValueError):
            return self._process == os.getpid() and is_observed() and self._stat(path).st_ctime >= self._since
        return False

    def _hides(self, path: Any) -> bool:
        with unobserved():
            return (full := located(os.fsdecode(path))) not in self._revealed and self._is_jobs(full)

    def _status(self, original: Callable[..., os.stat_result], path: Any, **options: Any) -> os.stat_result:
        if self._may_be_affected(path, options) and self._hides(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
        return original(path, **options)

    def _listdir(self, original: Callable[..., list[Any]], path: Any = ".") -> list[Any]:
        if not self._may_be_affected(path, {}):
            return original(path)
        return [name for name in original(path) if not self._hides(os.path.join(path, name))]

    def _scandir(self, original: Callable[..., Any], path: Any = ".") -> Any:
        if not self._may_be_affected(path, {}):
            return original(path)
        with original(path) as entries:
            return _Entries(iter([entry for entry in entries if not self._hides(entry.path)]))

    def _mkdir(self, original: Callable[..., None], path: Any, *args: Any, **options: Any) -> None:
        if not (self._may_be_affected(path, options) and self._hides(path)):
            return original(path, *args, **options)
        with suppress(FileExistsError):  # the call's audit event reveals the folder
            original(path, *args, **options)
        return None


class _Entries:
    """An iterator with the interface of the result of `os.scandir`."""

    def __init__(self, entries: Iterator[os.DirEntry[Any]]) -> None:
        self._entries = entries

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())
