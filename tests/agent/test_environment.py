"""Tests of the environment variables that workers receive."""

import subprocess
import sys

import pytest

from orch_core.contracts.ids import JobName, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.agent.spawn.environment import worker_environment

SPEC = JobSpec(JobName("digits"), threads=2)
FAULTS = """
import ctypes, resource
ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE: where huge pages are always used, faults are few anyway
for _ in range(20):
    piece = bytearray(64 * 2**20)  # larger than what glibc ever keeps by itself
    del piece
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt)
"""


@pytest.mark.parametrize("name", ["OMP_NUM_THREADS", "MKL_NUM_THREADS", "GLIBC_TUNABLES"])
def test_what_the_user_has_set_wins_also_if_it_is_nothing(name):
    assert worker_environment({}, SPEC, WorkerId("w0.1"))[name]
    assert worker_environment({name: ""}, SPEC, WorkerId("w0.1"))[name] == ""


@pytest.mark.slow
def test_memory_that_is_freed_is_not_faulted_in_again():
    def faults(shared):
        environment = worker_environment(shared, SPEC, WorkerId("w0.1"))
        done = subprocess.run(
            [sys.executable, "-c", FAULTS], env=environment, capture_output=True, text=True, check=True
        )
        return int(done.stdout)

    once = 64 * 2**20 // 4096
    assert faults({"GLIBC_TUNABLES": ""}) > 19 * once
    assert faults({}) < 2 * once
