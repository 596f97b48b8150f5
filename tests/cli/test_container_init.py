"""Tests that a container's PID 1 reaps orphans and forwards signals while the command runs in a child.

A subreaper process stands in for PID 1.
"""

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from orch_runtime.local import proc
from orch_testing.polling import hang_limit

HANG_S = hang_limit(30.0)
PROGRAM = """
import ctypes, os, signal, sys
from orch_core.cli import container_init
PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
container_init.fork_under_init()
"""
ORPHANS = """
if os.fork() == 0:
    os._exit(0) if os.fork() else os.execv("/bin/sleep", ["sleep", "0.1"])
os.wait()
"""


def states_of_children(pid: int) -> list[str]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [proc.state(int(child)) for child in children]


def start(program: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", PROGRAM + program], stdout=subprocess.PIPE, text=True)


def test_the_container_init_process_reaps_orphans_and_forwards_signals_to_its_command() -> None:
    handler = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))\n"
    with start(f"{handler}{ORPHANS * 3}print('on', flush=True)\nsignal.pause()") as first:
        assert first.stdout is not None
        assert first.stdout.readline() == "on\n"
        until = time.monotonic() + HANG_S
        while len(states := states_of_children(first.pid)) > 1:
            assert time.monotonic() < until, states
            time.sleep(0.01)
        first.send_signal(signal.SIGTERM)
        assert first.wait() == 7


@pytest.mark.parametrize(("end", "code"), [("sys.exit(3)", 3), ("os.kill(os.getpid(), signal.SIGKILL)", 137)])
def test_the_init_process_exits_with_the_commands_exit_code(end: str, code: int) -> None:
    with start(end) as first:
        assert first.wait() == code
