"""Which run of which job goes on, and from which of its checkpoints: ``--resume`` and ``--resume-from``.

They are found by the job's folder, or where that is lost, such as in a new cluster, by the location that
``--checkpoint`` names: a manifest has everything that a job needs to go on.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from orch_core import plugins
from orch_core.agent import folder
from orch_core.agent.previous_runs import PREVIOUS
from orch_core.checkpoints import manifests, runs
from orch_core.checkpoints.runs import Run, Runs
from orch_core.cli.resume.checkpoint_choice import find_one, is_unique
from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec

MOST = 100  # checkpoints that a job gets to know, to try one after the other
JOBS_COMPARED = 10
BEGINS = "--auto-resume begins a job that has none"


@dataclass(frozen=True, slots=True)
class Resumed:
    """`checkpoint`: where they are, as in :class:`JobSpec`. `names`: those to try, the best one last. `further`:
    another run that has come further, but has not finished."""

    job: str
    seed: int
    checkpoint: str
    names: tuple[str, ...]
    step: int
    has_finished: bool = False
    spoilt: str = ""  # a weight that is not finite in newer ones
    further: Run | None = None
    per_worker_batches: int = 0


@dataclass(frozen=True, slots=True)
class Left:
    """What the runs of a job have left in one location. `checkpoint`: that location, as in :class:`JobSpec`."""

    job: str
    checkpoint: str
    runs: Runs
    store: CheckpointStore

    def resumed(self, which: str | None = None) -> Resumed | None:
        """`which`: a run, or a checkpoint as :mod:`orch_core.cli.resume.checkpoint_choice` has it; None: the one that goes on."""
        run = self.runs.next if which is None else self.runs.named(which)
        if run is None and which is not None and (name := find_one(self.store, self.runs, which)) is not None:
            run = self.runs.named(name)
        if run is None:
            return None
        names, seed = run.names[-MOST:], int(run.manifest["seed"])
        further = self.runs.further_than(run) if which is None else None
        step = manifests.step_of(names[-1]) or run.step
        has_finished = run.has_finished and names[-1] == run.latest
        batches = int(run.manifest.get("per_worker_batches", 0))
        return Resumed(self.job, seed, self.checkpoint, names, step, has_finished, run.spoilt, further, batches)


def find(root: Path, job: str | None, script: str, which: str | None = None) -> Resumed:
    """`job`: its name, or None for the newest one of this script that has a checkpoint. `which`: see :class:`Left`.

    Raises ConfigurationError.
    """
    if job is not None:
        try:
            path = folder.find(root, job, living=False)
        except ConfigurationError as error:
            raise ConfigurationError(f"{error}; {BEGINS}") from error
        if folder.is_living(path):
            raise ConfigurationError(f"job {job} is running: there is nothing to resume")
        left = [*of_folder(path)]
        if resumed := first(iter(left), which):
            return resumed
        raise ConfigurationError(_stuck(left, which) or f"job {job} has no {_called(which)} in {path}; {BEGINS}")
    paths = (path for path in folder.newest_first(root) if is_unique(which) or is_of(path, script))
    found = chain.from_iterable(of_folder(path) for path in paths if not folder.is_living(path))
    if resumed := best(found) if which is None else first(found, which):
        return resumed
    whose = "no job" if is_unique(which) else f"no job of {script}"
    raise ConfigurationError(f"{whose} in {root} has a {_called(which)}; --job NAME resumes another one, and {BEGINS}")


def find_in(location: str, job: str | None, script: str, which: str | None = None) -> Resumed:
    """The same in a `location`, as :func:`jobs_in` takes it."""
    above, jobs = jobs_in(location)
    if above != location:
        job = job or jobs[0]
    found = (in_location(above, name) for name in (jobs if job is None else {job} & {*jobs}))
    if job is None and not is_unique(which):
        found = (left for left in found if left.runs.next and left.runs.next.manifest["script"] == script)
    if resumed := best(found) if job is None and which is None else first(found, which):
        return resumed
    if job is not None:
        there = [in_location(above, job)] if job in jobs else []
        raise ConfigurationError(_stuck(there, which) or f"{_lacking(location, job, jobs, which)}; {BEGINS}")
    raise ConfigurationError(
        f"no job of {script} has a {_called(which)} in {location}{_known(jobs)}; --job NAME resumes another, and "
        f"{BEGINS}"
    )


def best(found: Iterator[Left]) -> Resumed | None:
    """`found`: of several jobs, the newest first. If nobody has named them, the same command again is another job: they
    are compared as the runs of one."""
    compared: list[Left] = []
    for left in found:
        if (run := left.runs.next) is not None:
            compared.append(left)
            if run.has_finished or len(compared) == JOBS_COMPARED:
                break
    everything = (run for left in compared for run in left.runs.all)
    chosen = Runs(tuple(sorted(everything, key=lambda run: run.id))).next
    return next((left.resumed() for left in compared if chosen in left.runs), None)


def of_folder(path: Path) -> Iterator[Left]:
    """What the job in this folder has left. Raises what a store raises."""
    for spec in locations(path):
        yield _read(path, spec.name, spec.checkpoint)


def locations(path: Path) -> Iterator[JobSpec]:
    """Where its newest run had its checkpoints, where the run before had them, and where they are by default."""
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


def in_location(location: str, job: str) -> Left:
    """`location`: of several jobs."""
    return _read(Path(), job, location)


def _read(path: Path, job: str, location: str) -> Left:
    with readable(location):
        store = store_of(path, JobSpec(JobName(job), checkpoint=location))
        return Left(job, location, runs.read(store), store)


@contextmanager
def readable(location: str) -> Iterator[None]:
    """What a disk refuses is one sentence."""
    try:
        yield
    except OSError as error:
        why = error.strerror or str(error)
        raise ConfigurationError(f"the checkpoints in {error.filename or location} cannot be read: {why}") from error


def store_of(path: Path, spec: JobSpec) -> CheckpointStore:
    """The checkpoints of the job in this folder. Raises ConfigurationError, PluginError."""
    if not spec.checkpoint:
        raise ConfigurationError(f"job {spec.name} has no checkpoints: it ran with --checkpoint off")
    return plugins.installed().make_checkpoint_store(spec.checkpoint_url(str(path.parent)))


def jobs_in(location: str) -> tuple[str, list[str]]:
    """Whose checkpoints are in a location, the newest ones first. `location`: a URL or an absolute path, either for the
    checkpoints of several jobs, which is the first thing returned, or of one job in it."""
    store = plugins.installed().make_checkpoint_store(location)
    with readable(location):
        if jobs := manifests.jobs(store):
            return location, jobs
        is_one_jobs = any(key.count("/") == 1 for key in store.list("") if key.endswith(f"/{manifests.MANIFEST}"))
    above, name = _parted(location)
    return (above, [name]) if is_one_jobs and above else (location, [])


def _parted(location: str) -> tuple[str, str]:
    """What is above the last folder, or "", and that folder's name."""
    root = f"{scheme}://" if (scheme := scheme_of(location)) else ""
    above, slash, name = location.removeprefix(root).rstrip("/").rpartition("/")
    return (f"{root}{above.rstrip('/') or slash}" if slash else "", name)


def store_in(location: str, job: str | None) -> CheckpointStore:
    """The checkpoints of a job, or of the newest one. `location`: as above. Raises ConfigurationError, PluginError."""
    above, jobs = jobs_in(location)
    if not jobs or (job is not None and job not in jobs):
        raise _lacking(location, job, jobs)
    return store_of(Path(), JobSpec(JobName(job or jobs[0]), checkpoint=above))


def is_of(path: Path, script: str, args: Sequence[str] | None = None) -> bool:
    """`args`: None: any."""
    try:
        spec = folder.read_description(path).spec
    except ConfigurationError:
        return False
    return spec.script == script and args in (None, spec.args)


def first(found: Iterator[Left], which: str | None = None) -> Resumed | None:
    return next(filter(None, (left.resumed(which) for left in found)), None)


def _lacking(location: str, job: str | None, jobs: Sequence[str], which: str | None = None) -> ConfigurationError:
    who = "no job has a" if job is None else f"job {job} has no"
    return ConfigurationError(f"{who} {_called(which)} in {location}{_known(jobs)}")


def _stuck(found: Sequence[Left], which: str | None) -> str:
    """Why a job cannot go on although it has checkpoints; "" if that is not so."""
    if which is not None or any(left.runs.next for left in found):
        return ""
    return next(
        (
            f"job {left.job} can only go on from the beginning of an epoch, and has no checkpoint of one: start it"
            f" without --resume"
            for left in found
            if left.runs.all
        ),
        "",
    )


def _called(which: str | None) -> str:
    return "complete checkpoint" if which is None else f"checkpoint {which}"


def _known(jobs: Sequence[str]) -> str:
    return f" (the newest there: {', '.join(jobs[:5])})" if jobs else ""
