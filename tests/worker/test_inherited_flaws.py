"""Tests of the errors about wrong files that a resumed job inherits from its checkpoint."""

import os
import time
from types import SimpleNamespace

import pytest

from orch_core.contracts.job import JobSpec
from orch_runtime.protocol.leader.decisions import FLAW
from orch_runtime.worker.view.decisions import Decisions


def worker(origin=None):
    """Return the decisions of a worker without a leader, and the mapping in which it records them."""
    known = {}
    bridge = SimpleNamespace(
        job_runs=lambda: True,
        add_decisions=lambda added, are_final: known.update(added | known),
        read=lambda: SimpleNamespace(status=SimpleNamespace(decisions=known)),
    )
    spec = JobSpec(name="job", script="train.py")
    setting = SimpleNamespace(alone=True, spec=spec, worker="w0.1", place=0, started_at=time.time() + 1)
    return Decisions(setting, bridge, {"args": ""}, lambda: origin and (origin, False)), known


CHANGES = {
    "none": ("row\nrow\n", 0, True),
    "the script has appended": ("row\nrow\nend\n", 0, True),
    "the new set-up has emptied it": ("", 60, True),
    "the user has corrected it": ("row\n", 0, False),
}


@pytest.mark.parametrize("has_framework", [True, False])
@pytest.mark.parametrize("change", CHANGES)
def test_a_resumed_job_fails_for_a_doubled_row_until_the_user_has_corrected_the_log(tmp_path, change, has_framework):
    text, later_s, fails = CHANGES[change]
    (log := tmp_path / "log").write_text("row\nrow\n")
    first, _ = worker()
    if has_framework:
        first.decide("folder", "out")
    first.fail_at_end("a row is doubled", [str(log)])
    manifest = {"args": "", **first.for_manifest()}
    log.write_text(text)
    os.utime(log, (time.time() + later_s,) * 2)
    resumed, known = worker(manifest)
    if has_framework:
        assert resumed.decide("folder", "other") == "out"
    else:
        resumed.inherit_findings(manifest)
    assert (f"{FLAW}a row is doubled" in known) is fails
