"""The assignment of worker slots to agents in a job with several hosts.

Each agent offers to run a number of workers, and may ask for specific slots. The leader assigns each slot to one agent.
The assignment includes the *incarnation number* of the one process that the agent may start there, such as 2 for
`w1.2`. So no worker id is used twice, even by an agent behind a network partition. In return, each restart needs a Raft
commit:

* The leader allows the next process in a slot once the cluster state shows the current one as gone.
* An agent is *lost* if it has not reported for LOST_S seconds. It keeps a slot as long as a member may be alive in it.
  After that, the slot moves to another agent. The leader skips the incarnation number that the lost agent may have
  used. A worker with a skipped number is not part of the job, and its agent kills it.

A host gets consecutive slots, so that more gradients are added up within a host and fewer cross the network. This does
not affect the results, which depend only on the shards.

The main worker (slot w0) may run code that the others skip, so its slot should not stay empty. If it loses its host,
the worker in the highest slot can leave to make room for it. That costs a restart, so the leader first waits for a new
host. It waits for MAIN_S seconds, and for longer while a requested host is still expected. There are three exceptions:

* The wait ends when training has finished or has paused for the main worker.
* If only the main worker's device has failed, the leader waits only while a host is expected.
* If the host was excluded because the main worker kept failing on it, the leader does not wait.

`worker_lifecycle` and `views` decide whether a member is gone. Missing heartbeats are not enough for the last member
that holds the training state, because it may still be training behind a partition. A new process in its slot would be
mistaken for proof of its death. So the slot does not move until its agent or the user declares the member dead.
"""

import heapq
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from orch_core.contracts.cluster_state import Assignment, ClusterState, Ending, Event, IncarnationState, Slot
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, AgentId, SlotId, WorkerId, slot_and_incarnation, worker_id
from orch_core.timeouts import scaled
from orch_runtime.messages.status import AgentProgress, AgentStatus, Offer, ProcessState
from orch_runtime.protocol.leader.bad_hosts import Capacity, is_set_aside, machine_of, set_aside
from orch_runtime.protocol.leader.failure_detector import STALL_S, TICK_S, Observed
from orch_runtime.protocol.leader.main_worker import restarts_for_end

LOST_S = scaled(3.0)
MAIN_S = 60.0  # from the loss of the main worker's host: many platforms have replaced one by then
NOBODY = AgentId("")
CLAIM_S = 2 * LOST_S  # a slot that another agent has held for this long stays with that agent


def assign(
    cluster_state: ClusterState, observed: Observed, now: float, wall: float, *, trained: bool = False
) -> tuple[ClusterState, float | None]:
    """Decide which agent runs the worker of each slot. Return the cluster state and the time at which to check again.

    `now` is on the leader's clock and `wall` is Unix time. `trained` is true once the scripts of all members have
    finished their training loops.
    """
    offers = _offers(cluster_state, observed, now)
    is_over = cluster_state.finished is not None or cluster_state.failure is not None
    if is_over or not (offers or cluster_state.assignments):
        return cluster_state, None
    held = dict(cluster_state.assignment_of)
    slots_by_id = cluster_state.slots_by_id
    waiting, load = _waiting(cluster_state, offers, observed, now)
    for slot in cluster_state.wanted_slot_set.difference(waiting):
        if (incarnation := allowed_incarnation(slots_by_id.get(slot))) > held[slot].life:
            held[slot] = Assignment(slot, held[slot].agent, incarnation)
    chosen = _distribute(waiting, cluster_state.wanted_slots, held, offers, load)
    check_at = _next_loss(observed, now)
    if MAIN in waiting and MAIN not in chosen:
        is_urgent = trained or cluster_state.main_awaited_at is not None or _has_main_failed(cluster_state)
        until = now if is_urgent else _main_waits_until(held, observed, now)
        if now < until:
            check_at = min(until, check_at)
        else:
            cluster_state, agent = _make_room(cluster_state, held, offers, wall)
            chosen |= {} if agent is None else {MAIN: agent}
    for slot, agent in chosen.items():
        newest = slots_by_id.get(slot)
        skipped = held[slot].life if slot in held else 0
        held[slot] = Assignment(slot, agent, max(newest_incarnation(newest), skipped) + 1)
    if held != cluster_state.assignment_of:
        events = [_assigned(held[slot], observed, wall) for slot in chosen]
        cluster_state = replace(
            cluster_state.with_events(events),
            places=tuple(_mark_lost(p) if p.id in chosen else p for p in cluster_state.places),
            assignments=tuple(sorted(held.values(), key=lambda a: int(a.place[1:]))),
        )
    return cluster_state, None if check_at == math.inf else check_at


def has_agent(slot: SlotId, cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether a live agent is responsible for starting workers in `slot`. A job's only agent always is."""
    assigned = cluster_state.assignment_of.get(slot)
    return not cluster_state.assignments or (assigned is not None and now <= _lost_at(assigned.agent, observed))


def agents_with_room(cluster_state: ClusterState, observed: Observed, now: float) -> set[AgentId]:
    """Return the agents that could run a worker in any further slot. The set is empty in a job with a single agent."""
    offers = _offers(cluster_state, observed, now)
    load = _waiting(cluster_state, offers, observed, now)[1]
    return {agent for agent, offer in offers.items() if not offer.places and load[agent] < offer.workers}


def spare_places(cluster_state: ClusterState, observed: Observed, now: float, replaced: Collection[SlotId]) -> int:
    """Count the agents' free places, less one for each of the slots `replaced` that its own agent could not refill."""
    offers = _offers(cluster_state, observed, now)
    load = _waiting(cluster_state, offers, observed, now)[1]
    free = sum(max(0, offer.workers - load[agent]) for agent, offer in offers.items() if not offer.places)
    agents = (cluster_state.assignment_of[slot].agent for slot in replaced if slot in cluster_state.assignment_of)
    return free - sum(agent not in offers or load[agent] > offers[agent].room for agent in agents)


def without_place(cluster_state: ClusterState, observed: Observed, now: float) -> set[SlotId]:
    """Return the wanted slots in which no process can start, because no agent has a place or a device for it."""
    if cluster_state.assignments:
        offers = _offers(cluster_state, observed, now)
        waiting, load = _waiting(cluster_state, offers, observed, now)
        return {*waiting}.difference(
            _distribute(waiting, cluster_state.wanted_slots, cluster_state.assignment_of, offers, load)
        )
    rooms = [received.status.room for received in observed.agents.values() if received.status.room is not None]
    if not rooms:
        return set()
    members = {slot_and_incarnation(worker)[0] for worker in cluster_state.living_members}
    empty = [slot for slot in cluster_state.wanted_slots if slot not in members]
    return {*empty[max(0, rooms[0] - len(members)) :]}


def can_make_room(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether some agent could give up one of its slots in order to run the main worker (slot w0) instead."""
    return _slot_to_yield(cluster_state, cluster_state.assignment_of, _offers(cluster_state, observed, now)) is not None


def unhosted(cluster_state: ClusterState, observed: Observed, now: float) -> int:
    """Count the slots that are waiting for an agent. This is always 0 in a job with a single agent."""
    if any(received.status.offer is None for received in observed.agents.values()):
        return 0
    return len(_waiting(cluster_state, _offers(cluster_state, observed, now), observed, now)[0])


def without_device(cluster_state: ClusterState, observed: Observed, now: float) -> int:
    """Count the slots that have no host because failed devices have reduced the hosts' capacity.

    Only the lost capacity of hosts that can still run at least one worker is considered.
    """
    offers = _offers(cluster_state, observed, now)
    lost = sum(observed.agents[agent].status.lost_room for agent, offer in offers.items() if offer.room)
    return min(lost, unhosted(cluster_state, observed, now)) if lost else 0


def main_lacks_device(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether the main worker (slot w0) has nowhere to run because its device or its host is faulty."""
    failed = {device.agent for device in cluster_state.out_of_service}
    has_failed = any(a.place == MAIN and a.agent in failed for a in cluster_state.assignments)
    if not (has_failed or _has_main_failed(cluster_state) or _is_main_set_aside(cluster_state, observed)):
        return False
    return MAIN in _waiting(cluster_state, _offers(cluster_state, observed, now), observed, now)[0]


def _is_main_set_aside(cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether the last host of the main worker (slot w0) has been excluded from the job as faulty."""
    assigned = cluster_state.assignment_of.get(MAIN)
    received = None if assigned is None else observed.agents.get(assigned.agent)
    return received is not None and is_set_aside(cluster_state, received.status)


def _waiting(
    cluster_state: ClusterState, offers: Mapping[AgentId, Offer], observed: Observed, now: float
) -> tuple[Sequence[SlotId], Counter[AgentId]]:
    """Return a pair: the slots that need a new agent, and how many slots each agent keeps."""
    held = cluster_state.assignment_of
    slots_by_id = cluster_state.slots_by_id
    load: Counter[AgentId] = Counter()
    waiting = set()
    filled = {p.id for p in cluster_state.places if p.state is not IncarnationState.GONE}
    for slot in sorted(cluster_state.wanted_slots, key=lambda slot: slot not in filled):  # live workers keep their room
        current = held.get(slot)
        if current is None or _is_free(current, slots_by_id.get(slot), offers, load, observed, now):
            waiting.add(slot)
        else:
            load[current.agent] += 1
    return [slot for slot in cluster_state.wanted_slots if slot in waiting], load


def _distribute(
    waiting: Sequence[SlotId],
    wanted_slots: Sequence[SlotId],
    held: Mapping[SlotId, Assignment],
    offers: Mapping[AgentId, Offer],
    load: Counter[AgentId],
) -> dict[SlotId, AgentId]:
    """Choose an agent for each slot in `waiting`, and return a mapping from slot to agent.

    An agent that has asked for specific slots gets those. The other slots are spread over the agents in proportion to
    their capacity, preferably so that each agent's slots have consecutive numbers. Slots for which no agent has
    capacity are left out.
    """
    asked = {slot: agent for agent in sorted(offers, reverse=True) for slot in offers[agent].places}
    chosen = {slot: asked[slot] for slot in waiting if slot in asked}
    others = {*waiting} - chosen.keys()
    unplaced = {*waiting}
    free = sorted((load[a] / o.workers, a) for a, o in offers.items() if not o.places and load[a] < o.workers)  # a heap
    shares: Counter[AgentId] = Counter()
    for _ in others:
        if free:
            agent = heapq.heappop(free)[1]
            shares[agent] += 1
            if (taken := load[agent] + shares[agent]) < offers[agent].workers:
                heapq.heappush(free, (taken / offers[agent].workers, agent))
    before = NOBODY
    left = shares.total()
    for slot in wanted_slots if left else ():
        if slot in others and left:
            chosen[slot] = before if shares[before] else min(shares, key=lambda agent: (-shares[agent], agent))
            shares[chosen[slot]] -= 1
            left -= 1
            if not shares[chosen[slot]]:
                del shares[chosen[slot]]
        before = chosen.get(slot, NOBODY) if slot in unplaced else held[slot].agent
    return chosen


def _has_main_failed(cluster_state: ClusterState) -> bool:
    """Return whether the main worker (slot w0) has failed on a host that is now excluded and has no replacement yet.

    The main worker should then move to another host at once, because only that shows whether the host or the script is
    at fault.
    """
    hosts = set_aside(cluster_state).values()
    workers = (
        failure.worker for host in hosts if host.replaced_at is None for failure in host.evidence if failure.worker
    )
    return any(slot_and_incarnation(worker)[0] == MAIN for worker in workers)


def _main_waits_until(held: Mapping[SlotId, Assignment], observed: Observed, now: float) -> float:
    """Return until when the leader waits for a new host for the main worker (slot w0).

    After that time, another worker has to leave to make room for it. The time is infinite while a host is expected.
    """
    if any(received.status.coming and now <= _lost_at(agent, observed) for agent, received in observed.agents.items()):
        return math.inf
    if MAIN in held and (received := observed.agents.get(held[MAIN].agent)) is not None and received.status.lost_room:
        return now  # its device has failed, and no platform replaces a host for that
    return _lost_at(held[MAIN].agent, observed) + MAIN_S if MAIN in held else now


def _make_room(
    cluster_state: ClusterState, held: dict[SlotId, Assignment], offers: Mapping[AgentId, Offer], wall: float
) -> tuple[ClusterState, AgentId | None]:
    """Free another slot's place on its host for the main worker (slot w0), which has no host.

    Returns the new cluster state, and the agent that can now run the main worker. The agent is None if no slot can be
    given up. It is also None while the chosen slot still has a worker, which this function asks to leave.
    """
    yielding = _slot_to_yield(cluster_state, held, offers)
    if yielding is None:
        return cluster_state, None
    newest = cluster_state.slots_by_id.get(yielding.place)
    if newest is None or newest.state is IncarnationState.GONE:
        held[yielding.place] = replace(yielding, agent=NOBODY)
        return cluster_state, yielding.agent
    if newest.worker not in cluster_state.draining:
        text = f"{newest.worker} makes room for the main worker, {MAIN}, whose host or device is lost"
        cluster_state = replace(cluster_state, draining=(*cluster_state.draining, newest.worker)).with_event(
            wall, EventKind.DRAIN, text
        )
    return cluster_state, None


def _slot_to_yield(
    cluster_state: ClusterState, held: Mapping[SlotId, Assignment], offers: Mapping[AgentId, Offer]
) -> Assignment | None:
    """Choose the slot to give up so that its agent can run the main worker (slot w0) instead.

    Returns the assignment of the highest slot that can be given up, or None if there is no such slot.

    A slot that has a worker normally qualifies only if some other worker is a live member. The last member could not
    leave, because it would wait to hand its training state to the main worker.

    In two cases, any worker that is still starting qualifies too. If a host was excluded because the main worker kept
    failing there, running it elsewhere shows whether the host or the script is at fault. And if the workers restart
    only for the script's end, they are useless without the main worker.
    """
    prefers_main = _has_main_failed(cluster_state) or restarts_for_end(cluster_state)
    starts = (IncarnationState.STARTING, IncarnationState.READY) if prefers_main else ()
    for slot in reversed(cluster_state.worker_slots):
        assignment = held.get(slot)
        newest = cluster_state.slots_by_id.get(slot)
        if slot == MAIN or assignment is None or assignment.agent not in offers or offers[assignment.agent].places:
            continue
        worker = None if newest is None or newest.state in (IncarnationState.GONE, *starts) else newest.worker
        if offers[assignment.agent].workers and (worker is None or {*cluster_state.living_members} - {worker}):
            return assignment
    return None


def heard_agents(cluster_state: ClusterState, observed: Observed, now: float) -> tuple[AgentProgress, ...]:
    """Return how many workers each available agent runs and could run, for the job's progress report.

    Agents that have stopped reporting or are leaving are omitted. A host that is excluded as faulty has no capacity,
    and only its live workers are counted.
    """
    wanted_slots = cluster_state.wanted_slot_set
    held = Counter(a.agent for a in cluster_state.assignments if a.place in wanted_slots)
    agents = []
    for agent, offer in _offers(cluster_state, observed, now).items():
        status = observed.agents[agent].status
        if status.offer is None or not status.offer.room + (lost := status.lost_room):
            continue
        workers = min(held[agent], offer.room) if lost else held[agent]
        if is_set_aside(cluster_state, status):
            workers = sum(report.state is not ProcessState.EXITED for report in status.processes)
            lost = 0
        agents.append(AgentProgress(status.host, offer.room, workers, lost, machine_of(status)))
    return tuple(agents)


def capacity(cluster_state: ClusterState, observed: Observed, now: float) -> Capacity:
    """Return how many workers each usable host runs and could add, and how many slots still need a host."""
    offers = _offers(cluster_state, observed, now)
    aside = set_aside(cluster_state)
    waiting, held = _waiting(cluster_state, offers, observed, now)
    load: Counter[str] = Counter()
    free: Counter[str] = Counter()
    for agent, offer in offers.items():
        status = observed.agents[agent].status
        if (machine := machine_of(status)) not in aside and offer.room:
            load[machine] += held[agent]
            free[machine] += 0 if offer.places else max(0, offer.workers - held[agent])
    return Capacity(load, free, len(waiting))


def reporting_agents(observed: Observed, now: float) -> dict[AgentId, AgentStatus]:
    """Return the status of each agent that has reported to this leader recently enough not to be lost."""
    agents = observed.agents.items()
    return {agent: received.status for agent, received in agents if now - received.at <= LOST_S + observed.slack_s}


def conflict(cluster_state: ClusterState, agent: AgentId, slots: Collection[SlotId]) -> Assignment | None:
    """Return the first assignment that gives one of `slots` to an agent other than `agent`, or None."""
    return next((a for a in cluster_state.assignments if a.place in slots and a.agent != agent), None)


def forgotten(cluster_state: ClusterState, observed: Observed, now: float) -> Collection[AgentId]:
    """Return the agents whose statuses can be dropped, because they hold no slot and have been lost for long.

    A job may run for months, and each start of `orch worker` may be a new agent.
    """
    held = {a.agent for a in cluster_state.assignments}
    offering = [agent for agent, received in observed.agents.items() if received.status.offer is not None]
    return [agent for agent in offering if agent not in held and now > _lost_at(agent, observed) + STALL_S]


def is_superseded(worker: WorkerId, cluster_state: ClusterState) -> bool:
    """Return whether `worker` has reported too late, so that it must not join the job.

    That is so if the leader gave its slot to a newer process, on another agent, before it first heard of `worker`.
    """
    slot, incarnation = slot_and_incarnation(worker)
    assigned = cluster_state.assignment_of.get(slot)
    return assigned is not None and incarnation < assigned.life and worker not in cluster_state.slot_of


def _is_free(
    current: Assignment,
    newest: Slot | None,
    offers: Mapping[AgentId, Offer],
    load: Mapping[AgentId, int],
    observed: Observed,
    now: float,
) -> bool:
    """Return whether the leader may take a slot away from its current agent and give it to another.

    It may if the slot has no worker and the agent is unresponsive or full. It also may if the slot's worker has not
    joined yet, and both that worker and the agent have stopped reporting.
    """
    if newest is not None and newest.state is IncarnationState.MEMBER and current.agent in offers:
        return False  # the usual case
    lost = now > _lost_at(current.agent, observed)
    if newest is None or newest.state is IncarnationState.GONE:
        offer = offers.get(current.agent)
        return lost or (offer is not None and load[current.agent] >= offer.room)
    waits = newest.state in (IncarnationState.STARTING, IncarnationState.READY)
    return lost and waits and now > _last_sign_at(newest.worker, current.agent, observed) + LOST_S + observed.slack_s


def _lost_at(agent: AgentId, observed: Observed) -> float:
    """Return the time at which an agent counts as lost if it sends no further status.

    That is LOST_S seconds after its last status or after the start of the leader's term, whichever is later.
    """
    received = observed.agents.get(agent)
    since = observed.leading_since if received is None else max(received.at, observed.leading_since)
    return since + LOST_S + observed.slack_s


def _mark_lost(slot: Slot) -> Slot:
    """Mark a starting worker as dead because its agent is lost, so that the worker is rejected if it reports later."""
    if slot.state is IncarnationState.GONE:
        return slot
    return replace(slot, state=IncarnationState.GONE, why="lost with its host", ended=Ending.DIED)


def _assigned(assignment: Assignment, observed: Observed, wall: float) -> Event:
    slot = assignment.place
    host = observed.agents[assignment.agent].status.host
    return Event(
        wall, EventKind.ASSIGNED, f"{slot} is assigned to host {host}", worker_id(slot, assignment.life), host=host
    )


def newest_incarnation(newest: Slot | None) -> int:
    """Return the number of a slot's newest process, such as 2 for worker `w1.2`, or 0 if there has been none."""
    return 0 if newest is None else slot_and_incarnation(newest.worker)[1]


def allowed_incarnation(newest: Slot | None) -> int:
    """Return the number of the process that an agent may run in one of its slots, such as 2 for worker `w1.2`."""
    return newest_incarnation(newest) + (newest is None or newest.state is IncarnationState.GONE)


def _offers(cluster_state: ClusterState, observed: Observed, now: float) -> Mapping[AgentId, Offer]:
    """Return how many workers, or which slots, each live agent offers to run. Faulty hosts count as offering none."""
    statuses = {
        agent: received.status for agent, received in observed.agents.items() if now <= _lost_at(agent, observed)
    }
    aside = set_aside(cluster_state)
    return {
        agent: Offer(0) if aside and machine_of(status) in aside else status.offer
        for agent, status in statuses.items()
        if status.offer is not None
    }


def _last_sign_at(worker: WorkerId, agent: AgentId, observed: Observed) -> float:
    """Return the time of the last sign that a starting worker may still be alive.

    Such a worker may not send statuses yet, so its agent's statuses count too. The agent may merely be slow, so
    statuses of other workers on the host also count, for up to STALL_S seconds after the agent's last status.
    """
    received = observed.workers.get(worker)
    its_agent = observed.agents.get(agent)
    signs = [observed.leading_since, *([received.at] if received else [])]
    return max([*signs, *([min(observed.host_reported_at(its_agent), its_agent.at + STALL_S)] if its_agent else [])])


def _next_loss(observed: Observed, now: float) -> float:
    offering = [agent for agent, received in observed.agents.items() if received.status.offer is not None]
    losses = [_lost_at(agent, observed) + TICK_S for agent in offering]
    return min((at for at in losses if at > now), default=math.inf)
