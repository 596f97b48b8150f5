"""Size limits for orch's own log files.

When the log ``NAME`` reaches the limit, its contents move to ``NAME.1``. Any older ``NAME.1`` is overwritten.
"""

import contextlib
import logging
import os
import shutil
from pathlib import Path
from typing import BinaryIO

from orch_runtime.local import known_secrets

LIMIT_BYTES = 512 * 1024


class BoundedLog(logging.Handler):
    """A logging handler that rotates its file at a size limit, and ignores write errors such as a full disk.

    The file gets no secrets.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._file: BinaryIO | None = None

    def emit(self, record: logging.LogRecord) -> None:
        line = f"{known_secrets.redact(self.format(record))}\n".encode(errors="backslashreplace")
        with contextlib.suppress(OSError):
            self._file = self._file or self._path.open("ab", buffering=0)
            self._file.write(line)
            if self._file.tell() > LIMIT_BYTES:
                self._close_file()
                self._path.replace(_older(self._path))

    def close(self) -> None:
        self._close_file()
        super().close()

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):  # a network file system reports failed writes here
                file.close()


def rotate(path: Path, *, lasting: str) -> None:
    """Copy a log file to ``NAME.1`` and empty it, if it is larger than LIMIT_BYTES. Raises OSError.

    Another process may have the log open for appending, but a line that it writes between the copy and the truncation
    is lost. `lasting` is a prefix: the last line that starts with it is written back to the emptied log.
    """
    if path.stat().st_size > LIMIT_BYTES:
        with path.open("rb") as file:
            kept = [line for line in file if line.startswith(lasting.encode())][-1:]
        with contextlib.suppress(OSError):  # on a full disk the space matters more than the copy
            _older(path).touch(0o600)  # the log may have a token, and `copy` sets the mode only after writing
            shutil.copy(path, _older(path))
        os.truncate(path, 0)
        with path.open("ab") as file:
            file.writelines(kept)


def _older(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")
