"""Processing of the output of remote agents, which arrives in one file per agent.

Lines that workers have printed are appended to the job's logs, and logged metrics are added to its metric files. The
last message of the agent itself is kept as the reason for its exit. Agents also print the coordinators' addresses
(:mod:`orch_runtime.cluster.output.status_lines`), of which the newest are kept.

The read position in each file is saved, so a later process can continue where this one has stopped.
"""

import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import SlotId, process_name, worker_id
from orch_runtime.agent.spawn.log_pump import Lines, clean
from orch_runtime.cluster.output import curve_sender, report_lines, status_lines
from orch_runtime.cluster.output.status_lines import Holding, Record
from orch_runtime.curves.file_format import run_folder

READ_SIZE = 1024 * 1024  # bytes read from each file per call, so that no file delays the others
LAST_LINES_KEPT = 1024
POSITIONS = "positions.json"
OF_WORKER = re.compile(r"([ws]\d+)(?:\.(\d+))?(?::(\d+))? \| (.*)")
OF_ORCH = "orch: "


@dataclass(frozen=True, slots=True)
class _Positions:
    read: Mapping[str, int] = field(default_factory=dict)  # agent -> bytes
    record: Record | None = None
    holdings: Mapping[str, Holding] = field(default_factory=dict)


class RemoteLogs:
    """A reader that splits the output files of remote agents into per-worker logs.

    `folder` is a subfolder of the job's folder, with one output file named after each agent. The function `log_of`
    returns the path of a worker's log. Pass None instead to discard the workers' output and metrics.

    `started_at` is the time at which the job was last started. Status reports from other starts are ignored.
    """

    def __init__(self, folder: Path, log_of: Callable[[str], Path] | None, started_at: float) -> None:
        self._folder = folder
        self._log_of = log_of
        self._started_at = started_at
        self._curves = curve_sender.ReceivedCurves(run_folder(folder.parent, started_at))
        self._last_lines: dict[str, str] = {}
        try:
            saved = codec.decode(_Positions, (folder / POSITIONS).read_bytes())
        except OSError, MalformedMessage:
            saved = _Positions()
        self._read = dict(saved.read)
        # Without positions all output is read again, so the logs that exist start afresh.
        pattern = None if saved.read or log_of is None else log_of("*")
        self._outdated = set() if pattern is None else {*pattern.parent.glob(pattern.name)}
        self.record = saved.record
        self.holdings = dict(saved.holdings)  # by agent
        self.leaderless_at: dict[str, float] = {}  # the monotonic time at which each agent's last such report was read

    def read(self) -> bool:
        """Process output that has arrived since the last call, and return whether more may be waiting.

        Raises OSError.
        """
        more = False
        before = dict(self._read)
        for path in sorted(self._folder.glob("*.out")):
            with path.open("rb") as file:
                file.seek(self._read.get(path.stem, 0))
                data = file.read(READ_SIZE)
            is_full = len(data) == READ_SIZE
            if whole := data[: data.rfind(b"\n") + 1] or (data if is_full else b""):
                more |= is_full
                self.record = status_lines.newest(self.record, whole, self._started_at)
                if (holding := status_lines.holding(whole)) is not None:
                    self.holdings[path.stem] = holding
                if status_lines.reports_no_leader(whole):
                    self.leaderless_at[path.stem] = time.monotonic()
                if self._log_of is not None:
                    report_lines.take(self._folder.parent, whole, self._started_at)
                    self._curves.take(whole)
                text = curve_sender.LINE.sub(b"", status_lines.LINE.sub(b"", report_lines.LINE.sub(b"", whole)))
                self._take(path.stem, Lines().feed(text, 0.0))
                self._read[path.stem] = self._read.get(path.stem, 0) + len(whole)
        if self._read != before:
            positions = _Positions(self._read, self.record, self.holdings)
            (new := self._folder / f"{POSITIONS}.new").write_bytes(codec.encode(positions))
            new.replace(self._folder / POSITIONS)
        return more

    def read_all(self) -> None:
        """Process all output that has arrived. Raises OSError."""
        while self.read():
            pass

    def last_line(self, agent: str) -> str:
        """Return the last line that an agent itself printed, without its final period, or "" if there is none."""
        return self._last_lines.get(agent, "")

    def _take(self, agent: str, text: str) -> None:
        by_worker: dict[str, list[str]] = {}
        for line in text.splitlines():
            if found := OF_WORKER.fullmatch(line):
                name = process_name(worker_id(SlotId(found[1]), int(found[2] or 1)), int(found[3] or 0))
                by_worker.setdefault(name, []).append(found[4])
            elif line.strip():
                self._last_lines.pop(agent, None)  # the agents that have printed last come last
                self._last_lines[agent] = clean(line).strip().removeprefix(OF_ORCH).rstrip(".")
        if len(self._last_lines) > LAST_LINES_KEPT:
            del self._last_lines[oldest := next(iter(self._last_lines))]
            self.leaderless_at.pop(oldest, None)
        if self._log_of is None:
            return
        for worker, lines in by_worker.items():
            path = self._log_of(worker)
            with path.open("w" if path in self._outdated else "a", encoding="utf-8") as log:
                log.write("".join(f"{line}\n" for line in lines))
            self._outdated.discard(path)
