"""Test hosts that can boot and lose their power, each with its own name, process ids, disk and sshd.

A host's disk is a small tmpfs that outlives its reboots, and appears on the host as the working directory. The process
that creates the hosts must have a mount namespace of its own.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from orch_testing.live import HANG_S, POLL_S
from orch_testing.netns import Host, Hosts

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
DISK_SIZE = "128m"  # orch writes no checkpoint into the last 64 MiB
NAMESPACES = ("--uts", "--pid", "--mount")
# sshd becomes process 1, which collects orphans, and whose death ends every process of the host.
BOOT = """\
set -e
hostname "$1"; mount --bind "$2" "$3"; mount --bind "$4" /proc/sys/kernel/random/boot_id
mount -t tmpfs none /dev/shm; mount -t tmpfs none /run; mkdir /run/sshd
shift 4; exec "$@"
"""


@dataclass(frozen=True, slots=True)
class Process:
    """A process on a test host."""

    pid: int  # as the campaign sees it
    local_pid: int  # as its host sees it
    command: str


class Machine:
    """One test host. It is off until :meth:`boot` is called."""

    def __init__(self, host: Host, top: Path, disk: Path) -> None:
        self.name, self.address, self.disk = host.name, host.address, disk
        self._host, self._top = host, top
        self._init: int | None = None

    @property
    def is_on(self) -> bool:
        return self._init is not None

    def boot(self) -> None:
        """Start the host, and wait until its sshd listens."""
        listens, boot_id = self._top / f"{self.name}.pid", self._top / f"{self.name}.boot"
        listens.unlink(missing_ok=True)
        boot_id.write_text(f"{uuid.uuid4()}\n")
        options = {"HostKey": self._top / "key", "AuthorizedKeysFile": self._top / "key.pub", "PidFile": listens}
        options |= {"PermitRootLogin": "yes", "StrictModes": "no", "UsePAM": "no", "SetEnv": f"HOME={self._top}"}
        server = [SSHD, "-D", "-f", "/dev/null", *(f"-o{name}={value}" for name, value in options.items())]
        script = ["sh", "-c", BOOT, "boot", self.name, self.disk, self._top / "work", boot_id, *server]
        with (self._top / f"{self.name}.log").open("ab") as log:
            outer = self._host.popen(["unshare", *NAMESPACES, "--fork", "--mount-proc", *map(str, script)], stderr=log)
        deadline = time.monotonic() + HANG_S
        while not listens.exists():
            if outer.poll() is not None or time.monotonic() > deadline:
                raise OSError(f"{self.name} does not boot: see {log.name}")
            time.sleep(POLL_S)
        self._init = int(Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text())

    def power_off(self) -> None:
        """Kill all of the host's processes at once. Cut its links first, or its peers see their connections close."""
        if self._init is not None:
            os.kill(self._init, signal.SIGKILL)
        self._init = None

    def processes(self) -> list[Process]:
        """Return the host's live processes."""
        found = []
        for pid in self._host.pids():
            with suppress(OSError):
                status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
                command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode().strip()
                if len(pids := status["NSpid"].split()) > 1:  # `unshare` and `nsenter` are outside the host
                    found.append(Process(pid, int(pids[-1]), command))
        return found

    def signal_all(self, number: signal.Signals) -> None:
        """Send a signal to all of the host's processes, including those that are being forked.

        `nsenter` stops itself when it finds its command stopped. So it gets only SIGCONT, and gets that last.
        Children are stopped after their parents and continued before them, so that no agent sees a stopped worker.
        """
        reached: set[int] = set()
        while pids := {*self._host.pids()} - reached:
            inside = [one.pid for one in sorted(self.processes(), key=lambda one: one.local_pid) if one.pid in pids]
            for pid in (*reversed(inside), *(pids - {*inside})) if number is signal.SIGCONT else inside:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            reached |= pids

    def fill_disk(self) -> None:
        with suppress(OSError), (self.disk / f"filler-{self.name}").open("wb", buffering=0) as filler:
            while filler.write(bytes(1 << 20)):
                pass

    def free_disk(self) -> None:
        (self.disk / f"filler-{self.name}").unlink(missing_ok=True)

    def popen(self, argv: Sequence[object]) -> subprocess.Popen[str]:
        """Start a program in the host's working directory, with its output on a pipe."""
        enter = ["nsenter", f"--target={self._init}", "--net", *NAMESPACES, "env", "-C", self._top / "work"]
        variables = {"PATH": os.environ["PATH"], "HOME": str(self._top), "OMP_NUM_THREADS": "1", "COLUMNS": "160"}
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen([*map(str, [*enter, *argv])], env=variables, text=True, errors="replace", **pipes)

    def orch(self, *words: object, timeout_s: float) -> subprocess.Popen[str]:
        """Start an orch command on the host."""
        return self.popen(["timeout", "--signal=KILL", timeout_s, sys.executable, "-m", "orch_core.cli.main", *words])


def create(hosts: Hosts, top: Path, *, shared_folder: bool) -> dict[str, Machine]:
    """Boot a machine on each of `hosts`, with its files under `top`, and return the machines by name."""
    (top / "work").mkdir()
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", top / "key"], check=True)
    names = {"127.0.0.1": f"localhost {os.uname().nodename}", **{host.address: host.name for host in hosts}}
    (top / "hosts").write_text("".join(f"{address} {name}\n" for address, name in names.items()))
    subprocess.run(["mount", "--bind", top / "hosts", "/etc/hosts"], check=True)
    machines = {
        host.name: Machine(host, top, top / "disks" / ("all" if shared_folder else host.name)) for host in hosts
    }
    for disk in {machine.disk for machine in machines.values()}:
        disk.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE}", "none", disk], check=True)
    for machine in machines.values():
        machine.boot()
    return machines


def ssh_options(top: Path) -> list[str]:
    """Return the options of `orch run` with which every machine can log in to the others."""
    options = {"IdentityFile": top / "key", "StrictHostKeyChecking": "no", "UserKnownHostsFile": "/dev/null"}
    return [word for name, value in options.items() for word in ("--on-opt", f"{name}={value}")]
