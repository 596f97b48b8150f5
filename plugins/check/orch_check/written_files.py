"""Finds the files that a run has written in its sandbox, and summarizes their contents without importing torch."""

import json
import os
import re
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from orch_check.sandbox import COVERED, LAYERS, READY, ROOT, SHARED

#: Paths that hold no results: hidden and temporary files, locks and caches.
SCRATCH = re.compile(
    r"(^|/)(\.[^.]|tmp\w{8}\b|pymp-|torchelastic_|torchinductor|(__py)?cache(__)?\b)|\.(lock|tmp)$|^/dev/"
)
RANDOM_STATE = re.compile(r"rng_state|random_state")  # orch seeds each step, so these files need only exist
STORAGE = re.compile(r"/data/\d+$|\.npy$")  # in an archive of torch.save or numpy.savez
ARRAYS = (".safetensors", ".npy")
TABLES = (".csv", ".tsv", ".jsonl")
TEXTS = (".md", ".txt")
CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Content:
    """The part of a file that can be compared. The rest may hold times, paths and process ids."""

    tensors: frozenset[int] = frozenset()  # checksums
    rows: int = 0  # of a table
    entries: int = 0  # lines of a text, or items of the lists in a JSON document


Files = dict[str, Content]  # by path, which is relative if it is below the working directory


def read(folder: Path) -> Files:
    """Return the files that the ended run in `folder` has written. Those of layers in memory are gone by then."""
    found = {}
    since_ns = (folder / SHARED / READY).stat().st_ctime_ns
    for meant, stored in _stored_files(folder):
        name = str(meant.relative_to(Path.cwd()) if meant.is_relative_to(Path.cwd()) else meant)
        if not (SCRATCH.search(name) or meant.is_relative_to(folder)) and stored.stat().st_ctime_ns > since_ns:
            found[name] = _content(stored)
    return found


def _stored_files(folder: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each regular file of the sandbox: its path for the script, and its real one."""
    layers = {folder / ROOT: Path("/")}
    layers |= {folder / LAYERS / link.name: link.readlink() for link in folder.glob(f"{COVERED}/*")}
    for layer, covered in layers.items():
        for parent, _, names in os.walk(layer):
            for path in (Path(parent, name) for name in names):
                if not path.is_symlink() and path.is_file():
                    yield covered / path.relative_to(layer), path


def _count_items(value: object) -> int:
    """Return the number of items in the outermost lists of a JSON value."""
    if isinstance(value, dict):
        return sum(map(_count_items, value.values()))
    return len(value) if isinstance(value, list) else 0


def _content(path: Path) -> Content:
    if RANDOM_STATE.search(path.name):
        return Content()
    try:
        with path.open("rb") as file:
            if path.suffix in TABLES:
                return Content(rows=sum(1 for _ in file))
            if path.suffix in TEXTS:
                return Content(entries=sum(1 for _ in file))
            if path.suffix == ".json":
                return Content(entries=_count_items(json.load(file)))
            if path.suffix not in ARRAYS:
                with zipfile.ZipFile(file) as archive:
                    return Content(frozenset(one.CRC for one in archive.infolist() if STORAGE.search(one.filename)))
            if path.suffix == ".safetensors":  # the order of its metadata varies
                file.seek(8 + int.from_bytes(file.read(4), "little"))
            checksum = 0
            while chunk := file.read(CHUNK_BYTES):
                checksum = zlib.crc32(chunk, checksum)
            return Content(frozenset([checksum]))
    except OSError, ValueError, NotImplementedError, zipfile.BadZipFile:
        return Content()
