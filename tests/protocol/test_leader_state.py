import pytest

from orch_core.contracts.ids import AgentId
from orch_runtime.messages.status import AgentStatus
from orch_runtime.protocol.leader.leader_state import LeaderClock, LeaderState
from orch_runtime.protocol.leader.next_cluster_state import decide
from tests.support.control import worker_status


def test_the_clock_for_the_leaders_timeouts_counts_a_long_stall_of_the_leader_as_a_tenth_of_a_second() -> None:
    now = [10.0]
    leader_state = LeaderClock(lambda: now[0])
    now[0] += 0.03
    assert leader_state.wake() == pytest.approx(0.03)
    now[0] += 3600.0
    assert leader_state.wake() == pytest.approx(0.13)
    now[0] -= 1.0  # a clock that goes back does not take the judge with it
    assert leader_state.wake() == pytest.approx(0.13)


def test_an_agents_mere_heartbeat_is_recorded_but_is_no_reason_to_publish_the_progress() -> None:
    leader_state = LeaderState(lambda: 0.0, decide, alone=False)
    agent = AgentId("agent")

    def changes_progress(status) -> bool:
        leader_state.post(status)
        return leader_state.process_statuses()

    assert changes_progress(AgentStatus(agent, 1, "host"))
    assert not changes_progress(AgentStatus(agent, 2, "host"))
    assert leader_state.agents[agent].status.sequence == 2
    assert changes_progress(AgentStatus(agent, 3, "host", disk_is_full=True))
    assert changes_progress(worker_status("w0.1", 1))
    assert changes_progress(worker_status("w0.1", 2))
