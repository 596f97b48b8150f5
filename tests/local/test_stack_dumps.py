"""Tests of the stack dumps of a hanging process."""

import os
import signal
import subprocess
import sys
import time
from importlib.util import find_spec

import pytest

from orch_core.contracts.status import STACKS_LIMIT
from orch_runtime.local import stack_dumps

HANG_S = 30.0
HANGS = {
    "deadlock": "lock = threading.Lock(); lock.acquire(); lock.acquire()",
    "loop": "while True: pass",
    "c_call": "sum(itertools.repeat(1))",
}
PROGRAM = """
import itertools, sys, threading, time
from pathlib import Path
from orch_runtime.local import stack_dumps
stack_dumps.write_on_signal(stack_dumps.path_of(Path(sys.argv[1]), "w0.1"))
threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
def hangs():
    print("ready", flush=True)
    {how}
hangs()
"""


def started(folder, how):
    script = folder / "script.py"
    script.write_text(PROGRAM.format(how=how))
    process = subprocess.Popen([sys.executable, str(script), str(folder)], stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"ready\n"
    return process


def end(process):
    process.kill()
    process.wait()
    process.stdout.close()


@pytest.mark.parametrize("how", HANGS)
def test_a_process_that_hangs_shows_where_it_is(tmp_path, how):
    process, path = started(tmp_path, HANGS[how]), stack_dumps.path_of(tmp_path, "w0.1")
    try:
        assert stack_dumps.answers(process.pid)
        os.kill(process.pid, stack_dumps.SIGNAL)
        until = time.monotonic() + HANG_S
        while " in hangs\n" not in (found := stack_dumps.read(path, 0))[1]:  # it is written piece by piece
            assert time.monotonic() < until
            time.sleep(0.01)
        frame, text = found
        assert frame.startswith("script.py:") and frame.endswith(" in hangs")
        assert text.splitlines()[1].lstrip().startswith('File "')
        assert process.poll() is None
    finally:
        end(process)


def test_a_process_that_would_die_of_the_signal_is_known():
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    try:
        assert not stack_dumps.answers(process.pid)
    finally:
        process.communicate(b"\n")
    assert not stack_dumps.answers(process.pid)
    assert stack_dumps.SIGNAL not in (signal.SIGUSR1, signal.SIGUSR2)


def test_the_script_comes_first_and_much_is_cut(tmp_path):
    path = tmp_path / "stacks"
    library = 'Thread 2 (most recent call first):\n  File "/lib/site-packages/x.py", line 1 in wait\n\n'
    script = 'Thread 1 (most recent call first):\n  File "<string>", line 2 in g\n  File "/home/me/t.py", line 3 in f\n'
    path.write_text("of before" + library * 200 + script)
    frame, text = stack_dumps.read(path, len("of before"))
    assert frame == "t.py:3 in f"
    assert text.startswith("Thread 1 ")
    assert len(text) == STACKS_LIMIT
    path.write_text(library)
    assert stack_dumps.read(path, 0)[0] == "x.py:1 in wait"
    assert stack_dumps.read(path, path.stat().st_size) == ("", "")
    assert stack_dumps.read(tmp_path / "none", 0) == ("", "")
    path.write_text("no stack at all")
    assert stack_dumps.read(path, 0) == ("", "no stack at all")


@pytest.mark.parametrize("module", ["local.local_ranks", "dataplane.wire.peer_group"])
def test_a_script_that_is_in_a_meeting_or_an_exchange_waits_for_others(module):
    wait = f'  File "{find_spec(f"orch_runtime.{module}").origin}", line 1 in wait\n'
    script = '  File "/home/me/t.py", line 3 in f\n'
    assert stack_dumps.waits_for_others(wait + script)
    assert not stack_dumps.waits_for_others(script + wait)
