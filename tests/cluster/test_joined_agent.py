"""Tests of a joined agent's attempts to take over the fleet, and of its report of the job's end."""

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.cluster.join import joined_agent
from orch_runtime.cluster.join.joined_agent import FIRST_RETRY_S, JoinedAgent
from orch_runtime.protocol.agent.shutdown import Shutdown


def test_an_agent_that_fails_to_take_over_launching_other_agents_retries_with_exponential_backoff(tmp_path):
    agent, refusal = Mock(_retry_s=FIRST_RETRY_S, _met=()), ConfigurationError("no answer")
    agent._folder.outputs, agent._job.started_at = tmp_path, 0.0
    outcomes = [*[refusal] * 7, None, refusal]
    agent._duties.make_launcher.return_value.take_over.side_effect = outcomes
    for _ in outcomes:
        asyncio.run(JoinedAgent._take_over(agent))
    assert [call.args[2] for call in agent._decline_fleet.call_args_list] == [15, 30, 60, 120, 240, 300, 300, 15]


@pytest.mark.parametrize("known_to", ["leader", "workers", None])
def test_a_leaderless_agent_records_that_training_completed_even_if_the_result_has_no_weights_hash(
    monkeypatch, known_to
):
    monkeypatch.setattr(joined_agent.ClusterAgent, "close", Mock())
    monkeypatch.setattr(joined_agent, "status_lines", Mock())
    monkeypatch.setattr(joined_agent, "saved_states", saved := Mock())
    results = {known_to: Mock(weights_sha256="")}
    agent = Mock(__class__=JoinedAgent, _is_launched=True, _was_led=False)
    agent._cluster_state = ClusterState(JobSpec("job"), 0.0, finished=results.get("leader"))
    agent._closing.completed = partial(Shutdown.completed, Mock(_end=Mock(result=results.get("workers"))))
    agent._workers.processes = [Mock(worker="w0.1", exit_code=0)]
    JoinedAgent.close(agent, Mock(left=False, status=JobStatus.STOPPED, weights_sha256=None))
    assert [call.args[1].status for call in saved.save.call_args_list] == [JobStatus.STOPPED] * bool(known_to)
    assert agent.announce.called == bool(known_to)
