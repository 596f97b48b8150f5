"""The search for the checkpoints that ``--resume`` and ``--resume-from`` select.

Normally the job's folder records where its checkpoints are. If that folder is lost, as after a move to a new cluster,
the user gives their location with ``--checkpoint``. That is enough, because a checkpoint's metadata file (its
"manifest") has all the information needed to resume.
"""

import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import UNHEARD, JobFile, JobSpec
from orch_core.filesystem import exists
from orch_runtime.agent import folder
from orch_runtime.agent.previous_runs import EVENTS, PREVIOUS, run_folders
from orch_runtime.checkpoints import local_copies, manifests, runs
from orch_runtime.checkpoints.combined_store import CombinedStore
from orch_runtime.frontend.resume.checkpoint_choice import is_unique
from orch_runtime.local import code_versions
from orch_runtime.protocol.checkpoint.ancestry import Run, Runs
from orch_runtime.protocol.checkpoint.records import Recipe, Start, Trust

MOST = 100  # maximum number of checkpoints that a resumed job tries in turn
JOBS_COMPARED = 10
OTHER_WAYS = "--resume-from NAME takes one that `orch checkpoint ls` lists, and a start without resuming begins anew"
NAME = re.compile(r"[0-9a-f]{11}-step-\d+-\d+")
ONLY_COPIES = "only the copies in the job's folder are used"
BEGINS = "--auto-resume begins a job that has none"


@dataclass(frozen=True, slots=True)
class Resumed:
    """The job to resume and the checkpoints to resume it from.

    `checkpoint` is the path or URL where the checkpoints are stored. `names` lists them, and they are tried from last
    to first. If a different, unfinished run has reached a higher step than the chosen checkpoint, `further` is that
    run.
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
    origins: tuple[str, ...] = ()  # of a run that starts from the preferred checkpoint
    is_named: bool = False  # the user has named the checkpoint or its run
    goes_back: bool = False  # likewise, unless that run has only been interrupted
    returns: tuple[Start, ...] = ()  # the earlier runs that have gone back to that checkpoint
    args: str = ""  # the digest of the script's arguments in that checkpoint
    trust: Trust = Trust.NOT_COMPARED
    too_few_shards: int = 0  # see `JobSpec`
    passed_over: str = ""  # a message that explains why a newer checkpoint is not used
    threads: int = 1


@dataclass(frozen=True, slots=True)
class StoredRuns:
    """A listing of one job's checkpoints at the path or URL `checkpoint`, grouped by the run that wrote them."""

    job: str
    checkpoint: str
    runs: Runs
    store: CheckpointStore

    @property
    def recipes(self) -> list[Recipe]:
        """The commands with which this job has run, each as a script name and a hash of the script's arguments.

        They are used to tell whether a new command refers to this job. They are taken from the job's current run. If no
        such run is known, they are taken from the last checkpoint.
        """
        if (run := self.runs.meant or self.runs.head) is not None:
            return self.runs.recipes(run)
        return [entry.start.recipe for entry in self.runs.entries.values() if entry.start is not None][-1:]

    @property
    def is_broken(self) -> bool:
        """Whether the job cannot resume because all checkpoints of its current run have become unusable."""
        return self.runs.head is not None and self.runs.meant is None

    def resumed(self, which: str | None = None) -> Resumed | None:
        """Select the checkpoints from which to resume this job, or return None if nothing matches.

        `which` is the user's choice: a run ID, a checkpoint's name, a step number, or "best" for the checkpoint with
        the best metric. Pass None for the default choice of ``--resume``.
        """
        run = self.runs.next if which is None else self.runs.named(which)
        if run is None:
            return None
        entry = self.runs.entries[run.names[-1]]
        manifest = entry.manifest
        reshardings = entry.manifest["header"].get("cuts", ())
        returns = [start for start in self.runs.starts if start.goes_back and start.origins[-1:] == (entry.name,)]
        goes_back = which is not None and which not in [unfinished.id for unfinished in self.runs.unfinished]
        has_returned = returns and not (goes_back or run.own)
        return Resumed(
            self.job,
            int(manifest["seed"]),
            self.checkpoint,
            run.names[-MOST:],
            run.step,
            has_finished=entry.is_end,
            spoilt=run.line[-1].spoilt,
            further=self.runs.further_than(run) if which is None else None,
            per_worker_batches=int(manifest.get("per_worker_batches", 0)),
            procs_per_worker=manifest.get("procs_per_worker", 1),
            shards=next((count for at, count in reversed(reshardings) if at <= run.step), None),
            start_options=returns[-1].start_options if has_returned else manifest.get("start_options"),
            origins=(*manifests.origins(manifest), entry.name),
            is_named=which is not None,
            goes_back=goes_back,
            returns=tuple(returns),
            args=manifest.get("args", ""),
            trust=entry.trust,
            too_few_shards=manifest.get("too_few_shards", 0),
            passed_over=self.runs.passed_over(run) if which in (None, run.id) else "",
            threads=manifest.get("threads", 1),
        )


def find(root: Path, job: str | None, script: str, which: str | None = None) -> Resumed:
    """Find the checkpoints to resume from, by looking through the job folders in the directory `root`.

    `job` is the job's name. If it is None, the search covers the newest jobs that ran `script` and saved a checkpoint.
    `which` optionally selects a run ID, a checkpoint's name, a step number or "best" (by metric). Raises
    ConfigurationError if there is nothing to resume.
    """
    if job is not None:
        try:
            path = folder.find(root, job, living=False)
        except ConfigurationError as error:
            raise ConfigurationError(f"{error}; {BEGINS}") from error
        if folder.is_living(path):
            raise ConfigurationError(f"job {job} is running: there is nothing to resume")
        refuse_if_lost([path] if which is None else [])
        stored = [*of_folder(path)]
        if resumed := first(iter(stored), which):
            return resumed
        raise ConfigurationError(_stuck(stored, which) or f"job {job} has no {_called(which)} in {path}; {BEGINS}")
    ended = (path for path in folder.newest_first(root) if not folder.is_living(path) and not is_copy(path))
    paths = [path for path in ended if is_unique(which) or is_of(path, script)]
    if which is None:
        refuse_if_lost(paths)
    found = chain.from_iterable(of_folder(path) for path in paths)
    if resumed := best(found) if which is None else first(found, which):
        return resumed
    whose = "no job" if is_unique(which) else f"no job of {script}"
    raise ConfigurationError(f"{whose} in {root} has a {_called(which)}; --job NAME resumes another one, and {BEGINS}")


def find_in(location: str, job: str | None, script: str, which: str | None = None) -> Resumed:
    """Find the checkpoints to resume from directly under the path or URL `location`, without local job folders.

    `location` either has a subfolder for each job, or is one such subfolder. `job` is the job's name, or None to search
    the jobs that ran `script`. `which` optionally selects a run ID, a checkpoint's name, a step number or "best" (by
    metric). Raises ConfigurationError if there is nothing to resume.
    """
    above, jobs = jobs_in(location)
    if above != location:
        job = job or jobs[0]
    found = (in_location(above, name) for name in (jobs if job is None else {job} & {*jobs}))
    if job is None and not is_unique(which):
        found = (stored for stored in found if any(recipe.script == script for recipe in stored.recipes))
    if resumed := best(found) if job is None and which is None else first(found, which):
        return resumed
    if job is not None:
        of_job = [in_location(above, job)] if job in jobs else []
        raise ConfigurationError(_stuck(of_job, which) or f"{_lacking(location, job, jobs, which)}; {BEGINS}")
    raise ConfigurationError(
        f"no job of {script} has a {_called(which)} in {location}{_known(jobs)}; --job NAME resumes another, and "
        f"{BEGINS}"
    )


def best(found: Iterator[StoredRuns]) -> Resumed | None:
    """Choose which of the jobs in `found` to resume, and return its checkpoints, or None if no job can be resumed.

    `found` must yield the newest job first. Repeating a command without ``--job`` creates a new job each time, although
    it is the same training. So the jobs' checkpoints are pooled, and the choice is made as if one job had written them
    all.
    """
    compared: list[StoredRuns] = []
    for stored in found:
        if (run := stored.runs.next) is not None or stored.is_broken:
            compared.append(stored)
            if (run is not None and run.has_finished) or len(compared) == JOBS_COMPARED:
                break
    entries = (entry for stored in compared for entry in stored.runs.entries.values())
    together = Runs(entries, (start for stored in compared for start in stored.runs.starts))
    if (chosen := together.next) is None:
        return first(stored for stored in compared if stored.is_broken)
    resumed = first(stored for stored in compared if any(run.id == chosen.id for run in stored.runs.all))
    return resumed and replace(resumed, further=together.further_than(chosen))


def refuse_if_lost(paths: Iterable[Path]) -> None:
    """Raise ConfigurationError if a job's checkpoints have vanished, for example because a disk is not mounted.

    `paths` lists job folders, newest first. Only one job is checked: the first whose event logs show that it has saved
    a checkpoint.
    """
    path, run = next(
        ((path, run) for path in paths for run in reversed(run_folders(path)) if _last_saved(run)), (None, None)
    )
    if path is None or run is None:
        return
    places = {stored.checkpoint: stored.runs.entries for stored in of_folder(path)}
    with suppress(ConfigurationError):
        if location := folder.read_description(run).spec.checkpoint:
            places = {location: places.get(location) or _read(path, folder.job_of(path), location).runs.entries}
    if not any(places.values()):
        raise ConfigurationError(
            f"job {path.name} has written checkpoints, and now there are none: mount their disk if it is not mounted,"
            f" name their new place with --checkpoint, or remove {path} to give up this job"
        )


def _last_saved(run: Path) -> str:
    """Return the name of the last checkpoint in the event log of a run's folder, or "" if the log shows none."""
    found = ""
    with suppress(OSError), (run / EVENTS).open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if '"kind": "checkpoint"' in line:
                found = name[0] if (name := NAME.search(line)) else UNHEARD
    return found


def of_folder(path: Path) -> Iterator[StoredRuns]:
    """Read each checkpoint location of the job in the folder `path`, and yield the runs that are stored there.

    Errors of the checkpoint store propagate.
    """
    for spec in locations(path):
        yield _read(path, spec.name, spec.checkpoint)


def locations(path: Path) -> Iterator[JobSpec]:
    """Yield each place where the job in the folder `path` may have checkpoints.

    Each result is a `JobSpec` with only the job's name and the checkpoint location set. The location of the latest run
    comes first, then the location of the run before it, and then the default location inside the job's folder.
    """
    folder.bring_back(path)
    specs = []
    for run_folder in (path, path / PREVIOUS):
        with suppress(ConfigurationError):
            specs.append(folder.read_description(run_folder).spec)
    name = folder.job_of(path)  # the description of a copied folder names the original
    found = [spec.checkpoint for spec in specs if spec.checkpoint]
    if exists(path.parent / name / folder.CHECKPOINTS):
        found.append(folder.CHECKPOINTS)
    for location in dict.fromkeys(found):
        yield JobSpec(name, checkpoint=location)


def in_location(location: str, job: str) -> StoredRuns:
    """Return the runs of `job` that have checkpoints in `location`, a folder or bucket with a subfolder per job."""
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


def store_of(path: Path, spec: JobSpec, complain: Callable[[str], None] | None = None) -> CheckpointStore:
    """Open the checkpoint storage of the job with the folder `path` and the settings `spec`.

    The returned store also offers checkpoints that were saved on this host because their upload failed. These local
    copies serve as a fallback when the main storage fails. If the callback `complain` is given, it receives the error
    message and the fallback is always used. Otherwise the fallback is used only if it has the job's newest checkpoint.

    Raises ConfigurationError or PluginError.
    """
    if not spec.checkpoint:
        raise ConfigurationError(
            f"job {spec.name} has no checkpoints: it ran with --checkpoint off, or without a checkpoint plugin"
        )
    spec = replace(spec, name=folder.job_of(path) or spec.name)
    home = path.parent if path.name else folder.home()
    url = spec.checkpoint_url(str(home))
    copies = local_copies.existing(spec, home)
    try:
        store = plugins.installed().make_checkpoint_store(url)
    except ConfigurationError as error:  # for example, the credentials are missing
        if copies is None or complain is None:
            raise
        complain(f"{error}; {ONLY_COPIES}")
        return copies

    def on_error(_: CheckpointStore, error: Exception, keys: Sequence[str]) -> None:
        if complain is not None:
            complain(f"{error}; {ONLY_COPIES}")
        elif not _is_newest(home / spec.name, manifests.whole(keys)):
            raise error

    return store if copies is None else CombinedStore([copies, store], store, on_error)


def _is_newest(path: Path, names: Sequence[str]) -> bool:
    """Return whether the checkpoints `names` are up to date, meaning that the job's event logs show no newer one."""
    newest = max(map(manifests.age_of, names), default=None)
    return newest is not None and all(manifests.age_of(_last_saved(run)) <= newest for run in run_folders(path))


def jobs_in(location: str) -> tuple[str, list[str]]:
    """List the jobs that have checkpoints under a URL or an absolute path.

    `location` either has a subfolder for each job, or is such a subfolder itself. In the second case only that job is
    listed. Returns the location that contains the subfolders, and the jobs' names, newest first.
    """
    home = folder.home()
    specs = (JobSpec(JobName(path.name), checkpoint=location) for path in folder.newest_first(home))
    unsent = [spec.name for spec in specs if local_copies.existing(spec, home) is not None]
    try:
        store = plugins.installed().make_checkpoint_store(location)
        with readable(location):
            jobs = manifests.jobs(store)
            is_one_jobs = not jobs and any(manifests.whole(store.list("")))
    except OrchError:
        if not unsent:
            raise
        return location, [*unsent]  # opening one of them decides whether its copy suffices
    if jobs or unsent:
        return location, [*(name for name in unsent if name not in jobs), *jobs]
    above, name = _split_location(location)
    return (above, [name]) if is_one_jobs and above else (location, [])


def _split_location(location: str) -> tuple[str, str]:
    """Split a path or URL into its parent ("" if it has none) and its last component."""
    root = f"{scheme}://" if (scheme := scheme_of(location)) else ""
    above, slash, name = location.removeprefix(root).rstrip("/").rpartition("/")
    return (f"{root}{above.rstrip('/') or slash}" if slash else "", name)


def store_in(location: str, job: str | None, complain: Callable[[str], None] | None = None) -> CheckpointStore:
    """Open the checkpoint storage of the job named `job` under the path or URL `location`.

    If `job` is None, the newest job there is used. `location` either has a subfolder for each job, or is one such
    subfolder. Raises ConfigurationError or PluginError.
    """
    above, jobs = jobs_in(location)
    if not jobs or (job is not None and job not in jobs):
        raise _lacking(location, job, jobs)
    return store_of(Path(), JobSpec(JobName(job or jobs[0]), checkpoint=above), complain)


def is_of(path: Path, script: str, args: Sequence[str] | None = None) -> bool:
    """Return whether the job in the folder `path` ran `script` with the arguments `args`.

    `args` may equal either the job's original arguments or those last set by `orch update`. If `args` is None, only the
    script is compared. The result is always false for a copy of another job's folder, so that a copy is resumed only
    when the user names it.
    """
    try:
        job = folder.read_description(path)
    except ConfigurationError:
        return False
    if job.spec.script != script or is_copy(path):
        return False
    return args in (None, job.spec.args) or args == last_arguments(path, job)


def last_arguments(path: Path, job: JobFile) -> tuple[str, ...]:
    """Return the script arguments that a run has used last, including any change by `orch update`.

    `job` describes the run, and `path` is the job's folder.
    """
    return (code_versions.trained(path, job.started_at, sys.maxsize) or job).spec.args


def is_copy(path: Path) -> bool:
    """Return whether the job folder `path` is a copy of another job's folder that still exists."""
    with suppress(ConfigurationError):
        original = folder.read_description(path).job
        return original != folder.job_of(path) and path.with_name(original).exists()
    return False


def first(found: Iterable[StoredRuns], which: str | None = None) -> Resumed | None:
    """Return the checkpoints of the first job in `found` that can be resumed, or None if there is no such job.

    `which` optionally requires a certain run or checkpoint, for example by its name. If `which` is None, reaching a job
    whose checkpoints are all unusable raises ConfigurationError, so that another job is not silently resumed instead.
    """
    for stored in found:
        if resumed := stored.resumed(which):
            return resumed
        if which is None and stored.is_broken:
            raise ConfigurationError(f"{_stuck([stored], None)}; {OTHER_WAYS}")
    return None


def _lacking(location: str, job: str | None, jobs: Sequence[str], which: str | None = None) -> ConfigurationError:
    who = "no job has a" if job is None else f"job {job} has no"
    return ConfigurationError(f"{who} {_called(which)} in {location}{_known(jobs)}")


def _stuck(found: Sequence[StoredRuns], which: str | None) -> str:
    """Explain why a job cannot resume although it has checkpoints, or return "" if that is not the case."""
    if which is not None:
        named = (stored.runs.entries.get(stored.runs.find(which) or "") for stored in found)
        damaged = next((entry for entry in named if entry is not None and entry.damage), None)
        return "" if damaged is None else f"checkpoint {damaged.name} cannot be used: {damaged.damage}; {OTHER_WAYS}"
    if any(stored.runs.next for stored in found):
        return ""
    if unusable := [stored for stored in found if stored.runs.damaged and not stored.runs.meant]:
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
