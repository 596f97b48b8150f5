"""The start of a job from Python, through `orch run --detach`."""

import os
import re
import secrets
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, overload

from orch_core.contracts.errors import ConfigurationError
from orch_jobs.job_handle import ORCH, POLL_S, JobHandle
from orch_runtime.api.jobs import is_living, is_unfinished, jobs_home, read_description

RESUMING = ("resume", "resume_from", "auto_resume")


@overload
def launch[T](target: Callable[..., T], /, *args: object, **options: object) -> JobHandle[T]: ...
@overload
def launch(target: str | os.PathLike[str], /, *args: object, **options: object) -> JobHandle[None]: ...
def launch(target: Callable[..., Any] | str | os.PathLike[str], /, *args: object, **options: object) -> JobHandle[Any]:
    """Start a job in the background, and return its handle as soon as orch has accepted the job.

    The job continues if this process ends. See docs/guide/python-and-notebooks.md::

        job = orch_jobs.launch(train, dataset, workers=3, seed=7)
        model = job.result()

    Args:
        target: The path of a script, or a function that every worker calls. The function may come from a notebook's
            cell. Use `functools.partial` to give it keyword arguments.
        *args: The script's command-line arguments, or the function's arguments.
        **options: The options of `orch run`, with underscores: ``workers=3``, ``dashboard=True``, ``on="slurm"``. An
            option that can be repeated takes a list or a dict, as in ``on_opt={"partition": "gpu"}``. None and False
            leave an option out.

    Returns:
        The handle with which to watch and control the job, and to get the function's result.

    Raises:
        ConfigurationError: `orch run` has refused the job, or the workers could not run the function as it is defined
            in this process.
    """
    from orch_jobs.run_options import as_word, option_words  # slow to import, and not needed by `orch jobs`

    if "ORCH_WORKER" in os.environ:
        raise ConfigurationError(
            "orch_jobs.launch() was called in a worker, so every worker would start a job: move the call under "
            '`if __name__ == "__main__":` in a file that the job does not run as its script'
        )
    folder = jobs_home() / _name(target, options)
    words = option_words({**options, "job": folder.name, "detach": True})
    if is_living(folder) or is_unfinished(folder):  # with --on, the command would attach to that job
        raise ConfigurationError(
            f"a job called {folder.name!r} is running: choose another name, or use orch_jobs.attach({folder.name!r})"
        )
    if not callable(target):
        script = as_word(target, "the script")
        words += [script] if script == "-m" else ["--", script]
        return _start(folder, [*words, *(as_word(one, "an argument of a script") for one in args)])

    from orch_jobs.functions.script_writer import written_script  # imports torch

    with written_script(target, args, folder, sends_folder=bool(options.get("send_folder"))) as (script, variables):
        return _start(folder, [*words, "--", script], variables, script)


def _name(target: object, options: dict[str, object]) -> str:
    """Return the option `job`, or else a new name that jobs which start in the same second do not share."""
    from orch_runtime.api.cli import JOB_NAME

    if (given := options.get("job")) is not None:
        if not JOB_NAME.fullmatch(str(given)):
            raise ConfigurationError(f"job={given!r}: use up to 64 letters, digits, dots, dashes and underscores")
        return str(given)
    if any(options.get(key) is not None and options[key] is not False for key in RESUMING):
        raise ConfigurationError("name the job to resume, with job=NAME: orch_jobs.jobs() lists the jobs")
    stem = getattr(getattr(target, "func", target), "__name__", "") if callable(target) else Path(str(target)).stem
    stem = re.sub(r"[^A-Za-z0-9_]+", "-", stem).strip("-_")[:32] or "job"
    return f"{stem}-{time.strftime('%m%d-%H%M%S')}-{secrets.token_hex(3)}"


def _start(
    folder: Path, words: Sequence[str], variables: dict[str, str] | None = None, script: str = ""
) -> JobHandle[Any]:
    """Run `orch run` until it has described a new run in `folder`. It exits by itself once training has begun.

    A generated `script` distinguishes this run from one that another process starts under the same name.
    """
    earlier = _run_in(folder)

    def has_started() -> bool:
        run = _run_in(folder)
        return run is not None and (earlier is None or run[0] != earlier[0]) and script in ("", run[1])

    with tempfile.TemporaryFile() as output:
        command = subprocess.Popen(
            [*ORCH, "run", *words],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=os.environ | (variables or {}),
            start_new_session=True,  # out of reach of Ctrl-C, and of a kernel's restart
        )
        try:
            while not has_started() and command.poll() is None:
                time.sleep(POLL_S)
        except KeyboardInterrupt:
            command.send_signal(signal.SIGINT)  # the caller gets no handle, so the job must not start
            command.wait()
            raise
        if not has_started():
            output.seek(0)
            message = output.read().decode(errors="replace").strip().removeprefix("orch: ")
            raise ConfigurationError(message if command.returncode else f"these options start no job:\n{message}")
    threading.Thread(target=command.wait, name="orch-launch", daemon=True).start()
    return JobHandle(folder)


def _run_in(folder: Path) -> tuple[float, str] | None:
    """Return the start time and the script of the run in a job's folder, or None if there is none."""
    with suppress(ConfigurationError):
        described = read_description(folder)
        return described.started_at, described.spec.script
    return None
