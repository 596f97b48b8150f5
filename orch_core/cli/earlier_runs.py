"""What earlier runs of a job have left when ``orch run`` starts it, and what becomes of that.

The checkpoints of a run that has not finished stay until somebody continues or deletes them. Of runs that have finished
only the newest one's stay. That holds in the job's folder. Elsewhere nothing is deleted, because other hosts may use
the same location.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from orch_core import plugins
from orch_core.agent import folder
from orch_core.checkpoints import manifests, runs
from orch_core.checkpoints.runs import Run
from orch_core.cli.options.run_options import RunOptions
from orch_core.cli.output.progress import sized
from orch_core.cli.resume import search
from orch_core.cli.resume.search import Left, Resumed
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import OrchError


def told(options: RunOptions) -> list[str]:
    """What to say when the job starts."""
    if options.resumed is not None:
        return _about(options.resumed)
    if options.auto_resume:
        return ["training begins: there is nothing to continue from yet"]
    try:
        waiting = {run.id: (run, left.job) for left in _left(options) for run in left.runs.unfinished}
    except (OrchError, OSError):
        return []  # a store may be slow or broken; the job reports that itself
    if not waiting:
        return []
    best, job = max(waiting.values(), key=lambda row: row[0].step)
    words = [f"an earlier run of job {job} {_came(best)}, not to its end: --resume-from {best.id} continues it"]
    if options.job is not None and len(waiting) > 1:
        size = sized(sum(run.size for run, _ in waiting.values()))
        words.append(
            f"{len(waiting)} such runs keep {size}: orch checkpoint ls lists what is there, and orch checkpoint rm RUN"
            f" deletes what one has left"
        )
    return words


def tidy(path: Path, resumed: Resumed | None) -> None:
    """Delete what finished runs have left in this folder, which the caller holds, but for the newest of them."""
    if (path / folder.CHECKPOINTS).exists():
        with suppress(OrchError, OSError):  # then it stays
            _tidy(plugins.installed().make_checkpoint_store(str(path / folder.CHECKPOINTS)), resumed)


def _tidy(store: CheckpointStore, resumed: Resumed | None) -> None:
    found = runs.read(store)
    replaced = [run for run in found.all if run.has_finished][:-1]
    kept = [run for run in found.all if run not in replaced]
    for name in manifests.found(store):
        is_wanted = any(run.contains(name) for run in kept) or (resumed is not None and name in resumed.names)
        if not is_wanted and any(run.contains(name) for run in replaced):
            manifests.delete(store, name)


def _left(options: RunOptions) -> Iterator[Left]:
    """By this job; or if it has no name by the newest ones of the same command, until one has finished."""
    root = folder.home()
    if options.job is not None:
        if options.asked.shares_place:
            yield search.in_location(options.asked.checkpoint, options.job)
        yield from search.of_folder(root / options.job)
        return
    same = (path for path in folder.newest_first(root) if search.is_of(path, options.asked.script, options.asked.args))
    for path in islice((path for path in same if not folder.is_living(path)), search.JOBS_COMPARED):
        for left in search.of_folder(path):
            if left.runs.meant is not None and left.runs.meant.has_finished:
                return
            yield left


def _about(resumed: Resumed) -> list[str]:
    words = [f"continues from checkpoint {resumed.names[-1]}, step {resumed.step}"]
    if resumed.spoilt:
        words.append(f"{resumed.spoilt} is not finite in the newest checkpoint; --resume-from NAME chooses another one")
    if resumed.has_finished:
        words.append("this job has finished: it trains on only if the script has more epochs now")
    if (run := resumed.further) is not None:
        words.append(f"another run of this job {_came(run)}: --resume-from {run.id} continues that one")
    return words


def _came(run: Run) -> str:
    return f"came to step {run.step} ({time.strftime('%d %b %H:%M', time.localtime(run.manifest['written_at']))})"
