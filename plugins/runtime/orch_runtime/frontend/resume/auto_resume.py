"""The implementation of ``--auto-resume``, with which the same command both starts and resumes a job.

The flag is for platforms that repeat a command without knowing whether checkpoints exist. A new job therefore starts
only if it is certain that there is nothing to resume. An unreachable store, an unmounted disk and damaged files can all
look like an empty store. Here they make the command fail, and the next start tries again.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

from tenacity import RetryCallState, Retrying, retry_if_exception_type, stop_after_delay, wait_fixed

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_runtime.agent import folder
from orch_runtime.checkpoints import manifests
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.resume import find_checkpoints, missing_marks
from orch_runtime.frontend.resume.find_checkpoints import Resumed, StoredRuns

BACK_S = 300.0  # how long to wait for a store; after a power cut the network may return later than this host
AGAIN_S = 5.0  # between two attempts


def find(
    root: Path, location: str | None, job: str | None, script: str, args: Sequence[str], *, waits: bool = True
) -> Resumed | None:
    """Return the job and checkpoints that `--auto-resume` continues, or None if a new job should start.

    `location` and `job` are the values of `--checkpoint` and `--job`, or None. Without a job name, the search covers
    the newest jobs that ran `script` with `args`.

    Raises Unreachable if the checkpoint storage does not respond. If `waits` is true, the search is first retried for
    several minutes. Other problems raise ConfigurationError.
    """
    patiently = Retrying(
        retry=retry_if_exception_type(Unreachable),
        wait=wait_fixed(AGAIN_S),
        stop=stop_after_delay(BACK_S if waits else 0),
        before_sleep=_report_retry,
        reraise=True,
    )
    return patiently(_find, root, location, job, script, tuple(args))


def _find(root: Path, location: str | None, job: str | None, script: str, args: tuple[str, ...]) -> Resumed | None:
    paths = [] if job is None else [root / job]
    if job is None and location is None:
        paths = [path for path in folder.newest_first(root) if find_checkpoints.is_of(path, script, args)]
    if living := next(filter(folder.is_living, paths), None):
        raise ConfigurationError(f"job {living.name} is running already: orch status --job {living.name} shows it")
    missing_marks.write(root, location, job, script)
    if location is None:
        find_checkpoints.refuse_if_lost(paths)
    choose = find_checkpoints.first if job is not None else find_checkpoints.best
    if resumed := choose(_candidate_runs(location, job, script, args, paths)):
        return _check_resume_location(resumed, location)
    found = [stored.runs for stored in _candidate_runs(location, job, script, args, paths)]
    if damaged := next((runs.damaged for runs in found if runs.damaged), ""):
        raise ConfigurationError(f"no checkpoint can be used: {damaged}; to begin anew, leave out --auto-resume")
    if not any(runs.all for runs in found):
        same = (path for path in folder.newest_first(root) if find_checkpoints.is_of(path, script, args))
        find_checkpoints.refuse_if_lost(
            paths or (path for path in same if folder.read_description(path).spec.checkpoint == location)
        )
    return None


def _candidate_runs(
    location: str | None, job: str | None, script: str, args: tuple[str, ...], paths: Sequence[Path]
) -> Iterator[StoredRuns]:
    """Yield a listing of the stored checkpoints of each job that `--auto-resume` could continue.

    The path or URL `location` is searched first, if it is given. Then, for each job folder in `paths`, the places where
    that job has saved checkpoints are searched.
    """
    if location is not None:
        above, jobs = find_checkpoints.jobs_in(location)
        if above != location:
            job = job or jobs[0]
        for name in jobs if job is None else [job] if above == location else {job} & {*jobs}:
            stored = find_checkpoints.in_location(above, name)
            if job is not None or _is_of(stored, script, args):
                yield stored
    for path in paths:
        yield from find_checkpoints.of_folder(path)


def _is_of(stored: StoredRuns, script: str, args: tuple[str, ...]) -> bool:
    return any((recipe.script, recipe.args) == (script, manifests.digest(args)) for recipe in stored.recipes)


def _check_resume_location(resumed: Resumed, location: str | None) -> Resumed:
    actual = resumed.checkpoint.rstrip("/")  # ``--checkpoint`` may give it without or with the job's name
    if location is not None and location.rstrip("/") not in (actual, f"{actual}/{resumed.job}"):
        raise ConfigurationError(
            f"job {resumed.job} has reached step {resumed.step}, but its checkpoints are not in {location}: continue it"
            f" without --checkpoint, or choose another --job"
        )
    return resumed


def _report_retry(state: RetryCallState) -> None:
    if state.attempt_number == 1 and state.outcome is not None:
        print_notice(f"{state.outcome.exception()}; waiting for it for {BACK_S / 60:.0f} minutes")
