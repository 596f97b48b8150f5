"""The agent's upkeep of recorded curves: flushing them to disk, merging them, and sending them to the submitting host.

A host of `orch run --on` prints new rows into its output, which every launcher backend fetches. All hosts do, so the
rows that a dying host has not printed yet arrive from the others.
"""

import json
import logging
import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from orch_core.contracts.errors import ConfigurationError
from orch_core.curves import compaction, file_format
from orch_core.curves.file_format import OPEN, Block
from orch_core.curves.writer import OpenFiles
from orch_core.local.priority import lower_priority

SEND_S, FLUSH_S = 0.5, 10.0
CLOSE_S = 10.0  # how long shutdown waits for the disk; files that are not merged can be read all the same
LINE_BYTES, NUMBER_BYTES = 3700, 25  # keep lines below the 4 KiB that a pipe passes on in one piece
LINE = re.compile(rb"^orch: curves ([0-9a-f]+) (.*?)\r?\n", re.MULTILINE)

logger = logging.getLogger(__name__)


class CurveKeeper:
    """The thread that looks after the curves in the folder `run`.

    `send` prints messages for the submitting host, or returns False if it has no room for them yet.
    """

    def __init__(self, run: Path, send: Callable[[Sequence[str]], bool] | None = None) -> None:
        self._run, self._send = run, send
        self._sent: dict[Path, int] = {}  # bytes of each open file
        self._checkpoints: Sequence[str] = ()
        self._flush_at = time.monotonic() + FLUSH_S
        self._is_closing = False
        self._wakeup = threading.Event()
        self._thread = threading.Thread(target=self._keep, name="curves", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def on_checkpoints(self, checkpoints: Sequence[str]) -> None:
        """Flush at once after a new checkpoint, because a resume does not repeat the steps before it."""
        if checkpoints != self._checkpoints:
            self._checkpoints, self._flush_at = checkpoints, 0.0
            self._wakeup.set()

    def close(self) -> None:
        """Send and merge all that remains. Call this when nothing writes any more."""
        self._is_closing = True
        self._wakeup.set()
        if self._thread.ident is not None:
            self._thread.join(CLOSE_S)

    def _keep(self) -> None:
        lower_priority()
        is_last = False
        while not is_last:
            self._wakeup.wait(FLUSH_S if self._send is None else SEND_S)
            self._wakeup.clear()
            is_last = self._is_closing
            try:
                self._look(is_last=is_last)
            except (OSError, ConfigurationError) as error:
                logger.warning("event=curves-not-kept why=%r", str(error))

    def _look(self, *, is_last: bool) -> None:
        full = compaction.full_files(self._run)  # before sending, so that no row is merged unsent
        while self._send is not None and not self._send_new_rows(self._send):
            if not is_last:
                full = []
                break
            time.sleep(SEND_S)
        if is_last:
            compact_all(self._run.parent)
        elif time.monotonic() >= self._flush_at:
            self._flush_at = time.monotonic() + FLUSH_S
            compaction.compact(full)
            for file in self._run.glob(OPEN):
                with file.open("rb") as opened:
                    os.fdatasync(opened)

    def _send_new_rows(self, send: Callable[[Sequence[str]], bool]) -> bool:
        """Send the rows that have not been sent, and return whether that was possible."""
        new, sent = b"", {}
        for file in self._run.glob(OPEN):
            with file.open("rb") as opened:
                begin = opened.seek(self._sent.get(file, 0))
                lines, newline, _ = opened.read().rpartition(b"\n")
            new, sent[file] = new + lines + newline, begin + len(lines + newline)
        blocks = (part for block in file_format.merge(file_format.decode(new)) for part in _short_blocks(block))
        texts = [_text(json.loads(file_format.encode(block))) for block in blocks]
        if texts and not send([f"curves {self._run.name} {text}" for text in texts]):
            return False
        self._sent = sent
        return True


def _text(value: object) -> str:
    """Return JSON without spaces or other characters that a display might change."""
    return json.dumps(value, separators=(",", ":")).replace(" ", "\\u0020")


def _short_blocks(block: Block) -> Iterator[Block]:
    """Split a block by columns and by rows into blocks that each fit on a line."""
    groups: list[dict[str, list[float]]] = [{}]
    sizes = [0]  # of each group's names
    for name, column in block.values.items():
        size = len(_text(name)) + len(":[],")
        if groups[-1] and sizes[-1] + size + NUMBER_BYTES * (3 + len(groups[-1])) > LINE_BYTES:
            groups.append({})
            sizes.append(0)
        groups[-1][name] = column
        sizes[-1] += size
    for values, size in zip(groups, sizes, strict=True):
        rows = max(1, (LINE_BYTES - size) // (NUMBER_BYTES * (2 + len(values))))
        for first in range(0, len(block.step), rows):
            yield file_format.sliced(msgspec.structs.replace(block, values=values), slice(first, first + rows))


class ReceivedCurves:
    """The submitting host's writer of the rows that other hosts have printed for the run in the folder `run`."""

    def __init__(self, run: Path) -> None:
        self._run, self._files = run, OpenFiles(run, f"received-{secrets.token_hex(4)}")

    def take(self, output: bytes) -> None:
        """Record the rows in whole lines of an agent's output. A failure is logged, and leaves a gap."""
        if lines := [line + b"\n" for run, line in LINE.findall(output) if run.decode() == self._run.name]:
            try:
                self._files.append(b"".join(lines))
            except OSError as error:
                logger.warning("event=curves-not-kept why=%r", str(error))


def compact_all(curves: Path, limit: int | None = None) -> None:
    """Merge the open files in a job's folder of curves, also those of killed runs; at most `limit` of them.

    A failure is only logged, because files that are not merged can be read all the same.
    """
    try:
        compaction.compact(sorted(curves.glob(f"*/{OPEN}"))[:limit])
    except (OSError, ConfigurationError) as error:
        logger.warning("event=curves-not-kept why=%r", str(error))
