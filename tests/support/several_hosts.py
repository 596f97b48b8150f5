"""A test driver for a multi-host job, whose coordinators and agents start separately with their own folders.

::

    with SeveralHosts(folder, SCRIPT) as job:
        join = job.start_coordinators("127.0.0.1", 3)
        job.start("a", "agent", *join, "--name", "a", "--workers", "2")
        job.wait_for("a", join[1], lambda status: status["step"] > 2)

Everything runs on loopback. For network partitions, use :mod:`orch_testing.netns`.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from orch_core.contracts.address import joined
from orch_core.contracts.errors import Unreachable
from orch_core.network import links
from orch_runtime.rpc import client
from orch_testing.live import HANG_S, MARKER, POLL_S, kill_marked, workers_of
from orch_testing.polling import wait_until

JOB = "far"
GRACE_S = 10.0  # from SIGTERM to SIGKILL, at the end of a test


class SeveralHosts:
    """A context manager for a multi-host job's processes, which all get `env` and are ended on exit."""

    def __init__(self, folder: Path, script: Path, env: Mapping[str, str] | None = None) -> None:
        self.folder, self.script = folder, script
        self.marker = uuid.uuid4().hex
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self._reserved: list[socket.socket] = []
        self._env = {**os.environ, "OMP_NUM_THREADS": "1", **(env or {}), MARKER: self.marker}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.running.values():
            process.send_signal(signal.SIGTERM)
        for process in self.running.values():
            with suppress(subprocess.TimeoutExpired):
                process.wait(GRACE_S)
        kill_marked(self.marker)
        for process in self.running.values():
            process.wait()
        for port in self._reserved:
            port.close()

    def start(
        self, name: str, *argv: str, home: str = "", env: Mapping[str, str] | None = None, wrapper: Sequence[str] = ()
    ) -> None:
        """Start `orch ARGV` as the process `name` on the host `home` (default: `name`), under the command `wrapper`."""
        folder = self.folder / (home or name)
        folder.mkdir(exist_ok=True)
        with (self.folder / f"{name}.out").open("ab") as out:
            self.running[name] = subprocess.Popen(
                [*wrapper, sys.executable, "-m", "orch_core.cli.main", *argv],
                env={**self._env, **(env or {}), "ORCH_HOME": str(folder)},
                cwd=self.folder,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def reserve_ports(self, count: int, host: str) -> list[int]:
        """Return `count` ports that stay reserved until exit, even while their coordinators are not running."""
        self._reserved += [links.reserve(joined(host, 0)) for _ in range(count)]
        return [int(port.getsockname()[1]) for port in self._reserved[-count:]]

    def start_coordinators(
        self, host: str, count: int, *options: str, ports: Sequence[int] = (), wrapper: Sequence[str] = ()
    ) -> list[str]:
        """Start coordinators c0, c1, ... and return the options with which agents join them.

        `ports` holds two ports per coordinator, from :meth:`reserve_ports`. By default new ones are reserved.
        """
        ports = ports or self.reserve_ports(2 * count, host)
        addresses = [joined(host, port) for port in ports[::2]]
        named = [f"c{i}={address},{port}" for i, (address, port) in enumerate(zip(addresses, ports[1::2], strict=True))]
        which = [word for replica in named for word in ("--replica", replica)]
        given = ["--job", JOB, "--token-file", "token", "--workers", "3", "--seed", "7", *options]
        for i in range(count):
            self.start(f"c{i}", "coordinator", "--id", f"c{i}", *which, *given, str(self.script), wrapper=wrapper)
            if i == 0:
                deadline = time.monotonic() + HANG_S
                while not (self.folder / "token").exists() and time.monotonic() < deadline:
                    time.sleep(POLL_S)
        return ["--join", ",".join(addresses), "--token-file", "token", "--host", host]

    def wait_for(self, name: str, addresses: str, truth: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Wait until `orch status` on the host `name` satisfies `truth`, and return that status.

        The command is run only once the coordinators at `addresses` report such a status.
        """
        token = (self.folder / "token").read_text().strip()

        def look() -> dict[str, Any] | None:
            with suppress(Unreachable):
                if truth(dict(inspector.inspect())) and truth(status := self.status(name)):
                    return status
            return None

        with client.Inspector(addresses.split(","), token) as inspector:
            return self.until(f"the status on {name}", look)

    def status(self, name: str) -> dict[str, Any]:
        return dict(json.loads(self.orch(name, "status", "--json")))

    def orch(self, name: str, *argv: str) -> str:
        """Run an orch subcommand for this job on the host `name`, and return its standard output."""
        command = [sys.executable, "-m", "orch_core.cli.main", *argv, "--job", JOB]
        env = {**os.environ, "ORCH_HOME": str(self.folder / name)}
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=True).stdout

    def wait_until_told(self, name: str, words: str) -> None:
        self.until(repr(words), lambda: words in self.output(name))

    def until[T](self, what: str, look: Callable[[], T | None]) -> T:
        """Poll `look` and return its first true result."""
        return wait_until(look, lambda: "\n".join([what, *self.outputs()]), timeout_s=HANG_S, interval_s=POLL_S)

    def workers(self) -> list[int]:
        """Return the process ids of all live workers on all hosts."""
        return workers_of(self.marker)

    def output(self, name: str) -> str:
        return (self.folder / f"{name}.out").read_text(errors="replace")

    def outputs(self) -> list[str]:
        """Return the end of each process's output, prefixed with the process's name."""
        return [f"{path.stem}: {path.read_text(errors='replace')[-3000:]}" for path in self.folder.glob("*.out")]

    def end(self, name: str) -> int:
        """Wait for the process `name` to end, and return its exit code."""
        return self.running.pop(name).wait(HANG_S)
