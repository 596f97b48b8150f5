"""Tests of the campaign's schedules, and the campaign's short form."""

from itertools import combinations
from types import SimpleNamespace

import pytest

from tests.campaign.machines import Process
from tests.campaign.runner import run_trial, why_not
from tests.campaign.schedule import AT_ONCE, Kind, Mode, faults_of, layout_of
from tests.campaign.survivors import why_attach

SCHEDULES = [faults_of(seed, layout_of(seed, Mode.PLAIN), 120) for seed in range(20)]


def overlap(one, other):
    return one.begin_s < other.end_s and other.begin_s < one.end_s


def test_the_random_fault_schedules_include_every_kind_of_fault_and_two_simultaneous_power_losses():
    assert {fault.kind for faults in SCHEDULES for fault in faults} == {*Kind}
    pairs = [pair for faults in SCHEDULES for pair in combinations(faults, 2) if overlap(*pair)]
    assert any(one.kind is other.kind is Kind.POWER for one, other in pairs)
    assert all(one.host != other.host for one, other in pairs)


def test_scheduled_faults_end_within_the_run_and_at_most_two_overlap():
    for faults in SCHEDULES:
        assert max(fault.end_s for fault in faults) <= 120
        assert max(sum(one.begin_s <= at.begin_s < one.end_s for one in faults) for at in faults) == AT_ONCE


@pytest.mark.parametrize(
    ("program", "folder", "reason"),
    [
        ("orch_core.cli.main agent --name n1", "campaign@n1", None),
        ("orch_core.cli.main agent --name n1", "campaign", None),
        ("orch_core.cli.main run --job campaign", "campaign", None),
        ("orch_core.cli.main attach --job=campaign", "campaign", None),
        ("orch_core.cli.main agent --name n1", "other", "the only agents left, on n1, have never received the job"),
        ("orch_core.cli.main status --watch", "campaign", "no agent or coordinator is left on any host"),
    ],
)
def test_the_random_fault_test_allows_orch_attach_only_if_no_surviving_process_can_recover_the_job(
    tmp_path, program, folder, reason
):
    (tmp_path / ".orch" / folder).mkdir(parents=True)
    (tmp_path / ".orch" / folder / "cluster-state.json").touch()
    machine = SimpleNamespace(name="n1", disk=tmp_path, processes=lambda: [Process(9, 2, f"python -m {program}")])
    assert why_attach([machine]) == reason


@pytest.mark.thorough
@pytest.mark.live
@pytest.mark.timeout(600)
def test_a_job_under_random_faults_finishes_unattended_with_the_undisturbed_weights(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    result = run_trial(tmp_path, seed=0, duration_s=15, mode=Mode.PLAIN)
    assert result["violation"] is None, (tmp_path / "log").read_text()
    assert (result["faults"], result["needed_attach"]) == (3, None)
    assert "n0" in result["survivors"]
