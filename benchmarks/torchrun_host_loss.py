"""Benchmark of the time in which `orch torchrun` restarts a script after the loss of each of three hosts.

    python benchmarks/torchrun_host_loss.py [--only elastic spare] [--json]

    elastic    --nnodes 2:3: the job shrinks to the two remaining hosts
    spare      --nnodes 2: the third host takes the place of the lost one

The hosts are network namespaces, each with its own command and one process of `workloads/torchrun_training.py`. A host
is lost as in a power cut, so no connection is closed. The rendezvous endpoint is on host a. Each host rejoins before
the next is lost. `restart_ms` is the time from the loss to the first step of a new process. A silent host counts
as lost after 2 s here, and after 15 s by default.
"""

import argparse
import os
import signal
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from orch_testing.netns import Host, Hosts, why_not

sys.path += [str(Path(__file__).parent / "peers"), str(Path(__file__).parents[1])]

import kills

from tests.support.launched import JOB, Launched, Status

NAMES = "abc"
NODES = {"elastic": "2:3", "spare": "2"}
NOT_HERE = 77  # see __main__.py


class Command(Launched):
    """The `orch torchrun` command of one host."""

    def begin(self, nodes: str, endpoint: str) -> None:
        conf = "last_call_timeout=600,keep_alive_interval=1,keep_alive_max_attempt=2"
        meeting = ("--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint, "--rdzv-conf", conf)
        script = (str(kills.WORKLOADS / "torchrun_training.py"), "snapshot.pt", "10")
        self._launch("torchrun", "--job", JOB, "--nnodes", nodes, "--max-restarts", "1000", *meeting, *script)


def losses(nodes: str) -> dict[str, Any]:
    """Start a job, lose each of its hosts once while it runs a rank, and return the measurements by host."""
    with TemporaryDirectory() as folder, Hosts(NAMES) as hosts, ExitStack() as stack:
        marks = Path(folder, "marks")
        marks.mkdir()
        env = os.environ | {"ORCH_TOKEN": os.urandom(16).hex(), "GLOO_SOCKET_IFNAME": "eth0", "TIMELINE": str(marks)}
        commands = {name: stack.enter_context(Command(hosts[name], Path(folder), env)) for name in NAMES}
        found: dict[str, Any] = {}
        absent = [*NAMES]
        while len(found) < len(NAMES):
            watcher = commands["c" if absent == ["b"] else "b"]
            for name in absent:
                commands[name].begin(nodes, hosts["a"].address)
            status = watcher.wait_for(lambda status: is_ready(status, int(nodes[-1])))
            watcher.until(lambda: all(map(has_store, hosts)))  # a spare may still be importing torch
            addresses = [member["address"].rpartition(":")[0] for member in status["view"]["members"]]
            lost = next(name for name in NAMES if name not in found and hosts[name].address in addresses)
            took_s = restart_s(hosts, lost, marks, watcher)
            found[lost] = {"rank": addresses.index(hosts[lost].address), "restart_ms": round(1000 * took_s)}
            print(f"--nnodes {nodes}, host {lost}: {found[lost]}", file=sys.stderr, flush=True)
            commands[lost].end()
            hosts.heal()
            absent = [lost]
        return dict(sorted(found.items()))


def is_ready(status: Status, ranks: int) -> bool:
    """Return whether all ranks train, and the coordinators survive the loss of any host."""
    rows = status["workers"]
    return status["survives"] == 1 and len(rows) == ranks and all(row["step"] and row["pid"] for row in rows)


def has_store(host: Host) -> bool:
    """Return whether a host runs a store, which it forks as soon as it has imported torch."""
    for pid in host.pids():
        with suppress(OSError):
            if b"ORCH_WORKER=store\0" in Path(f"/proc/{pid}/environ").read_bytes():
                return True
    return False


def restart_s(hosts: Hosts, name: str, marks: Path, watcher: Command) -> float:
    """Make a host vanish, and return the time until a new process has made a step."""
    old = {*marks.iterdir()}
    lost_at = time.monotonic()
    hosts.isolate(name)
    while pids := hosts[name].pids():
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    watcher.until(lambda: any(path.stat().st_size for path in {*marks.iterdir()} - old))
    return min(rows[0].at for rows in kills.read(marks).values() if rows and rows[0].at > lost_at) - lost_at


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=NODES, default=[*NODES])
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if why := why_not():
        print(why, file=sys.stderr)
        return NOT_HERE
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was started is ended
    result = {"version": 1, "cores": os.cpu_count(), "torch": torch.__version__}
    kills.show(result | {name: losses(NODES[name]) for name in options.only}, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
