"""A worker's part in the protection of training's files from the subprocesses of a repeated set-up.

:mod:`orch_runtime.local.subprocess_backups` explains the backups. This module chooses the files, and the moments.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice

from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import MAIN
from orch_runtime.local.kept_files import Clash
from orch_runtime.local.output_record import PATHS_KEPT, OutputRecord, Use, folders_above
from orch_runtime.local.subprocess_backups import SubprocessBackups
from orch_runtime.worker.outputs.differences import listed
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.file_keeper import FileKeeper, files_in


class SetupSubprocesses:
    """The object that backs up training's files before a set-up's subprocess, and restores them after the set-up.

    `is_precious` returns whether a file in one of the script's output folders is the job's, and needs a backup.
    """

    def __init__(
        self,
        backups: SubprocessBackups,
        record: OutputRecord,
        keeper: FileKeeper,
        is_precious: Callable[[str], bool],
    ) -> None:
        self._backups = backups
        self._record = record
        self._keeper = keeper
        self._is_precious = is_precious
        self._has_begun = False
        self._written: set[str] = set()  # by this worker's training, while some set-up needs backups

    # ---------------------------------------------------------------- in the set-up

    def before_subprocess(self) -> None:
        """Back up all files that training has written, unless this set-up has done that already."""
        if self._has_begun:
            return
        record = self._record
        record.refresh()
        if not (record.has_trained or record.paths(Use.WRITTEN)):
            return
        with suppress(OSError):  # a job's folder that takes no files has no record of training's files either
            self._backups.begin(record.slot)
            self._has_begun = True
        files = self._files_of([*record.paths(Use.WRITTEN), *record.paths(Use.FOLDER)])
        for path in sorted(filter(self._is_precious, files), key=lambda path: Use.LOG not in record.use_of(path)):
            self._keep(path, is_new_version=False)

    def restore(self, *, also_for_others: bool = False) -> None:
        """Hand the missing and changed files to the keeper, whose next `put_back` restores them.

        Set `also_for_others` before a set-up, because the previous one in this slot may have died before it restored
        them, and at the end of the main worker's set-up.
        """
        if not (self._has_begun or (also_for_others and self._backups.are_needed)):
            return
        record = self._record
        record.refresh()
        # The main worker's set-up may be changing its files right now, which would look like damage.
        leaves_changes_to_main = record.slot != MAIN and record.is_main_in_setup
        for backup, source in self._backups.damaged():
            if leaves_changes_to_main and (os.path.lexists(backup.path) or backup.clash is Clash.CONTINUE):
                with suppress(OSError):
                    self._backups.begin(MAIN)
            elif source:
                self._keeper.keep(backup.path, backup.clash, copies=source == backup.copy, source=source)
            else:
                record.add_loss(backup.path, _changed_ns(backup.path))
        self._has_begun = False
        self._backups.end(record.slot)

    def keep_logs(self) -> None:
        """Back up the logs again, which the main worker may have shortened, if another worker's set-up needs that."""
        for path in self._record.paths(Use.LOG) if self._backups.are_needed else ():
            self._keep(path, is_new_version=True)

    def check_losses(self) -> None:
        """Raise OrchError if a file could not be restored, and training has not written it again since."""
        self._record.refresh()
        if lost := [path for path, changed_ns in self._record.losses.items() if _changed_ns(path) == changed_ns]:
            raise OrchError(
                f"a subprocess of the script's set-up, which every new worker runs again, has destroyed "
                f"{listed(lost)}, which training had written: use `os` or `shutil` there, which orch can undo"
            )

    # ---------------------------------------------------------------- in training

    def observe(self, event: FileEvent) -> None:
        """Keep the backups of another worker's set-up from undoing a file operation of training."""
        if event.operation is Operation.READ or not self._backups.are_needed:
            return
        if event.operation is Operation.REMOVE or event.source:
            for path in files_in(event.source or event.path):
                self._backups.forget(path)
        if event.operation is not Operation.REMOVE:
            self.restore_folder(event.path)
            self._written.add(event.path)
        if event.operation in (Operation.TRUNCATE, Operation.RENAME, Operation.WRITE):
            self._backups.allow_change(event.path)

    def restore_folder(self, path: str) -> None:
        """Create the job's folder for the file `path` again, if another worker's set-up may just have deleted it."""
        folder = os.path.dirname(path)
        if self._backups.are_needed and self._record.use_of(folder):
            os.makedirs(folder, exist_ok=True)

    def keep_written(self) -> None:
        """Back up the files that training has completed since the last call, if another worker's set-up needs that."""
        if self._written:
            for path in self._files_of(self._written):
                self._keep(path, is_new_version=True)
            self._written.clear()

    def _files_of(self, paths: Iterable[str]) -> set[str]:
        files = (file for path in paths for file in islice(files_in(path), PATHS_KEPT))
        return {file for file in files if not self._record.is_library_cache(file)}

    def _keep(self, path: str, *, is_new_version: bool) -> None:
        use = self._record.use_of(path)
        if Use.LOG in use:
            clash = Clash.DISCARD if Use.REWRITTEN in use else Clash.CONTINUE
        else:  # a writer that orch does not observe may change the file at any time
            clash = Clash.KEEP_BOTH if Use.WRITTEN in use else Clash.DISCARD
        outermost = [path, *filter(self._record.use_of, folders_above(path))][-1]
        self._backups.keep(path, clash, beside=os.path.dirname(outermost), is_new_version=is_new_version)


def _changed_ns(path: str) -> int:
    """Return the time of a file's last change, or 0 if there is no such file."""
    try:
        return os.lstat(path).st_mtime_ns
    except OSError:
        return 0
