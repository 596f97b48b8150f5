"""Real jobs of `orch torchrun` and of torchrun for the tests of this plugin."""

import contextlib
import ctypes
import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.support.launched import JOB, ORCH, Launched

SCRIPTS = Path(__file__).parent / "scripts"
DDP = str(SCRIPTS / "ddp.py")
OURS, THEIRS = [*ORCH, "torchrun"], [sys.executable, "-m", "torch.distributed.run"]
RESTARTS = "--max-restarts=9"  # for a script that resumes by itself
TOKEN = "3f9c1e7a5b2d4c6e8f0a1b3c5d7e9f24"
IN_NAMESPACES = {"ORCH_TOKEN": TOKEN, "GLOO_SOCKET_IFNAME": "eth0"}  # the machine's name resolves on none of them
PATIENCE_S = 400


def run(program, folder, *words, **variables):
    """Run a command in `folder` to its end, and return its exit code and output."""
    folder.mkdir(exist_ok=True)
    done = subprocess.run(
        [*program, *words],
        cwd=folder,
        env={**os.environ, "ORCH_HOME": str(folder / ".orch"), **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    return done.returncode, done.stdout


def summary(folder):
    (path,) = folder.glob(".orch/*/summary.json")
    return json.loads(path.read_text())


def events(folder, kind):
    (path,) = folder.glob(".orch/*/events.jsonl")
    return [event for event in map(json.loads, path.read_text().splitlines()) if event["kind"] == kind]


def ask(job, path):
    page, token = re.search(r"dashboard: (http\S+)\?token=(\w+)", job.output()).groups()
    request = urllib.request.Request(f"{page}api/v1/{path}", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as answer:
        return json.load(answer)


def lose(hosts, name):
    """Make a host vanish, as in a power cut: no connection is closed."""
    hosts.isolate(name)
    while pids := hosts[name].pids():
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@contextlib.contextmanager
def unkillable(pid):
    """Send a process SIGKILL, and hold it at its exit as a tracer, as a driver that hangs would."""
    seize, detach, trace_exit, ptrace = 0x4206, 17, 0x40, ctypes.CDLL(None).ptrace
    if ptrace(seize, pid, None, ctypes.c_void_p(trace_exit)):
        pytest.skip("this user may not trace processes")
    try:
        os.kill(pid, signal.SIGKILL)
        yield
    finally:
        ptrace(detach, pid, None, None)


class Here:
    """This machine, in the place of a network namespace."""

    popen = staticmethod(subprocess.Popen)


class Command(Launched):
    """An `orch torchrun` command that runs in the background."""

    def begin(self, *words):
        self._launch("torchrun", "--job", JOB, *words)

    @property
    def pid(self):
        return self._command.pid

    def wait_for_steps(self, workers, after_view=0):
        """Wait until a view later than `after_view`, with so many workers, has made a step, and return the status."""

        def trains(status):
            view, rows = status["view"], status["workers"]
            is_wanted = view and view["number"] > after_view and len(view["members"]) == workers == len(rows)
            return is_wanted and all(
                row["step"] and row["pid"] and row["id"].endswith(f".{view['number']}") for row in rows
            )

        return self.wait_for(trains)
