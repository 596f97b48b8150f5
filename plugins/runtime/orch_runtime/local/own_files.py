"""The names of the files that orch writes in a job's folder. orch moves, rewrites and deletes nothing else there.

A new kind of file needs an entry here, or it stays in place when the next run starts. Keep the entries that only
earlier releases use, because their folders still exist.
"""

import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

# A regular expression for each name, with the table of a folder's contents, or None for a file.
type Names = Mapping[str, Names | None]


def _files(*patterns: str) -> Names:
    """Build a table of file name patterns from the regular expressions `patterns`.

    The table also matches the temporary files `.NAME.HEX.tmp`, through which such files are written atomically.
    """
    names = "|".join(patterns)
    return {rf"{names}|\.({names})\.[0-9a-f]+\.tmp": None}


_PROCESS = r"[ws]\d+\.\d+(:\d+)?"
PRIVATE: Names = {}  # a folder that is orch's as a whole, because a consensus plugin chooses the names in it
COORDINATORS: Names = {r"coordinator-c\d+": PRIVATE}
NOTES = _files(rf"{_PROCESS}(\.view|\.reason)?")
RUN: Names = {  # what belongs to one run, and is moved aside when the next one starts
    **_files(
        r"(job|host|summary|outcome|submission|cluster-state|revived-\d+)\.json",
        r"(remote-)?events\.jsonl",
        r"(agent|coordinator|dashboard)\.log(\.1)?|messages(\.1)?",
        r"token|stop-request|scaled-workers|collecting\.lock|\.space|\.revived\.\w{8}\.tmp",
        r"sent-folder\.tar\.(gz|part)|(authority|key|certificate)\.pem",
        r"dashboard\.(json|lock|db(-wal|-shm|-journal)?)|runs\.log|alerts-in-use\.yaml(\.new)?",
    ),
    **COORDINATORS,
    "replica": PRIVATE,
    "agents": _files(r".+\.(out|copied|draft)", r"environment\.json", r"positions\.json(\.new)?"),
    "failures": _files(rf"{_PROCESS}\.json"),
    "leaderless": _files(r".+\.(json|new)"),
    "logs": _files(rf"{_PROCESS}\.out", r"(nursery|store)\.out(\.1)?"),
    "main-first": _files(r"[\d.]+-[0-9a-f-]+"),
    "notes": NOTES,
    "saves": _files(r"[0-9a-f]{32}(\.path)?"),
    "stacks": _files(_PROCESS),
    "torchrun": {r".*_\w{8}": {r"attempt_\d+": {r"\d+": _files(r"std(out|err)\.log", r"error\.json")}}},
}
CODE: Names = {
    **_files(r"history\.jsonl", r"[0-9a-f]{64}\.(zip|part|generated|start)"),
    r"[0-9a-f]{64}-\d+": {**_files(r"[0-9a-f]{64}(\.path|\.written|\.live)?", "trained"), "numba": PRIVATE},
}
RUN_CURVES = _files(r"(open-[0-9a-f]{8}|steps-\d{12})-\d{6,}\.jsonl")
CURVES: Names = {r"[0-9a-f]{11}": RUN_CURVES}
OUTPUTS = _files(r"paths-\d+-.+\.jsonl|kept-[0-9a-f]{32}\.(json|data)|retry-.+|block|links|lock|main-variables-[01]")
# Only for `collisions`: the folders of earlier runs may hold the user's files, too.
JOB: Names = {
    **RUN,
    **_files(r"page-rules\.json", r"dashboard\.token"),
    "main-progress": None,
    "outputs": OUTPUTS,
    "code": CODE,
    "curves": CURVES,
    r"previous(\.new|-[1-9]\d{0,2})?": PRIVATE,
}


def entries(folder: Path, names: Names, glob: str = "*") -> list[Path]:
    """List orch's own files and subfolders in `folder`, in sorted order and without symbolic links.

    An entry's name must match both `glob` and one of the regular expressions in `names`.
    """
    return sorted(entry for entry, _ in _named(folder.glob(glob), names) if not entry.is_symlink())


def collisions(folder: Path, names: Names) -> Iterator[Path]:
    """Yield the existing paths below `folder` that have a name which orch uses for its own files.

    `names` has the regular expressions for those names, with a nested table for each subfolder.
    """
    for entry, inside in _matches(folder, names):
        if inside and _is_folder(entry):
            yield from collisions(entry, inside)
        elif not (entry.is_dir() and inside in (CODE, CURVES)):  # a link to another disk, which stays in place
            yield entry


def move(source: Path, target: Path, names: Names, *, staying: str = "") -> None:
    """Move orch's own files from the folder `source` to `target`. It is safe to repeat an interrupted call.

    `names` has the regular expressions that identify those files. `staying` is the name of one file to leave behind.
    Symbolic links with matching names are moved too, because the job's next run would find old files through them.
    """
    target.mkdir(mode=0o700, exist_ok=True)
    for entry, inside in _matches(source, names):
        if inside and _is_folder(entry):
            move(entry, target / entry.name, inside)
            remove_if_empty(entry)
        elif entry.name != staying and (entry.is_symlink() or entry.is_dir() == (inside is not None)):
            os.replace(entry, target / entry.name)


def delete(paths: Iterable[Path], names: Names) -> None:
    """Delete those of `paths` that belong to orch, according to the regular expressions in `names`.

    Symbolic links are not deleted. Nor are files that the user has put into a matching folder, unless `names` marks the
    whole folder as private to orch.
    """
    for entry, inside in _named(paths, names):
        if inside is PRIVATE:
            shutil.rmtree(entry, ignore_errors=True)  # refuses a link
        elif inside and _is_folder(entry):
            with suppress(OSError):
                delete(entry.iterdir(), inside)
                entry.rmdir()
        elif inside is None and entry.is_file() and not entry.is_symlink():
            entry.unlink(missing_ok=True)


def remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _matches(folder: Path, names: Names) -> list[tuple[Path, Names | None]]:
    return _named(sorted(folder.glob("*")), names)


def _named(paths: Iterable[Path], names: Names) -> list[tuple[Path, Names | None]]:
    return [(path, inside) for path in paths for name, inside in names.items() if re.fullmatch(name, path.name)]
