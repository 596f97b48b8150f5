"""The protection of a saved model against a main worker that dies while it writes the next version.

``torch.save`` and ``numpy.savez`` empty the old file first, and then write a ZIP archive, whose index comes last. So a
file that was cut off can be recognized with certainty. Before the script empties such a file, orch moves its data to
the job's folder, which copies nothing. The next main worker, or the agent at the job's end, puts that data back if the
new version is incomplete. A small file of another kind, such as a JSON file of results, is copied instead. It is put
back if it is empty, because Python writes so little only when it closes the file.
"""

import io
import json
import os
import shutil
import zipfile
from contextlib import suppress
from pathlib import Path

from orch_runtime.local.kept_files import shown

ZIP_START = b"PK\x03\x04"
SMALL_BYTES = io.DEFAULT_BUFFER_SIZE


class UnfinishedSave:
    """The record of the file that the main worker has begun last, kept in the folder `outputs`.

    `host` is the job's folder on this host. Only there is it known whether the writer has ended.
    """

    def __init__(self, outputs: Path, host: Path) -> None:
        self._note = outputs / "saving"
        self._earlier = outputs / "saving.earlier"
        self._draft = outputs / "saving.draft"
        self._host = str(host)
        self._has_begun = False

    def begin(self, path: str) -> None:
        """Record that the script is about to write `path` anew, and keep the earlier version if that is possible."""
        self.end()
        self._has_begun = True
        with suppress(OSError):  # on another file system or a full disk, the script writes in place as usual
            self._note.write_text(json.dumps([self._host, path]))
            if _can_be_exchanged(path):
                self._exchange(path)
            elif os.path.isfile(path) and 0 < os.path.getsize(path) <= SMALL_BYTES:
                shutil.copyfile(path, self._draft)  # a copy that is cut off must not count as the earlier version
                os.replace(self._draft, self._earlier)

    def _exchange(self, path: str) -> None:
        """Replace `path` by an empty file with the same permissions, and keep its data under another name."""
        os.link(path, self._earlier)
        try:
            self._draft.touch()
            os.chown(self._draft, -1, os.stat(path).st_gid)
            shutil.copystat(path, self._draft)
            os.replace(self._draft, path)
        except OSError:
            self._earlier.unlink()
            raise

    def end(self) -> None:
        """Record that the script has gone on after the write."""
        if self._has_begun:
            self.discard()

    def discard(self) -> None:
        """Delete the record and the earlier version, whichever process has left them."""
        self._has_begun = False
        with suppress(OSError):
            for file in (self._note, self._earlier, self._draft):
                file.unlink(missing_ok=True)

    def path(self, *, of_any_host: bool) -> str:
        """Return the file that a main worker may have been writing when it died, or "" if there is none."""
        with suppress(OSError, ValueError):
            host, path = json.loads(self._note.read_bytes())
            return str(path) if of_any_host or host == self._host else ""
        return ""

    def repair(self, path: str) -> str:
        """Undo the write of `path` if it is incomplete. Return a message for the user, or "" if nothing was changed."""
        has_earlier = self._earlier.exists()
        is_cut_off = os.path.isfile(path) and _is_cut_off(path, had_content=has_earlier)
        text = f"the main worker has died while it wrote {shown(path)}"
        try:
            if is_cut_off and has_earlier and self._earlier.stat().st_size <= SMALL_BYTES:
                shutil.copyfile(self._earlier, path)  # in place, because a copy lacks the file's permissions
            elif is_cut_off and has_earlier:
                os.replace(self._earlier, path)
            elif is_cut_off:
                os.unlink(path)
        except OSError as error:
            return f"{text}, which is incomplete ({error})"
        self.discard()
        if not is_cut_off:
            return ""
        return f"{text}, so orch has {'put the earlier version back' if has_earlier else 'removed the incomplete file'}"


def _start_of(path: str) -> bytes | None:
    with suppress(OSError), open(path, "rb") as file:
        return file.read(len(ZIP_START))
    return None


def _is_cut_off(path: str, *, had_content: bool) -> bool:
    start = _start_of(path)
    return not zipfile.is_zipfile(path) if start == ZIP_START else had_content and start == b""


def _can_be_exchanged(path: str) -> bool:
    """Return whether `path` is an archive that the script cannot tell from a new file, and both versions have room."""
    if not os.path.isfile(path) or not os.access(path, os.W_OK):
        return False
    status = os.stat(path)
    is_only_name = status.st_nlink == 1 and status.st_uid == os.geteuid()
    return is_only_name and _start_of(path) == ZIP_START and shutil.disk_usage(path).free > 2 * status.st_size
