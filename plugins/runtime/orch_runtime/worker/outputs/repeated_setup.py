"""Protection of a job's output files from the code before the training loop, which each new worker runs again.

That code may delete or overwrite a file that was written during training. orch allows this, but first backs up the
file, and restores it when the script reaches the loop. orch likewise protects backups that the script itself made at an
earlier start, for example by renaming `out` to `out.old`. Other files, such as scratch files, are not protected.
"""

import math
import os
import sys
import time
from collections.abc import Callable

from orch_core.contracts.ids import MAIN
from orch_runtime.local.kept_files import Clash, shown
from orch_runtime.local.output_record import (
    CLOCK_LAG_S,
    PATHS_KEPT,
    OutputRecord,
    Use,
    folders_above,
    is_within,
)
from orch_runtime.worker.outputs import differences
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.file_keeper import FileKeeper, files_in
from orch_runtime.worker.outputs.hidden_paths import HiddenPaths
from orch_runtime.worker.outputs.setup_subprocesses import SetupSubprocesses

DESTRUCTIVE = (Operation.TRUNCATE, Operation.REMOVE, Operation.RENAME)
REFRESH_S = 1.0  # how long the cached output record is trusted for files that have not changed since it was read


class RepeatedSetup:
    """An observer that backs up training's output files before a restarted script deletes or overwrites them.

    It watches the part of the script before the training loop. `is_own` is a function that returns whether a path
    belongs to orch rather than to the script.

    Attributes:
        barriers: How often the script has so far called a barrier to synchronize with the main worker, `w0`.
        created: The paths that this process has created before training, except those that an earlier process in the
            same slot had already used.
        asked_for: Likewise, the folders that it has tried to create, which a faster worker may have done already.
    """

    def __init__(
        self,
        record: OutputRecord,
        keeper: FileKeeper,
        subprocesses: SetupSubprocesses,
        warn: Callable[[str], None],
        is_own: Callable[[str], bool],
    ) -> None:
        self._record = record
        self._keeper = keeper
        self._subprocesses = subprocesses
        self._warn = warn
        self._is_own = is_own
        self.began_at = time.time()
        self.barriers = 0
        self.created = set[str]()
        self.asked_for = set[str]()
        self._hidden: HiddenPaths | None = None
        self._read: set[str] = set()
        self._changed: set[str] = set()
        self._backups = {*record.paths(Use.MOVED_IN_SETUP, None if record.has_trained else record.slot)}
        self._refreshed_at = 0.0

    def is_output(self, path: str) -> bool:
        """Return whether the job's training has written `path`."""
        now = time.time()
        if now > self._refreshed_at + REFRESH_S or _changed_at(path) >= self._refreshed_at - CLOCK_LAG_S:
            self._refreshed_at = now
            self._record.refresh()
        return self._record.is_output(path, self.began_at)

    def _is_backup(self, path: str) -> bool:
        """Return whether `path` is part of a backup that the script itself has made of files from before this job.

        For example, the script may have renamed an existing folder `out` to `out.old` when it first started.
        """
        return not self._backups.isdisjoint((path, *folders_above(path))) and path not in self._changed

    def observe(self, event: FileEvent) -> None:
        path = event.path
        operation = event.operation
        if operation is Operation.READ:
            if path in self._record.uses:
                self._read.add(path)
            return
        if self._hidden is not None and self._hidden.reveal(path) and not os.path.isdir(path):
            self._make_absent(event)
        elif operation in DESTRUCTIVE and os.path.lexists(path) and (self.is_output(path) or self._is_backup(path)):
            self._keeper.keep(path, self._clash(path), copies=operation is Operation.TRUNCATE)
        if operation is Operation.RENAME:
            self._keep_moved(event)
        if operation is not Operation.REMOVE:
            self._note(event)

    def put_back(self, *, also_for_others: bool = False) -> None:
        """Restore the output files that the script has deleted or overwritten on its way to the training loop.

        With `also_for_others`, this includes what the subprocesses of other set-ups have destroyed.
        """
        paths = self._keeper.put_back()
        self._subprocesses.restore(also_for_others=also_for_others)
        if paths := [*paths, *self._keeper.put_back()]:
            text = f"the set-up has deleted or overwritten {differences.listed(paths)}; training's data is back"
            print(f"orch: {text}", file=sys.stderr, flush=True)

    def end(self) -> None:
        """Stop protecting the job's output files, now that the script's code before the training loop has ended.

        Every new worker runs that code again. Files that were hidden from it become visible, and files that it deleted
        or overwrote are restored.
        """
        self.stop_hiding()
        self.put_back(also_for_others=self._record.slot == MAIN)

    def _note(self, event: FileEvent) -> None:
        use = Use.FOLDER if event.operation is Operation.MAKE_FOLDER else Use.WRITTEN_IN_SETUP
        has_room = len(self._changed) < PATHS_KEPT // 4  # a set-up that unpacks a data set leaves room for training
        if not has_room or is_within(self._record.root, event.path):
            return
        self._changed.add(event.path)
        is_first_use = not self._record.use_of(event.path, self._record.slot)
        if is_first_use and event.operation is Operation.MAKE_FOLDER:
            self.asked_for.add(event.path)
        if not os.path.lexists(event.path):
            use |= Use.CREATED_IN_SETUP
            if Use.FOLDER in self._record.use_of(event.path) and self._record.slot != MAIN:
                self._record.add_pause(event.path, time.time())  # a scratch folder, which the set-up fills anew
            self.created.update([event.path] if is_first_use else [])
        self._record.add(event.path, use, self.barriers)

    def _clash(self, path: str) -> Clash:
        is_log = Use.LOG in self._record.use_of(path)
        if path in self._read and not self._record.is_adapted:  # a script for orch may trim its log to `run.step`
            return Clash.CONTINUE_IF_EMPTY if is_log else Clash.DISCARD
        return Clash.CONTINUE if is_log else Clash.KEEP_BOTH

    def _keep_moved(self, event: FileEvent) -> None:
        moved = [path for path in files_in(event.source) if path not in self._changed and self.is_output(path)]
        for path in moved:
            self._keeper.keep(path, (clash := self._clash(path)), copies=clash is Clash.CONTINUE)
        if not moved and _changed_at(event.source) < self._record.began_at - CLOCK_LAG_S:
            self._record.add(event.path, Use.MOVED_IN_SETUP)
        if moved:
            self._warn(f"a repeated set-up has moved {shown(event.source)} to {shown(event.path)}; both are kept")

    # ---------------------------------------------------------------- an attempt with hidden output

    def hideable(self, error: str) -> set[str]:
        """Return the paths that this job has created, and whose existence may have made the script fail at startup.

        `error` is the message of that failure. The result has the output of training. It also has the paths that other
        workers created before training, provided that they belong to an output folder or appear in `error`. This leaves
        out caches, for example. If no path passes that test, all folders that other workers created in the project
        before training are included instead.

        When a folder is in the result, its contents are not listed separately.
        """
        record = self._record
        record.refresh()
        outputs = record.paths(Use.WRITTEN)
        above = {folder for path in outputs for folder in folders_above(path)}
        suspects = {path for path in outputs if not record.is_library_cache(path)}
        created = [
            path
            for path in record.paths(Use.CREATED_IN_SETUP)
            if (path not in self.created or len(record.uses[path]) > 1) and not record.is_library_cache(path)
        ]

        def is_output(path: str) -> bool:
            return path in above or shown(path) in error or Use.DECLARED in record.use_of(path)

        likely = [path for path in created if any(map(is_output, (path, *filter(record.use_of, folders_above(path)))))]
        suspects.update(likely or (path for path in created if is_within(path, record.root) and os.path.isdir(path)))
        for folder in record.paths(Use.DECLARED):
            suspects.update(path for path in files_in(folder) if record.is_output(path, self.began_at))
        return {path for path in suspects if suspects.isdisjoint(folders_above(path))}

    def hide(self, roots: set[str]) -> None:
        """Hide the job's output files from the script, so that it starts as it did the first time.

        Files written during training are hidden wherever they are. Files that workers created before training are
        hidden only within a framework's output folder, or within one of the paths in `roots`.
        """

        def is_jobs(path: str) -> bool:
            record = self._record
            if self._is_own(path) or not os.path.lexists(path):
                return False
            if self.is_output(path):
                return not record.is_library_cache(path)
            places = (path, *folders_above(path))
            is_inside = any(ancestor in roots or Use.DECLARED in record.use_of(ancestor) for ancestor in places)
            # After a barrier, a worker may rely on what the main worker has made before it.
            return is_inside and record.barriers.get(path, -1) >= self.barriers

        self.hide_where(is_jobs)

    def hide_where(self, is_hidden: Callable[[str], bool]) -> None:
        """Hide the paths for which `is_hidden` is true from the script, until it begins to train."""
        self._hidden = HiddenPaths(is_hidden, self._record.began_at)
        self._hidden.begin()

    def stop_hiding(self) -> None:
        if self._hidden is not None:
            self._hidden.end()
            self._hidden = None

    def _make_absent(self, event: FileEvent) -> None:
        """Back up and delete a file that orch has been hiding from the script, just before the script changes it.

        The script believes that the file does not exist, so its operation must not find the old contents.
        """
        path = event.path
        clash = Clash.CONTINUE if event.operation is Operation.APPEND else Clash.KEEP_BOTH
        self._keeper.keep(path, self._clash(path) if self.is_output(path) else clash)
        if event.operation is not Operation.REMOVE:
            os.unlink(path)


def _changed_at(path: str) -> float:
    """Return the Unix time at which a path was last written or renamed, or infinity if it does not exist."""
    try:
        return os.lstat(path).st_ctime
    except OSError:
        return math.inf
