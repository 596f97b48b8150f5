"""The recognition of a run that has failed because the sandbox could neither allow nor redirect one of its writes."""

import errno
import os
import re
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from orch_check import sandbox
from orch_check.sandbox import likely_outputs

#: The errors with which each sandbox refuses a write. An overlay refuses to rename a folder of the user's with EXDEV.
REFUSALS = {
    sandbox.OVERLAY: (errno.EROFS, errno.EOVERFLOW, errno.EXDEV),
    sandbox.READ_ONLY: (errno.EACCES,),
}
SQLITE_REFUSAL = "attempt to write a readonly database"
QUOTED = re.compile(r"""(?<!\w)['"\u2018]([^'"\u2018\u2019]+)['"\u2019]""")
BARE = re.compile(r"(\S*[/.]\S+): ")  # as in "sh: 1: cannot create out/a.txt: Read-only file system"
FILL_CACHE = "Run the script once without the check, to fill the cache."
REMEDIES = {
    sandbox.OVERLAY: (
        "Let the script write to a new folder below the working directory, or pass it the folder as an argument. If it "
        "overwrites a large file, move that file aside."
    ),
    sandbox.READ_ONLY: (
        "Here the script can write only below the working directory: give it a new output folder with a relative path."
    ),
}


def explain(errors: Sequence[str], mode: str, folder: Path) -> str:
    """Return a message that names the write which the sandbox has refused, or "" if `errors` show none.

    An error does not count if the user would get it without the sandbox too.

    Args:
        errors: The lines that describe the run's error.
        mode: The kind of sandbox.
        folder: The run's folder, which must still exist.
    """
    lacks_path = mode in REFUSALS and any(SQLITE_REFUSAL in line for line in errors)
    for line, number in product(reversed(errors), REFUSALS.get(mode, ())):  # a cause may name a temporary file
        if os.strerror(number) not in line:
            continue
        names = QUOTED.findall(line) or [name for name in BARE.findall(line) if not name.endswith("Error")][-1:]
        lacks_path |= not names and number != errno.EACCES
        if number == errno.EXDEV and len({_nearest(name).stat().st_dev for name in names}) > 1:
            continue
        if refused := [name for name in names if _is_refused(name, mode, folder)]:
            return _message(_outside(refused[-1], folder), mode)
    return _message(None, mode) if lacks_path else ""


def _message(path: Path | None, mode: str) -> str:
    caches = [likely_outputs.cache_home(), likely_outputs.hugging_face_home(), os.environ.get("HF_HUB_CACHE")]
    is_cached = path is not None and any(path.is_relative_to(cache) for cache in caches if cache)
    return (
        f"The check's sandbox cannot redirect a write to {path or 'the file in the error above'}, so it has refused "
        f"the write, and the check is incomplete. {FILL_CACHE if is_cached else REMEDIES[mode]}"
    )


def _outside(name: str, folder: Path) -> Path:
    """Return the user's absolute path for a path in an error, which may lie in the copy of the working directory."""
    path = Path(os.path.abspath(name))
    root = folder / sandbox.ROOT
    return "/" / path.relative_to(root) if path.is_relative_to(root) else path


def _is_refused(name: str, mode: str, folder: Path) -> bool:
    """Return whether the user may write the path `name`, although the sandbox may not let the script do so."""
    if mode == sandbox.READ_ONLY:
        name = os.path.realpath(folder / sandbox.ROOT / Path.cwd().relative_to("/") / name)
        if Path(name).is_relative_to(folder):
            return False
    return os.access(_nearest(name), os.W_OK)


def _nearest(name: str) -> Path:
    """Return the path `name` if it exists, and otherwise the nearest folder above it that does."""
    path = Path(os.path.abspath(name))
    return next(one for one in (path, *path.parents) if os.path.exists(one))
