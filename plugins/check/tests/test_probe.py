"""The probe runs inside the script's processes, and the runtime must not take it for the script."""

import subprocess
import sys

import pytest

SEARCH = """
import orch_check.probe.reference_ranks
from orch_runtime.worker.outputs import differences
print(differences._mentions(differences.GROUP_TEST))
"""


@pytest.mark.cold
def test_the_probes_test_of_the_rank_is_not_blamed_on_the_script():
    search = subprocess.run([sys.executable, "-c", SEARCH], capture_output=True, text=True, check=True)
    assert search.stdout == "False\n"
