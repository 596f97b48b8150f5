"""Processing of the output of remote agents, which arrives in one file per agent.

Lines from workers are appended to the job's logs and shown to the user. An agent's own last line is kept as the reason
for its exit. When the launching command is restarted, the files are read again from the start to rebuild the logs, but
only new lines are shown.
"""

import re
from collections.abc import Callable
from pathlib import Path

from orch_core.agent.spawn.log_capture import Lines, Show, clean
from orch_core.contracts.ids import SlotId, worker_id

READ_SIZE = 1024 * 1024  # bytes read from each file per call, so that no file delays the others
OF_WORKER = re.compile(r"([ws]\d+)(?:\.(\d+))? \| (.*)")
OF_ORCH = "orch: "


class RemoteLogs:
    """A reader that splits the output files of remote agents into per-worker logs.

    `folder` contains one file per agent, named after it. `log_of` returns the path of a worker's log.
    """

    def __init__(self, folder: Path, log_of: Callable[[str], Path], show: Show) -> None:
        self._folder, self._log_of, self._show = folder, log_of, show
        self._at: dict[Path, int] = {}
        self._lines: dict[Path, Lines] = {}
        self._last_lines: dict[str, str] = {}
        self._known = {path: path.stat().st_size for path in folder.glob("*.out")}  # sizes before this command started

    def read(self) -> bool:
        """Process output that has arrived since the last call, and return whether more may be waiting.

        Raises OSError.
        """
        more = False
        for path in sorted(self._folder.glob("*.out")):
            with path.open("rb") as file:
                file.seek(self._at.get(path, 0))
                data = file.read(READ_SIZE)
                self._at[path] = file.tell()
            if data:
                more |= len(data) == READ_SIZE
                is_new = self._at[path] > self._known.get(path, 0)
                self._take(path.stem, self._lines.setdefault(path, Lines()).feed(data, 0.0), is_new=is_new)
        return more

    def last_line(self, agent: str) -> str:
        """Return the last line that an agent itself printed, without its final period, or "" if there is none."""
        return self._last_lines.get(agent, "")

    def _take(self, agent: str, text: str, *, is_new: bool) -> None:
        by_worker: dict[str, list[str]] = {}
        for line in text.splitlines():
            if found := OF_WORKER.fullmatch(line):
                by_worker.setdefault(worker_id(SlotId(found[1]), int(found[2] or 1)), []).append(found[3])
            elif line.strip():
                self._last_lines[agent] = clean(line).strip().removeprefix(OF_ORCH).rstrip(".")
        for worker, lines in by_worker.items():
            block = "".join(f"{line}\n" for line in lines)
            with self._log_of(worker).open("a", encoding="utf-8") as log:
                log.write(block)
            if is_new:
                self._show(worker, block)
