"""The choice of a sandbox, and the start and end of a process in it. `orch replay` uses this module, too."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from orch_check import sandbox
from orch_check.probe import disable_experiment_trackers
from orch_check.sandbox import landlock
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.host import marked_processes

MARKER = "ORCH_SANDBOX"  # holds the folder of a run, and marks all of its processes
POLL_S = 0.05
KEPT_VARIABLES = ("ORCH_COLD_START", "ORCH_LOG")  # the other ORCH_ variables name the user's jobs and checkpoints
DROPPED_VARIABLES = ("ORCH_", "OTEL_", "MLFLOW_")
OUTPUT = "output"
SHOWN_LINES = 25  # of the output of a run that has failed
WARNINGS = {
    sandbox.READ_ONLY: "without overlays the script cannot write to absolute paths",
    sandbox.NONE: "without isolation the script can overwrite your files",
}


@dataclass(frozen=True, slots=True)
class Sandbox:
    """A mode of :mod:`orch_check.sandbox`, with or without the network. Each run has a `folder` for what it writes."""

    mode: str
    network: bool

    @property
    def has_network(self) -> bool:
        """Whether a script can reach servers, because the user allows it or the sandbox cannot prevent it."""
        if self.mode == sandbox.READ_ONLY:
            return self.network or not landlock.can_forbid_connections()
        return self.network or self.mode == sandbox.NONE

    def command(self, folder: Path, command: Sequence[str]) -> list[str]:
        network = "on" if self.network else "off"
        return [sys.executable, "-P", "-m", sandbox.__name__, self.mode, str(folder), network, *command]

    def environment(self, folder: Path) -> dict[str, str]:
        """Return this process's environment without the user's jobs and trackers."""
        environment = {
            name: value
            for name, value in os.environ.items()
            if name in KEPT_VARIABLES or not name.startswith(DROPPED_VARIABLES)
        }
        environment |= disable_experiment_trackers.variables(folder / sandbox.SHARED)
        environment |= {"ORCH_HOME": str(folder / sandbox.SHARED / "jobs"), "PYTHONUNBUFFERED": "1"}
        if not self.has_network:
            environment["HF_HUB_OFFLINE"] = "1"  # use the cache at once, without retries
        return environment

    @contextlib.contextmanager
    def started(
        self,
        folder: Path,
        command: Sequence[str],
        environment: Mapping[str, str],
        directory: str | None = None,
        descriptors: Sequence[int] = (),
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Start `command` in the sandbox, and kill it with all its descendants at the end of the block."""
        with (folder / sandbox.SHARED / OUTPUT).open("wb") as output:
            process = subprocess.Popen(
                self.command(folder, command),
                env={**environment, MARKER: str(folder)},
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=descriptors,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait()
            _kill_marked(f"{MARKER}={folder}")


def isolation_options[Callback: Callable[..., Any]](command: Callback) -> Callback:
    """Add the options `--allow-network` and `--isolation` to a click command."""
    network = click.option(
        "--allow-network", is_flag=True, help="Let the script download or stream. Known trackers stay off."
    )
    isolation = click.option(
        "--isolation",
        type=click.Choice(["auto", *sandbox.MODES]),
        default="auto",
        help="How your files are protected. auto: overlay, or else read-only.  [auto]",
    )
    return network(isolation(command))


@contextlib.contextmanager
def sandbox_in_scratch(command: str, wanted: str, *, network: bool) -> Iterator[tuple[Sandbox, Path]]:
    """Yield the sandbox for `orch COMMAND`, and a temporary folder. Raises as :func:`choose_isolation` does."""
    for number in (signal.SIGTERM, signal.SIGHUP):  # end the run and delete its files, as after Ctrl-C
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    scratch = Path(tempfile.mkdtemp(prefix=f"orch-{command}-")).resolve()
    try:
        chosen = Sandbox(choose_isolation(wanted, scratch, network=network), network)
        if warning := WARNINGS.get(chosen.mode):
            also = ", and can use the network" if chosen.has_network else ""
            click.echo(f"orch: {warning}{also}; see docs/reference/check.md", err=True)
        yield chosen, scratch
    finally:
        remove(scratch)


def choose_isolation(wanted: str, scratch: Path, *, network: bool) -> str:
    """Return the sandbox mode to use: `wanted`, or for "auto" the strongest one that works on this system.

    Raises:
        ConfigurationError: The system does not allow the mode, or for "auto" neither overlay nor read-only.
    """
    reasons = []
    for mode in (sandbox.OVERLAY, sandbox.READ_ONLY) if wanted == "auto" else (wanted,):
        folder = scratch / mode
        (folder / sandbox.SHARED).mkdir(parents=True)
        trial = subprocess.run(Sandbox(mode, network).command(folder, ()), capture_output=True, text=True, check=False)
        remove(folder)
        if trial.returncode == 0:
            return mode
        reasons.append(trial.stderr.strip())
    raise ConfigurationError(
        f"this system cannot keep the script from overwriting your files ({'; '.join(reasons)}): allow user "
        "namespaces, or give the script an output folder that may be overwritten and add --isolation none"
    )


def whole_output(folder: Path) -> str:
    """Return what the run in `folder` has printed."""
    return (folder / sandbox.SHARED / OUTPUT).read_text(errors="replace")


def last_output(folder: Path) -> str:
    """Return the end of what the run in `folder` has printed."""
    return "\n".join(whole_output(folder).splitlines()[-SHOWN_LINES:])


def remove(folder: Path) -> None:
    """Delete a run's folder, in which overlays leave folders without permissions."""
    for parent, names, _ in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            if not path.is_symlink():
                path.chmod(0o700)
    shutil.rmtree(folder)


def _kill_marked(marker: str) -> None:
    """Kill every process with `marker` in its environment, and wait until all are gone.

    Killing a process group would not do: workers have their own sessions, and so may the script's subprocesses.
    """
    while pids := marked_processes(marker):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)
