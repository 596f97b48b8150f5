"""Tests of the assignment of slots to agents. The simulator checks that no incarnation starts twice."""

from dataclasses import replace

import pytest

from orch_core.contracts.cluster_state import Assignment, Cause, ClusterState, IncarnationState, Slot, View, ViewMember
from orch_core.contracts.ids import AgentId, GlobalStep, SlotId, ViewNumber, WorkerId, slot_and_incarnation
from orch_core.contracts.job import JobSpec
from orch_runtime.messages.status import AgentStatus, Offer, Phase, WorkerStatus
from orch_runtime.protocol.leader.failure_detector import STALL_S, Heard, Observed
from orch_runtime.protocol.leader.slot_assignment import (
    LOST_S,
    MAIN_S,
    assign,
    can_make_room,
    conflict,
    forgotten,
    is_superseded,
    unhosted,
)

WALL = 1000.0
LATE = LOST_S + 0.1


class Site:
    """A cluster state together with the agents of its job."""

    def __init__(self, workers: int = 2) -> None:
        self.cluster_state = ClusterState(job=JobSpec("job", workers=workers), started_at=0.0, wanted=workers)
        self.agents: dict[AgentId, Heard[AgentStatus]] = {}
        self.workers: dict[WorkerId, Heard[WorkerStatus]] = {}
        self.leading_since = 0.0

    def agent(self, name: str, workers: int = 1, *places: str, at: float = 0.0, coming: int = 0) -> Site:
        offer = Offer(workers, tuple(SlotId(place) for place in places))
        self.agents[AgentId(name)] = Heard(AgentStatus(AgentId(name), 1, name, offer=offer, coming=coming), at, 0.0)
        return self

    def shows(self, worker: str, state: IncarnationState) -> Site:
        place = Slot(slot_and_incarnation(WorkerId(worker))[0], WorkerId(worker), state)
        others = tuple(p for p in self.cluster_state.places if p.id != place.id)
        self.cluster_state = replace(self.cluster_state, places=(*others, place))
        return self

    def trains(self, *workers: str) -> Site:
        members = tuple(ViewMember(WorkerId(worker), "") for worker in workers)
        view = View(ViewNumber(2), members, Cause.DEATH, "", at_step=GlobalStep(1), at_s=1.0)
        self.cluster_state = replace(self.cluster_state, views=(view,))
        return self

    def speaks(self, worker: str, at: float) -> Site:
        status = WorkerStatus(WorkerId(worker), 1, 1, "", "", Phase.STARTING)
        self.workers[status.worker] = Heard(status, at, 0.0)
        return self

    @property
    def observed(self) -> Observed:
        return Observed(self.workers, self.agents, self.leading_since)

    def assigned(self, now: float = 0.0, *, trained: bool = False) -> dict[str, tuple[str, int]]:
        self.cluster_state, self.again = assign(self.cluster_state, self.observed, now, WALL, trained=trained)
        return {a.place: (a.agent, a.life) for a in self.cluster_state.assignments}


def test_the_leader_does_not_assign_slots_to_agents_in_a_single_host_job() -> None:
    site = Site()
    site.agents[AgentId("a")] = Heard(AgentStatus(AgentId("a"), 1, "a"), 0.0, 0.0)
    before = site.cluster_state
    assert site.assigned() == {}
    assert site.cluster_state == before
    assert site.again is None


def hosts(site: Site, now: float = 0.0) -> str:
    """Return the one-letter names of the agents of w0, w1 and so on, as one string."""
    return "".join(agent for agent, _ in site.assigned(now).values())


def test_slots_are_assigned_contiguously_and_spread_evenly_over_the_hosts() -> None:
    assert hosts(Site(3).agent("a", 2).agent("b", 1)) == "aab"
    assert hosts(Site(8).agent("a", 4).agent("b", 4)) == "aaaabbbb"
    assert hosts(Site(4).agent("a", 4).agent("b", 4)) == "aabb", "each has a reserve"
    assert hosts(Site(3).agent("a", 1).agent("b", 2)) == "bba"


def test_an_unassigned_slot_goes_to_the_host_that_runs_the_slot_with_the_next_lower_number() -> None:
    site = Site(4).agent("a", 2).agent("b", 2)
    assert hosts(site) == "aabb"
    site.shows("w1.1", IncarnationState.GONE).shows("w3.1", IncarnationState.GONE)
    site.cluster_state = replace(
        site.cluster_state, assignments=(site.cluster_state.assignments[0], site.cluster_state.assignments[2])
    )
    assert hosts(site) == "aabb"


def test_a_slot_stays_unassigned_until_an_agent_has_capacity() -> None:
    site = Site(2).agent("a", 1)
    assert site.assigned() == {"w0": ("a", 1)}
    assert site.agent("b", 1).assigned() == {"w0": ("a", 1), "w1": ("b", 1)}


def test_an_agent_that_requests_specific_slots_gets_no_others() -> None:
    assert Site(2).agent("a", 2, "w1", "w7").assigned() == {"w1": ("a", 1)}


def test_an_agent_cannot_take_a_slot_from_another_live_agent() -> None:
    site = Site(1).agent("b")
    site.assigned()
    assert site.agent("a", 1, "w0").assigned() == {"w0": ("b", 1)}
    found = conflict(site.cluster_state, AgentId("a"), (SlotId("w0"),))
    assert found is not None
    assert found.agent == "b"
    assert conflict(site.cluster_state, AgentId("b"), (SlotId("w0"),)) is None


def test_the_leader_assigns_the_next_worker_id_of_a_slot_only_after_the_previous_worker_is_gone() -> None:
    site = Site(1).agent("a")
    site.assigned()
    assert site.shows("w0.1", IncarnationState.MEMBER).assigned() == {"w0": ("a", 1)}
    assert site.shows("w0.1", IncarnationState.GONE).assigned() == {"w0": ("a", 2)}
    assert site.assigned() == {"w0": ("a", 2)}


@pytest.mark.parametrize("state", [IncarnationState.MEMBER, IncarnationState.LEAVING])
def test_the_slot_of_a_lost_agent_is_reassigned_only_after_its_worker_has_left_the_job(state: IncarnationState) -> None:
    site = Site(1).agent("a").agent("b")
    site.assigned()
    site.shows("w0.1", state).agent("b", at=LATE)
    assert site.assigned(LATE) == {"w0": ("a", 1)}
    assert site.shows("w0.1", IncarnationState.GONE).assigned(LATE) == {"w0": ("b", 2)}


def test_a_silent_agents_slot_moves_to_another_agent_with_a_new_worker_id_if_its_worker_never_reported() -> None:
    site = Site(1).agent("a").agent("b")
    site.assigned()
    assert site.agent("b", at=LATE).assigned(LOST_S) == {"w0": ("a", 1)}
    assert site.assigned(LATE) == {"w0": ("b", 2)}
    assert is_superseded(WorkerId("w0.1"), site.cluster_state)
    assert not is_superseded(WorkerId("w0.2"), site.cluster_state)


def test_a_joiners_slot_moves_to_another_agent_once_both_the_joiner_and_its_agent_have_gone_silent() -> None:
    site = Site(1).agent("a").agent("b")
    site.assigned()
    site.shows("w0.1", IncarnationState.READY).speaks("w0.1", at=2.0).agent("b", at=9.0)
    assert site.assigned(2.0 + LOST_S) == {"w0": ("a", 1)}
    assert site.assigned(2.0 + LATE) == {"w0": ("b", 2)}
    assert site.cluster_state.places[0].state is IncarnationState.GONE


def test_a_new_leader_gives_every_agent_time_to_report() -> None:
    site = Site(1).agent("b", at=20.0)
    site.cluster_state = replace(site.cluster_state, assignments=(Assignment(SlotId("w0"), AgentId("a"), 1),))
    site.leading_since = 20.0
    assert site.assigned(20.0 + LOST_S) == {"w0": ("a", 1)}
    assert site.agent("b", at=24.0).assigned(20.0 + LATE) == {"w0": ("b", 2)}


def test_if_the_main_workers_host_is_lost_the_worker_in_the_highest_slot_leaves_to_make_room_for_it() -> None:
    site = Site(3).agent("a").agent("b").agent("c")
    assert site.assigned() == {"w0": ("a", 1), "w1": ("b", 1), "w2": ("c", 1)}
    site.shows("w0.1", IncarnationState.GONE).shows("w1.1", IncarnationState.MEMBER).shows(
        "w2.1", IncarnationState.MEMBER
    )
    site.trains("w1.1", "w2.1")
    end = LATE + MAIN_S
    site.agent("b", at=LATE).agent("c", at=LATE).assigned(LATE)
    assert site.cluster_state.draining == (), "another host may come"
    assert site.again == pytest.approx(LATE + LOST_S, abs=0.1)
    site.agent("b", at=end).agent("c", at=end)
    assert site.assigned(end)["w2"] == ("c", 1)
    assert site.cluster_state.draining == ("w2.1",)
    assert site.assigned(end)["w0"] == ("a", 1), "it waits until that has left"
    assert site.shows("w2.1", IncarnationState.GONE).assigned(end)["w0"] == ("c", 2)
    assert site.assigned(end)["w0"] == ("c", 2)
    assert site.agent("d", at=end).assigned(end)["w2"] == ("d", 3), "its place is still wanted"


def lost_main(workers: int = 3) -> Site:
    """Return a site whose other workers are training long after the main worker's host was lost."""
    site = Site(workers)
    for name in "abc"[:workers]:
        site.agent(name)
    site.assigned()
    others = [f"w{i}.1" for i in range(1, workers)]
    for worker in others:
        site.shows(worker, IncarnationState.MEMBER)
    for name in "bc"[: workers - 1]:
        site.agent(name, at=LATE + MAIN_S)
    return site.shows("w0.1", IncarnationState.GONE).trains(*others)


def test_no_worker_has_to_make_room_for_a_lost_main_worker_if_a_new_host_is_about_to_start() -> None:
    site = lost_main().agent("launcher", 0, at=LATE + MAIN_S, coming=1)
    site.assigned(LATE + MAIN_S)
    assert site.cluster_state.draining == ()
    assert hosts(site.agent("d", at=LATE + MAIN_S), LATE + MAIN_S) == "dbc"


def test_after_training_a_lost_main_worker_displaces_another_worker_instead_of_waiting_for_a_new_host() -> None:
    site = lost_main().agent("launcher", 0, at=LATE + MAIN_S, coming=1)
    assert can_make_room(site.cluster_state, site.observed, LATE + MAIN_S)
    site.assigned(LATE + MAIN_S, trained=True)
    assert site.cluster_state.draining == ("w2.1",)


def test_the_last_member_is_not_drained_to_free_capacity_for_a_main_worker_whose_host_is_lost() -> None:
    site = lost_main(2)
    assert not can_make_room(site.cluster_state, site.observed, LATE + MAIN_S)
    site.assigned(LATE + MAIN_S)
    assert site.cluster_state.draining == ()


def test_the_leader_counts_the_wanted_workers_that_have_no_host_to_run_on() -> None:
    site = Site(3)
    assert unhosted(site.cluster_state, site.observed, 0.0) == 3
    site.agent("a", 2).assigned()
    assert unhosted(site.cluster_state, site.observed, 0.0) == 1
    site.agent("b", at=LATE).shows("w0.1", IncarnationState.GONE).shows("w1.1", IncarnationState.MEMBER).assigned(LATE)
    assert unhosted(site.cluster_state, site.observed, LATE) == 1, "one may live"
    site.agents[AgentId("x")] = Heard(AgentStatus(AgentId("x"), 1, "x"), 0.0, 0.0)
    assert unhosted(site.cluster_state, site.observed, LATE) == 0, "that is the only agent"


def test_no_member_is_drained_to_free_capacity_for_a_lost_worker_other_than_the_main_worker() -> None:
    site = Site(2).agent("a").agent("b")
    site.assigned()
    site.shows("w0.1", IncarnationState.MEMBER).shows("w1.1", IncarnationState.GONE).agent("a", at=LATE)
    site.assigned(LATE)
    assert site.cluster_state.draining == ()


def test_the_leader_schedules_its_next_check_of_slot_assignments_for_when_an_agents_heartbeat_times_out() -> None:
    site = Site(1).agent("a", at=1.0)
    site.assigned(1.0)
    assert site.again == pytest.approx(1.0 + LOST_S, abs=0.01)


def test_a_leaving_agent_releases_each_slot_when_its_worker_is_gone() -> None:
    site = Site(2).agent("a", 2)
    site.assigned()
    site.shows("w0.1", IncarnationState.GONE).shows("w1.1", IncarnationState.MEMBER).agent("a", 0).agent("b", 2)
    assert site.assigned() == {"w0": ("b", 2), "w1": ("a", 1)}


def test_a_long_lost_agent_is_forgotten_unless_it_has_a_slot() -> None:
    site = Site(1).agent("a").agent("b")
    site.assigned()
    observed = Observed(site.workers, site.agents, 0.0)
    assert list(forgotten(site.cluster_state, observed, LATE)) == []
    assert list(forgotten(site.cluster_state, observed, STALL_S + LATE)) == ["b"]


def test_a_slot_restored_by_scaling_up_goes_to_another_agent_if_its_previous_agent_has_no_capacity() -> None:
    site = Site(1).agent("a", 1).agent("b", 1)
    two = (Assignment(SlotId("w0"), AgentId("a"), 1), Assignment(SlotId("w1"), AgentId("a"), 3))
    site.cluster_state = replace(site.cluster_state, assignments=two)
    assert site.assigned() == {"w0": ("a", 1), "w1": ("a", 3)}
    site.cluster_state = replace(site.cluster_state, wanted=2)
    assert site.assigned() == {"w0": ("a", 1), "w1": ("b", 4)}
