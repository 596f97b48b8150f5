"""Checks that distinguish the code of orch and of installed libraries from the user's own code."""

import functools
import os
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

PREFIX = "orch_"  # of the packages of orch and of its plugins
PACKAGES = frozenset(
    {"orch_core", "orch_runtime", "orch_adapters", "orch_streams", "orch_testing", "orch_check", "orch_replay"}
)
_FOLDERS = tuple(f"{os.path.dirname(spec.origin)}/" for spec in map(find_spec, PACKAGES) if spec and spec.origin)


def is_orch_module(name: str) -> bool:
    return name.partition(".")[0] in PACKAGES


def is_orch_file(path: str) -> bool:
    """Return whether the file `path` is part of orch itself.

    This compares full paths instead of package names, because a user's folder could be named like one of orch's
    packages.
    """
    return path.startswith(_FOLDERS)


def is_installed_file(path: str) -> bool:
    """Return whether the absolute `path` belongs to Python, to orch or to a library that is not an editable install."""
    return _is_in_site(path) or f"{path}/".startswith(_library_paths(*map(str, sys.path)))


def _is_in_site(path: str) -> bool:
    return "/site-packages/" in f"{path}/" or "/dist-packages/" in f"{path}/"


@functools.lru_cache(1)
def _library_paths(*search_path: str) -> tuple[str, ...]:
    """Return the paths of the standard library, of orch, and of libraries installed with `pip install --target`.

    Those libraries are looked for in the folders that `search_path` lists. Each path is given with and without its
    symbolic links, because Python itself may be installed behind one.
    """
    paths = {os.path.dirname(os.__file__), *_FOLDERS}
    for folder in (folder for folder in search_path if not _is_in_site(folder)):
        with suppress(OSError):
            # This runs within imports, so it cannot use `Path.glob`, which itself imports a module lazily.
            for metadata in (name for name in os.listdir(folder or ".") if name.endswith(".dist-info")):
                paths.update(os.path.join(folder, name) for name in _installed_names(Path(folder, metadata)))
    return tuple({f"{spell(path)}/" for path in paths for spell in (os.path.abspath, os.path.realpath)})


def _installed_names(metadata: Path) -> set[str]:
    """Return the top-level files and folders of the distribution that the folder `metadata` describes."""
    try:
        lines = (metadata / "RECORD").read_text("utf-8", errors="replace").splitlines()
    except OSError:
        return set()
    return {metadata.name, *(line.partition(",")[0].partition("/")[0] for line in lines)} - {"", ".", ".."}
