"""The leader's rule for excluding a host on which workers keep failing.

It applies to `orch run` and to other kinds of jobs, such as `orch torchrun`.

A host is *set aside*, so that it gets no new workers, when all of these hold:

* Workers have failed on it REPEATS times within MEMORY_S seconds. Simultaneous failures count as one. For deaths by
  SIGKILL or SIGTERM the threshold is KILLS, because those signals usually come from outside. A single failure is enough
  if it would end the job, if a device is lost, or if a process cannot be killed.
* The same failure does not occur on most other hosts. Deaths by SIGKILL or SIGTERM must not occur on any other host.
* Other hosts can take its workers, or the job can request a replacement host.

At first, a faulty host looks the same as a script that fails in one particular slot. Moving the slot tells them apart.
If its worker fails on the next host too, the script is at fault. The first host is then used again (*cleared*). The
slot's failures set no further host aside until MEMORY_S seconds have passed without one. So with a broken script, each
slot moves once and then reaches the restart limit.

A host is also used again if the user runs `orch restore` (*restored*), or if workers have lacked a host for MISSED_S
seconds and no new host is expected (*needed*). A host that fails the user's health check is set aside until it passes,
even if it cannot be replaced.

Hosts are identified by `AgentStatus.machine`, so a record also applies to later agents on the same machine.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Literal

from orch_core.contracts.cluster_state import ClusterState, Event, Failure, replace_if_changed
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.host_messages import BadHost, HostFailure
from orch_core.contracts.ids import WorkerId, slot_and_incarnation
from orch_runtime.messages.status import AgentStatus
from orch_runtime.protocol.leader import setup_failures
from orch_runtime.protocol.leader.failure_detector import Observed

REPEATS = 2
KILLS = 4
MEMORY_S = 3600.0  # long enough for several starts of a script that loads a large model
RESTARTS_WINDOW_S = 600.0  # restarts are counted within this time
TOGETHER_S = 10.0  # failures of different slots within this time are one incident
MISSED_S = 20.0  # a launcher that has another host has requested it by then
FAILED_CHECKS = 2  # a job whose check has failed on this many more hosts than it needs, and never passed, fails
FAILURES_KEPT = 32
EVIDENCE_KEPT = 4
HOSTS_KEPT = 64
TEXT_LIMIT = 300

HEALTH_CHECK = "health_check"
FROM_OUTSIDE = ("SIGKILL", "SIGTERM")
CONCLUSIVE = ("device", "unkillable")


class Verdict(Enum):
    """The decision whether a worker's failure is blamed on its host or counts against the restart limit."""

    SET_ASIDE = auto()  # the host's failures do not count against the restart limit
    SUSPECT = auto()  # the failure counts for now, and the host is set aside if workers keep failing there
    COUNTS = auto()  # the script is at fault, or no other host can take the workers


@dataclass(frozen=True, slots=True)
class Capacity:
    """The number of workers that each usable host runs, and how many more it could run, by machine name."""

    load: Mapping[str, int]
    free: Mapping[str, int]
    waiting: int = 0  # workers that the job needs and that no host has
    slack: int = 0  # workers without which the job can continue just as well


@dataclass(frozen=True, slots=True)
class Judgement:
    """The decision whether a host is to blame for a worker's failure, with the cluster state that records it."""

    cluster_state: ClusterState
    verdict: Verdict
    refunded: tuple[HostFailure, ...] = ()  # the earlier failures of a host that has just been set aside


def machine_of(status: AgentStatus) -> str:
    """Return the name of the machine on which an agent runs. Worker failures are counted under this name."""
    return status.machine or status.host


def set_aside(cluster_state: ClusterState) -> Mapping[str, BadHost]:
    """Return the hosts that get no new workers because they are considered faulty, by machine name."""
    return {host.machine: host for host in cluster_state.bad_hosts if host.standing == "set_aside"}


def is_set_aside(cluster_state: ClusterState, status: AgentStatus) -> bool:
    """Return whether an agent's host is considered faulty, and so gets no new workers."""
    return bool(cluster_state.bad_hosts) and machine_of(status) in set_aside(cluster_state)


def may_get_workers(cluster_state: ClusterState, status: AgentStatus) -> bool:
    """Return whether workers may start on an agent's host: it is not excluded, and has passed any health check."""
    return status.health == "" and not is_set_aside(cluster_state, status)


def is_recorded(cluster_state: ClusterState, worker: WorkerId, causes: Collection[str] = ()) -> bool:
    """Return whether a failure of `worker` is already evidence against its host. If given, only `causes` count."""
    evidence = (failure for host in cluster_state.bad_hosts for failure in host.evidence)
    own = (failure for failure in (*cluster_state.host_failures, *evidence) if failure.worker == worker)
    return any(not causes or failure.cause in causes for failure in own)


def is_excused(cluster_state: ClusterState, failure: Failure) -> bool:
    """Return whether the leader has decided to replace the worker that raised `failure`, instead of failing the job.

    The leader may do so if it suspects the worker's host, or if the worker failed before its training loop.
    """
    is_hosts_fault = failure.kind == "script" and is_recorded(cluster_state, failure.worker)
    return cluster_state.failure is None and (
        is_hosts_fault or setup_failures.is_recorded(cluster_state, failure.worker)
    )


def judge(cluster_state: ClusterState, failure: HostFailure, capacity: Capacity, *, is_last: bool = False) -> Judgement:
    """Record a worker's failure, and decide whether its host is to blame. Call this once for each failure.

    This may exclude the host from the job. It may also readmit an excluded host, if the failure shows that the script
    was at fault. `is_last` is true if the failure will end the job unless the host is blamed for it.
    """
    failure = replace(failure, text=failure.text[:TEXT_LIMIT])
    recent = [earlier for earlier in cluster_state.host_failures if failure.at - earlier.at < MEMORY_S]
    state = replace(cluster_state, host_failures=(*recent, failure)[-FAILURES_KEPT:])
    if failure.machine in set_aside(state):
        return Judgement(state, Verdict.SET_ASIDE)
    host_failures = [earlier for earlier in _unjudged_failures(state) if earlier.machine == failure.machine]
    keeps_failing = is_last or _keeps_failing(host_failures)
    if (followed := _followed(state, failure, keeps_failing=keeps_failing)) is not None:
        return Judgement(_clear(state, followed, failure), Verdict.COUNTS)
    if _is_widespread(state, failure, capacity) or not _can_replace(state, failure.machine, capacity):
        return Judgement(state, Verdict.COUNTS)
    if not keeps_failing:
        return Judgement(state, Verdict.SUSPECT)
    return Judgement(_set_aside(state, host_failures), Verdict.SET_ASIDE, tuple(host_failures[:-1]))


def review(
    cluster_state: ClusterState, observed: Observed, capacity: Capacity, now: float, wall: float
) -> ClusterState:
    """Update which hosts are excluded from the job as faulty. Call this each time the leader runs its rules.

    A host is excluded while it fails the user's health check. If every host fails the check, the job fails. A host that
    was excluded because its workers failed is used again if no other host can take those workers.

    `now` is on the leader's clock and `wall` is Unix time.
    """
    if cluster_state.is_ending:
        return cluster_state
    statuses = [received.status for received in observed.agents.values() if now - received.at <= observed.silence_s]
    cluster_state = _follow_health_checks(cluster_state, statuses, wall)
    if not cluster_state.bad_hosts or now - observed.leading_since <= observed.silence_s:
        return cluster_state
    is_short = capacity.waiting > sum(capacity.free.values())
    is_missed = is_short and not any(status.coming for status in statuses)
    for host in set_aside(cluster_state).values():
        replaced_at = wall if host.replaced_at is None and not is_short else host.replaced_at
        missed_since = None if not is_missed else wall if host.missed_since is None else host.missed_since
        if (replaced_at, missed_since) != (host.replaced_at, host.missed_since):
            cluster_state = _with(cluster_state, replace(host, replaced_at=replaced_at, missed_since=missed_since))
    hosts = set_aside(cluster_state).values()
    missed = [host for host in hosts if host.missed_since is not None and wall - host.missed_since >= MISSED_S]
    if (needed := next((host for host in missed if not _is_unhealthy(host)), None)) is not None:
        return _take_back(cluster_state, needed, "needed", "no other host can take its workers", wall)
    return _fail_if_none_is_healthy(cluster_state, capacity, wall, has_no_more=bool(missed))


def restore(cluster_state: ClusterState, machine: str, wall: float) -> ClusterState:
    """Apply `orch restore`, which lets the job use a host and its devices again after they were excluded as faulty.

    Raises ConfigurationError if the job has no such record of `machine`.
    """
    known = {host.machine: host for host in cluster_state.bad_hosts}
    restorable = [
        *set_aside(cluster_state),
        *(device.machine or device.host for device in cluster_state.out_of_service),
    ]
    if machine in restorable:
        host = known.get(machine, BadHost(machine, "set_aside", wall))
        return _take_back(cluster_state, host, "restored", "the user has restored it", wall)
    if machine in known:
        return cluster_state  # a command may arrive twice
    others = f"these are: {', '.join(dict.fromkeys(restorable))}" if restorable else "all hosts are in service"
    raise ConfigurationError(f"no host {machine!r} is set aside or has a device out of service; {others}")


def keep(cluster_state: ClusterState, machines: Iterable[str], why: str, wall: float) -> ClusterState:
    """Let the job use one of `machines` again although it was excluded as faulty, because the job needs it.

    This chooses the first excluded machine that may still work. A machine is skipped if it has failed a health check,
    has lost a device, or has had a process that could not be killed.
    """
    for host in filter(None, map(set_aside(cluster_state).get, machines)):
        if not any(failure.cause in (HEALTH_CHECK, *CONCLUSIVE) for failure in host.evidence):
            return _take_back(cluster_state, host, "needed", why, wall)
    return cluster_state


def _unjudged_failures(cluster_state: ClusterState) -> Sequence[HostFailure]:
    """Return the recent worker failures that may still lead to the exclusion of their hosts.

    Failures on hosts that are already excluded are omitted. If a host was excluded and later readmitted, only the
    failures since its readmission are returned.
    """
    aside = set_aside(cluster_state)
    since = {host.machine: host.since for host in cluster_state.bad_hosts}
    failures = (failure for failure in cluster_state.host_failures if failure.machine not in aside)
    return [failure for failure in failures if failure.machine not in since or failure.at > since[failure.machine]]


def _keeps_failing(own: Sequence[HostFailure]) -> bool:
    crashes = [failure for failure in own if failure.cause not in FROM_OUTSIDE]
    if own[-1].cause in FROM_OUTSIDE:
        return _incidents(own) >= KILLS
    return own[-1].cause in CONCLUSIVE or _incidents(crashes) >= REPEATS


def _incidents(failures: Iterable[HostFailure]) -> int:
    count = 0
    began_at = float("-inf")
    slots = set[str]()
    for failure in failures:
        if _slot(failure) in slots or failure.at - began_at >= TOGETHER_S:
            count += 1
            began_at = failure.at
            slots = set()
        slots.add(_slot(failure))
    return count


def _followed(cluster_state: ClusterState, failure: HostFailure, *, keeps_failing: bool) -> BadHost | None:
    """Return a host that was probably blamed wrongly, in view of the new `failure`, or None if there is none.

    A host is blamed when a slot's workers keep failing on it. If that slot's worker then fails on another host too, the
    script is the more likely cause.
    """
    for host in cluster_state.bad_hosts:
        same_slot = [earlier for earlier in host.evidence if _slot(earlier) == _slot(failure)]
        if host.standing == "cleared":
            is_open = failure.at - host.since < MEMORY_S
        else:
            is_open = host.standing == "set_aside" and failure.at - (host.replaced_at or failure.at) < MEMORY_S
        if is_open and same_slot and (keeps_failing or any(_is_alike(earlier, failure) for earlier in same_slot)):
            return host
    return None


def _is_widespread(cluster_state: ClusterState, failure: HostFailure, capacity: Capacity) -> bool:
    aside = set_aside(cluster_state)  # a script that fails everywhere may have failed twice on one host first
    failures = [
        *_unjudged_failures(cluster_state),
        *(other for other in cluster_state.host_failures if other.machine in aside),
    ]
    failures += [other for host in aside.values() for other in host.evidence if failure.at - other.at < MEMORY_S]
    failing = {other.machine for other in failures if _is_alike(other, failure)}
    working = failing | {machine for machine, load in capacity.load.items() if load}
    return len(failing) > 1 and (failure.cause in FROM_OUTSIDE or 2 * len(failing) > len(working))


def _can_replace(cluster_state: ClusterState, machine: str, capacity: Capacity) -> bool:
    room = capacity.slack + sum(free for other, free in capacity.free.items() if other != machine)
    if room >= max(1, capacity.load.get(machine, 0) + capacity.waiting):
        return True
    was_needed = any(host.machine == machine and host.standing == "needed" for host in cluster_state.bad_hosts)
    return _has_launcher(cluster_state) and cluster_state.manager is not None and not was_needed


def _follow_health_checks(cluster_state: ClusterState, statuses: Sequence[AgentStatus], wall: float) -> ClusterState:
    failed = {machine_of(status): status.health for status in statuses if status.health}
    aside = set_aside(cluster_state)
    for machine in sorted(failed.keys() - aside.keys()):
        cluster_state = _set_aside(cluster_state, [HostFailure(machine, None, HEALTH_CHECK, failed[machine], wall)])
    for host in aside.values():
        if _is_unhealthy(host) and {status.health for status in statuses if machine_of(status) == host.machine} == {""}:
            cluster_state = _take_back(cluster_state, host, "cleared", "it has passed the health check", wall)
    return cluster_state


def _fail_if_none_is_healthy(
    cluster_state: ClusterState, capacity: Capacity, wall: float, *, has_no_more: bool
) -> ClusterState:
    """Fail a job that cannot start any worker because one host after another fails the user's health check.

    The check itself is probably broken, and the job would otherwise try every host of the cluster.
    """
    job = cluster_state.job
    failed = [host for host in set_aside(cluster_state).values() if _is_unhealthy(host)]
    if not failed or cluster_state.places or job.cluster is None or not _has_launcher(cluster_state):
        return cluster_state
    limit = min(HOSTS_KEPT, -(-cluster_state.wanted // job.cluster.per_host) + job.cluster.spares + FAILED_CHECKS)
    if len(failed) < limit and not (has_no_more and not capacity.load):
        return cluster_state
    last = failed[-1].evidence[-1]
    message = f"too few hosts pass the health check ({last.machine}: {last.text}): run it there to see why"
    return replace_if_changed(cluster_state, failure=Failure(WorkerId("agent"), "host", message, at=wall))


def _set_aside(cluster_state: ClusterState, evidence: Sequence[HostFailure]) -> ClusterState:
    last = evidence[-1]
    count = f"{len(evidence)} workers have failed there, and last " if len(evidence) > 1 else ""
    text = f"host {last.machine} is set aside: {count}{last.text}"
    event = Event(
        last.at, EventKind.HOST_SET_ASIDE, text, last.worker, step=last.step, host=last.machine, cause=last.cause
    )
    host = BadHost(last.machine, "set_aside", last.at, tuple(evidence[-EVIDENCE_KEPT:]))
    return _with(cluster_state, host).with_events([event])


def _clear(cluster_state: ClusterState, host: BadHost, failure: HostFailure) -> ClusterState:
    if host.standing == "cleared":
        return _with(cluster_state, replace(host, since=failure.at))
    why = f"{_slot(failure)} fails on {failure.machine} too, so the script is the likely cause"
    return _take_back(cluster_state, host, "cleared", why, failure.at)


def _take_back(
    cluster_state: ClusterState,
    host: BadHost,
    standing: Literal["cleared", "needed", "restored"],
    why: str,
    wall: float,
) -> ClusterState:
    text = f"host {host.machine} is back in service: {why}"
    event = Event(wall, EventKind.HOST_IN_SERVICE, text, host=host.machine, cause=standing)
    return _with(cluster_state, BadHost(host.machine, standing, wall, host.evidence)).with_events([event])


def _with(cluster_state: ClusterState, host: BadHost) -> ClusterState:
    """Return the cluster state with the record of a suspected host added or replaced.

    If there are more than HOSTS_KEPT records, the oldest is dropped, preferably that of a host that is in use again.
    """
    hosts = list(({record.machine: record for record in cluster_state.bad_hosts} | {host.machine: host}).values())
    if len(hosts) > HOSTS_KEPT:
        hosts.remove(min(hosts[:-1], key=lambda record: (record.standing == "set_aside", record.since)))
    return replace(cluster_state, bad_hosts=tuple(hosts))


def _has_launcher(cluster_state: ClusterState) -> bool:
    return cluster_state.job.cluster is not None and bool(cluster_state.job.cluster.backend)


def _is_unhealthy(host: BadHost) -> bool:
    return any(failure.cause == HEALTH_CHECK for failure in host.evidence)


def _is_alike(first: HostFailure, second: HostFailure) -> bool:
    return (first.cause, first.signature) == (second.cause, second.signature)


def _slot(failure: HostFailure) -> str:
    return "" if failure.worker is None else slot_and_incarnation(failure.worker)[0]
