"""The search for the job, run and checkpoints that ``--resume`` and ``--resume-from`` select.

Checkpoints are found through the job folder. If the folder is lost, as in a new cluster, they are found at the location
that ``--checkpoint`` names: a manifest contains everything that a job needs to resume.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.agent import folder
from orch_runtime.agent.previous_runs import PREVIOUS
from orch_runtime.checkpoints import manifests, runs
from orch_runtime.checkpoints.runs import Run, Runs
from orch_runtime.cli.resume.checkpoint_choice import find_one, is_unique

MOST = 100  # maximum number of checkpoints that a resumed job tries in turn
JOBS_COMPARED = 10
BEGINS = "--auto-resume begins a job that has none"


@dataclass(frozen=True, slots=True)
class Resumed:
    """The job to resume and the checkpoints to resume it from.

    `checkpoint` is their location, as in :class:`JobSpec`. `names` lists the checkpoints to try, the preferred one
    last. `further` is another unfinished run that reached a later step, if there is one.
    """

    job: str
    seed: int
    checkpoint: str
    names: tuple[str, ...]
    step: int
    has_finished: bool = False
    spoilt: str = ""  # name of a weight that is not finite in newer checkpoints
    further: Run | None = None
    per_worker_batches: int = 0
    procs_per_worker: int = 1
    shards: int | None = None  # at `step`
    start_options: object = None  # the manifest's entry, not yet validated


@dataclass(frozen=True, slots=True)
class StoredRuns:
    """The runs of one job that have checkpoints in one location. `checkpoint` is that location, as in `JobSpec`."""

    job: str
    checkpoint: str
    runs: Runs
    store: CheckpointStore

    def resumed(self, which: str | None = None) -> Resumed | None:
        """Return what to resume among these runs, or None if nothing matches.

        `which` is a run ID, a checkpoint's name, a step or `best`. None selects the run that a plain ``--resume``
        takes.
        """
        run = self.runs.next if which is None else self.runs.named(which)
        if run is None and which is not None and (name := find_one(self.store, self.runs, which)) is not None:
            run = self.runs.named(name)
        if run is None:
            return None
        names, seed = run.names[-MOST:], int(run.manifest["seed"])
        further = self.runs.further_than(run) if which is None else None
        step = manifests.step_of(names[-1]) or run.step
        has_finished = run.has_finished and names[-1] == run.latest
        batches, processes = int(run.manifest.get("per_worker_batches", 0)), run.manifest.get("procs_per_worker", 1)
        shards = next((count for at, count in reversed(run.manifest["header"].get("cuts", ())) if at <= step), None)
        settings = batches, processes, shards, run.manifest.get("start_options")
        return Resumed(self.job, seed, self.checkpoint, names, step, has_finished, run.spoilt, further, *settings)


def find(root: Path, job: str | None, script: str, which: str | None = None) -> Resumed:
    """Find the checkpoints to resume through the job folders in `root`.

    If `job` is None, the newest jobs of `script` that have a checkpoint are considered. `which` selects a run or a
    checkpoint, as in `StoredRuns.resumed`. Raises ConfigurationError if there is nothing to resume.
    """
    if job is not None:
        try:
            path = folder.find(root, job, living=False)
        except ConfigurationError as error:
            raise ConfigurationError(f"{error}; {BEGINS}") from error
        if folder.is_living(path):
            raise ConfigurationError(f"job {job} is running: there is nothing to resume")
        stored = [*of_folder(path)]
        if resumed := first(iter(stored), which):
            return resumed
        raise ConfigurationError(_stuck(stored, which) or f"job {job} has no {_called(which)} in {path}; {BEGINS}")
    paths = (path for path in folder.newest_first(root) if is_unique(which) or is_of(path, script))
    found = chain.from_iterable(of_folder(path) for path in paths if not folder.is_living(path))
    if resumed := best(found) if which is None else first(found, which):
        return resumed
    whose = "no job" if is_unique(which) else f"no job of {script}"
    raise ConfigurationError(f"{whose} in {root} has a {_called(which)}; --job NAME resumes another one, and {BEGINS}")


def find_in(location: str, job: str | None, script: str, which: str | None = None) -> Resumed:
    """Find the checkpoints to resume directly in a checkpoint location, without using job folders.

    `location` is as for :func:`jobs_in`, and the other arguments and errors are as for :func:`find`.
    """
    above, jobs = jobs_in(location)
    if above != location:
        job = job or jobs[0]
    found = (in_location(above, name) for name in (jobs if job is None else {job} & {*jobs}))
    if job is None and not is_unique(which):
        found = (stored for stored in found if stored.runs.next and stored.runs.next.manifest["script"] == script)
    if resumed := best(found) if job is None and which is None else first(found, which):
        return resumed
    if job is not None:
        there = [in_location(above, job)] if job in jobs else []
        raise ConfigurationError(_stuck(there, which) or f"{_lacking(location, job, jobs, which)}; {BEGINS}")
    raise ConfigurationError(
        f"no job of {script} has a {_called(which)} in {location}{_known(jobs)}; --job NAME resumes another, and "
        f"{BEGINS}"
    )


def best(found: Iterator[StoredRuns]) -> Resumed | None:
    """Choose what to resume among several jobs, given newest first, by comparing them as if they were runs of one job.

    This is needed because repeating a command without ``--job`` creates a new job each time.
    """
    compared: list[StoredRuns] = []
    for stored in found:
        if (run := stored.runs.next) is not None:
            compared.append(stored)
            if run.has_finished or len(compared) == JOBS_COMPARED:
                break
    everything = (run for stored in compared for run in stored.runs.all)
    chosen = Runs(tuple(sorted(everything, key=lambda run: run.id))).next
    return next((stored.resumed() for stored in compared if chosen in stored.runs), None)


def of_folder(path: Path) -> Iterator[StoredRuns]:
    """Yield the stored runs of the job in the folder `path`, for each of its checkpoint locations.

    Errors of the checkpoint store propagate.
    """
    for spec in locations(path):
        yield _read(path, spec.name, spec.checkpoint)


def locations(path: Path) -> Iterator[JobSpec]:
    """Yield a `JobSpec` for each checkpoint location of the job in the folder `path`.

    The order is the latest run's location, the previous run's, and the default one.
    """
    folder.bring_back(path)
    specs = []
    for each in (path, path / PREVIOUS):
        with suppress(ConfigurationError):
            specs.append(folder.read_description(each).spec)
    name = specs[0].name if specs else JobName(path.name)
    found = [spec.checkpoint for spec in specs if spec.checkpoint]
    if (path.parent / name / folder.CHECKPOINTS).exists():
        found.append(folder.CHECKPOINTS)
    for location in dict.fromkeys(found):
        yield JobSpec(name, checkpoint=location)


def in_location(location: str, job: str) -> StoredRuns:
    """Return the stored runs of one job in a location that has a subfolder for each job."""
    return _read(Path(), job, location)


def _read(path: Path, job: str, location: str) -> StoredRuns:
    with readable(location):
        store = store_of(path, JobSpec(JobName(job), checkpoint=location))
        return StoredRuns(job, location, runs.read(store), store)


@contextmanager
def readable(location: str) -> Iterator[None]:
    """Convert an OSError raised while reading checkpoints into a ConfigurationError with a one-sentence message."""
    try:
        yield
    except OSError as error:
        why = error.strerror or str(error)
        raise ConfigurationError(f"the checkpoints in {error.filename or location} cannot be read: {why}") from error


def store_of(path: Path, spec: JobSpec) -> CheckpointStore:
    """Open the checkpoint store that `spec` names for the job in the folder `path`.

    Raises ConfigurationError or PluginError.
    """
    if not spec.checkpoint:
        raise ConfigurationError(f"job {spec.name} has no checkpoints: it ran with --checkpoint off")
    return plugins.installed().make_checkpoint_store(spec.checkpoint_url(str(path.parent)))


def jobs_in(location: str) -> tuple[str, list[str]]:
    """Return the parent location of the jobs' checkpoint folders, and the names of the jobs in it, newest first.

    `location` is a URL or an absolute path. It is either that parent location, or the folder of a single job, in which
    case only that job is listed.
    """
    store = plugins.installed().make_checkpoint_store(location)
    with readable(location):
        if jobs := manifests.jobs(store):
            return location, jobs
        is_one_jobs = any(key.count("/") == 1 for key in store.list("") if key.endswith(f"/{manifests.MANIFEST}"))
    above, name = _parted(location)
    return (above, [name]) if is_one_jobs and above else (location, [])


def _parted(location: str) -> tuple[str, str]:
    """Split a path or URL into its parent ("" if it has none) and its last component."""
    root = f"{scheme}://" if (scheme := scheme_of(location)) else ""
    above, slash, name = location.removeprefix(root).rstrip("/").rpartition("/")
    return (f"{root}{above.rstrip('/') or slash}" if slash else "", name)


def store_in(location: str, job: str | None) -> CheckpointStore:
    """Open the checkpoint store of `job`, or of the newest job, in a location as :func:`jobs_in` accepts it.

    Raises ConfigurationError or PluginError.
    """
    above, jobs = jobs_in(location)
    if not jobs or (job is not None and job not in jobs):
        raise _lacking(location, job, jobs)
    return store_of(Path(), JobSpec(JobName(job or jobs[0]), checkpoint=above))


def is_of(path: Path, script: str, args: Sequence[str] | None = None) -> bool:
    """Return whether the job in the folder `path` ran `script`, and with exactly `args` unless that is None."""
    try:
        spec = folder.read_description(path).spec
    except ConfigurationError:
        return False
    return spec.script == script and args in (None, spec.args)


def first(found: Iterator[StoredRuns], which: str | None = None) -> Resumed | None:
    return next(filter(None, (stored.resumed(which) for stored in found)), None)


def _lacking(location: str, job: str | None, jobs: Sequence[str], which: str | None = None) -> ConfigurationError:
    who = "no job has a" if job is None else f"job {job} has no"
    return ConfigurationError(f"{who} {_called(which)} in {location}{_known(jobs)}")


def _stuck(found: Sequence[StoredRuns], which: str | None) -> str:
    """Explain why a job cannot resume although it has checkpoints, or return "" if that is not the case."""
    if which is not None or any(stored.runs.next for stored in found):
        return ""
    if unusable := [stored for stored in found if stored.runs.damaged and not stored.runs.all]:
        return f"job {unusable[0].job} has no complete checkpoint that can be used: {unusable[0].runs.damaged}"
    return next(
        (
            f"job {stored.job} can only resume from the beginning of an epoch, and has no checkpoint of one: start it"
            f" without --resume"
            for stored in found
            if stored.runs.all
        ),
        "",
    )


def _called(which: str | None) -> str:
    return "complete checkpoint" if which is None else f"checkpoint {which}"


def _known(jobs: Sequence[str]) -> str:
    return f" (the newest there: {', '.join(jobs[:5])})" if jobs else ""
