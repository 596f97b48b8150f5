"""Tests of the checkpoints and programs that belong to a job's steps, and of the legs that follow from them."""

from pathlib import Path

import pytest

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_core.curves.reader import Curves, Resume
from orch_replay import legs
from orch_replay.job_record import Checkpoint, JobRecord, Stretch, on_the_line, stretches_of
from orch_replay.messages import StoredState
from orch_runtime.checkpoints.manifests import name_of
from orch_runtime.curves.file_format import run_id

FIRST, SECOND = 1000.0, 2000.0
OLD, NEW, UPDATED = (JobSpec("job", args=(word,)) for word in ("old", "new", "updated"))
PROGRAMS = [Stretch(0, OLD, FIRST), Stretch(0, NEW, SECOND), Stretch(80, UPDATED, SECOND)]
ORIGIN = name_of(FIRST, 50, 1)


def checkpoint(run, step, view=1, written_at=0.0):
    header = {"irregular": False, "cursor": Cursor(1).row}
    return Checkpoint(StoredState("url", name_of(run, step, view), step), {"written_at": written_at, "header": header})


def record(programs, *checkpoints):
    stretches = stretches_of(programs, [ORIGIN], run_id(SECOND))
    by_step = {one.state.step: one for one in checkpoints}
    return JobRecord("job", Path(), 100, False, True, stretches, by_step, Curves())


def described(planned):
    return [(leg.first, leg.stop, leg.spec, leg.start and leg.start.step) for leg in planned]


def test_checkpoints_that_a_resume_has_left_behind_do_not_count():
    stored = [checkpoint(FIRST, 25), checkpoint(FIRST, 50), checkpoint(FIRST, 75), checkpoint(SECOND, 100)]
    assert [*on_the_line([*stored, checkpoint(500.0, 10)], run_id(SECOND), [ORIGIN], [])] == [25, 50, 100]


def test_checkpoints_that_a_rollback_has_left_behind_do_not_count():
    stored = [checkpoint(FIRST, 100, 1, 1.0), checkpoint(FIRST, 150, 1, 2.0), checkpoint(FIRST, 200, 2, 4.0)]
    back = Resume(100, 3.0, stored[0].state.name)
    assert [*on_the_line(stored, run_id(FIRST), [], [back])] == [100, 200]
    assert [*on_the_line([*stored[:2], checkpoint(FIRST, 120, 2)], run_id(FIRST), [], [])] == [100, 120]


def test_a_step_is_replayed_from_the_nearest_checkpoint_with_the_program_that_has_trained_it():
    job = record(PROGRAMS, checkpoint(FIRST, 25), checkpoint(FIRST, 50), checkpoint(SECOND, 90))
    assert described(legs.plan(job, 10, 11)) == [(0, 11, OLD, None)]
    assert described(legs.plan(job, 49, 50)) == [(25, 50, OLD, 25)]
    assert described(legs.plan(job, 50, 51)) == [(50, 51, NEW, 50)]
    assert described(legs.plan(job, 95, 96)) == [(90, 96, UPDATED, 90)]


def test_a_change_of_the_program_whose_checkpoint_is_gone_hands_the_state_over():
    first, second = legs.plan(record(PROGRAMS, checkpoint(FIRST, 50)), 85, 86)
    assert described([first, second]) == [(50, 80, NEW, 50), (80, 86, UPDATED, None)]
    assert second.needs_hand_over


def test_an_update_that_was_taken_back_has_trained_nothing():
    stretches = stretches_of([*PROGRAMS, Stretch(0, NEW, SECOND)], [ORIGIN], run_id(SECOND))
    assert [(one.first, one.spec) for one in stretches] == [(0, OLD), (50, NEW)]


def test_steps_of_a_forgotten_program_are_refused():
    job = record(PROGRAMS[1:], checkpoint(SECOND, 60))
    with pytest.raises(ConfigurationError, match=r"steps 0 to 49: only steps from 60 on"):
        legs.plan(job, 55, 56)
