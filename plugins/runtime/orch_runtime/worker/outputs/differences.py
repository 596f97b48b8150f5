"""Findings about the script's output files from the job's record, such as a log that several workers have written."""

import functools
import linecache
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from orch_core.contracts.ids import MAIN
from orch_runtime.local import log_lines
from orch_runtime.local.kept_files import shown
from orch_runtime.local.output_record import OutputRecord, Use, folders_above
from orch_runtime.worker.outputs.open_writers import size_of
from orch_runtime.worker.user_code.script_code import is_own_module

# the most paths and characters that a message lists
NAMED = 8
NAMED_LENGTH = 300
SETUP_MINUTES = 10
NUMBER = re.compile(r"\d+")
RANK = re.compile(r"\b((local_|global_|get_)?rank|(local_)?process_index)\b", re.IGNORECASE)
ARTIFACT = re.compile(r"\buse_(artifact|model)\(")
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


def main_only_files(record: OutputRecord, use: Use) -> list[str]:
    """Return the nonempty files that the script writes only on the main worker, `w0`.

    `use` is a filter: a file must have been recorded with all of these flags, which describe how it was written.
    """
    return [path for path in record.paths(use, MAIN) if _writers(record, path) == [MAIN] and size_of(path)]


def has_other_writers(record: OutputRecord, path: str) -> bool:
    """Return whether the script writes `path` on a worker besides the main one, outside of ``run.once``."""
    return path in record.uses and any(slot != MAIN for slot in _writers(record, path))


def multiplied_logs(record: OutputRecord) -> list[str]:
    """Return the logs to which several workers have appended the same rows, although the script is for one process.

    That includes a script whose test for the main process, `dist.get_rank()`, is true on every worker.
    """

    def is_multiplied(path: str) -> bool:
        use = Use.DIRECT | Use.LOG | (Use.NONE if _mentions(GROUP_TEST) else Use.COMMON)
        if sum(use in of_slot for of_slot in record.uses[path].values()) < 2:
            return False
        rows = log_lines.rows(log_lines.read(path))
        return len(rows) < 0.9 * rows.total()  # the other workers may have been away for most steps

    return [path for path in record.paths(Use.LOG) if is_multiplied(path)]


def per_rank_files(record: OutputRecord) -> set[str]:
    """Return the files that differ only in the rank of the worker that writes them."""
    writers = {path: _writers(record, path) for path in record.paths(Use.DIRECT)}
    return {
        copy
        for path, slots in writers.items()
        if len(slots) == 1 and slots != [MAIN]
        for twin in _with_rank_zero(path, slots[0][1:])
        if writers.get(twin) == [MAIN]
        for copy in (path, twin)
    }


def tells_workers_apart() -> bool:
    """Return whether the script mentions something by which the rows of its workers may differ."""
    return _mentions(IDENTITY)


def mentions_rank() -> bool:
    return _mentions(RANK)


def mentions_artifacts() -> bool:
    return _mentions(ARTIFACT)


@functools.cache
def _mentions(pattern: re.Pattern[str]) -> bool:
    modules = (module for name, module in sys.modules.copy().items() if is_own_module(name))
    files = (getattr(module, "__dict__", {}).get("__file__") for module in modules)
    return any(pattern.search(line) for file in files if isinstance(file, str) for line in linecache.getlines(file))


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
    written = [path for path in record.paths(Use.WRITTEN) if not record.is_library_cache(path)]
    used = {folder for path in written for folder in folders_above(path)} | {*record.paths(Use.DECLARED)}
    new = {path for path in used.intersection(created) if os.path.dirname(path) not in created and os.listdir(path)}
    parents = {*map(os.path.dirname, new)}
    earlier = {
        path for path in (*record.paths(Use.CREATED_IN_SETUP | Use.FOLDER), *dated) if os.path.dirname(path) in parents
    }
    return sorted(new | ((earlier - new) & used or earlier)) if earlier - new else []


def _writers(record: OutputRecord, path: str) -> list[str]:
    return sorted(slot for slot, use in record.uses[path].items() if use & (Use.DIRECT | Use.DIVERTED) == Use.DIRECT)


def _with_rank_zero(path: str, rank: str) -> Iterator[str]:
    """Guess what a per-rank file is called on rank 0. For example, yield `log0.txt` for `log3.txt` and rank 3.

    Each occurrence of the number `rank` in `path` is tried in turn.
    """
    for match in NUMBER.finditer(path):
        if match[0].lstrip("0") == rank:
            yield from (path[: match.start()] + zero + path[match.end() :] for zero in {"0", "0" * len(match[0])})
