"""torchrun's log folder, with a rank's redirected output and its error file.

The layout is ``LOG_DIR/RUN_ID_*/attempt_N/LOCAL_RANK/{stdout.log,stderr.log,error.json}``.
"""

import os
import tempfile
from pathlib import Path

from orch_torchrun import error_file
from orch_torchrun.reports import Exit
from orch_torchrun.settings import STDERR, STDOUT, Settings

ERROR_FILE = "error.json"
STREAMS = {STDOUT: "stdout.log", STDERR: "stderr.log"}
TRACEBACK_LIMIT, ERROR_LIMIT = 8192, 2048  # characters


class LogFolder:
    """The log folder of one agent, which is in the job's folder unless `--log-dir` names another."""

    def __init__(self, settings: Settings, job_folder: Path) -> None:
        self._settings = settings
        self._root = Path(settings.log_dir if settings.log_dir not in ("", os.devnull) else job_folder / "torchrun")
        self._run: Path | None = None

    def create(self, generation: int, local_rank: int) -> Path:
        """Create and return the folder of one process. Raises OSError."""
        if self._run is None:
            self._root.mkdir(parents=True, exist_ok=True)
            prefix = f"{self._settings.run_id.replace(os.sep, '_')}_"
            self._run = Path(tempfile.mkdtemp(prefix=prefix, dir=self._root.absolute()))
        path = self._run / f"attempt_{generation - 1}" / str(local_rank)
        path.mkdir(parents=True, exist_ok=True)
        return path

    def is_shown(self, local_rank: int) -> bool:
        """Return whether `--local-ranks-filter` lets a process's output reach the terminal."""
        return not self._settings.shown_ranks or local_rank in self._settings.shown_ranks

    def redirected(self, local_rank: int) -> dict[int, bool]:
        """Return the descriptors of a process that have files of their own, and whether each is shown, too."""
        settings = self._settings
        tee, redirects = (bits[local_rank] if bits else 0 for bits in (settings.tee, settings.redirects))
        return {one: bool(tee & one) and self.is_shown(local_rank) for one in STREAMS if (tee | redirects) & one}


def read_exit(folder: Path | None, code: int, reaped_at: float, asked_at: float | None) -> Exit:
    """Describe a process's exit, with the exception in its error file, if any. Times are Unix seconds."""
    if folder is None or code == 0 or (found := error_file.read(folder / ERROR_FILE)) is None:
        return Exit(code, reaped_at, was_asked=asked_at is not None)
    error, traceback, at = found
    return Exit(code, at, asked_at is not None and asked_at < at, error[:ERROR_LIMIT], traceback[-TRACEBACK_LIMIT:])
