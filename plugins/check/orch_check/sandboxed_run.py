"""Starts one run of the script in a sandbox, follows its traces, and ends all of its processes."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from orch_check import blocked_writes, error_lines, job_files, sandbox, written_files
from orch_check.isolation import POLL_S, Sandbox, last_output, remove, whole_output
from orch_check.trace_files import PLAIN, VARIABLE, Instructions, Trace, TraceReader, slot_of

PLACES = {"w0", "w1"}


class SandboxError(Exception):
    """A run has failed because of its sandbox, so it shows nothing about the script.

    Attributes:
        output: The end of what the run has printed.
    """

    def __init__(self, message: str, output: str) -> None:
        super().__init__(message)
        self.output = output


@dataclass(frozen=True, slots=True)
class Setup:
    """The settings that all runs of one check share."""

    script: tuple[str, ...]  # the path, or -m and a module; then the arguments
    run_options: tuple[str, ...]  # for `orch run`
    seed: int
    sandbox: Sandbox
    timeout_s: float
    ranks: int = 0  # the number of torchrun's processes whose batches a step has, or 0 for one batch

    @property
    def reference(self) -> str:
        """The name of the program whose results the job should have."""
        return "torchrun" if self.ranks else "plain Python"


@dataclass(frozen=True, slots=True)
class Outcome:
    traces: dict[str, Trace]  # by process
    failure: str = ""  # why the run has ended before it should
    output: str = ""  # the end of what it has printed
    files: written_files.Files = field(default_factory=dict)  # of a run that has not failed
    setup_error: str = ""  # of a new worker, before its training loop
    stop_error: str = ""  # with which the job has ended at `orch stop`
    warnings: tuple[str, ...] = ()  # about the job's result
    error: str = ""  # the messages of the exception with which a run has failed, and of its causes
    job_error: str = ""  # the job's own description of its failure

    @property
    def reason(self) -> str:
        """The most specific description of the failure, without a full stop."""
        return (self.job_error or self.failure).rstrip(".")


def run(setup: Setup, folder: Path, progress: Callable[[int], None], *, workers: bool, **orders: Any) -> Outcome:
    """Run the script until the probe holds it or it ends. `orders` are fields of :class:`Instructions`.

    Raises:
        SandboxError: The sandbox could not be set up, or the run has failed at a write that it has refused.
    """
    shared = folder / sandbox.SHARED
    shared.mkdir(parents=True)
    instructions = Instructions(str(shared), workers, setup.seed, setup.ranks, **orders)
    command = _job(setup, instructions) if workers else _reference(setup)
    reader = TraceReader(shared)
    environment = setup.sandbox.environment(folder) | {VARIABLE: json.dumps(asdict(instructions))}
    if not workers:
        environment |= {"ORCH_SEED": str(setup.seed), "PYTHONHASHSEED": str(setup.seed % 2**32)}
        environment |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}  # the sandbox has no other interface
    try:
        with setup.sandbox.started(folder, command, environment) as process:
            failure = _follow(process, reader, PLACES if workers else {PLAIN}, setup.timeout_s, progress)
            output = last_output(folder)
        if failure and not (shared / sandbox.READY).exists():
            raise SandboxError(f"The check's sandbox could not be set up: {failure}. Try another --isolation.", output)
        errors = [*error_lines.of_output(whole_output(folder)), failure] if failure else []
        if message := blocked_writes.explain(errors, setup.sandbox.mode, folder):
            raise SandboxError(message, output)
        warnings = job_files.warnings(shared) + [text for trace in reader.traces.values() for text in trace.warnings]
        return Outcome(
            reader.traces,
            failure,
            output,
            files={} if failure else written_files.read(folder),
            setup_error=job_files.setup_error(shared),
            stop_error=job_files.error(shared / job_files.STOPPED_SUMMARY),
            warnings=tuple(warnings),
            error="\n".join(errors),
            job_error=job_files.error(shared / job_files.SUMMARY),
        )
    finally:
        remove(folder)


def _reference(setup: Setup) -> list[str]:
    if not setup.ranks:
        return [sys.executable, *setup.script]
    return [
        *(sys.executable, "-P", "-m", "torch.distributed.run", "--nproc-per-node", str(setup.ranks)),
        *("--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"),
        *("--no-python", "--", sys.executable, *setup.script),
    ]


def _job(setup: Setup, instructions: Instructions) -> list[str]:
    """Return the command of a job in which a replacement has to join and compute before training continues."""
    command = [
        *(*job_files.ORCH, "run", "--job", job_files.JOB, "--seed", str(setup.seed)),
        *("--workers", "2", "--min-workers", "2", "--deal", "equal", "--check-every", "1"),
        *("--coordinators", "1", "--config", "off", *setup.run_options),
    ]
    if instructions.stop_after is None:
        return [*command, "--checkpoint", "off", *setup.script]
    return [sys.executable, "-P", "-m", "orch_check.stop_and_resume", *command, *setup.script]


def _follow(
    process: subprocess.Popen[bytes],
    reader: TraceReader,
    places: set[str],
    timeout_s: float,
    progress: Callable[[int], None],
) -> str:
    """Read the run's traces until the probe holds every process named in `places`, or the run has ended.

    Returns:
        The reason why the run failed or timed out, or "" if it did not.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        code = process.poll()
        if reader.read():
            deadline = time.monotonic() + timeout_s
            progress(max(len(trace.steps) for trace in reader.traces.values()))
        if error := job_files.setup_error(reader.folder):
            return error
        if code == 0 or places <= {slot_of(name) for name, trace in reader.traces.items() if trace.held_at}:
            return ""
        if code is not None:
            return f"it ended with exit code {code}" if code > 0 else f"it was ended by signal {-code}"
        if time.monotonic() > deadline:
            return f"it made no optimizer step for {timeout_s:g} s (--timeout)"
        time.sleep(POLL_S)
