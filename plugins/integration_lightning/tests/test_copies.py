"""A Trainer and its parts can be pickled and copied in a job, as under plain Python."""

import json
from pathlib import Path

import pytest

from tests.support.copies import FAILS, assert_same_copies
from tests.support.projects import run_alone, run_project

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "copies.py"


def test_copies_of_a_trainer_and_its_parts_have_nothing_of_orch(tmp_path):
    ended = run_project(tmp_path, SCRIPT)
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    plain = (run_alone(tmp_path / "plain", SCRIPT) / "result.json").read_text()
    assert FAILS not in plain
    assert_same_copies(json.loads((tmp_path / "result.json").read_text()), json.loads(plain))
