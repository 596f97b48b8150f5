"""Tests of a joined agent's attempts to take over the fleet."""

import asyncio
from unittest.mock import Mock

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.cluster.join.joined_agent import FIRST_RETRY_S, JoinedAgent


def test_a_failed_take_over_is_repeated_soon_and_then_ever_more_rarely(tmp_path):
    agent, refusal = Mock(_retry_s=FIRST_RETRY_S, _met=()), ConfigurationError("no answer")
    agent._folder.outputs, agent._job.started_at = tmp_path, 0.0
    outcomes = [*[refusal] * 7, None, refusal]
    agent._duties.make_launcher.return_value.take_over.side_effect = outcomes
    for _ in outcomes:
        asyncio.run(JoinedAgent._take_over(agent))
    assert [call.args[2] for call in agent._decline_fleet.call_args_list] == [15, 30, 60, 120, 240, 300, 300, 15]
