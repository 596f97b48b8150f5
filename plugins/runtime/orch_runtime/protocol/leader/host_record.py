"""The leader's record of the job's hosts, in every mode: which node each one is, and how many have been replaced.

A launcher names an agent after its request, such as `slurm-17`, which does not tell the user where to look. The cluster
state keeps the nodes, because a new leader has never heard from a host that was lost together with the old leader.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Event
from orch_runtime.host_summary import with_node
from orch_runtime.protocol.leader.failure_detector import Observed

NAME = re.compile(r"[\w-]+(?:\.[\w-]+)*")


def count_replacements(before: ClusterState, after: ClusterState) -> ClusterState:
    """Return `after` with the agents counted that have had no slot before, and now take one from another agent."""
    if after.assignments is before.assignments or after.assignments == before.assignments:
        return after
    known = {one.agent for one in before.assignments}
    new = {one.agent for one in after.assignments if one.agent not in known and one.place in before.assignment_of}
    return replace(after, replaced_hosts=after.replaced_hosts + len(new)) if new else after


def nodes_of(state: ClusterState, observed: Observed) -> Mapping[str, str]:
    """Return the node of each host that reports or may still be mentioned, if that differs from the host's name."""
    statuses = (heard.status for heard in observed.agents.values())
    nodes = {one.host: one.machine for one in statuses if one.machine not in ("", one.host)}
    if not state.nodes:
        return nodes
    mentioned = {one.host for one in state.places} | {one.host for one in state.coordinators}
    return {host: node for host, node in state.nodes.items() if host in mentioned} | nodes


def with_nodes(event: Event, nodes: Mapping[str, str]) -> Event:
    """Return the event with the node of its host, and of each host in its text."""
    if not nodes:
        return event
    text = NAME.sub(lambda word: with_node(word[0], nodes), event.text)
    return replace(event, text=text, node=nodes.get(event.host or ""))
