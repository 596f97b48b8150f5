"""Reporting and cleanup of the checkpoints that earlier runs have left, when ``orch run`` starts a job.

A new run never deletes another one's checkpoints: they are kept until the user resumes or deletes them.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.errors import OrchError
from orch_runtime.agent import folder
from orch_runtime.checkpoints import doubts, manifests, runs, tensor_pool
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.output.read_progress import sized
from orch_runtime.frontend.resume import find_checkpoints
from orch_runtime.frontend.resume.find_checkpoints import Resumed, StoredRuns
from orch_runtime.protocol.checkpoint.ancestry import Run
from orch_runtime.protocol.checkpoint.records import Trust


def startup_messages(options: RunOptions) -> list[str]:
    """Return startup messages about the checkpoint being resumed, or about unfinished runs that could be resumed."""
    if options.resumed is not None:
        return _about(options.resumed)
    try:
        found = [*_stored_runs(options)]
    except OrchError, OSError:
        found = []  # a store may be slow or broken; the job reports that itself
    if options.auto_resume:
        reasons = filter(None, (stored.runs.passed_over(stored.runs.meant) for stored in found))
        return ["training begins: there is nothing to continue from yet", *islice(reasons, 1)]
    return [*_about_unfinished(found, is_named=options.job is not None), *_about_finished(found)]


def _about_finished(found: Sequence[StoredRuns]) -> list[str]:
    """Return a note on the disk space used by checkpoints if several finished runs share the job's name."""
    finished = [run for stored in found for run in stored.runs.all if run.own and run.has_finished]
    if len(finished) < 2:
        return []
    return [
        f"{len(finished)} finished runs of this job keep {sized(sum(map(_size, finished)))} of checkpoints: orch "
        "checkpoint ls lists them, and orch checkpoint rm RUN deletes those of one run"
    ]


def _about_unfinished(found: Sequence[StoredRuns], *, is_named: bool) -> list[str]:
    waiting = {run.id: (run, stored.job) for stored in found for run in stored.runs.unfinished}
    if not waiting:
        return []
    best, job = max(waiting.values(), key=lambda row: row[0].step)
    messages = [
        f"an earlier run of job {job} {_describe_reached_step(best)}, not to its end: "
        f"--resume-from {best.id} continues it"
    ]
    waiting |= {run.id: (run, stored.job) for stored in found for run in stored.runs.discarded}
    if is_named and len(waiting) > 1:
        size = sized(sum(_size(run) for run, _ in waiting.values()))
        messages.append(
            f"{len(waiting)} such runs keep {size}: orch checkpoint ls lists what is there, and orch checkpoint rm RUN"
            f" deletes what one has left"
        )
    return messages


def tidy(path: Path, resumed: Resumed | None) -> None:
    """Delete the incomplete checkpoints that earlier runs have left in the job folder `path`.

    The caller must have locked the folder, so that none of these checkpoints is still being written. `resumed`
    describes the checkpoint from which the new run starts, if any. If the user chose it by name, nothing is deleted.
    """
    if (path / folder.CHECKPOINTS).exists() and not (resumed and resumed.is_named):
        with suppress(OrchError, OSError):  # cleanup is best effort
            store = plugins.installed().make_checkpoint_store(str(path / folder.CHECKPOINTS))
            recorded = {start.run for start in runs.read(store).starts}
            for name in manifests.halves(store.list("")):
                if manifests.run_of(name) in recorded:
                    manifests.delete(store, name)
            tensor_pool.Sweeper(store).sweep()


def _size(run: Run) -> int:
    return sum(entry.summary.size for entry in run.own) + manifests.pooled_bytes(run.manifest)


def _stored_runs(options: RunOptions) -> Iterator[StoredRuns]:
    """Yield the checkpoint listings of earlier runs of the job that is about to start.

    If the user has named the job, earlier runs are found by that name. Otherwise, recent jobs with the same script and
    arguments count as its earlier runs. They are searched newest first, and the search ends before the first one that
    finished training.
    """
    root = folder.home()
    if options.job is not None:
        if options.asked.shares_place:
            yield find_checkpoints.in_location(options.asked.checkpoint, options.job)
        yield from find_checkpoints.of_folder(root / options.job)
        return
    same = (
        path
        for path in folder.newest_first(root)
        if find_checkpoints.is_of(path, options.asked.script, options.asked.args)
    )
    for path in islice((path for path in same if not folder.is_living(path)), find_checkpoints.JOBS_COMPARED):
        for stored in find_checkpoints.of_folder(path):
            if stored.runs.meant is not None and stored.runs.meant.has_finished:
                return
            yield stored


def _about(resumed: Resumed) -> list[str]:
    messages = [f"continues from checkpoint {resumed.names[-1]}, step {resumed.step}"]
    if resumed.trust is Trust.IN_DOUBT:
        messages.append(f"that checkpoint is in doubt: {doubts.WHY}")
    if resumed.spoilt:
        messages.append(
            f"{resumed.spoilt} is not finite in the newest checkpoint; --resume-from NAME chooses another one"
        )
    elif resumed.passed_over:
        messages.append(resumed.passed_over)
    if resumed.has_finished:
        messages.append("this job has finished: it trains on only if the script has more epochs now")
    if (run := resumed.further) is not None:
        messages.append(
            f"another run of this job {_describe_reached_step(run)}: --resume-from {run.id} continues that one"
        )
    return messages


def _describe_reached_step(run: Run) -> str:
    return f"came to step {run.step} ({time.strftime('%d %b %H:%M', time.localtime(run.manifest['written_at']))})"
