"""Backup and restoration of the script's output files.

A replacement worker runs the script again from the top, and may delete or overwrite earlier output in doing so.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager

from orch_core.contracts.errors import OrchError
from orch_runtime.local.kept_files import Clash, KeptFiles, shown
from orch_runtime.local.output_record import OutputRecord, Use, folders_above
from orch_runtime.worker.outputs.open_writers import OpenWriters


class FileKeeper:
    """The manager of one process's backups of output files. It calls `warn` if a file cannot be restored exactly."""

    def __init__(
        self, files: KeptFiles, owner: str, record: OutputRecord, writers: OpenWriters, warn: Callable[[str], None]
    ) -> None:
        self._files = files
        self._owner = owner
        self._record = record
        self._writers = writers
        self._warn = warn
        self._paths: set[str] = set()

    def keep(self, path: str, clash: Clash, *, copies: bool = False, source: str = "") -> None:
        """Back up the current version of a file or an empty folder. See `KeptFiles.keep`."""
        outermost = [path, *filter(self._record.use_of, folders_above(path))][-1]
        try:
            beside = os.path.dirname(outermost)
            self._files.keep(path, clash, owner=self._owner, copies=copies, beside=beside, source=source)
        except FileNotFoundError:  # another worker's set-up has kept and deleted it
            pass
        except OSError as error:  # the script must not take this for an error of its own call, and ignore it
            raise OrchError(
                f"the script would destroy {shown(path)}, which training has written, and orch cannot keep a copy "
                f"({error.strerror}): make room in the job's folder, or move that file away"
            ) from error
        self._paths.add(path)

    def adopt(self, *, from_all: bool) -> None:
        """Take responsibility for restoring the output files that earlier processes backed up but never restored.

        If `from_all` is true, this covers all processes on this host. Otherwise it covers only this worker's
        predecessors in its slot.
        """
        self._paths.update(self._files.abandoned(f"{os.path.dirname(self._owner[:-1])}/" if from_all else self._owner))

    def kept_by_others(self) -> list[str]:
        """Return the paths whose data is in a backup. After :meth:`put_back`, those are other workers' backups."""
        return self._files.abandoned()

    def backup_of(self, path: str) -> AbstractContextManager[str]:
        """See `KeptFiles.backup_of`."""
        return self._files.backup_of(path)

    def put_back(self) -> list[str]:
        """Restore all files that are backed up, and return the paths of those that had been changed or deleted."""
        if not self._paths:
            return []
        paths, self._paths = self._paths, set()
        logs = {path for path in paths if Use.LOG in self._record.use_of(path)}
        with self._writers.rewritten(paths, logs) as in_use:
            restored = self._files.put_back(paths, in_use)
        for difference in filter(None, (file.difference for file in restored)):
            self._warn(difference)
        return [file.path for file in restored]


def files_in(path: str) -> Iterable[str]:
    """Return all files at any depth in the folder `path`. If `path` is a file or a symbolic link, return just it."""
    if os.path.islink(path) or not os.path.isdir(path):
        return [path]
    return (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)
