"""The job's folder: made, locked, described in ``job.json``, and found again by the other commands.

``$ORCH_HOME/<job>/`` (``.orch/<job>/`` without the variable) can be read by the user only. The job's agent holds a lock
on the file ``lock`` as long as it lives, so two agents cannot use one name, and a running job can be recognised without
trusting a pid.
"""

import contextlib
import fcntl
import json
import os
import random
import secrets
import shutil
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from orch_core.agent import previous_runs
from orch_core.agent.previous_runs import DESCRIPTION
from orch_core.contracts import codec
from orch_core.contracts.address import joined, split
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import CoordinatorId, JobName
from orch_core.contracts.job import CoordinatorAddress, JobFile, JobSpec
from orch_core.local import proc
from orch_core.local.atomic import write_atomically

LOCK = "lock"
CHECKPOINTS = "checkpoints"  # unless --checkpoint says otherwise
IDENTITY_BYTES, NAMESPACE_BYTES = 8, 8  # in the lock file
LOGS = "logs"
SUBFOLDERS = (LOGS, "failures", "notes")
OUTPUTS, TOKEN = "agents", "token"  # of a job whose agents an engine starts
LOCK_TRIES, LOCK_PAUSE_S = 10, 0.02  # a process that only checks whether the agent lives holds it for microseconds
HOST = "127.0.0.1"


class InUse(ConfigurationError):
    """Another agent holds the folder. `holder`: which processes that one sees; "" if it is not known."""

    def __init__(self, message: str, holder: str) -> None:
        super().__init__(message)
        self.holder = holder


class JobFolder:
    """A folder that this process holds. Make one with :func:`claim`."""

    def __init__(self, path: Path, lock: int, previous_runs: Path | None = None, *, goes_on: bool = False) -> None:
        self.path = path
        self.goes_on = goes_on  # its job has not ended
        self.previous = previous_runs  # where the files of the run before are
        self._lock = lock
        self._ports: list[socket.socket] = []

    @property
    def description_path(self) -> Path:
        return self.path / DESCRIPTION

    @property
    def outputs(self) -> Path:
        """What agents on other hosts print, if this folder's agent has started them: a file for each."""
        return self.path / OUTPUTS

    @property
    def token(self) -> Path:
        """For engines, which must not put it into an argument."""
        return self.path / TOKEN

    def identity(self) -> str:
        """Random, and the same for every agent that ever holds this folder."""
        return os.pread(self._lock, IDENTITY_BYTES, 0).decode("ascii", "replace")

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
    ) -> JobFile:
        """Reserve the ports, write ``job.json``. `host`: at which workers reach the coordinators. For the others see
        there. Raises ConfigurationError."""
        described = JobFile(
            job=spec.name,
            agent_pid=os.getpid(),
            coordinators=tuple(
                CoordinatorAddress(CoordinatorId(f"c{i}"), self._reserve(host), self._reserve())
                for i in range(coordinators)
            ),
            token=secrets.token_hex(16),
            spec=spec,
            started_at=time.time(),
            insecure=insecure,
            again=again,
            directory=directory,
            on=on,
        )
        try:
            for one in described.coordinators:
                self.coordinator(one.id).mkdir()
        except OSError as error:
            raise _unusable(self.path, error) from error
        self.write(described)
        return described

    def reserve(self, described: JobFile) -> None:
        """The ports that its coordinators have had before. Raises ConfigurationError."""
        for one in described.coordinators:
            for address in (one.address, one.peer_address):
                host, port = split(address)
                try:
                    self._reserve(host, port)
                except OSError as error:
                    raise ConfigurationError(
                        f"{address}, where the job's workers look for it, cannot be used: {error.strerror or error}"
                    ) from error

    def write(self, described: JobFile) -> None:
        """``job.json``. Raises ConfigurationError."""
        try:
            write_atomically(self.description_path, codec.encode(described), mode=0o600)
        except OSError as error:
            raise _unusable(self.path, error) from error

    def close(self) -> None:
        """Release ports and lock. Idempotent."""
        for port in self._ports:
            port.close()
        self._ports.clear()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def _reserve(self, host: str = HOST, number: int = 0) -> str:
        """A port that stays reserved for this job, also while a coordinator is started again. `number`: 0 is any."""
        from orch_core.network import hosts, links  # and asyncio with them, which `orch logs` does without

        port = links.reserve(joined(hosts.to_listen_on(host), number))
        self._ports.append(port)
        return joined(host, port.getsockname()[1])


def home() -> Path:
    """Where job folders are, absolute. Raises ConfigurationError."""
    path = Path(os.environ.get("ORCH_HOME") or ".orch")
    try:
        return path.absolute()
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be found: the current directory is gone; change to another") from error


def made_up_name(script: str) -> JobName:
    """From the script's name and the time, short enough to type: ``train-0412-153210-7f``."""
    stem = "".join(c if c.isascii() and (c.isalnum() or c in "_-") else "-" for c in Path(script).stem).strip("-_")
    return JobName(f"{stem[:32] or 'job'}-{time.strftime('%m%d-%H%M%S')}-{random.SystemRandom().randrange(256):02x}")


def claim_part(root: Path, job: JobName, host: str) -> JobFolder:
    """As :func:`claim`, for one of several hosts, which may share a file system.

    They may also share a name, as containers do that have no names of their own. Then each has a folder all the same.
    But a second agent on the same host is refused, because it was probably started by mistake.
    """
    here, name = proc.namespace(), f"{job}@{host}"
    try:
        return claim(root, JobName(name))
    except InUse as error:
        if error.holder not in ("", here):
            with contextlib.suppress(InUse):
                return claim(root, JobName(f"{name}-{here}"))
        raise ConfigurationError(
            f"{host} works on the job {job!r} already (see {root / name}): end that process first, or give this one"
            " another --name or --place"
        ) from error


def claim(root: Path, name: JobName, *, goes_on: Callable[[Path], bool] = lambda _: False) -> JobFolder:
    """Make the folder of a new job and hold it. `goes_on`: whether the job that is there has not ended, and this agent
    takes it up. Raises ConfigurationError if it is unusable, InUse if its job is
    alive."""
    path = root / name
    lock = -1
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if not _try_lock(lock):
            raise InUse(
                f"a job called {name!r} is running (in {path}): choose another --job name, or end it: orch stop --job"
                f" {name}",
                os.pread(lock, NAMESPACE_BYTES, IDENTITY_BYTES).decode("ascii", "replace"),
            )
        _sign(lock)
        if goes_on(path):
            shutil.rmtree(path / LOGS, ignore_errors=True)  # they are made again of what its agents have printed
            (path / LOGS).mkdir(mode=0o700, exist_ok=True)
            return JobFolder(path, lock, goes_on=True)
        before = previous_runs.make_way(
            path, LOCK, [*(path / name for name in SUBFOLDERS), *path.glob("coordinator-*")]
        )
        for each in SUBFOLDERS:
            (path / each).mkdir(mode=0o700)
        _check_space(path)
    except ConfigurationError:
        os.close(lock)
        raise
    except OSError as error:
        if lock >= 0:
            os.close(lock)
        raise _unusable(path, error) from error
    return JobFolder(path, lock, before)


@contextlib.contextmanager
def held(path: Path) -> Iterator[None]:
    """Make the folder of a coordinator that was started by hand, and hold it: what is in it stays, because it takes up
    its log again. Raises ConfigurationError if it is unusable, or its coordinator is alive."""
    lock = -1
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if not _try_lock(lock):
            raise ConfigurationError(f"this coordinator is running already, in {path}")
    except OSError as error:
        if lock >= 0:
            os.close(lock)
        raise _unusable(path, error) from error
    except ConfigurationError:
        os.close(lock)
        raise
    try:
        yield
    finally:
        os.close(lock)


def is_living(path: Path) -> bool:
    """Whether an agent holds the folder, or a coordinator that was started by hand."""
    try:
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:  # there are no locks, so nobody could claim it
        return False
    finally:
        os.close(lock)
    return False


def read_description(path: Path) -> JobFile:
    """With the coordinators' present addresses. Raises ConfigurationError."""
    try:
        return _found_again(codec.decode(JobFile, (path / DESCRIPTION).read_bytes()))
    except FileNotFoundError as error:
        raise ConfigurationError(f"there is no job in {path}") from error
    except OSError as error:
        raise ConfigurationError(f"{path / DESCRIPTION} cannot be read: {error.strerror}") from error
    except MalformedMessage as error:
        raise ConfigurationError(f"{path / DESCRIPTION}: {error}") from error


def _found_again(described: JobFile) -> JobFile:
    if not described.whereabouts:
        return described
    from orch_core.network.hosts import read_list  # and asyncio with it

    try:
        return replace(described, coordinators=coordinators_at(read_list(described.whereabouts)))
    except ConfigurationError:  # the file is gone, as it may be when the job is over
        return described


def coordinators_at(addresses: Iterable[str]) -> tuple[CoordinatorAddress, ...]:
    """As an agent on another host knows them."""
    return tuple(CoordinatorAddress(CoordinatorId(f"at {address}"), address) for address in addresses)


def find(root: Path, name: str | None, *, living: bool = True) -> Path:
    """The folder of the job called `name`; without a name, of the newest job, or of the newest running one if `living`.
    Where only a coordinator or single workers of the job run, one of their folders.

    Raises ConfigurationError, one sentence, if there is none.
    """
    if name is not None:
        if (root / name / DESCRIPTION).is_file():
            return root / name
        parts = _agents_first([path for path in newest_first(root) if path.name.startswith(f"{name}@")])
        if not parts:
            raise ConfigurationError(f"there is no job called {name!r} in {root}{_others(root)}")
        return next((path for path in parts if is_living(path)), parts[0])
    found = [path for path in newest_first(root) if not living or is_living(path)]
    if not found:
        what = "no job is running" if living else "there is no job"
        raise ConfigurationError(
            f"{what} in {root}{_others(root)}; set ORCH_HOME or go to where `orch run` was started"
        )
    return found[0]


def living(root: Path) -> list[Path]:
    """The jobs that run, the newest first: one folder for each, also if several processes of it run on this host."""
    newest = [path for path in newest_first(root) if is_living(path)]
    found: dict[str, Path] = {}
    for path in _agents_first(newest):
        found.setdefault(job_of(path), path)
    return sorted(found.values(), key=newest.index)


def to_show(root: Path, name: str | None) -> Path:
    """The job that people want to look at: `name`, or else the newest that runs, or else the newest that is over.

    Raises ConfigurationError if there is none.
    """
    running = living(root) if name is None else []
    return running[0] if running else find(root, name or job_of(find(root, None, living=False)), living=False)


def with_logs(path: Path) -> Path:
    """A folder of the same job that has its workers' logs, if there is one on this host."""
    parts = [part for part in newest_first(path.parent) if job_of(part) == job_of(path)]
    return path if _has_logs(path) else next(filter(_has_logs, parts), path)


def job_of(path: Path) -> JobName:
    """The name of the job in this folder, which may be one of several that it has on this host."""
    return JobName(path.name.partition("@")[0])


def _agents_first(paths: Sequence[Path]) -> list[Path]:
    """A coordinator's folder has neither logs nor a summary of what was trained. The agent that has started the others
    comes before them: they may share a file system."""
    return sorted(paths, key=lambda path: (not _has_logs(path), "@" in path.name))


def _has_logs(path: Path) -> bool:
    return (path / "logs").is_dir()


def _sign(lock: int) -> None:
    """Write into the lock file which folder it is, and which processes its holder sees."""
    identity = os.pread(lock, IDENTITY_BYTES, 0) or secrets.token_hex(IDENTITY_BYTES // 2).encode()
    os.pwrite(lock, identity + proc.namespace().encode(), 0)


def _try_lock(lock: int) -> bool:
    for _ in range(LOCK_TRIES):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        except BlockingIOError:
            time.sleep(LOCK_PAUSE_S)
        except OSError as error:  # it says "Function not implemented", or the like
            raise OSError(error.errno, "its file system has no locks") from error
    return False


def bring_back(path: Path) -> None:
    """Checkpoints that an earlier release has moved away, unless a job holds the folder."""
    with contextlib.suppress(OSError):
        if not previous_runs.keeps_checkpoints(path):
            return
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CLOEXEC)
        try:
            if _try_lock(lock):
                previous_runs.bring_back(path)
        finally:
            os.close(lock)


def _check_space(path: Path) -> None:
    """Report a full disk now, before a log or a vote does not fit."""
    write_atomically(path / ".space", b"\0" * 65536)
    (path / ".space").unlink()


def newest_first(root: Path) -> Sequence[Path]:
    """The folders of all jobs."""

    def jobs() -> Iterator[tuple[float, Path]]:
        try:
            entries = list(root.iterdir())
        except OSError:
            return
        for entry in entries:
            try:
                started = json.loads((entry / DESCRIPTION).read_bytes())["started_at"]
            except (OSError, ValueError, KeyError, TypeError):
                continue
            if isinstance(started, int | float):
                yield float(started), entry

    return [path for _, path in sorted(jobs(), reverse=True)]


def _others(root: Path) -> str:
    known = [path.name for path in newest_first(root)][:5]
    return f" (the newest there: {', '.join(known)})" if known else ""


def _unusable(path: Path, error: OSError) -> ConfigurationError:
    return ConfigurationError(
        f"the job folder {path} cannot be used: {error.strerror or error}; set ORCH_HOME to a folder that can be"
        " written to"
    )
