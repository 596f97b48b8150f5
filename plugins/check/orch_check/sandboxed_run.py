"""Starts one run of the script in a sandbox, follows its traces, and ends all of its processes."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from orch_check import sandbox
from orch_check.probe import disable_experiment_trackers
from orch_check.trace_files import PLAIN, VARIABLE, Instructions, Trace, TraceReader, slot_of
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.host import proc

PLACES = {"w0", "w1"}
POLL_S = 0.05
KEPT_VARIABLES = ("ORCH_COLD_START", "ORCH_LOG")  # the other ORCH_ variables name the user's jobs and checkpoints
DROPPED_VARIABLES = ("ORCH_", "OTEL_", "MLFLOW_")
SHOWN_LINES = 25  # of the output of a run that has failed


@dataclass(frozen=True, slots=True)
class Setup:
    """The settings that all runs of one check share."""

    script: tuple[str, ...]  # the path, or -m and a module; then the arguments
    run_options: tuple[str, ...]  # for `orch run`
    seed: int
    isolation: str
    network: bool
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Outcome:
    traces: dict[str, Trace]  # by process
    failure: str = ""  # why the run has ended before it should
    output: str = ""  # the end of what it has printed


def choose_isolation(wanted: str, scratch: Path, *, network: bool) -> str:
    """Return the sandbox mode to use: `wanted`, or for "auto" the strongest one that works on this system.

    Raises:
        ConfigurationError: The system does not allow the mode, or for "auto" neither overlay nor read-only.
    """
    reasons = []
    for mode in (sandbox.OVERLAY, sandbox.READ_ONLY) if wanted == "auto" else (wanted,):
        folder = scratch / mode
        (folder / sandbox.SHARED).mkdir(parents=True)
        trial = subprocess.run(_sandboxed(mode, folder, network, ()), capture_output=True, text=True, check=False)
        remove(folder)
        if trial.returncode == 0:
            return mode
        reasons.append(trial.stderr.strip())
    raise ConfigurationError(
        f"this system cannot keep the script from overwriting your files ({'; '.join(reasons)}): allow user "
        "namespaces, or give the script an output folder that may be overwritten and add --isolation none"
    )


def run(setup: Setup, folder: Path, progress: Callable[[int], None], *, workers: bool, **orders: Any) -> Outcome:
    """Run the script until the probe has stopped it or it ends. `orders` are fields of :class:`Instructions`."""
    shared = folder / sandbox.SHARED
    shared.mkdir(parents=True)
    marker = json.dumps(asdict(Instructions(str(shared), workers, setup.seed, **orders)))
    command = _job(setup) if workers else (sys.executable, *setup.script)
    reader = TraceReader(shared)
    with (shared / "output").open("wb") as output:
        process = subprocess.Popen(
            _sandboxed(setup.isolation, folder, setup.network, command),
            env=_environment(setup, shared, workers=workers) | {VARIABLE: marker},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        failure = _follow(process, reader, PLACES if workers else {PLAIN}, setup.timeout_s, progress)
        lines = (shared / "output").read_text(errors="replace").splitlines()
    finally:
        process.kill()
        process.wait()
        _kill_marked(f"{VARIABLE}={marker}")
        remove(folder)
    return Outcome(reader.traces, failure, "\n".join(lines[-SHOWN_LINES:]))


def remove(folder: Path) -> None:
    """Delete a run's folder, in which overlays leave folders without permissions."""
    for parent, names, _ in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            if not path.is_symlink():
                path.chmod(0o700)
    shutil.rmtree(folder)


def _sandboxed(mode: str, folder: Path, network: bool, command: Sequence[str]) -> list[str]:
    return [sys.executable, "-P", "-m", sandbox.__name__, mode, str(folder), "on" if network else "off", *command]


def _job(setup: Setup) -> list[str]:
    """Return the command of a job in which a replacement has to join and compute before training continues."""
    return [
        *(sys.executable, "-P", "-m", "orch_core.cli.main", "run", "--job", "check", "--seed", str(setup.seed)),
        *("--workers", "2", "--min-workers", "2", "--deal", "equal", "--check-every", "1"),
        *("--coordinators", "1", "--checkpoint", "off", *setup.run_options, *setup.script),
    ]


def _environment(setup: Setup, shared: Path, *, workers: bool) -> dict[str, str]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in KEPT_VARIABLES or not name.startswith(DROPPED_VARIABLES)
    }
    environment |= disable_experiment_trackers.variables(shared)
    environment |= {"ORCH_HOME": str(shared / "jobs"), "PYTHONUNBUFFERED": "1"}
    if setup.isolation == sandbox.OVERLAY and not setup.network:
        environment["HF_HUB_OFFLINE"] = "1"  # use the cache at once, without retries
    if not workers:
        environment |= {"ORCH_SEED": str(setup.seed), "PYTHONHASHSEED": str(setup.seed % 2**32)}
        # With several GPUs the frameworks would multiply the batch size.
        environment["CUDA_VISIBLE_DEVICES"] = environment.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    return environment


def _follow(
    process: "subprocess.Popen[bytes]",
    reader: TraceReader,
    places: set[str],
    timeout_s: float,
    progress: Callable[[int], None],
) -> str:
    """Read the run's traces until the probe has stopped every process named in `places`, or the run has ended.

    Returns:
        The reason why the run failed or timed out, or "" if it did not.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        code = process.poll()
        if reader.read():
            deadline = time.monotonic() + timeout_s
            progress(max(len(trace.steps) for trace in reader.traces.values()))
        if code == 0 or places <= {slot_of(name) for name, trace in reader.traces.items() if trace.stopped_at}:
            return ""
        if code is not None:
            return f"it ended with exit code {code}" if code > 0 else f"it was ended by signal {-code}"
        if time.monotonic() > deadline:
            return f"it made no optimizer step for {timeout_s:g} s (--timeout)"
        time.sleep(POLL_S)


def _kill_marked(marker: str) -> None:
    """Kill every process with `marker` in its environment, and wait until all are gone.

    Killing a process group would not do: workers have their own sessions, and so may the script's subprocesses.
    """
    while pids := proc.marked(marker):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)
