"""Tests of the wrappers for system calls that Python may lack."""

import os
import select
import signal
import subprocess

import pytest

from orch_runtime.local import syscalls
from orch_testing.polling import hang_limit

HANG_S = hang_limit(30.0)


def test_a_process_gets_a_signal_through_its_descriptor_which_can_be_read_when_it_has_ended():
    with subprocess.Popen(["sleep", "600"]) as process:
        pidfd = syscalls.pidfd_open(process.pid)
        assert not os.get_inheritable(pidfd)
        assert not select.select([pidfd], [], [], 0)[0]
        syscalls.pidfd_send_signal(pidfd, signal.SIGTERM)
        assert select.select([pidfd], [], [], HANG_S)[0]
        assert process.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            syscalls.pidfd_send_signal(pidfd, signal.SIGTERM)
        os.close(pidfd)
        with pytest.raises(ProcessLookupError):
            syscalls.pidfd_open(process.pid)


def test_a_c_library_without_the_call_is_like_a_kernel_without_it(monkeypatch):
    monkeypatch.setattr(syscalls, "_memfd_create", None)
    with pytest.raises(OSError, match="not implemented"):
        syscalls.memfd_create("x")
