"""Helpers that run a real ``orch run`` in a test: start a job, poll its status, kill its processes, check the result.

Every process of the job carries a marker in its environment, so leftover processes can be found in /proc even after
they have been reparented.
"""

import fcntl
import functools
import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from orch_core.contracts.errors import OrchError
from orch_core.contracts.job import DEFAULT_SHARDS
from orch_runtime.api.connections import Inspector
from orch_runtime.api.host import marked_processes, stat_fields
from orch_testing.die_with_parent import end_with_parent
from orch_testing.polling import Hung as Hung
from orch_testing.polling import hang_limit, wait_until

MARKER = "ORCH_TEST_MARKER"
REFERENCES = "ORCH_TEST_REFERENCES"
HANG_S = hang_limit(120.0)
ENDING_S = hang_limit(5.0)  # for the other processes of a job, once `orch run` has exited
POLL_S = 0.1  # each status costs the test and the coordinators several milliseconds
ORCH = (sys.executable, "-P", "-m", "orch_core.cli.main")  # like `orch`, without the working directory's modules


class Refused(AssertionError):
    """The failure of an orch subcommand that exited with a non-zero code. The message includes its error output."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The result of a finished job.

    Attributes:
        code: The exit code.
        output: The combined standard output and standard error.
        summary: The parsed summary file, or None if none was written.
        wall_s: The duration in seconds.
        leftovers: The pid and command line of each process that outlived the job.
    """

    code: int
    output: str
    summary: dict[str, Any] | None
    wall_s: float
    leftovers: tuple[str, ...]


class LiveJob:
    """A context manager that starts ``orch run`` on entry and kills all of the job's remaining processes on exit.

    Args:
        folder: The job's working directory, which also holds its ORCH_HOME, output and summary.
        script: The training script.
        *args: The script's arguments.
        workers: The number of workers.
        shards: The shard count, or None for orch's default. The default here is that of :func:`run_plain`, so that the
            weights can be compared.
        seed: The job's seed.
        options: Additional options for ``orch run``.
        env: Additional environment variables.
        name: The job's name.

    Example::

        with LiveJob(tmp_path, script, workers=3) as job:
            job.wait_step(10)
            job.kill_worker()
            ended = job.finish()
        assert ended.code == 0
        assert ended.summary["weights_sha256"] == run_plain(tmp_path, script).summary["weights_sha256"]
    """

    def __init__(
        self,
        folder: Path,
        script: Path | str,
        *args: str,
        workers: int = 3,
        shards: int | None = DEFAULT_SHARDS,
        seed: int = 7,
        options: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        name: str = "live",
    ) -> None:
        self.folder = folder
        self.name = name
        self.home = folder / "home"
        self.summary_path = folder / f"{name}.json"
        self.output_path = folder / f"{name}.out"
        self.marker = uuid.uuid4().hex
        self.env = {
            **{name: value for name, value in os.environ.items() if name != "ORCH_NOTIFY"},
            **(env or {}),
            MARKER: self.marker,
            "ORCH_HOME": str(self.home),
            "OMP_NUM_THREADS": "1",
        }
        cut = [] if shards is None else ["--shards", str(shards)]
        given = ["--workers", str(workers), "--seed", str(seed), *cut, *options]
        self.command = [*ORCH, "run", "--job", name, "--summary", str(self.summary_path), *given, str(script), *args]
        self.process: subprocess.Popen[bytes] | None = None
        self.inspector: Inspector | None = None
        self.began = 0.0
        self._killed: set[int] = set()  # on a busy machine, a process looks alive for a while after SIGKILL

    def __enter__(self) -> Self:
        self.folder.mkdir(parents=True, exist_ok=True)
        self.began = time.monotonic()
        with self.output_path.open("wb") as out:
            self.process = subprocess.Popen(
                self.command,
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=end_with_parent,  # the agent's guardian process ends the rest
            )
        return self

    def __exit__(self, *_: object) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        for pid in self.processes():
            _signal(pid, signal.SIGKILL)
        if self.inspector is not None:
            self.inspector.close()

    # looking

    def output(self) -> str:
        """Return everything that the job has printed so far."""
        return self.output_path.read_text(errors="replace") if self.output_path.exists() else ""

    def job_file(self) -> dict[str, Any] | None:
        """Return the job's parsed ``job.json``, or None if it cannot be read yet."""
        try:
            found: dict[str, Any] = json.loads((self.home / self.name / "job.json").read_text())
        except OSError, ValueError:
            return None
        return found

    def status(self, timeout_s: float = 1.0) -> dict[str, Any] | None:
        """Return the result of ``orch status --json``, or None if no coordinator responds in `timeout_s` seconds."""
        if self.inspector is None:
            job = self.job_file()
            if job is None or self.process is None or job["agent_pid"] != self.process.pid:
                return None  # no job.json yet, or only one that an earlier job left in this folder
            self.inspector = Inspector([c["address"] for c in job["coordinators"]], job["token"])
        try:
            return dict(self.inspector.inspect(timeout_s))
        except OrchError:
            return None

    def wait(self, what: str, found: Callable[[dict[str, Any]], Any], timeout_s: float = HANG_S) -> dict[str, Any]:
        """Poll the job's status until it satisfies a condition.

        Args:
            what: A description of the condition, for the error message.
            found: The condition, which is called with each status.
            timeout_s: The maximum time to wait.

        Returns:
            The first status for which `found` is true.

        Raises:
            Hung: If the timeout expires or the job ends first.
        """

        def look() -> dict[str, Any] | None:
            status = self.status()
            return status if status is not None and found(status) else None

        return self.until(what, look, timeout_s)

    def until[T](self, what: str, look: Callable[[], T | None], timeout_s: float = HANG_S) -> T:
        """Poll a function until it returns a true value.

        Args:
            what: A description of the condition, for the error message.
            look: The function to poll.
            timeout_s: The maximum time to wait.

        Returns:
            The first true value that `look` returns.

        Raises:
            Hung: If the timeout expires or the job ends first.
        """

        def look_while_running() -> T | None:
            if self.process is not None and self.process.poll() is not None:
                raise Hung(f"the job ended before {what}\n{self.output()[-4000:]}")
            return look()

        return wait_until(
            look_while_running, lambda: f"{what}\n{self.output()[-4000:]}", timeout_s=timeout_s, interval_s=POLL_S
        )

    def wait_step(self, step: int, timeout_s: float = HANG_S) -> dict[str, Any]:
        """Wait until the job has reached the training step `step`, and return the job's status.

        Raises:
            Hung: If `timeout_s` seconds pass or the job ends first.
        """
        return self.wait(f"step {step}", lambda s: s["step"] >= step, timeout_s)

    def wait_members(self, count: int, timeout_s: float = HANG_S) -> dict[str, Any]:
        """Wait until at least `count` live workers train together, and return the job's status.

        Raises:
            Hung: If `timeout_s` seconds pass or the job ends first.
        """
        return self.wait(f"{count} members", lambda s: len(members(s)) >= count, timeout_s)

    def wait_out(self, worker: str, timeout_s: float = HANG_S) -> dict[str, Any]:
        """Wait until the worker with the id `worker` no longer takes part in training, and return the job's status.

        Raises:
            Hung: If `timeout_s` seconds pass or the job ends first.
        """
        return self.wait(f"a view without {worker}", lambda s: worker not in {w["id"] for w in members(s)}, timeout_s)

    def wait_settled(self, count: int, timeout_s: float = HANG_S) -> set[str]:
        """Wait until exactly `count` workers are connected to each other and no other worker process exists.

        Returns:
            The workers' ids.

        Raises:
            Hung: If `timeout_s` seconds pass or the job ends first.
        """

        def is_settled(status: dict[str, Any]) -> bool:
            if not is_full(status, count):
                return False
            found = {*self.workers()}
            own = {pid for pid in found if _parent(pid) not in found}  # data loaders are forks of workers
            return own == {w["pid"] for w in members(status)} and not own & self._killed

        status = self.wait(f"{count} workers, and nobody else", is_settled, timeout_s)
        return {str(w["id"]) for w in members(status)}

    def wait_leader(self, other_than: int | None = None, timeout_s: float = HANG_S) -> int:
        """Wait for a leading coordinator whose pid is not `other_than`, and return its pid.

        Raises:
            Hung: If `timeout_s` seconds pass or the job ends first.
        """
        status = self.wait("a leader", lambda s: (leader(s) or {"pid": other_than})["pid"] != other_than, timeout_s)
        found = leader(status)
        assert found is not None
        return int(found["pid"])

    def processes(self) -> list[int]:
        """Return the pids of all live processes of this job, including orphaned processes."""
        return marked(self.marker)

    def workers(self) -> list[int]:
        """Return the pids of all live worker processes of this job, including any that the leader does not know."""
        return workers_of(self.marker)

    # acting

    def orch(self, *argv: str, timeout_s: float = HANG_S / 2) -> str:
        """Run an orch subcommand against this job.

        Args:
            *argv: The subcommand and its arguments. ``--job`` is added.
            timeout_s: How long the subcommand may take.

        Returns:
            The subcommand's standard output.

        Raises:
            Refused: If the subcommand fails.
        """
        command = [*ORCH, *argv, "--job", self.name]
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=timeout_s, check=False)
        if done.returncode != 0:
            raise Refused(f"orch {' '.join(argv)} ended with {done.returncode}: {done.stderr}")
        return done.stdout

    def kill(self, pid: int, sig: int = signal.SIGKILL) -> None:
        """Send signal `sig` to process `pid`, unless the process is gone."""
        if sig == signal.SIGKILL:
            self._killed.add(pid)
        _signal(pid, sig)

    def kill_worker(self, worker: str | None = None, sig: int = signal.SIGKILL) -> str:
        """Send a signal to a worker that takes part in training, first waiting until there is such a worker.

        Args:
            worker: The worker's id. By default, the last such worker in the status.
            sig: The signal to send.

        Returns:
            The worker's id.
        """
        status = self.wait_members(1)
        row = next(w for w in reversed(members(status)) if worker in (None, w["id"]))
        self.kill(row["pid"], sig)
        return str(row["id"])

    def leader_pid(self) -> int:
        """Wait for a leader and return its pid."""
        return self.wait_leader()

    def coordinator_pids(self) -> dict[str, int]:
        """Wait until all coordinators answer, and return their pids by id."""
        status = self.wait("all coordinators", lambda s: all(c["pid"] for c in s["coordinators"]))
        return {c["id"]: int(c["pid"]) for c in status["coordinators"]}

    def finish(self, timeout_s: float = HANG_S, grace_s: float = ENDING_S) -> Ended:
        """Wait for the job to end.

        Args:
            timeout_s: The maximum time to wait for ``orch run`` to exit.
            grace_s: How long its other processes then have before they count as leftovers.

        Returns:
            An object with the attributes `code` (the exit code), `output`, `summary` (a dict, or None), `wall_s` (the
            duration in seconds) and `leftovers` (the processes that have outlived the job).

        Raises:
            Hung: If ``orch run`` does not exit in time.
        """
        assert self.process is not None
        try:
            code = self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise Hung(f"the job did not end within {timeout_s:.0f} s\n{self.output()[-6000:]}") from None
        wall_s = time.monotonic() - self.began
        left = self.leftovers(grace_s)
        summary = json.loads(self.summary_path.read_text()) if self.summary_path.exists() else None
        return Ended(code, self.output(), summary, wall_s, left)

    def leftovers(self, grace_s: float) -> tuple[str, ...]:
        """Wait up to `grace_s` for all of the job's processes to end, and return the pid and command of each that
        remains.
        """
        deadline = time.monotonic() + grace_s
        while (pids := self.processes()) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return tuple(f"{pid} {_command(pid)}" for pid in pids)


def marked(marker: str) -> list[int]:
    """Return the pids of all other live processes whose environment has MARKER set to `marker`."""
    return marked_processes(f"{MARKER}={marker}")


def workers_of(marker: str) -> list[int]:
    """Return the pids of the live worker processes whose environment has MARKER set to `marker`."""
    return [pid for pid in marked(marker) if "orch_runtime.worker.main" in _command(pid)]


def kill_marked(marker: str, grace_s: float = 10.0) -> None:
    """Kill all processes marked with `marker`, repeating until none is left or `grace_s` has passed.

    The repetition catches children that a process starts just before it dies.
    """
    deadline = time.monotonic() + grace_s
    while (pids := marked(marker)) and time.monotonic() < deadline:
        for pid in pids:
            _signal(pid, signal.SIGKILL)
        time.sleep(0.02)


def members(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the rows in `status` of the live workers that are members of the current view and are not leaving."""
    present = {m["worker"] if isinstance(m, dict) else m for m in (status.get("view") or {}).get("members", ())}
    return [w for w in status["workers"] if w["id"] in present and w["state"] == "member" and w["pid"]]


def is_full(status: Mapping[str, Any], count: int) -> bool:
    """Return whether `status` shows exactly `count` members in a formed view, and no other live worker."""
    living = [w for w in status["workers"] if w["state"] != "gone"]
    return len(members(status)) == len(living) == count and status["formed"] == status["view"]["number"]


def leader(status: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the row in `status` of the leading coordinator, or None if no reachable coordinator leads."""
    return next((c for c in status["coordinators"] if c["role"] == "leader" and c["pid"]), None)


def run_job(folder: Path, script: Path | str, *args: str, **options: Any) -> Ended:
    """Run a job to its end without injecting faults, and return the result of :meth:`LiveJob.finish`.

    Args:
        folder: The job's working directory.
        script: The training script.
        *args: The script's arguments.
        **options: Further arguments for :class:`LiveJob`, such as `workers`.

    Raises:
        Hung: If the job does not end within the default timeout of :meth:`LiveJob.finish`.
    """
    with LiveJob(folder, script, *args, **options) as job:
        return job.finish()


def run_plain(
    folder: Path,
    script: Path | str,
    *args: str,
    seed: int = 7,
    shards: int | str | None = DEFAULT_SHARDS,
    env: Mapping[str, str] | None = None,
) -> Ended:
    """Run a script under plain Python, as a job with a single worker.

    Args:
        folder: The working directory, which also receives the summary.
        script: The training script.
        *args: The script's arguments.
        seed: The job's seed.
        shards: The value of ORCH_SHARDS, or None to leave it unset.
        env: Additional environment variables.

    Returns:
        The same kind of result as from :meth:`LiveJob.finish`. Leftover processes are not checked.

    Raises:
        subprocess.TimeoutExpired: If the script does not end within HANG_S.
    """
    folder.mkdir(parents=True, exist_ok=True)
    summary = folder / "plain.json"
    full = {**os.environ, **(env or {}), "ORCH_SEED": str(seed), "ORCH_SUMMARY": str(summary), "OMP_NUM_THREADS": "1"}
    if shards is not None:
        full["ORCH_SHARDS"] = str(shards)
    began = time.monotonic()
    done = subprocess.run(
        [sys.executable, str(script), *args],
        cwd=folder,
        env=full,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=HANG_S,
        check=False,
    )
    found = json.loads(summary.read_text()) if summary.exists() else None
    return Ended(done.returncode, done.stdout.decode(errors="replace"), found, time.monotonic() - began, ())


@functools.cache
def plain_weights(script: Path, *, shards: int | str = DEFAULT_SHARDS, **env: str) -> str:
    """Return the reference `weights_sha256` of a script: that of a run under plain Python with seed 7.

    The result is cached for the rest of the process. Processes whose ORCH_TEST_REFERENCES names the same folder
    also share it.

    Args:
        script: The training script.
        shards: The shard count.
        **env: Additional environment variables.

    Raises:
        AssertionError: If the script fails or writes no summary.
    """
    if not (shared := os.environ.get(REFERENCES)):
        return _train_alone(script, shards, env)
    key = repr((str(script), Path(script).read_bytes(), str(shards), sorted(env.items())))
    with Path(shared, hashlib.sha256(key.encode()).hexdigest()).open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # another process may be training it
        file.seek(0)
        if not (digest := file.read()):
            file.write(digest := _train_alone(script, shards, env))
    return digest


def _train_alone(script: Path, shards: int | str, env: Mapping[str, str]) -> str:
    with tempfile.TemporaryDirectory() as folder:
        ended = run_plain(Path(folder), script, shards=shards, env=env)
    assert ended.code == 0, ended.output
    assert ended.summary is not None
    return str(ended.summary["weights_sha256"])


def _signal(pid: int, sig: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, sig)


def _parent(pid: int) -> int | None:
    try:
        return int(stat_fields(Path(f"/proc/{pid}/stat").read_bytes())[1])
    except OSError:
        return None


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")[:200]
    except OSError:
        return "?"
