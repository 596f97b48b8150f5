"""Starts one run of the script in a sandbox, follows its traces, and ends all of its processes."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from orch_check import sandbox, written_files
from orch_check.isolation import POLL_S, Sandbox, last_output, remove
from orch_check.trace_files import PLAIN, VARIABLE, Instructions, Trace, TraceReader, slot_of
from orch_core.contracts.event_kinds import EventKind

PLACES = {"w0", "w1"}
EVENTS = "jobs/check/events.jsonl"  # in the shared folder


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
    files: written_files.Files = field(default_factory=dict)  # of a job that has not failed
    setup_error: str = ""  # of a replacement worker, before its training loop


def run(setup: Setup, folder: Path, progress: Callable[[int], None], *, workers: bool, **orders: Any) -> Outcome:
    """Run the script until the probe has stopped it or it ends. `orders` are fields of :class:`Instructions`."""
    shared = folder / sandbox.SHARED
    shared.mkdir(parents=True)
    marker = json.dumps(asdict(Instructions(str(shared), workers, setup.seed, **orders)))
    command = _job(setup) if workers else (sys.executable, *setup.script)
    reader = TraceReader(shared)
    isolated = Sandbox(setup.isolation, setup.network)
    environment = _with_seed(isolated.environment(folder), setup, workers=workers) | {VARIABLE: marker}
    try:
        with isolated.started(folder, command, environment) as process:
            failure = _follow(process, reader, PLACES if workers else {PLAIN}, setup.timeout_s, progress)
            output = last_output(folder)
        files = written_files.read(folder) if workers and not failure else {}
        return Outcome(reader.traces, failure, output, files, _setup_error(shared))
    finally:
        remove(folder)


def _job(setup: Setup) -> list[str]:
    """Return the command of a job in which a replacement has to join and compute before training continues."""
    return [
        *(sys.executable, "-P", "-m", "orch_core.cli.main", "run", "--job", "check", "--seed", str(setup.seed)),
        *("--workers", "2", "--min-workers", "2", "--deal", "equal", "--check-every", "1"),
        *("--coordinators", "1", "--checkpoint", "off", "--config", "off", *setup.run_options, *setup.script),
    ]


def _with_seed(environment: dict[str, str], setup: Setup, *, workers: bool) -> dict[str, str]:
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
        if error := _setup_error(reader.folder):
            return error
        if code == 0 or places <= {slot_of(name) for name, trace in reader.traces.items() if trace.stopped_at}:
            return ""
        if code is not None:
            return f"it ended with exit code {code}" if code > 0 else f"it was ended by signal {-code}"
        if time.monotonic() > deadline:
            return f"it made no optimizer step for {timeout_s:g} s (--timeout)"
        time.sleep(POLL_S)


def _setup_error(shared: Path) -> str:
    """Return the first error that the job has recorded in a new worker's set-up, or ""."""
    try:
        lines = (shared / EVENTS).read_bytes().split(b"\n")[:-1]
    except FileNotFoundError:
        return ""
    texts = (event["text"] for event in map(json.loads, lines) if event.get("kind") == EventKind.SETUP_FAILED)
    return next((text.split(": ", 1)[-1] for text in texts), "")
