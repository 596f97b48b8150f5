"""Recording of the files and folders that one process writes during and after training."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from orch_runtime.local.kept_files import Clash, is_text, shown
from orch_runtime.local.output_record import OutputRecord, Use, folders_above, is_within
from orch_runtime.worker.outputs import repeated_folders
from orch_runtime.worker.outputs.file_events import FileEvent, Operation, unobserved
from orch_runtime.worker.outputs.file_keeper import FileKeeper
from orch_runtime.worker.outputs.interrupted_block import InterruptedBlock
from orch_runtime.worker.outputs.log_marks import LogMarks
from orch_runtime.worker.outputs.loop_points import BEFORE_TRAINING, Place
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of


@dataclass(frozen=True, slots=True)
class ScriptPosition:
    """Callbacks that return the script's current step and phase, such as whether it has reached its training loop."""

    step: Callable[[], int]
    has_reached_loops: Callable[[], bool]
    is_fast_forwarding: Callable[[], bool]
    is_training: Callable[[], bool]
    continues_job: Callable[[], bool]  # the worker will get a state of the job, and does not begin at step 0
    has_restored: Callable[[], bool]  # it has begun from a checkpoint or at step 0, and not beside other members
    shard: Callable[[], int | None]  # of the pass that the script is in
    losses: Callable[[], tuple[float, float]]  # of this worker's last shard and of its batch, or else NaN


class TrainingWrites:
    """A recorder of the files and folders that one worker writes during and after training.

    On the main worker, `w0`, the argument `block` is the recorder for code that no other worker runs. On other workers
    it is None. `is_common` returns whether all workers run the script's present line with the same values.

    Attributes:
        earlier: For each path, flags that say how the previous processes in this worker's slot have used it.
        manner: The flags with which writes by the script's thread are currently recorded. They say, for example,
            whether another worker would complete the write if this one died.
        is_announced: Whether a test for the main worker has shown all workers that the present code may write files.
        has_new_unwatched: Whether the main worker has written another file without such a test. The reader resets it.
        repeats_until: The last point of the loop that an earlier main worker has reached.
    """

    def __init__(
        self,
        record: OutputRecord,
        keeper: FileKeeper,
        writers: OpenWriters,
        block: InterruptedBlock | None,
        logs: LogMarks,
        position: ScriptPosition,
        warn: Callable[[str], None],
        is_common: Callable[[], bool],
    ) -> None:
        self._record = record
        self._keeper = keeper
        self._writers = writers
        self._block = block
        self._logs = logs
        self._position = position
        self._warn = warn
        self._is_common = is_common
        self.earlier = {path: uses[record.slot] for path, uses in record.uses.items() if record.slot in uses}
        self.manner = Use.DIRECT | Use.UNWATCHED
        self.is_announced = False
        self.has_new_unwatched = False
        self.repeats_until = BEFORE_TRAINING
        self._unclosed: set[str] = set()  # the files that the main worker has written since the last step began
        self._unopened_logs = {
            path for path, use in self.earlier.items() if use & (Use.HELD | Use.LOG) and Use.REWRITTEN not in use
        }

    def begin(self) -> None:
        """Start recording file writes as training output, now that the script has reached its training loop.

        Binary files that are already open are recorded as output right away. Waiting for them to grow would not work,
        because a compressor such as gzip may hold all written data in memory.
        """
        self.allow_folders_again()
        for path in self._writers.buffered:
            if os.path.isfile(path) and not is_text(path):
                self._record.add(path, Use.WRITTEN | Use.HELD)
            elif os.path.isfile(path):
                self._begin_append(path, size_of(path))

    def allow_folders_again(self) -> None:
        """Let code that this process may be repeating for a dead one create that one's folders again."""
        self._record.refresh()
        repeated_folders.allow_again(self._record, self._position.step, self._claim_folder)

    def _claim_folder(self, folder: str) -> bool:
        """Return whether the script's `mkdir` of an existing folder may be treated as a harmless repetition.

        That is so if an earlier process in this worker's slot created the folder. It is also so in code that any worker
        may take over, as with ``run.once``. The folder is then recorded as created at the current step.
        """
        may_repeat = not self.manner or Use.CREATED in self.earlier.get(folder, Use.NONE)
        if may_repeat:
            self._record.add_folder(folder, self._position.step())
        return may_repeat

    def _allow_removal_again(self, path: str) -> None:
        """Create the file `path` for the script to delete, if this code has deleted it before the job went back."""
        is_repeated = BEFORE_TRAINING < self._logs.point <= self.repeats_until and self._logs.point.place != Place.END
        is_jobs_file = Use.WRITTEN in self._record.use_of(path) and path not in self._record.made_at
        if is_repeated and is_jobs_file and not os.path.lexists(path):
            with suppress(OSError):  # the script gets the error of its own call
                Path(path).touch()

    def note_open(self, path: str) -> None:
        """Record that this process has opened the file `path`.

        A replacement worker backs up an existing log if its very first access truncates the log. Once the script has
        opened the file, a later truncation is assumed to be deliberate, and no backup is made.
        """
        self._unopened_logs.discard(path)

    def observe(self, event: FileEvent, *, is_script: bool) -> None:
        path = event.path
        match event.operation:
            case Operation.READ:
                self.note_open(path)
            case Operation.REMOVE:
                if any(
                    Use.MOVED_AT_END in self.earlier.get(ancestor, Use.NONE)
                    for ancestor in (path, *folders_above(path))
                ):
                    self._keeper.keep(path, Clash.DISCARD)  # the end of an earlier run has moved training's files there
                self._allow_removal_again(path)
            case Operation.MAKE_FOLDER:
                if self._position.is_training() and not os.path.lexists(path):
                    self._record.add_folder(path, self._position.step())
                if not is_within(self._record.root, path):
                    self._record.add(path, Use.FOLDER if os.path.lexists(path) else Use.WRITTEN | Use.CREATED)
            case _:
                use = self._in_training(event) if self._position.is_training() else self._at_end(event)
                use |= Use.NONE if os.path.lexists(path) else Use.CREATED
                use |= Use.LOG if event.operation is Operation.APPEND else Use.NONE
                self._add(path, use | (self.manner if is_script and not event.is_descriptor else Use.NONE))
                if event.operation is Operation.APPEND and is_script:
                    self._begin_append(path, size_of(path))
                elif event.operation is not Operation.APPEND and Use.LOG in self._record.use_of(path):
                    self._logs.forget(path)

    def flush(self) -> None:
        """Flush the files that stay open, and record those that have grown."""
        if not (self._writers or self._logs.open_logs):
            return
        with unobserved():
            self._writers.find()
            sizes_before = self._writers.sizes
            grown = self._writers.flush()
            for path in grown:
                self._add(path, Use.LOG | Use.HELD | self.manner)
                if path not in self._logs.open_logs and os.path.isfile(path) and is_text(path):
                    self._begin_append(path, sizes_before.get(path, 0))
            self._mark_logs(grown)

    def close_logs(self) -> None:
        """Record that training appends nothing more to the logs that are still open."""
        for path in self._logs.open_logs:
            self._logs.end_append(path, stays_open=False)

    def _begin_append(self, path: str, size: int) -> None:
        """Record an append of training that the job would repeat after a return to a checkpoint."""
        is_own_copy = Use.DIRECT in self.manner and self._block is None  # every worker may write such a log
        if not is_own_copy and self._logs.point.place != Place.END:
            self._logs.begin_append(path, size)

    def _mark_logs(self, grown: list[str]) -> None:
        held = self._writers.sizes
        is_sent_once = self.manner == Use.DIRECT  # a framework's adapter never repeats the reports to its loggers
        for path in self._logs.open_logs:
            if path in held and path not in grown and path not in self._writers.shared:
                continue
            is_mid_stream = path in held and not (os.path.isfile(path) and is_text(path))  # as in a gzip file
            if is_sent_once or is_mid_stream or path in self._writers.shared:
                self._logs.keep_rows(path)
            else:
                self._logs.end_append(path, stays_open=path in held)

    def note_closed(self) -> None:
        """Record which of the main worker's new files it has closed, so that its death can no longer cut them off."""
        for path in self._unclosed - self._writers.sizes.keys():
            self._record.add(path, Use.CLOSED)
        self._unclosed.clear()

    def _in_training(self, event: FileEvent) -> Use:
        path = event.path
        if event.operation is Operation.TRUNCATE and size_of(path):
            if path in self._unopened_logs:  # each process begins it at its first step
                self._keeper.keep(path, Clash.KEEP_BESIDE, copies=True)
            elif Use.LOG in self._record.use_of(path):
                return Use.REWRITTEN
        return Use.NONE

    def _at_end(self, event: FileEvent) -> Use:
        if event.source and self._record.use_of(event.source) & (Use.FOLDER | Use.WRITTEN):
            return Use.MOVED_AT_END
        if event.operation is not Operation.APPEND or event.is_descriptor:
            return Use.NONE
        has_trained_on = self._block is not None and self._block.earlier.step != self._position.step()
        if has_trained_on and Use.APPENDED_AT_END in self.earlier.get(event.path, Use.NONE):
            self._warn(f"{shown(event.path)} also has the lines that the script's end appended in an earlier run")
        return Use.APPENDED_AT_END

    def _add(self, path: str, use: Use) -> None:
        is_new_log = Use.LOG | Use.DIRECT in use and Use.COMMON not in self._record.use_of(path, self._record.slot)
        if is_new_log and self._is_common():
            use |= Use.COMMON
        if self._block is not None and Use.UNWATCHED in use:
            if Use.LOG in use:
                self._block.note_log(self._position.step())
                use |= Use.REPEATED
            if self._block.present is not None or self.is_announced:
                use &= ~Use.UNWATCHED
            elif Use.CLOSED in self._record.use_of(path):
                use |= Use.REOPENED
            else:
                self._unclosed.add(path)
            self.has_new_unwatched |= Use.UNWATCHED in use & ~self._record.use_of(path, self._record.slot)
        self._record.add(path, use | Use.WRITTEN)
