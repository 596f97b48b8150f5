"""The archive that holds a snapshot of a job's Python files, so that all workers run the same code.

Environment variables, defined here, tell a worker which archive to use.

The archive is a zip file without times, owners or compression, so the same files have the same digest on every host.
"""

import hashlib
import io
import json
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError

VARIABLE = "ORCH_CODE"  # the path of the archive that a process runs
VERSION_VARIABLE = "ORCH_CODE_VERSION"  # its `CodeVersion`, as JSON
INDEX = "index.json"
GENERATED = ".generated"  # the suffix of a file beside the archive that lists the modules which the script has written
JOB_START = ".start"  # the suffix of a file with the job's start time, on a host that has received the archive


@dataclass(frozen=True, slots=True)
class CodeArchive:
    """A snapshot of the contents of a project's Python files.

    The keys of `files` are paths relative to the project's folder. Files outside of that folder have absolute paths.
    """

    files: Mapping[str, bytes]
    script: str = ""  # the file that runs as ``__main__``; "" for ``-m MODULE``
    is_complete: bool = True  # false if a limit has left files out
    packages: tuple[str, ...] = ()  # the paths of the packages and modules outside the folder

    @classmethod
    def read(cls, path: Path) -> CodeArchive:
        """Read the archive at `path`, whose name is its digest. Raises ConfigurationError."""
        try:
            data = path.read_bytes()
        except OSError as error:
            raise ConfigurationError(f"the job's code cannot be read from {path}: {error.strerror}") from error
        if hashlib.sha256(data).hexdigest() != path.stem:
            raise ConfigurationError(f"the job's code in {path} is damaged: resume the job, which stores it again")
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            index = json.loads(archive.read(INDEX))
            files = {name: archive.read(_entry_name(name)) for name in (*index["files"], *index.get("outside", ()))}
        return cls(files, index["script"], index["complete"], tuple(index.get("packages", ())))

    def encode(self) -> bytes:
        """Serialize the snapshot as a zip file."""
        names = sorted(self.files)
        out = io.BytesIO()
        inside = [name for name in names if not name.startswith("/")]
        index = {"script": self.script, "complete": self.is_complete, "files": inside}
        if self.packages:  # in keys of their own, which earlier releases ignore
            index |= {"packages": sorted(self.packages), "outside": sorted({*names} - {*inside})}
        with zipfile.ZipFile(out, "w") as archive:
            archive.writestr(zipfile.ZipInfo(INDEX), json.dumps(index))
            for name in names:
                archive.writestr(zipfile.ZipInfo(_entry_name(name)), self.files[name])
        return out.getvalue()


def _entry_name(name: str) -> str:
    """Return the name under which the source file `name` is stored in a zip archive.

    Bytes that are not valid UTF-8 are escaped, because the zip format does not allow them.
    """
    folder = "outside" if name.startswith("/") else "project/"
    return f"{folder}{name.encode(errors='backslashreplace').decode()}"
