"""The choice of the hosts for the next generation, and of the time at which it begins.

Members of the previous generation keep their order, and new hosts follow them, so rank 0 is on the host that has been
in the job longest. Hosts with `--node-rank` are ordered by that instead.

The first host provides a store that no generation has used. An agent replaces its store when it sees a generation that
may have used it, so only the reports of agents that have seen the newest generation count.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from orch_core.contracts.address import joined
from orch_core.contracts.cluster_state import Assignment, Cause, Failure, View, ViewMember
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import AgentId, GlobalStep, SlotId, ViewNumber, WorkerId
from orch_core.contracts.job import JobStatus
from orch_runtime.api.rules import machine_of, may_get_workers
from orch_torchrun.leader import restart_path
from orch_torchrun.leader.draft import Draft, Presence
from orch_torchrun.settings import HOW_TO_RESTART
from orch_torchrun.state import Ending, Generation, Member


def wanted_hosts(draft: Draft) -> int:
    """Return the number of hosts that the job should use: MAX of `--nnodes`, unless `orch scale` has changed it."""
    return draft.cluster.wanted // draft.settings.processes


def resize(draft: Draft) -> Ending | None:
    """Return the order to end a running generation if the next one would have a better number of hosts."""
    size = len(draft.generation.members)
    possible = len(_candidates(draft))
    if any(rank.exit is not None for rank in draft.ranks()):
        return None  # the script is about to end
    if not draft.state.allows(draft.generation.size):
        return Ending(Cause.LEAVE, f"{draft.generation.size} ranks cannot keep the global batch", draft.wall)
    if wanted_hosts(draft) < size:
        return Ending(Cause.LEAVE, f"the job shrinks to {_hosts(wanted_hosts(draft))}", draft.wall)
    if possible <= size:
        draft.change(spare_since=None)
    elif _is_last_call_over(draft, possible):
        return Ending(Cause.JOIN, f"the job grows to {_hosts(possible)}", draft.wall)
    return None


def report_spares(draft: Draft) -> None:
    """Tell the user once that hosts stay unused, because the script cannot be restarted to include them."""
    if not draft.generation.is_spare_reported and len(_candidates(draft)) > len(draft.generation.members):
        draft.change_generation(is_spare_reported=True)
        draft.tell(EventKind.SCALE, f"a further host stays unused, because it needs a restart; {HOW_TO_RESTART}")


def begin_if_possible(draft: Draft) -> None:
    """Begin the next generation if enough hosts are ready, or fail the job if it has waited too long for them."""
    previous = draft.state.generation
    agents = _candidates(draft)
    if previous is not None and any(_is_awaited(draft, member) for member in previous.members):
        return
    if len(agents) < draft.settings.min_hosts:
        _wait_for_hosts(draft, len(agents))
        return
    draft.change(short_since=None)
    if previous is None and not _is_last_call_over(draft, len(agents)):
        return
    if draft.reports[agents[0]].store_port and draft.wall >= draft.state.not_before:
        _begin(draft, agents)


def available(draft: Draft) -> list[AgentId]:
    """Return the agents that may become members, including those that are still importing torch."""
    members = () if draft.state.generation is None else draft.generation.members
    dead = {member.agent for member in members if _is_reported_but_dead(draft, member)}
    statuses = {agent: draft.observed.agents[agent].status for agent in draft.reports if agent not in dead}
    return [
        agent
        for agent, status in statuses.items()
        if not (draft.is_silent(agent) or status.leaving) and may_get_workers(draft.cluster, status)
    ]


def in_order(draft: Draft, agents: Iterable[AgentId]) -> list[AgentId]:
    """Sort agents by the ranks that they would get. Of several with one `--node-rank`, only the senior one is kept."""
    members = () if draft.state.generation is None else draft.generation.members
    seniority = {member.agent: index for index, member in enumerate(members)}
    ordered = sorted(agents, key=lambda agent: (seniority.get(agent, len(members)), agent))
    by_node_rank = {draft.reports[agent].node_rank: agent for agent in reversed(ordered)}
    numbered = [by_node_rank[rank] for rank in sorted(rank for rank in by_node_rank if rank is not None)]
    return [*numbered, *(agent for agent in ordered if draft.reports[agent].node_rank is None)]


def _newest_number(draft: Draft) -> int:
    return 0 if draft.state.generation is None else draft.generation.number


def _candidates(draft: Draft) -> list[AgentId]:
    """Return the agents that the next generation would have, in the order of their ranks."""
    reports = draft.reports
    newest = _newest_number(draft)
    ready = [agent for agent in available(draft) if reports[agent].is_warm and reports[agent].generation >= newest]
    agents = in_order(draft, ready)[: wanted_hosts(draft)]
    while agents and not draft.state.allows(sum(reports[agent].processes for agent in agents)):
        agents.pop()
    return agents


def _is_reported_but_dead(draft: Draft, member: Member) -> bool:
    """Return whether a member's last report is from before its death. One that was evicted alive will become idle."""
    report = draft.report_of(member)
    return report is not None and report.is_busy and draft.presence(member) is Presence.DEAD


def _is_awaited(draft: Draft, member: Member) -> bool:
    """Return whether a former member has yet to report to this leader, or is still ending its processes."""
    report = draft.report_of(member)
    return draft.presence(member) is Presence.PRESENT and (report is None or report.is_busy)


def _is_last_call_over(draft: Draft, possible: int) -> bool:
    """Return whether to stop waiting for further hosts, each of which would cost another restart."""
    if draft.state.spare_since is None:
        draft.change(spare_since=draft.wall)
    assert draft.state.spare_since is not None
    return possible >= wanted_hosts(draft) or draft.wall - draft.state.spare_since >= draft.settings.last_call_s


def _wait_for_hosts(draft: Draft, ready: int) -> None:
    since = draft.state.short_since
    limit_s = draft.settings.join_timeout_s
    lack = f"the job needs {_hosts(draft.settings.min_hosts)} and has {ready}"
    if not draft.state.allows(draft.settings.min_hosts * draft.settings.processes):
        lack = "the job has too few hosts to keep its global batch"
    if since is None:
        draft.change(short_since=draft.wall, spare_since=None)
        if draft.state.generation is not None:
            draft.change_cluster(status=JobStatus.WAITING)
            draft.tell(EventKind.WAITING, f"{lack}: it waits for more", cause="hosts")
    elif limit_s is not None and draft.wall - since >= limit_s:
        is_launched = draft.cluster.job.cluster is not None and draft.cluster.job.cluster.backend
        advice = "ask for fewer hosts" if is_launched else "start the command on each host"
        message = f"{lack} after {limit_s:g} s: {advice}, or raise --rdzv-conf join_timeout=S"
        draft.change_cluster(failure=Failure(WorkerId("agent"), "host", message, at=draft.wall))


def _begin(draft: Draft, agents: Sequence[AgentId]) -> None:
    if (restart_args := restart_path.choose(draft, agents[0])) is None:
        return
    members: list[Member] = []
    for agent in agents:
        report = draft.reports[agent]
        status = draft.observed.agents[agent].status
        first_rank = members[-1].ranks.stop if members else 0
        member = Member(agent, report.boot, status.host, report.address, first_rank, report.processes)
        members.append(replace(member, probe_port=report.probe_port, machine=machine_of(status)))
    ending = None if draft.state.generation is None else draft.generation.ending
    # An agent is ahead of the leader only if a single coordinator has lost its log.
    number = max(_newest_number(draft), *(report.generation for report in draft.reports.values())) + 1
    generation = Generation(number, tuple(members), draft.reports[agents[0]].store_port, draft.wall)
    if draft.state.generation is not None:
        generation = replace(generation, inherited=draft.generation.passed_on)
    draft.change(generation=replace(generation, restart_args=restart_args), spare_since=None)
    _show_as_view(draft, *((Cause.START, "start") if ending is None else (ending.cause, ending.reason)))


def _show_as_view(draft: Draft, cause: Cause, reason: str) -> None:
    """Describe the new generation in the core's terms, for the status, the fleet, telemetry and the dashboard."""
    generation = draft.generation
    cluster = draft.cluster
    ranks = [(rank, member) for member in generation.members for rank in member.ranks]
    members = tuple(ViewMember(generation.worker(rank), joined(member.address, 0)) for rank, member in ranks)
    number = ViewNumber(generation.number)
    step = GlobalStep(cluster.reached)
    view = View(number, members, cause, reason, step, round(draft.wall - cluster.started_at, 3))
    assignments = [Assignment(SlotId(f"w{rank}"), member.agent, number) for rank, member in ranks]
    draft.cluster = cluster.with_view(view)
    draft.change_cluster(
        status=JobStatus.RUNNING,
        formed=number,
        formed_members=view.workers,
        restarts=cluster.restarts + (cause is not Cause.START),
        assignments=() if cluster.job.cluster is None else tuple(assignments),
        dead=(),
    )
    draft.tell(
        EventKind.VIEW,
        f"view {number}: {', '.join(view.workers)} ({reason})",
        step=step,
        cause=cause.value,
        workers=view.workers,
    )


def _hosts(count: int) -> str:
    return "1 host" if count == 1 else f"{count} hosts"
