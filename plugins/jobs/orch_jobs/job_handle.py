"""The handle of a job, which watches and controls it through its folder and orch's commands."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import time
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, cast

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.job import JobStatus
from orch_jobs.catalog import Home, load
from orch_jobs.job import Job
from orch_runtime.api.jobs import is_living, is_unfinished, read_description, read_outcome, read_summary

if TYPE_CHECKING:
    import pandas as pd


ORCH: Final = (sys.executable, "-P", "-m", "orch_core.cli.main")
POLL_S = 0.1
REMOTE_POLL_S = 5.0  # for a job that has no process on this host, so that its launcher must be asked


class JobFailed(OrchError):
    """The error for a job that has failed or was killed. Its message includes the worker's traceback, if there is one.

    Args:
        message: The text to show to the user.
    """


class JobStopped(OrchError):
    """The error for a job that was stopped or interrupted before the end of its training, and so has no result.

    Args:
        message: The text to show to the user.
    """


def attach(name: str, home: Home = None) -> JobHandle[Any]:
    """Return a handle for a running or ended job, for example after a notebook's kernel has restarted.

    Args:
        name: The job's name, as `orch jobs` lists it.
        home: The folder that contains the jobs' folders. The default is ``$ORCH_HOME``, or else ``.orch``.

    Raises:
        OrchError: The job does not exist, its files cannot be read, or its hosts cannot be reached.
    """
    return JobHandle(load(name, home).folder)


class JobHandle[T]:
    """A handle for one run of a job. Get it from :func:`launch` or :func:`attach`.

    A ``with`` block stops the job at its end, unless the job has ended. Once the job is resumed, or its name is used
    again, the handle raises ConfigurationError, so that it never reports another run's results.

    Args:
        folder: The job's folder.

    Attributes:
        name: The job's name, for :func:`attach` and for the option `--job` of orch's commands.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._run = read_description(folder)
        self.name: str = self._run.job

    def __repr__(self) -> str:
        return f"<JobHandle {self.name}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def status(self) -> dict[str, Any]:
        """Return what `orch status --json` prints, such as the job's ``status``, ``step`` and ``workers``."""
        return cast(dict[str, Any], json.loads(self._command("status", "--json")))

    def curves(self) -> pd.DataFrame:
        """Return the values that the job has logged so far, as :func:`orch_jobs.curves` does."""
        return self._load().curves()

    def logs(self) -> str:
        """Return orch's messages about the job, followed by what the workers have printed so far."""
        return self._messages() + self._command("logs")

    def done(self) -> bool:
        """Return whether the job has ended, in whichever way."""
        if self._is_only_remote():
            self.status()  # fetches the summary and the results, if the job has ended
        has_ended = not is_living(self._folder) and not is_unfinished(self._folder)
        self._check_run()
        return has_ended

    def scale(self, workers: int) -> None:
        """Change the number of workers to `workers`, as `orch scale` does. Training continues meanwhile.

        Raises:
            OrchError: The job is not running, or does not allow that number.
        """
        self._command("scale", str(workers))

    def stop(self, timeout: float | None = None) -> Job:
        """End the job after its current step, wait until it has saved its state, and return its description.

        A job that has already ended is left as it is. The description's `state` shows how the job has ended.

        Args:
            timeout: The longest time to wait, in seconds. The default is no limit.

        Raises:
            TimeoutError: The job is still ending.
        """
        try:
            if not self.done():
                self._command("stop")
        except OrchError:
            if not self.done():  # otherwise the job has just ended by itself
                raise
        return self._await_end(timeout)

    def wait(self, timeout: float | None = None) -> Job:
        """Wait until the job has finished, and return its description. Its warnings become Python warnings.

        If the wait is interrupted or times out, the job continues.

        Args:
            timeout: The longest time to wait, in seconds. The default is no limit.

        Raises:
            JobFailed: The job has failed or was killed.
            JobStopped: The job was stopped or interrupted.
            TimeoutError: The job is still running.
        """
        job = self._await_end(timeout)
        summary = read_summary(self._folder) or {}
        for text in summary.get("warnings", ()):
            warnings.warn(f"job {self.name}: {text}", stacklevel=2)
        if job.state in (JobStatus.STOPPED, JobStatus.INTERRUPTED):
            raise JobStopped(
                f"job {self.name} was {job.state} at step {job.steps}: to continue it, launch it again with "
                f"job={self.name!r} and resume=True"
            )
        if job.state != JobStatus.FINISHED:
            details = (summary.get("failure") or {}).get("traceback") or self._messages()
            raise JobFailed(f"job {self.name} has failed: {read_outcome(self._folder).why}\n\n{details}".strip())
        return job

    def result(self, timeout: float | None = None) -> T:
        """Wait as :meth:`wait` does, and return what the function has returned on the main worker.

        Tensors arrive on the CPU. The result of a script is None.

        Args:
            timeout: The longest time to wait, in seconds. The default is no limit.

        Raises:
            JobFailed: The job has failed or was killed.
            JobStopped: The job was stopped or interrupted.
            TimeoutError: The job is still running.
            ConfigurationError: The result is not on this host, or needs a class that is not defined here.
        """
        from orch_jobs.functions.result_file import read_result  # imports torch

        self.wait(timeout)
        run = self._run
        return cast(T, read_result(self._folder, run.started_at, Path(run.directory), run.spec.script))

    def _await_end(self, timeout: float | None) -> Job:
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        try:
            while not self.done():
                if (left_s := deadline - time.monotonic()) <= 0:
                    raise TimeoutError(f"job {self.name} has not ended within {timeout:g} s")
                time.sleep(min(left_s, REMOTE_POLL_S if self._is_only_remote() else POLL_S))
        except KeyboardInterrupt as interrupt:
            interrupt.add_note(f"job {self.name} continues in the background; its handle's stop() ends it")
            raise
        return self._load()

    def _messages(self) -> str:
        from orch_runtime.api.cluster import MESSAGES  # slow to import

        file = self._folder / MESSAGES
        return file.read_text(errors="replace") if file.exists() else ""

    def _is_only_remote(self) -> bool:
        return not is_living(self._folder) and is_unfinished(self._folder)

    def _load(self) -> Job:
        job = load(self.name, self._folder.parent)
        self._check_run()
        return job

    def _check_run(self) -> None:
        if read_description(self._folder).started_at != self._run.started_at:
            raise ConfigurationError(
                f"job {self.name} has been started again: get a new handle with orch_jobs.attach({self.name!r})"
            )

    def _command(self, *words: str) -> str:
        """Run one of orch's commands for this job, and return its output. Raises OrchError with its message."""
        self._check_run()
        done = subprocess.run(
            [*ORCH, *words, "--job", self.name],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            env=os.environ | {"ORCH_HOME": str(self._folder.parent)},
            check=False,
        )
        if done.returncode:
            raise OrchError(done.stderr.strip().removeprefix("orch: "))
        return done.stdout
