"""Incremental reading of the log files in a job's folder."""

from collections.abc import Callable, Iterable
from pathlib import Path

from orch_core.agent.spawn.log_capture import Lines
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId, worker_order

READ_SIZE = 1024 * 1024


class LogTail:
    """A reader that passes the lines which were appended to files to `show`, with the name of their file."""

    def __init__(self, show: Callable[[str, str], None]) -> None:
        self._show = show
        self._at: dict[Path, int] = {}
        self._lines: dict[Path, Lines] = {}

    def skip(self, paths: Iterable[Path]) -> None:
        """Ignore what the files contain now."""
        self._at |= {path: path.stat().st_size for path in paths}

    def read(self, paths: Iterable[Path]) -> None:
        """Show the complete lines that are new in the files. Raises ConfigurationError."""
        for path in paths:
            lines = self._lines.setdefault(path, Lines())
            while data := self._next(path):
                if text := lines.feed(data, 0.0):
                    self._show(path.stem, text)

    def end(self) -> None:
        """Show the last lines, which have no newline."""
        for path, lines in self._lines.items():
            if text := lines.end():
                self._show(path.stem, text)

    def _next(self, path: Path) -> bytes:
        try:
            with path.open("rb") as file:
                file.seek(self._at.get(path, 0))
                data = file.read(READ_SIZE)
        except OSError as error:
            raise ConfigurationError(f"{path} cannot be read: {error.strerror}") from error
        self._at[path] = self._at.get(path, 0) + len(data)
        return data


def worker_logs(folder: Path) -> list[Path]:
    """Return the paths of all worker logs in a job folder, sorted by slot and incarnation."""
    found = []
    for path in (folder / "logs").glob("[ws]*.out"):
        try:
            found.append((worker_order(WorkerId(path.stem)), path))
        except ValueError:
            continue
    return [path for _, path in sorted(found)]
