"""Tests that the campaign's comparison notices each way in which a history can be untrue."""

import pytest

from tests.campaign.comparison import false_progress, untruths
from tests.campaign.injection import Injected
from tests.campaign.job import Step
from tests.campaign.schedule import Fault, Kind

STEPS = [Step(at, at, "n1", 7, "w1.1") for at in range(50)]
KILL = Injected(Fault(Kind.KILL_WORKER, 0, 0, "n1"), 29.5, 29.5, ["n1"], has_coordinator=False, victim="w1.1")
DEATH = {"id": 1, "kind": "worker-lost", "cause": "SIGKILL", "at": 29.6, "step": 30, "text": ""}
DEATH |= {"hosts": ["n1"], "workers": ["w1.1"], "coordinators": []}


@pytest.mark.parametrize(
    ("incidents", "words"),
    [
        ([], "is missing"),
        ([DEATH, DEATH | {"id": 2}], "several times"),
        ([DEATH | {"step": 28}], "has the step 28"),
        ([DEATH | {"cause": "SIGBUS"}], "no fault explains"),
        ([DEATH | {"workers": ["w2.1"]}], "no fault explains"),
        ([DEATH | {"hosts": ["n2"]}], "no fault explains"),
        ([DEATH, DEATH | {"kind": "host-lost", "cause": "silence", "workers": []}], "no fault explains"),
    ],
)
def test_an_untrue_history_is_noticed(incidents, words):
    assert [*untruths({"incidents": [DEATH], "events": []}, [KILL], STEPS)] == []
    assert words in " ".join(untruths({"incidents": incidents, "events": []}, [KILL], STEPS))


def test_an_incident_that_includes_a_later_fault_is_noticed():
    silence = {"incident": 1, "kind": "host-silent", "at": 49.0, "took_s": 2.0}
    assert "17 s later" in " ".join(untruths({"incidents": [DEATH], "events": [silence]}, [KILL], STEPS))


def test_progress_that_is_claimed_during_a_standstill_is_noticed():
    assert len([*false_progress([(55, "advancing"), (60, "advancing"), (61, "stalled")], STEPS)]) == 1
