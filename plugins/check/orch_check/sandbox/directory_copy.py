"""A stand-in for the working directory, for systems without overlays: small files are copies, the rest are links."""

import contextlib
import os
import shutil
from pathlib import Path

from orch_check.sandbox import ROOT, likely_outputs, partial_copy
from orch_check.sandbox.partial_copy import Part

CACHES = ("TMPDIR", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR", "MPLCONFIGDIR")


def enter(folder: Path) -> None:
    """Change into a shadow copy of the working directory inside `folder`, and point library caches there too."""
    cwd = Path.cwd()
    root = folder / ROOT
    inside = root / cwd.relative_to("/")
    _copy(cwd, inside, folder.parent)
    for parent in cwd.parents:  # for inputs such as ../data
        with contextlib.suppress(PermissionError):
            for entry in parent.iterdir():
                if not cwd.is_relative_to(entry):
                    (root / entry.relative_to("/")).symlink_to(entry)
    for name in CACHES:
        (folder / name).mkdir()
        os.environ[name] = str(folder / name)
    for name, cache in likely_outputs.hugging_face_caches().items():
        _copy(cache, folder / name, folder.parent)
        os.environ[name] = str(folder / name)
    os.chdir(inside)
    os.environ["PWD"] = str(inside)


def _copy(source: Path, target: Path, scratch: Path) -> None:
    """Make a partial copy of a tree, without the folder `scratch`, which contains the copy."""
    target.mkdir(parents=True)
    # A link to a large folder would let the script's new files, and its atomic saves, reach the real folder.
    for entry, part in partial_copy.select(source, partial_copy.MOST_ENTRIES, [scratch], enters_large=True):
        new = target / entry.relative_to(source)
        if part is Part.FOLDER:
            new.mkdir()
        elif part is Part.COPY:
            with contextlib.suppress(FileNotFoundError):  # a running program has deleted it
                shutil.copy2(entry, new)
        else:
            new.symlink_to(entry)
