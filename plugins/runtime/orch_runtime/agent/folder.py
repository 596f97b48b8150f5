"""Job folders: creating and locking them, writing ``job.json``, and finding them from other commands.

A job's folder is ``$ORCH_HOME/<job>/``, by default ``.orch/<job>/``, and only its owner can read it. The agent holds a
lock on the file ``lock`` as long as it runs. Two agents therefore cannot use the same name, and a running job can be
recognized without trusting a PID.
"""

import contextlib
import fcntl
import glob
import json
import os
import random
import re
import secrets
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.address import joined, split
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import CoordinatorId, JobName
from orch_core.contracts.job import CoordinatorAddress, JobFile, JobSpec
from orch_core.filesystem import write_atomically
from orch_core.network.certificate_authority import adopt, identity
from orch_runtime.agent import moved_project, previous_runs, saved_states
from orch_runtime.agent.moved_project import DEFAULT_HOME as DEFAULT_HOME
from orch_runtime.agent.previous_runs import DESCRIPTION, SUMMARY
from orch_runtime.local import own_files, proc
from orch_runtime.local.temporary_places import is_package_cache

LOCK = "lock"
COLLECTING = "collecting.lock"
STOP_REQUEST = "stop-request"  # a file that marks the next SIGINT as coming from `orch stop`
CHECKPOINTS = "checkpoints"  # default subfolder for checkpoints
IDENTITY_BYTES = 8  # of the first field in the lock file; the PID namespace follows
LOGS = "logs"
SUBFOLDERS = (LOGS, "failures", "notes")
OUTPUTS = "agents"  # used only by jobs started with --on
TOKEN = "token"  # likewise
LOCK_TRIES = 10
LOCK_PAUSE_S = 0.02  # `is_living` holds the lock too, but only for microseconds
HOST = "127.0.0.1"
SOLE_COORDINATOR = CoordinatorId("c0")  # of a single-machine job started with `orch coordinator`
NAMES_SHOWN = 5
PREPARED = ("agents/environment.json", "agents/slurm-*.out")  # a launcher may write these in an unclaimed folder


class InUse(ConfigurationError):
    """The error raised when another agent has locked a job folder. `holder` is its PID namespace, or "" if unknown."""

    def __init__(self, message: str, holder: str) -> None:
        super().__init__(message)
        self.holder = holder


class JobFolder:
    """A job folder that this process has locked. Create one with :func:`claim`."""

    def __init__(self, path: Path, lock: int, previous: Path | None = None, *, is_reattached: bool = False) -> None:
        self.path = path
        self.is_reattached = is_reattached  # whether this agent took over a job that had not ended
        self.previous = previous  # where the previous run's files were moved
        self._lock = lock
        self._ports: list[socket.socket] = []

    @property
    def description_path(self) -> Path:
        return self.path / DESCRIPTION

    @property
    def outputs(self) -> Path:
        """The directory that stores what the agents on other hosts have printed. It has one file per agent."""
        return self.path / OUTPUTS

    def identity(self) -> str:
        """Return the random ID stored in the job folder's lock file. It stays the same when an agent restarts."""
        return os.pread(self._lock, IDENTITY_BYTES, 0).decode("ascii", "replace")

    def sign(self) -> None:
        """Write this process's PID namespace into the job folder's lock file.

        A command such as `orch stop` signals the agent by the PID in ``job.json``. That PID is valid only in the
        agent's namespace, so the command first checks that it runs in the same one.
        """
        _sign(self._lock)

    def log_of(self, worker: str) -> Path:
        return self.path / "logs" / f"{worker}.out"

    def coordinator(self, which: str) -> Path:
        return self.path / f"coordinator-{which}"

    def describe(
        self,
        spec: JobSpec,
        coordinators: int,
        again: tuple[str, ...] = (),
        directory: str = "",
        *,
        host: str = HOST,
        insecure: bool = False,
        on: str = "",
        started_at: float | None = None,
        observers: str = "",
    ) -> JobFile:
        """Create the description of a new job, write it to ``job.json``, and return it.

        This reserves ports for the given number of `coordinators`, and generates the job's authentication token. `host`
        is the address at which workers reach the coordinators. The other optional arguments are copied to the `JobFile`
        fields of the same names. Raises ConfigurationError if a port or the folder is unusable.
        """
        token = secrets.token_hex(16)
        peers_at = host if spec.coordinators_move else HOST
        reserve = partial(self._reserve, within=spec.ports)
        described = JobFile(
            job=spec.name,
            agent_pid=os.getpid(),
            coordinators=tuple(
                CoordinatorAddress(CoordinatorId(f"c{i}"), reserve(host), reserve(peers_at))
                for i in range(coordinators)
            ),
            token=token,
            spec=spec,
            started_at=started_at or time.time(),
            insecure=insecure,
            again=again,
            directory=directory,
            on=on,
            observers=observers,
            founder="c0" if spec.coordinators_move else "",
            credentials=tuple(part.decode() for part in identity(token)),
        )
        with _using(self.path):
            for coordinator in described.coordinators:
                self.coordinator(coordinator.id).mkdir()
        self.write(described)
        return described

    def reserve_ports(self, host: str, within: str) -> tuple[str, str]:
        """Reserve two free ports on `host` for a coordinator, and return their addresses.

        A coordinator needs one port for its clients and one for Raft. `within` is the job's range of ports, or "".
        Raises ConfigurationError if reserving fails.
        """
        return self._reserve(host, within=within), self._reserve(host, within=within)

    def reserve(self, addresses: Iterable[str]) -> None:
        """Reserve the ports of `addresses`, so that restarted coordinators can listen where the workers expect them.

        Raises ConfigurationError if a port is unavailable.
        """
        for address in addresses:
            try:
                self._reserve(*split(address))
            except ConfigurationError as error:
                raise ConfigurationError(f"{error}; the job's workers look for their coordinator there") from error

    def write(self, described: JobFile) -> None:
        """Write the job's description to ``job.json`` atomically. Raises ConfigurationError."""
        with _using(self.path):
            write_atomically(self.description_path, codec.encode(described), mode=0o600)

    def close(self) -> None:
        """Release the reserved ports and the folder's lock. Idempotent."""
        for port in self._ports:
            port.close()
        self._ports.clear()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def _reserve(self, host: str = HOST, number: int = 0, *, within: str = "") -> str:
        """Reserve a port, or a free one of the range `within` if `number` is 0, and return its address.

        The port stays reserved for this job even while a coordinator restarts.
        """
        from orch_core.network import hosts, links  # imports asyncio, which `orch logs` does not need

        port = links.reserve(joined(hosts.to_listen_on(host), number), within=within)
        self._ports.append(port)
        return joined(host, port.getsockname()[1])


def home() -> Path:
    """Return the absolute path of the directory that contains the job folders. Raises ConfigurationError."""
    path = Path(os.environ.get("ORCH_HOME") or DEFAULT_HOME)
    try:
        return Path.home() / DEFAULT_HOME if is_package_cache(path.absolute()) else path.absolute()
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be found: the current directory is gone; change to another") from error


def generate_job_name(script: str) -> JobName:
    """Generate a short job name from the script's name and the time, such as ``train-0412-153210-7f``."""
    stem = "".join(c if c.isascii() and (c.isalnum() or c in "_-") else "-" for c in Path(script).stem).strip("-_")
    return JobName(f"{stem[:32] or 'job'}-{time.strftime('%m%d-%H%M%S')}-{random.SystemRandom().randrange(256):02x}")


def claim_part(root: Path, job: JobName, host: str) -> JobFolder:
    """Create and lock the folder ``JOB@HOST``, in which one agent of a multi-host job keeps its files.

    The folder is named after the host because hosts may share a file system. Containers may also share a host name. So
    if an agent in another PID namespace has locked the folder, this namespace's ID is appended to the name. If an agent
    in the same namespace has locked it, ConfigurationError is raised, because a second agent is probably a mistake.
    """
    namespace = proc.namespace()
    name = f"{job}@{host}"
    try:
        return claim(root, JobName(name))
    except InUse as error:
        if error.holder not in ("", namespace):
            with contextlib.suppress(InUse):
                return claim(root, JobName(f"{name}-{namespace}"))
        raise ConfigurationError(
            f"an agent or coordinator called {host} works on the job {job!r} already (see {root / name}): give this "
            "process another --name, --node-id or --place, or end that one first"
        ) from error


def claim(root: Path, name: JobName) -> JobFolder:
    """Create and lock a job's folder, and move the files of the job's last run to the subfolder ``previous/``.

    Raises InUse if another agent holds the lock. Raises ConfigurationError if the folder cannot be written, or if it
    contains user files that orch would overwrite.
    """
    path = root / name
    with _using(path), contextlib.ExitStack() as on_error:
        _refuse_foreign(path)
        lock = _open_lock(path, on_error)
        if not _try_lock(lock):
            raise InUse(
                f"a job called {name!r} is running (in {path}): choose another --job name, or end it: orch stop --job"
                f" {name}",
                _holder(path),
            )
        _sign(lock)
        empty_folders = [*(path / name for name in (*SUBFOLDERS, OUTPUTS)), *path.glob("coordinator-*")]
        before = previous_runs.archive_last_run(path, empty_folders)
        (path / SUMMARY).unlink(missing_ok=True)  # of a run that ended before its first event
        (path / STOP_REQUEST).unlink(missing_ok=True)
        for subfolder in SUBFOLDERS:
            (path / subfolder).mkdir(mode=0o700, exist_ok=True)
        check_space(path)
        on_error.pop_all()
    return JobFolder(path, lock, before)


def reclaim(path: Path, *, signs: bool = True) -> JobFolder:
    """Lock the existing folder of a multi-host job (`orch run --on`) for a new agent, and keep the job's files.

    Raises InUse if another agent holds the lock.

    If `signs` is true, this process's PID namespace is written to the lock file. Other commands then trust the PID in
    ``job.json`` and may signal it. After a reboot, the old agent's PID may belong to an unrelated process. To protect
    that process, pass False, write the new PID to ``job.json``, and then call `JobFolder.sign`.
    """
    lock = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not _try_lock(lock):
        os.close(lock)
        raise InUse(f"job {path.name} is running, and was submitted on another host: orch attach --job {path.name}", "")
    if signs:
        _sign(lock)
    (path / STOP_REQUEST).unlink(missing_ok=True)
    with collecting(path):  # waits for a command that is updating the folder
        return JobFolder(path, lock, is_reattached=True)


@contextlib.contextmanager
def held(path: Path) -> Iterator[None]:
    """Create and lock the folder of an `orch coordinator` process for the duration of a `with` block.

    Existing files are kept, because the coordinator recovers from its log. Raises ConfigurationError if the folder is
    unusable or its coordinator is already running.
    """
    with contextlib.ExitStack() as stack:
        with _using(path):
            if not _try_lock(_open_lock(path, stack)):
                raise ConfigurationError(f"this coordinator is running already, in {path}")
        yield


def is_living(path: Path) -> bool:
    """Return whether an agent or an `orch coordinator` process currently holds the folder's lock."""
    try:
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:  # the file system has no locks, so no agent can have claimed the folder
        return False
    finally:
        os.close(lock)
    return False


def await_release(path: Path) -> None:
    """Wait until no agent holds the folder's lock. Raises OSError if no agent has ever claimed the folder."""
    with (path / LOCK).open("r+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)


def is_unfinished(path: Path) -> bool:
    """Return whether the folder `path` belongs to a multi-host job (`orch run --on`) that is not known to have ended.

    A job counts as ended once its folder has a summary file. Until then it may be training on other hosts, even if none
    of its processes runs on this host.
    """
    try:
        return bool(codec.decode(JobFile, (path / DESCRIPTION).read_bytes()).on) and not (path / SUMMARY).exists()
    except OSError, MalformedMessage:
        return False


def may_run(path: Path) -> bool:
    """Return whether a process holds the job folder `path`, or a job that was submitted from it may still run."""
    return is_living(path) or is_unfinished(path)


def is_unattended(path: Path) -> bool:
    """Return whether the job in the folder `path` has not ended, but has no agent on this host any more.

    This happens if a job was submitted to other hosts with `orch run --on`, and the local process has exited since. The
    job may still be running on those hosts.
    """
    return is_unfinished(path) and not is_living(path)


def submitting_folder(path: Path) -> Path:
    """Return the job folder of the host on which the user started the job, given any host's folder `path`.

    Each host has its own folder for a job. If the wanted folder is not visible from this host, return `path`.
    """
    with contextlib.suppress(ConfigurationError):
        candidate = path.with_name(job_of(path))
        if (
            candidate != path
            and (described := read_description(candidate)).on
            and described.token == read_description(path).token
        ):
            return candidate
    return path


def is_held_here(path: Path) -> bool:
    """Return whether the folder's agent runs in this PID namespace, so that this process can send it a signal."""
    with contextlib.suppress(OSError):
        return is_living(path) and _holder(path) == proc.namespace()
    return False


@contextlib.contextmanager
def collecting(path: Path) -> Iterator[None]:
    """Lock a job's folder during a `with` block, so that only one command at a time updates it.

    Normally the agent keeps the folder up to date. While the folder has no running agent, `orch` commands do so.
    """
    with (path / COLLECTING).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def read_description(path: Path) -> JobFile:
    """Read the job's description from ``job.json``, and update it with the coordinators' newest known addresses.

    Raises ConfigurationError if the description is missing or unreadable.
    """
    try:
        described = codec.decode(JobFile, (path / DESCRIPTION).read_bytes())
        adopt(described.token, described.credentials)
        return _with_current_coordinators(path, moved_project.relocated(path, described))
    except FileNotFoundError as error:
        raise ConfigurationError(f"there is no job in {path}") from error
    except OSError as error:
        raise ConfigurationError(f"{path / DESCRIPTION} cannot be read: {error.strerror}") from error
    except MalformedMessage as error:
        raise ConfigurationError(f"{path / DESCRIPTION}: {error}") from error


def _with_current_coordinators(path: Path, described: JobFile) -> JobFile:
    if described.spec.coordinators_move:
        saved = saved_states.newest(path, described, saved_states.RECENT)
        return described if saved is None else saved_states.moved(described, saved.coordinators, saved.revision)
    if not described.whereabouts:
        return described
    from orch_core.network.hosts import read_addresses  # imported late, because it imports asyncio

    try:
        return replace(described, coordinators=coordinators_at(read_addresses(described.whereabouts)))
    except ConfigurationError:  # the address file may have been deleted after the job
        return described


def coordinators_at(addresses: Iterable[str]) -> tuple[CoordinatorAddress, ...]:
    """Return a `CoordinatorAddress` with a made-up coordinator ID for each of `addresses`.

    An agent on another host needs this while it knows the coordinators' addresses but not their IDs.
    """
    return tuple(CoordinatorAddress(CoordinatorId(f"at {address}"), address) for address in addresses)


def find(root: Path, name: str | None, *, living: bool = True) -> Path:
    """Return the folder of the job `name`, or of the newest job if `name` is None.

    The flag `living` matters only if `name` is None. It limits the search to jobs with a running process on this host.
    If there is no such job, multi-host jobs that may still be running on other hosts are searched instead.

    This host may lack the job's main folder, for example because it runs only one coordinator or worker of the job. The
    folder of that process is then returned. Raises ConfigurationError if no job is found.
    """
    if name is not None:
        if (root / name / DESCRIPTION).is_file():
            return root / name
        parts = _agents_first([path for path in newest_first(root) if path.name.startswith(f"{name}@")])
        if not parts:
            raise ConfigurationError(f"there is no job called {name!r} in {root}{_others(root)}")
        return next(filter(is_living, parts), None) or _folder_with_final_summary(parts)
    folders = _running(root) if living else newest_first(root)
    if not folders:
        what = "no job is running" if living else "there is no job"
        raise ConfigurationError(
            f"{what} in {root}{_others(root)}; set ORCH_HOME or go to where `orch run` was started"
        )
    return folders[0]


def living(root: Path) -> list[Path]:
    """Return one folder for each running job, newest first, even if a job has several folders on this host.

    If no job has a process on this host, return the folders of the multi-host jobs (`orch run --on`) that are not known
    to have ended. They may be running on other hosts.
    """
    newest = _running(root)
    by_job: dict[str, Path] = {}
    for path in _agents_first(newest):
        by_job.setdefault(job_of(path), path)
    return sorted(by_job.values(), key=newest.index)


def living_agents(root: Path, job: str) -> list[Path]:
    """Return the folders of the `orch agent` and `orch worker` commands that are running for a job."""
    return [path for path in agent_folders(root, job) if is_living(path)]


def agent_folders(root: Path, job: str) -> list[Path]:
    """Return the folders of all agents that have joined a job, in any of its runs."""
    return sorted(filter(_has_logs, root.glob(f"{glob.escape(job)}@*")))


def coordinator_of(path: Path) -> Path | None:
    """Return the coordinator's folder for a single-machine job started with `orch coordinator`, or None for other jobs.

    Each command of such a job has its own folder, and `path` may be any of them. The coordinator's folder stands for
    the whole job, because the `orch worker` commands may start and exit at any time.
    """
    coordinator = path.with_name(f"{job_of(path)}@{SOLE_COORDINATOR}")
    with contextlib.suppress(ConfigurationError):
        if "@" in path.name and read_description(coordinator).is_short_form:
            return coordinator
    return None


def refuse_several(names: Sequence[str]) -> None:
    """Raise ConfigurationError if `names`, the running jobs to which a command could apply, has more than one entry.

    The message asks the user to choose one with `--job`.
    """
    if len(names) > 1:
        raise ConfigurationError(
            f"{len(names)} jobs are running: say which one you mean, with --job {' or '.join(names)}"
        )


def _folder_with_final_summary(parts: Sequence[Path]) -> Path:
    """Return the first folder in `parts` that has the summary of the ended job, or `parts[0]` if none has it.

    `parts` lists the folders of several agents of one job. An agent that was killed or left early has no such summary.
    The job may have been run several times, so folders from a different run than `parts[0]` are skipped.
    """

    def read(file: Path, field: str) -> object:
        return json.loads(file.read_bytes()).get(field)

    for path in parts:
        with contextlib.suppress(OSError, ValueError, AttributeError):
            is_same_run = read(path / DESCRIPTION, "started_at") == read(parts[0] / DESCRIPTION, "started_at")
            if is_same_run and not read(path / SUMMARY, "left"):
                return path
    return parts[0]


def _running(root: Path) -> Sequence[Path]:
    paths = newest_first(root)
    return [*filter(is_living, paths)] or [*filter(is_unfinished, paths)]


def to_show(root: Path, name: str | None) -> Path:
    """Return the folder of the job to display: `name`, else the newest running job, else the newest ended job.

    Raises ConfigurationError if there is none.
    """
    running = [path for path in living(root) if is_living(path)] if name is None else []
    return running[0] if running else find(root, name or job_of(find(root, None, living=False)), living=False)


def with_logs(path: Path) -> Path:
    """Return the folder in which to look for the worker logs of the job whose folder is `path`.

    Each agent of a job has its own folder. If `path` has no logs, return the job's newest folder that has some. If none
    has any, return `path`.
    """
    parts = [part for part in newest_first(path.parent) if job_of(part) == job_of(path)]
    return path if _has_logs(path) else next(filter(_has_logs, parts), path)


def job_of(path: Path) -> JobName:
    """Return the name of the job that a folder belongs to, which is the folder's name without any ``@`` suffix."""
    return JobName(path.name.partition("@")[0])


def _agents_first(paths: Sequence[Path]) -> list[Path]:
    """Sort job folders so that the most informative ones come first.

    The folder of the agent that started the job comes first. The folders of other agents follow, which are visible if
    the hosts share a file system. Coordinators' folders come last, because they have no worker logs or job summary.
    """
    return sorted(paths, key=lambda path: (not _has_logs(path), "@" in path.name))


def _has_logs(path: Path) -> bool:
    return (path / "logs").is_dir()


def _refuse_foreign(path: Path) -> None:
    """Raise ConfigurationError if using `path` as a job folder would overwrite the user's own files.

    A folder that orch has used for a job before is always accepted.
    """
    harmless = {LOCK: rb"", TOKEN: rb"[0-9a-f]{32}\n?"}  # contents that only orch's files have
    taken = [
        str(entry.relative_to(path))
        for entry in own_files.collisions(path, {**own_files.JOB, LOCK: None})
        if not any(map(entry.match, PREPARED))
        and not (entry.name in harmless and _has_content(entry, harmless[entry.name]))
    ]
    if taken and not _was_claimed(path):  # in this order, because another agent may be claiming the folder
        raise ConfigurationError(
            f"{path} is not a job's folder, and orch would replace {', '.join(taken[:NAMES_SHOWN])} in it: choose"
            " another --job name or ORCH_HOME"
        )


def _was_claimed(path: Path) -> bool:
    """Return whether orch has ever used `path` as a job folder, judging by its ``job.json`` and its lock file."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        if {"job", "spec", "token"} <= set(json.loads((path / DESCRIPTION).read_bytes())):
            return True
    return _has_content(path / LOCK, rb"[0-9a-f]{%d}.*" % IDENTITY_BYTES)


def _has_content(file: Path, pattern: bytes) -> bool:
    return file.is_file() and re.fullmatch(pattern, file.read_bytes()) is not None


def _open_lock(path: Path, stack: contextlib.ExitStack) -> int:
    """Create a job folder if it is missing, make a new one private, and open its lock file until `stack` is closed."""
    is_new = not path.exists()
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if path.parent.name == DEFAULT_HOME:
        _hide_from_git(path.parent)
    elif is_new:  # another ORCH_HOME, or an existing folder, may have files that the user wants to commit
        _hide_from_git(path)
    if not (path / LOCK).exists():  # the user or a launcher may have created the folder
        with contextlib.suppress(OSError):  # some file systems have no permissions
            path.chmod(path.stat().st_mode & ~0o077)
    lock = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    stack.callback(os.close, lock)
    return lock


def _hide_from_git(folder: Path) -> None:
    """Create a ``.gitignore`` in `folder` that ignores all files. An existing ``.gitignore`` is left unchanged."""
    with contextlib.suppress(OSError), (folder / ".gitignore").open("x") as file:
        file.write("# orch keeps tokens, arguments and environment variables here.\n*\n")


def _holder(path: Path) -> str:
    return (path / LOCK).read_bytes()[IDENTITY_BYTES:].decode("latin-1")


def _sign(lock: int) -> None:
    """Write a job folder's random ID and this process's PID namespace to the open lock file `lock`.

    An existing ID is kept. The file is synced to disk, because an agent that restarts after a power failure needs the
    ID to recognize which coordinator is its own.
    """
    identity = os.pread(lock, IDENTITY_BYTES, 0) or secrets.token_hex(IDENTITY_BYTES // 2).encode()
    os.pwrite(lock, identity + proc.namespace().encode(), 0)
    os.fsync(lock)


def _try_lock(lock: int) -> bool:
    for _ in range(LOCK_TRIES):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        except BlockingIOError:
            time.sleep(LOCK_PAUSE_S)
        except OSError as error:  # the original message, such as "Function not implemented", is unhelpful
            raise OSError(error.errno, "its file system has no locks") from error
    return False


def bring_back(path: Path) -> None:
    """Move checkpoints from the subfolder ``previous/`` back into the job folder `path`, so that a job can resume.

    Older releases of orch archived checkpoints in that subfolder. Nothing is moved while a job is running in `path`.
    """
    with contextlib.suppress(OSError):
        if not previous_runs.keeps_checkpoints(path):
            return
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CLOEXEC)
        try:
            if _try_lock(lock):
                previous_runs.bring_back(path)
        finally:
            os.close(lock)


def check_space(path: Path) -> None:
    """Write a test file to detect a full disk now, before a log entry or a Raft vote fails to be stored."""
    write_atomically(path / ".space", b"\0" * 65536)
    (path / ".space").unlink()


def newest_first(root: Path) -> Sequence[Path]:
    """Return all job folders in `root`, the most recently started first."""
    jobs = []
    with contextlib.suppress(OSError):
        for entry in root.iterdir():
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
                if isinstance(started := json.loads((entry / DESCRIPTION).read_bytes())["started_at"], int | float):
                    jobs.append((started, entry))
    return [path for _, path in sorted(jobs, reverse=True)]


def _others(root: Path) -> str:
    known = [path.name for path in newest_first(root)][:5]
    return f" (the newest there: {', '.join(known)})" if known else ""


@contextlib.contextmanager
def _using(path: Path) -> Iterator[None]:
    """Turn an OSError in a `with` block into a ConfigurationError about the job folder `path`."""
    try:
        yield
    except OSError as error:
        why = f"{error.strerror or error}; set ORCH_HOME to a folder that can be written to"
        raise ConfigurationError(f"the job folder {path} cannot be used: {why}") from error
