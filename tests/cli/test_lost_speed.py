from copy import replace

import pytest

from orch_core.contracts.cluster_state import Cause, ClusterState, View, ViewMember
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.agent.report.display_interface import JobSnapshot
from orch_runtime.frontend.output.lost_speed import PATIENCE_S, LostSpeedNotice
from orch_runtime.messages.status import Progress

SPEC = JobSpec(name="job", workers=8, shards=8, fixed_shards=False)


def snapshot(members, *, wanted=8, spec=SPEC, shards=8):
    view = View(1, tuple(ViewMember(f"w{i}.1", "") for i in range(members)), Cause.START, "", 0, 0.0)
    state = ClusterState(job=spec, started_at=0.0, status=JobStatus.RUNNING, wanted=wanted, views=(view,))
    return JobSnapshot(spec, 0.0, state, Progress(cursor=Cursor(shards)), 1, "c0", (), stopping=False)


def shown(*snapshots):
    notice = LostSpeedNotice()
    return [text for at, one in enumerate(snapshots) for text in notice.messages(one, at * PATIENCE_S)]


def test_the_slowdown_from_a_missing_worker_is_printed_once_with_a_command_to_fix_it():
    (text,) = shown(*[snapshot(7)] * 5)
    assert "7 workers share 8 shards unevenly, which costs about 43 % of their speed" in text
    assert "`orch scale 7 --job job`" in text
    assert "--recut-after" in text


def test_the_slowdown_warning_is_also_shown_if_a_worker_was_removed_on_purpose():
    assert shown(snapshot(8), snapshot(7, wanted=7), snapshot(7, wanted=7))


def test_no_slowdown_warning_is_shown_if_a_lost_worker_is_replaced_quickly():
    assert not shown(snapshot(7), snapshot(8), snapshot(7), snapshot(8))


@pytest.mark.parametrize(("members", "shards"), [(4, 8), (7, 7), (7, 48), (8, 12)])
def test_the_display_warns_about_a_missing_worker_only_if_the_job_is_considerably_slower_without_it(members, shards):
    assert not shown(*[snapshot(members, shards=shards)] * 3)


@pytest.mark.parametrize(("per_worker_batches", "advice"), [(0, "--shards 32"), (8, "only more workers help")])
def test_a_job_with_a_fixed_shard_count_is_not_advised_to_scale_down_after_losing_a_worker(per_worker_batches, advice):
    spec = replace(SPEC, fixed_shards=True, per_worker_batches=per_worker_batches)
    (text,) = shown(*[snapshot(7, spec=spec)] * 2)
    assert advice in text
    assert "orch scale 7" not in text
    assert ("--recut-after" in text) == (not per_worker_batches)
