"""One training of the script with one strategy: a job in a sandbox, whose curves are read while it runs."""

import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import orch_jobs
from orch_check.api import SHARED, Sandbox, last_output, remove
from orch_compare.measurement import Measurement
from orch_compare.strategy import Strategy
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.jobs import TRAFFIC_VARIABLE

JOB = "compare"
POLL_S = 1.0  # the agent stores curves once a second
READING_SHARE = 0.02  # of the time; more would slow the workers down


@dataclass(frozen=True, slots=True)
class Setup:
    """The settings that all trainings of one comparison share."""

    script: tuple[str, ...]  # as for `orch run`, with its arguments
    workers: int
    shards: int
    seed: int
    steps: int | None  # None: the script runs to its end
    metric: str


def train(
    setup: Setup, strategy: Strategy, sandbox: Sandbox, folder: Path, progress: Callable[[int], None]
) -> Measurement:
    """Train until the script ends or has made ``setup.steps`` steps, and discard its files with the new `folder`."""
    (folder / SHARED).mkdir(parents=True)
    environment = sandbox.environment(folder) | {TRAFFIC_VARIABLE: "1"}
    pause_s = POLL_S
    try:
        with sandbox.started(folder, _command(setup, strategy), environment) as process:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(pause_s)
                began = time.thread_time()
                found = _measure(environment["ORCH_HOME"], setup, strategy)
                pause_s = max(POLL_S, (time.thread_time() - began) / READING_SHARE)
                progress(found.steps)
                if process.returncode == 0 or found.steps == setup.steps:
                    return found
                if process.returncode is not None:
                    return found.failed(f"exit code {process.returncode}", last_output(folder))
    finally:
        remove(folder)


def _command(setup: Setup, strategy: Strategy) -> list[str]:
    """Return the command of a job whose steps are all alike, and whose traffic the workers can count."""
    workers = str(setup.workers)
    return [
        *(sys.executable, "-P", "-m", "orch_core.cli.main", "run", "--job", JOB, "--config", "off"),
        *("--workers", workers, "--min-workers", workers, "--shards", str(setup.shards), "--seed", str(setup.seed)),
        *("--deal", "equal", "--coordinators", "1", "--checkpoint", "off", "--transport", "links", "--overlap", "off"),
        *strategy.run_options,
        *setup.script,
    ]


def _measure(home: str, setup: Setup, strategy: Strategy) -> Measurement:
    try:
        curves = orch_jobs.load(JOB, home).arrays()
    except ConfigurationError:  # the job has not created its folder
        curves = {}
    return Measurement.of(strategy.label, curves, setup.workers, setup.steps)
