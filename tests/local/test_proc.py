"""Tests of the /proc readers on real processes."""

import os
import signal
import subprocess
import sys
import threading

from orch_runtime.local import proc


def test_a_programs_name_may_look_like_the_fields_behind_it():
    assert proc.fields(b"17 (a) Z (b) S 1 17 17") == [b"S", b"1", b"17", b"17"]


def test_the_state_of_a_process_that_stops_dies_and_is_reaped():
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
    assert proc.state(process.pid) == "T"
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert proc.state(process.pid) == "Z"
    process.wait()
    assert proc.state(process.pid) == ""


def test_threads_are_those_of_children_too():
    over = threading.Event()
    thread = threading.Thread(target=over.wait)
    thread.start()
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    try:
        assert {os.getpid(), thread.native_id, child.pid} <= set(proc.threads(os.getpid()))
    finally:
        over.set()
        thread.join()
        child.kill()
        child.wait()
    assert list(proc.threads(child.pid)) == []


def test_own_files_are_named_by_what_they_lead_to(tmp_path):
    with open(tmp_path / "file", "w") as file:
        assert proc.own_files()[file.fileno()] == str(tmp_path / "file")
    assert str(tmp_path / "file") not in proc.own_files().values()


def test_a_signal_is_caught_if_there_is_a_handler():
    before = signal.signal(signal.SIGUSR2, lambda *_: None)
    try:
        assert proc.catches(os.getpid(), signal.SIGUSR2)
    finally:
        signal.signal(signal.SIGUSR2, before)
    assert not proc.catches(os.getpid(), signal.SIGUSR2)
