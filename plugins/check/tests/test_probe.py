"""The probe runs inside the script's processes, and the runtime must not take it for the script."""

import subprocess
import sys

import pytest

SEARCH = """
import orch_check.probe.reference_ranks
from orch_runtime.worker.outputs import differences
print(repr(differences._group_test()))
"""


@pytest.mark.cold
def test_the_probes_test_of_the_rank_is_not_blamed_on_the_script():
    assert subprocess.run([sys.executable, "-c", SEARCH], capture_output=True, text=True, check=True).stdout == "''\n"
