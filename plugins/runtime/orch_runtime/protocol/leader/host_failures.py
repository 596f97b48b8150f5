"""The leader's check whether a faulty host explains the failure of a worker of `orch run`.

This module collects the evidence, and :mod:`orch_runtime.protocol.leader.bad_hosts` decides whether to set the host
aside, so that it gets no new workers.

The evidence consists of crashes, exceptions, and devices that an agent has stopped using. A single error of a device is
not evidence, because the agent replaces that worker without counting a restart (`device_pool`).

An exception normally ends the job. If the host may be the cause, the leader can *excuse* the exception, which means
that the worker is replaced as after a crash. This must not hide an error in the script. So it is done only in two
cases, in which the failed code runs again at once:

* The worker was not a member yet. Its replacement starts the script from the beginning.
* The worker was in a pass, which a member on another host then repeats. This does not apply to the main worker (slot
  w0), which may run code that the others skip.

When a host is set aside, its running workers continue until other hosts have room for them. A host stays in use if its
disk may have the only copy of the training state.
"""

from collections.abc import Iterator
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Event, Failure, IncarnationState
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.host_messages import HostFailure
from orch_core.contracts.ids import MAIN, WorkerId, slot_and_incarnation
from orch_runtime.messages.status import ProcessReport
from orch_runtime.protocol.leader import bad_hosts, setup_failures
from orch_runtime.protocol.leader.bad_hosts import Verdict
from orch_runtime.protocol.leader.failure_detector import Observed, end_of
from orch_runtime.protocol.leader.slot_assignment import capacity
from orch_runtime.protocol.leader.worker_lifecycle import reported_failures

EXCEPTION = "exception"


def take_in(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Decide for each new worker failure whether its host is to blame, and return the updated cluster state.

    Call this before the failed workers are marked as dead in the cluster state, because it skips dead workers.
    """
    if not cluster_state.assignments or cluster_state.is_ending or cluster_state.is_trying_update:
        return cluster_state
    for failure in sorted(reported_failures(cluster_state, observed), key=lambda reported: reported.at):
        if not bad_hosts.is_excused(cluster_state, failure):
            if (excused := _blame_host_for_exception(cluster_state, failure, observed, now, wall)) is None:
                if setup_failures.is_tolerable(cluster_state, failure):
                    continue
                return cluster_state  # the job fails
            if (cluster_state := excused).failure is not None:
                return cluster_state
    for crash in _crashes(cluster_state, observed, wall):
        is_last = _is_last(cluster_state, crash)
        host_capacity = capacity(cluster_state, observed, now)
        cluster_state = bad_hosts.judge(cluster_state, crash, host_capacity, is_last=is_last).cluster_state
    for loss in _lost_devices(cluster_state, observed, wall):
        cluster_state = bad_hosts.judge(cluster_state, loss, capacity(cluster_state, observed, now)).cluster_state
    return cluster_state


def review(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Update which hosts are excluded as faulty, and move workers off those hosts.

    This applies the results of health checks, and takes back an excluded host that the job needs.
    """
    if not cluster_state.bad_hosts and not any(received.status.health for received in observed.agents.values()):
        return cluster_state
    cluster_state = bad_hosts.review(cluster_state, observed, capacity(cluster_state, observed, now), now, wall)
    return _vacate(_keep_checkpoints(cluster_state, observed, wall), observed, now, wall)


def _blame_host_for_exception(
    cluster_state: ClusterState, failure: Failure, observed: Observed, now: float, wall: float
) -> ClusterState | None:
    """Decide whether a worker's exception may be its host's fault, and return the resulting cluster state.

    Returns None if the exception cannot be blamed on a host.
    """
    worker = failure.worker
    room = capacity(cluster_state, observed, now)
    machine = _machine(worker, cluster_state, observed)
    if failure.kind != "script" or machine is None or not room.load.keys() - {machine}:
        return None
    is_member = worker in cluster_state.living_members
    if is_member and not _is_repeated_elsewhere(cluster_state, failure, machine, observed):
        return None
    text = f"{worker} raised {failure.message}"
    step = failure.step if is_member else None
    evidence = HostFailure(machine, worker, EXCEPTION, text, wall, failure.exception, step)
    judgement = bad_hosts.judge(cluster_state, evidence, room, is_last=_is_last(cluster_state, evidence))
    if judgement.verdict is Verdict.COUNTS:
        is_fatal = not setup_failures.is_tolerable(cluster_state, failure)
        return replace(judgement.cluster_state, failure=failure) if is_fatal else judgement.cluster_state
    text = f"{text}; it is replaced, because its host {machine} may be the cause"
    event = Event(wall, EventKind.EXCUSED, text, worker, step=failure.step, host=machine, cause=EXCEPTION)
    dead = (*cluster_state.dead, worker) if is_member else cluster_state.dead  # nobody waits while it saves the state
    return replace(judgement.cluster_state, dead=dead).with_events([event])


def _is_repeated_elsewhere(cluster_state: ClusterState, failure: Failure, machine: str, observed: Observed) -> bool:
    """Return whether a pass that has raised an exception on `machine` can be retried by a member on another host.

    The retry shows whether the host or the script is at fault. If the same step has already failed on another host, a
    retry would show nothing new, so the result is False.
    """
    view = cluster_state.view
    if failure.shard is None or slot_and_incarnation(failure.worker)[0] == MAIN or cluster_state.hold is not None:
        return False
    earlier = (other for other in cluster_state.host_failures if other.cause == EXCEPTION and other.machine != machine)
    if view is None or any(other.step == failure.step for other in earlier):
        return False
    holders = {*cluster_state.formed_members}.intersection(cluster_state.living_members)
    return any(_machine(holder, cluster_state, observed) not in (None, machine) for holder in holders)


def _crashes(cluster_state: ClusterState, observed: Observed, wall: float) -> Iterator[HostFailure]:
    for report, _ in observed.reports():
        if not report.cause or report.generation != cluster_state.generation:
            continue
        machine = _machine(report.worker, cluster_state, observed)
        if machine is not None and not bad_hosts.is_recorded(cluster_state, report.worker):
            step = None if report.note is None else report.note.step
            yield HostFailure(machine, report.worker, report.cause, _described(report), wall, step=step)


def _described(report: ProcessReport) -> str:
    if report.cause == "stuck":
        return f"{report.worker} was stuck"
    return f"{report.worker} {f'raised {report.why}' if report.why else end_of(report)}"


def _lost_devices(cluster_state: ClusterState, observed: Observed, wall: float) -> Iterator[HostFailure]:
    """Yield a failure, as evidence against the host, for each device that an agent has newly stopped using.

    A broken device is ignored if its host can still run the same number of workers.
    """
    for received in observed.agents.values():
        for device in received.status.out_of_service:
            matters = received.status.lost_room or device.cause != "device"
            # A worker can lose several devices, and an agent reports them again when it reconnects.
            is_new = matters and device not in cluster_state.out_of_service
            if is_new and not bad_hosts.is_recorded(cluster_state, device.worker, bad_hosts.CONCLUSIVE):
                yield HostFailure(bad_hosts.machine_of(received.status), device.worker, device.cause, device.text, wall)


def _machine(worker: WorkerId, cluster_state: ClusterState, observed: Observed) -> str | None:
    """Return the name of the machine on which `worker` runs.

    Return None if the cluster state lists the worker as dead or removed, or if its agent is unknown.
    """
    slot, incarnation = slot_and_incarnation(worker)
    assigned = cluster_state.assignment_of.get(slot)
    known = cluster_state.slot_of.get(worker)
    if assigned is None or assigned.life != incarnation or assigned.agent not in observed.agents:
        return None
    if worker in cluster_state.dead_set or (known is not None and known.state is IncarnationState.GONE):
        return None
    return bad_hosts.machine_of(observed.agents[assigned.agent].status)


def _is_last(cluster_state: ClusterState, failure: HostFailure) -> bool:
    """Return whether the failed worker's slot has used up its restarts (`max_restarts`) on the worker's host."""
    assert failure.worker is not None
    slot = slot_and_incarnation(failure.worker)[0]
    on_host = (earlier for earlier in cluster_state.host_failures if earlier.machine == failure.machine)
    recent = (earlier.worker for earlier in on_host if failure.at - earlier.at < bad_hosts.RESTARTS_WINDOW_S)
    return sum(slot_and_incarnation(worker)[0] == slot for worker in recent if worker) >= cluster_state.job.max_restarts


def _keep_checkpoints(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Take back a host that was excluded as faulty if it may have the only copy of the newest checkpoint.

    This matters only when no member is alive and the hosts share no checkpoint store.
    """
    if cluster_state.living_members or not cluster_state.named_checkpoints or cluster_state.job.shares_place:
        return cluster_state
    slots = {slot_and_incarnation(worker)[0] for worker in cluster_state.formed_members}
    agents = {
        assignment.agent for assignment in cluster_state.assignments if assignment.place in slots
    } & observed.agents.keys()
    machines = {bad_hosts.machine_of(observed.agents[agent].status) for agent in agents}
    if not machines <= bad_hosts.set_aside(cluster_state).keys():
        return cluster_state
    return bad_hosts.keep(cluster_state, sorted(machines), "no other host may have the newest checkpoint", wall)


def _vacate(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Ask members on faulty hosts to leave, so that they are replaced on hosts that have free capacity.

    This does nothing while the job is already short of members, or while other workers have been asked to leave.
    """
    aside = bad_hosts.set_aside(cluster_state)
    members = cluster_state.living_members
    if not aside or cluster_state.is_ending or cluster_state.hold is not None or cluster_state.draining:
        return cluster_state
    if len(members) < len(cluster_state.wanted_slots):
        return cluster_state
    hosts = {worker: _machine(worker, cluster_state, observed) for worker in members}
    room = sum(capacity(cluster_state, observed, now).free.values())
    moving = [worker for worker in members if hosts[worker] in aside][: min(room, len(members) - 1)]
    events = [
        Event(wall, EventKind.DRAIN, f"{worker} moves off host {hosts[worker]}", worker, host=hosts[worker])
        for worker in moving
    ]
    return replace(cluster_state, draining=tuple(moving)).with_events(events)
