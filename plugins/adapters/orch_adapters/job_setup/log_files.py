"""The script's own logs: text files that its set-up opens for writing, and that grow during training.

A later worker appends to such a file. What its set-up writes there, such as a header, is dropped.
"""

import builtins
import io
import os
import tempfile
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import IO, Any

from orch_adapters.job_setup.decisions import is_script_call, name_of_path, session_in_setup
from orch_adapters.job_setup.open_files import open_watched
from orch_adapters.job_setup.patching import replace_function
from orch_runtime.api.training import AdapterSession

WRAPS_FILE_CALLS = True  # the pinning of files skips the frames of this module when it looks for the caller
LOG = "log"  # the kind of decision
MOST = 16  # files that stay open

_opened: dict[str, weakref.ref[IO[Any]]] = {}  # by the set-up
_muted: list[tuple[str, weakref.ref[IO[Any]]]] = []
_sizes: dict[str, int] = {}  # of the files that the set-up has left open
_appended: set[str] = set()  # in training
_logs: set[str] = set()


def install() -> None:
    replace_function("open", _open, io, builtins)


def end_setup() -> None:
    """Connect the continued logs to their files."""
    for path, reference in _muted:
        if (file := reference()) is not None and not file.closed:
            file.flush()
            with open(path, "ab") as real:
                os.dup2(real.fileno(), file.fileno(), inheritable=False)
    _muted.clear()
    _sizes.update([(path, size) for path in _opened if (size := _flushed_size(path)) is not None][:MOST])


def flush(session: AdapterSession) -> None:
    """Flush the open files, whose buffers would die with the process, and record which of them are logs."""
    grown = {path for path, size in _sizes.items() if _flushed_size(path) not in (None, size)}
    for path in (grown | _appended) - _logs:
        _logs.add(path)
        session.decisions.record(name_of_path(LOG, path), True)


def _flushed_size(path: str) -> int | None:
    with suppress(OSError, ValueError):
        if (file := _opened[path]()) is not None:
            file.flush()
            return os.fstat(file.fileno()).st_size
    return None


def _open(plain: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
    plain = partial(open_watched, plain)
    if mode not in ("w", "wt", "x", "a", "at") or not isinstance(file, str | os.PathLike):
        return plain(file, mode, *args, **options)
    path, session = os.path.abspath(file), session_in_setup()
    if session is None or not is_script_call(file, "pandas.io.common"):
        if session is None and mode[0] == "a" and path in _opened:
            _appended.add(path)
        return plain(file, mode, *args, **options)
    continues = session.is_late and session.decisions.get(name_of_path(LOG, path)) and os.path.isfile(path)
    opened = plain(file, "a" if continues else mode, *args, **options)
    _opened[path] = weakref.ref(opened)
    if continues:
        with tempfile.TemporaryFile() as nowhere:
            os.dup2(nowhere.fileno(), opened.fileno(), inheritable=False)
        _muted.append((path, _opened[path]))
    return opened
