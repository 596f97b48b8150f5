"""One process's use of the job's kept files."""

import os
from collections.abc import Callable, Iterable

from orch_runtime.local.kept_files import Clash, KeptFiles
from orch_runtime.worker.outputs.open_writers import OpenWriters
from orch_runtime.worker.outputs.output_record import OutputRecord, folders_above


class FileKeeper:
    """The files that this process has set aside. It reports to `warn` those that do not return as they were."""

    def __init__(
        self, files: KeptFiles, owner: str, record: OutputRecord, writers: OpenWriters, warn: Callable[[str], None]
    ) -> None:
        self._files, self._owner, self._record, self._writers, self._warn = files, owner, record, writers, warn
        self._paths: set[str] = set()

    def keep(self, path: str, clash: Clash, *, copies: bool = False) -> None:
        """Set the present version of a file or an empty folder aside. See `KeptFiles.keep`."""
        outermost = [path, *filter(self._record.use_of, folders_above(path))][-1]
        self._files.keep(path, clash, owner=self._owner, copies=copies, beside=os.path.dirname(outermost))
        self._paths.add(path)

    def adopt(self, *, from_all: bool) -> None:
        """Take over the files that an earlier process of this slot, or any process, has not put back."""
        self._paths.update(self._files.abandoned("" if from_all else self._owner))

    def put_back(self) -> list[str]:
        """Put all files back, and return those that had been changed or deleted."""
        if not self._paths:
            return []
        paths, self._paths = self._paths, set()
        with self._writers.rewritten(paths) as in_use:
            returned = self._files.put_back(paths, in_use)
        for difference in filter(None, (one.difference for one in returned)):
            self._warn(difference)
        return [one.path for one in returned]


def files_in(path: str) -> Iterable[str]:
    """Return the files below a folder, or else `path` itself."""
    if os.path.islink(path) or not os.path.isdir(path):
        return [path]
    return (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)


def size_of(path: str) -> int:
    """Return the size of a file, or 0 if there is none."""
    try:
        return os.path.getsize(path)
    except OSError:
        return 0
