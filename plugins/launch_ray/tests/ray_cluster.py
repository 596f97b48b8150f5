"""A real Ray on hosts that are network namespaces: its head on the first of them."""

import os
import subprocess
import sys
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from orch_testing.netns import Host
from orch_testing.polling import hang_limit

RAY = (sys.executable, "-m", "ray.scripts.scripts")
PORT = 6379
START_S = hang_limit(180.0)  # a node needs 5 s, and a minute where everything is busy
STORE = 80_000_000  # bytes of memory for objects; there are none


class RayCluster:
    """A real Ray cluster that ends with its hosts. `folder` must be a short path, because it holds Unix sockets.

    The hosts named in `without_room` have no CPUs and GPUs for agents.
    """

    def __init__(self, hosts: Iterable[Host], folder: Path, without_room: Collection[str] = ()) -> None:
        self._folder, self._without_room = folder, without_room
        head, *others = hosts
        address = f"{head.address}:{PORT}"
        token = folder / "token"
        token.write_text(os.urandom(32).hex())
        self.environment: Mapping[str, str] = {
            **os.environ,
            "HOME": str(private_home(folder)),
            "RAY_ADDRESS": address,
            "RAY_AUTH_TOKEN_PATH": str(token),
            "TMPDIR": str(folder),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_raylet_start_wait_time_s": f"{START_S:.0f}",
        }
        self._start(head, "--head", f"--port={PORT}", "--include-dashboard=false")
        for host in others:  # one after the other: together they take longer
            self._start(host, f"--address={address}")

    def _start(self, host: Host, *options: str) -> None:
        """Start a Ray node with its own folder for sockets, because the hosts share the file system."""
        own = self._folder / host.name
        own.mkdir()
        words = [f"--node-ip-address={host.address}", f"--temp-dir={own}", f"--object-store-memory={STORE}"]
        words += [f"--num-{kind}={0 if host.name in self._without_room else 2}" for kind in ("cpus", "gpus")]
        said = self._folder / f"{host.name}.out"
        with said.open("wb") as out:
            started = host.popen(
                [*RAY, "start", *options, *words, "--disable-usage-stats"],
                env=self.environment,
                stdout=out,
                stderr=subprocess.STDOUT,
            )
        assert started.wait(START_S) == 0, said.read_text()


def private_home(folder: Path) -> Path:
    """Create a home folder for Ray's processes, with which they do not query cloud metadata addresses.

    Even with usage statistics off, Ray's head node asks the metadata services of three clouds where it is running,
    unless the home folder has the configuration file of a cluster that Ray has launched.
    """
    home = folder / "home"
    home.mkdir()
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    return home


def runs_an_agent(host: Host) -> bool:
    commands = [Path(f"/proc/{pid}/cmdline") for pid in host.pids()]
    return any(b"\0agent\0" in command.read_bytes() for command in commands if command.exists())
