"""The check for a file that the script writes before `backward()`, in code that runs for each shard and in trials.

A log then gets several rows where plain Python writes one, and a saved tensor is that of one shard. The check needs to
see two passes of one step open the file, or a shard's loss in the rows. Lines in a log that stays open prove nothing,
because a data set, a thread or a progress bar may have written them.
"""

import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from orch_runtime.local import log_lines
from orch_runtime.local.kept_files import is_text, shown
from orch_runtime.local.output_record import OutputRecord
from orch_runtime.worker.outputs.differences import tells_workers_apart
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, unobserved
from orch_runtime.worker.outputs.interrupted_block import FailAtEnd
from orch_runtime.worker.outputs.open_writers import size_of
from orch_runtime.worker.outputs.updated_files import is_by_script, is_loading_samples

PER_SHARD = (
    "the script writes {path} before the backward pass, in code that runs for each shard of a batch, so that file has "
    "the values of single shards: write it after the backward pass, or keep the batches whole with --shards 1"
)
DECIMAL = re.compile(rb"-?\d+\.(\d{3,})")
COMPARED_ROWS = 20  # of each log
MATCHES = 3  # rows with a shard's loss that cannot be chance


class PassWrites:
    """An observer of the files that one worker's script writes in its passes."""

    def __init__(self, record: OutputRecord, fail_at_end: FailAtEnd) -> None:
        self._record = record
        self._fail_at_end = fail_at_end
        self._divides_batches = False  # unlike a loop over shards, which the script has written itself
        self.is_in_trial = False
        self._logs = defaultdict[str, list[int]](list)  # the sizes of each log whenever the trial has opened it
        self.appended: dict[str, int] = {}  # the logs that this step's passes have opened, with their sizes then
        self._matches = defaultdict[str, list[bool]](list)  # whether each compared row of a log has a shard's loss
        self._saved = defaultdict[str, set[int]](set)  # the checksums of each file's versions in the trial

    @contextmanager
    def in_trial(self) -> Iterator[None]:
        """Return a context for several passes whose results are discarded."""
        self._logs.clear()
        self._divides_batches = self.is_in_trial = True
        try:
            yield
        finally:
            self.is_in_trial = False
        with unobserved():
            for path, sizes in self._logs.items():
                statements = Counter(log_lines.DIGITS.sub(b"", line) for line in log_lines.read(path, sizes[0]))
                if len(sizes) > 1 and any(count > 1 for line, count in statements.items() if line.strip()):
                    self._fail(path)
            self._record.refresh()
            for path, versions in self._saved.items():
                if len(versions) > 1 and len(self._record.uses.get(path, ())) == 1:  # others may tear the file
                    self._fail(path)
            self._saved.clear()

    def observe(self, event: FileEvent, step: int, shard: int | None) -> None:
        """Record a file operation of a trial, or of this worker's pass over `shard`."""
        path = event.path
        is_write = event.operation in (Operation.APPEND, Operation.TRUNCATE) and not event.is_descriptor
        if not (is_write and is_by_script()) or is_loading_samples():
            return
        if event.operation is Operation.TRUNCATE:
            with suppress(OSError):  # a text may differ only in the time
                if path in self._saved and size_of(path) <= log_lines.LARGEST_BYTES and not is_text(path):
                    self._saved[path].add(zlib.crc32(Path(path).read_bytes()))
            if self.is_in_trial:
                self._saved.setdefault(path, set())
        elif self.is_in_trial:
            self._logs[path].append(size_of(path))
        elif shard is not None and not self._record.is_adapted:  # a framework's micro-batches have rows of their own
            self.appended.setdefault(path, size_of(path))
            self._record.add_writer(path, f"step {step}", f"shard {shard}")
            if self._divides_batches and len(self._record.writers[path].get(f"step {step}", ())) > 1:
                self._fail(path)

    def compare_rows(self, open_logs: Mapping[str, int], losses: Callable[[], tuple[float, float]]) -> None:
        """Look for a shard's loss in the last step's rows. A trial skips those that only the main worker writes.

        `open_logs` has the earlier sizes of those that have grown. `losses` returns this shard's loss, and the batch's.
        """
        sizes = {**open_logs, **self.appended} if self._divides_batches else {}
        self.appended.clear()
        for path, size in sizes.items():
            if len(matches := self._matches[path]) < COMPARED_ROWS and size_of(path) > size:
                rows = log_lines.read(path, size)  # a binary file has none, and uses up its attempts too
                own, whole = losses()
                numbers = ((float(match[0]), len(match[1])) for match in DECIMAL.finditer(b"".join(rows)))
                matches.append(any(round(own, digits) == number != round(whole, digits) for number, digits in numbers))
                if sum(matches) >= MATCHES and 2 * sum(matches) > len(matches):
                    self._fail(path)

    def _fail(self, path: str) -> None:
        if not tells_workers_apart():
            self._fail_at_end(PER_SHARD.format(path=shown(path)), [path])
