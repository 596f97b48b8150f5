"""The objects of the Trainer and of Accelerate can be pickled and copied in a job, as under plain Python."""

import json
from pathlib import Path

import pytest

from tests.support.copies import assert_same_copies
from tests.support.projects import run_alone, run_project

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "copies.py"


@pytest.mark.parametrize(("framework", "options"), [("trainer", ""), ("accelerate", "--per-worker-batches")])
def test_copies_of_a_frameworks_objects_have_nothing_of_orch(tmp_path, framework, options):
    ended = run_project(tmp_path, SCRIPT, framework, options=options)
    assert ended.code == 0, ended.output
    plain = json.loads((run_alone(tmp_path / "plain", SCRIPT, framework) / "result.json").read_text())
    assert plain["accelerator copied"] == "Accelerator"
    assert_same_copies(json.loads((tmp_path / "result.json").read_text()), plain)
