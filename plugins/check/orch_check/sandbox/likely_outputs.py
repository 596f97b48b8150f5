"""The folders in which a script will probably write, which the sandbox prepares where an overlay is not enough."""

import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from orch_check.sandbox.partial_copy import MOST_ENTRIES

FEW_ENTRIES = 200
LONGEST_PATH = 255  # a longer argument or variable is something else
INSTALLATION = frozenset(Path(prefix).resolve() for prefix in (sys.prefix, sys.base_prefix))


def find(command: Sequence[str], scratch: Path) -> dict[Path, int]:
    """Return the existing folders in which `command` may write, each with the number of entries to prepare below it.

    Most entries go to the working directory, the folders in the arguments, and Hugging Face's writable caches. An
    environment has many paths, so each of those gets few. `scratch` is the folder with the check's own files.
    """
    caches = [str(folder) for folder in hugging_face_caches().values()]
    others = [tempfile.gettempdir(), str(cache_home()), os.path.expanduser("~/.triton/cache"), *caches]
    outputs = dict.fromkeys(_folders([*os.environ.values(), *others]), FEW_ENTRIES)
    outputs |= dict.fromkeys(_folders([*command, *filter(os.path.isdir, caches)]), MOST_ENTRIES)
    for folder in outputs:
        is_excluded = any(folder.is_relative_to(other) for other in (scratch, *INSTALLATION))
        if is_excluded or not os.access(folder, os.W_OK):
            outputs[folder] = 0
    return outputs | {Path.cwd(): MOST_ENTRIES}


def cache_home() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))


def hugging_face_home() -> Path:
    return Path(os.environ.get("HF_HOME") or cache_home() / "huggingface")


def hugging_face_caches() -> dict[str, Path]:
    """Return the caches in which Hugging Face's libraries write even without a download, by their variables."""
    defaults = {"HF_DATASETS_CACHE": "datasets", "HF_MODULES_CACHE": "modules"}
    return {name: Path(os.environ.get(name) or hugging_face_home() / one).absolute() for name, one in defaults.items()}


def _folders(words: Sequence[str]) -> list[Path]:
    """Return for each word, such as "--out=runs/new", the nearest existing folder of the path that it may name."""
    values = [word.rpartition("=")[2] for word in words]
    paths = [Path(os.path.realpath(value)) for value in values if len(value) <= LONGEST_PATH]
    return [next(folder for folder in (path, *path.parents) if os.path.isdir(folder)) for path in paths]
