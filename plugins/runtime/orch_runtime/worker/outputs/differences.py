"""Warnings that the script's output files may not be the same under orch as under plain Python.

For example, several workers may have written to the same file.
"""

import functools
import linecache
import os
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator

from orch_core.contracts.ids import MAIN
from orch_runtime.local.kept_files import shown
from orch_runtime.local.own_code import is_installed_file, is_orch_module
from orch_runtime.worker.outputs.open_writers import size_of
from orch_runtime.worker.outputs.output_record import OutputRecord, Use, folders_above
from orch_runtime.worker.user_code.script_code import is_own_module

# the most paths and characters that a message lists
NAMED = 8
NAMED_LENGTH = 300
FEW = 2
SETUP_MINUTES = 10
OF_TOOLS = re.compile(r"/(\.cache|\.config|\.triton|\.nv|torchinductor_[^/]*)/")
NUMBER = re.compile(r"\d+")
IDENTITY = re.compile(r"""["']RANK["']|ORCH_WORKER|getpid|gethostname""")  # not LOCAL_RANK, which is 0 everywhere
GROUP_TEST = re.compile(r"\bdist(ributed)?\.get_rank\(")


def listed(paths: Iterable[str]) -> str:
    """Format `paths` for a message. If there are too many, list their common folders instead."""
    names = sorted({*map(shown, paths)})
    while len(names) > NAMED or (len(names) > 2 and sum(map(len, names)) > NAMED_LENGTH):
        if not (depth := max(name.strip("/").count("/") for name in names)):
            break
        names = sorted({os.path.dirname(name) if name.strip("/").count("/") == depth else name for name in names})
    return ", ".join(names[:NAMED]) + (f" and {len(names) - NAMED} more" if len(names) > NAMED else "")


def at_risk(record: OutputRecord, paths: Collection[str]) -> str:
    """List for a message what may be missing or cut off because the only writer of `paths` has been away.

    A file that was written once and closed is complete, so only a later version of it can be missing. Several such
    files whose names differ only in numbers are a series, and are not named. A numbered name such as `out/epoch3.pt`
    suggests that more files will follow, so the text then ends with "later files in out/".
    """
    uses = {path: record.use_of(path) for path in paths}
    complete = [path for path, use in uses.items() if use & (Use.CLOSED | Use.REOPENED | Use.LOG) == Use.CLOSED]
    series = Counter(NUMBER.sub("0", path) for path in complete)
    single = [path for path in complete if series[NUMBER.sub("0", path)] == 1]
    numbered = (re.fullmatch(r"(.*/)?[^/]*\d[^/]*(/\D*)?", shown(path)) for path in paths)
    folders = sorted({match[1] or "./" for match in numbered if match})[:NAMED]
    parts = [
        listed(uses.keys() - complete),
        f"later versions of {listed(single)}" if single else "",
        f"later files in {', '.join(folders)}" if folders else "",
    ]
    return " and ".join(filter(None, parts))


def is_library_cache(record: OutputRecord, path: str) -> bool:
    """Return whether `path` is part of a library's cache or settings.

    Such files do not count as the script's output. So orch does not warn about them, or hide them from new workers.
    """
    return OF_TOOLS.search(f"{path.removeprefix(record.root)}/") is not None


def main_only_files(record: OutputRecord, use: Use) -> list[str]:
    """Return the nonempty files that the script writes only on the main worker, `w0`.

    `use` is a filter: a file must have been recorded with all of these flags, which describe how it was written.
    """
    return [path for path in record.paths(use, MAIN) if _writers(record, path) == [MAIN] and size_of(path)]


def has_other_writers(record: OutputRecord, path: str) -> bool:
    """Return whether the script writes `path` on a worker besides the main one, outside of ``run.once``."""
    return path in record.uses and any(slot != MAIN for slot in _writers(record, path))


def of_several_writers(record: OutputRecord) -> Iterator[str]:
    """Yield warnings about output that may be duplicated because the script writes it on several workers.

    Most of the warnings are only for scripts that train through a framework. A script that calls orch directly is
    designed to run on every worker. It gets one for a log that all workers keep open, or if it uses `dist.get_rank()`,
    which cannot tell orch's workers apart.
    """
    writers = {path: _writers(record, path) for path in record.paths(Use.DIRECT)}
    shared = [path for path, slots in writers.items() if len(slots) > 1]
    of_others = [path for path, slots in writers.items() if slots != [MAIN] and record.is_adapted]
    if (shared or of_others) and (test := _group_test()):
        yield (
            f"workers besides the main one write {_by_folder(record, shared or of_others)}. "
            f"There is no process group, so a test like that in {test} is true "
            f"on every worker: ask the framework or `run.is_main`, or use `orch torchrun`"
        )
    elif logs := [path for path in shared if _may_be_doubled(record, path)]:
        yield f"several workers write {listed(logs)}, so lines may be there twice: write only on the main process"
    copies = {
        copy
        for path, slots in writers.items()
        if len(slots) == 1 and slots != [MAIN]
        for twin in _with_rank_zero(path, slots[0][1:])
        if writers.get(twin) == [MAIN]
        for copy in (path, twin)
    }
    if copies and record.is_adapted:
        yield (
            f"{listed(copies)} are written per rank, but every worker sees all samples, so together they may have each "
            f"sample several times: use only those of rank 0, or use `orch torchrun`"
        )


@functools.cache
def tells_workers_apart() -> bool:
    """Return whether the script mentions something by which the rows of its workers may differ."""
    modules = (module for name, module in sys.modules.copy().items() if is_own_module(name))
    files = (getattr(module, "__dict__", {}).get("__file__") for module in modules)
    return any(IDENTITY.search(line) for file in files if isinstance(file, str) for line in linecache.getlines(file))


def _may_be_doubled(record: OutputRecord, path: str) -> bool:
    """Return whether a file that several workers write is a log that `doubled_rows.py` does not protect."""
    use = record.use_of(path)
    return Use.LOG in use and (record.is_adapted or (Use.HELD in use and not tells_workers_apart()))


def split_output_folders(
    record: OutputRecord, created: set[str], earlier_paths: Collection[str], began_at: float
) -> list[str]:
    """Detect that the script has chosen a new output folder after the main worker, `w0`, was replaced.

    Returns one sorted list with the new folders and the older output folders beside them. The list is empty if the
    folder has not changed.

    Two kinds of folders count as new. The first are those in `created`, the set of paths that this process created
    before training. The second have a timestamp in their name that is shortly after `began_at`, the Unix time at which
    this process started the script.
    """
    minutes = (time.localtime(began_at + 60 * later) for later in range(SETUP_MINUTES))
    clock = re.compile("|".join(rf"{minute.tm_hour:02}[-_:.h]?{minute.tm_min:02}" for minute in minutes))
    made = [path for path in record.paths(Use.CREATED, MAIN) if os.path.isdir(path)]
    dated = {path for path in made if re.search(r"20\d\d[-_]?[01]\d[-_]?[0-3]\d", shown(path))}
    created = created | {path for path in dated.difference(earlier_paths) if clock.search(os.path.basename(path))}
    written = [path for path in record.paths(Use.WRITTEN) if not is_library_cache(record, path)]
    used = {folder for path in written for folder in folders_above(path)} | {*record.paths(Use.DECLARED)}
    new = {path for path in used.intersection(created) if os.path.dirname(path) not in created and os.listdir(path)}
    parents = {*map(os.path.dirname, new)}
    earlier = {
        path for path in (*record.paths(Use.CREATED_IN_SETUP | Use.FOLDER), *dated) if os.path.dirname(path) in parents
    }
    return sorted(new | ((earlier - new) & used or earlier)) if earlier - new else []


def _by_folder(record: OutputRecord, paths: Collection[str]) -> str:
    """Format `paths` for a warning, naming a folder instead of its files if it contains more than `FEW` of them.

    Files are grouped by the outermost folder that the job has created. The text thus stays the same when the script
    adds more files, so the user sees the warning only once.
    """
    groups: dict[str, list[str]] = defaultdict(list)
    for path in paths:
        made = [
            parent for parent in folders_above(path) if record.use_of(parent) & (Use.CREATED | Use.CREATED_IN_SETUP)
        ]
        groups[f"{made[-1]}/" if made else path].append(path)
    return listed(name for folder, group in groups.items() for name in ([folder] if len(group) > FEW else group))


def _writers(record: OutputRecord, path: str) -> list[str]:
    return sorted(slot for slot, use in record.uses[path].items() if Use.DIRECT in use)


def _with_rank_zero(path: str, rank: str) -> Iterator[str]:
    """Guess what a per-rank file is called on rank 0. For example, yield `log0.txt` for `log3.txt` and rank 3.

    Each occurrence of the number `rank` in `path` is tried in turn.
    """
    for match in NUMBER.finditer(path):
        if match[0].lstrip("0") == rank:
            yield from (path[: match.start()] + zero + path[match.end() :] for zero in {"0", "0" * len(match[0])})


def _group_test() -> str:
    """Find a line of the user's code that calls `torch.distributed.get_rank()`.

    Returns the file name, line number and source text as one string for a message, or "" if there is no such line.
    """
    main = vars(sys.modules["__main__"])
    functions = (getattr(value, "__module__", None) for name, value in main.items() if name == "main")
    packages = {name.partition(".")[0] for name in (main.get("__package__"), *functions) if name}
    matches = []
    for name, module in sorted(sys.modules.copy().items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or is_orch_module(name):
            continue
        if name.partition(".")[0] in packages or not is_installed_file(file):
            for number, line in enumerate(linecache.getlines(file), 1):
                if GROUP_TEST.search(line):
                    matches.append(f"{os.path.basename(file)}:{number} (`{line.strip()}`)")
    return max(matches, key=lambda text: "== 0" in text, default="")
