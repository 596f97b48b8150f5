"""The leader's detection of dead, silent and unreachable workers, from the status messages that it receives.

A member is removed from the view for one of three reasons:

* *dead*: Its agent has seen its process exit, or a later process in its slot has reported.
* *silent*: It has sent no status for SILENCE_S seconds. A new leader counts from the start of its term.
* *unreachable*: It and another member could not exchange their first messages of a view, or their link has carried
  nothing for several seconds.

A silent member gets more time in three cases:

* Its agent reports that the process is running. The host may be overloaded, so the limit is STALL_S. An overloaded
  agent is late too, so its last report stays valid while any of its workers reports.
* Its agent reports that the process is *busy*: it runs, but the thread that sends its statuses does not, as during a
  call that holds the GIL. Each such report starts STALL_S again, so the member may stay busy for any time, and then has
  time to reconnect. Nor does it matter meanwhile that its peers report it as late. Only `--step-timeout` ends the wait.
* The other members keep completing steps. Each step needs all members, so only the silent member's connection to the
  coordinators has failed. It is still removed after UNHEARD_S, because it delays checkpoints.

A link that carries nothing counts as broken at once, without a second attempt in a new view. A network partition
therefore costs one view change instead of two. For the same reason, a worker asks the kernel about such links before it
closes its connections. In large views, `partitions` may wait for more reports before a member is removed.

In a job on distant hosts, the limits get `Observed.slack_s` in addition (see `network_distance`).

All times are seconds on the leader's clock, which advances by at most 100 ms per iteration of the leader's loop. So a
leader that was itself suspended does not mistake others for silent.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from operator import attrgetter
from typing import NamedTuple

from orch_core.contracts.cluster_state import ClusterState, View
from orch_core.contracts.ids import BEFORE_FIRST_STEP, AgentId, CoordinatorId, GlobalStep, Step, ViewNumber, WorkerId
from orch_core.timeouts import scaled
from orch_runtime.messages.status import AgentStatus, Phase, ProcessReport, ProcessState, WorkerStatus
from orch_runtime.protocol.exit_codes import how_it_ended, in_local_rank
from orch_runtime.protocol.sharding.optimizer_holders import lost, nothing
from orch_runtime.protocol.worker.member import EVICTED

HEARTBEAT_S = 0.5  # how often every worker and agent sends a status; the limits below follow from it
MISSED_S = 1.2 * HEARTBEAT_S
STALE_S = 2 * HEARTBEAT_S
GREET_S = HEARTBEAT_S  # a worker that is back exchanges hellos within this time, because peers keep redialing
SILENCE_S = scaled(2.0)
LARGE_JOB_SILENCE_S = 15.0  # for a large job's leader, which may be overloaded; keepalives find one that is gone in 4 s
STALL_S = scaled(30.0)
UNHEARD_S = 600.0
STEP_FACTOR = 1.5  # the others wait this many typical steps for the next one before a silent member goes
PAUSE_S = 10.0  # ... and this much longer once it has taken part in a step during its silence
TICK_S = 0.001  # a deadline is checked this long after it expires

_POSITION = attrgetter("applied", "entered", "computing", "in_collective", "doing")

type BrokenLinks = Mapping[WorkerId, Set[WorkerId]]  # each link is listed at both of its ends


@dataclass(frozen=True, slots=True)
class Heard[S: WorkerStatus | AgentStatus]:
    """The newest status message of a worker or agent, with the times at which it arrived and its fields changed."""

    status: S
    at: float
    phase_since: float  # when the worker entered its current phase
    broken_since: float | None = None  # when it first reported its `broken` view
    leaving_since: float | None = None  # when it first asked to leave
    back_at: float | None = None  # when it last resumed reporting after a missed heartbeat
    shrunk_at: float | None = None  # when a waiting worker last lost contact with one that it had reached
    moved_at: float = 0.0  # when a worker's script was last seen to make progress
    longest_s: float = 0.0  # the longest time without progress since the newest step was applied
    accuses_since: float | None = None  # when it first reported a member of its present view as unreachable
    stepped_at: float = 0.0  # when a worker first reported its newest applied step
    blocked_since: float = 0.0  # when a worker first reported its present blocked ports
    busy_at: Mapping[WorkerId, float] = field(default_factory=dict)  # when an agent last reported each worker as busy


def hear[S: WorkerStatus | AgentStatus](previous: Heard[S] | None, status: S, now: float) -> Heard[S] | None:
    """Return the leader's record of a process, updated with a status message, or None if that message is outdated."""
    if previous is None:
        previous = Heard(status, now, now, moved_at=now, stepped_at=now, blocked_since=now)
    elif status.sequence <= previous.status.sequence:
        return None
    back_at = now if now - previous.at > MISSED_S else previous.back_at
    if isinstance(status, AgentStatus):
        busy_at = _busy_at(previous.busy_at, status, now)
        return replace(previous, status=status, at=now, back_at=back_at, busy_at=busy_at)
    old = previous.status
    assert isinstance(old, WorkerStatus)
    moved_at = previous.moved_at
    longest_s = previous.longest_s
    if old.paused != status.paused:  # a pause says nothing about the speed of the script
        moved_at = now
        longest_s = 0.0
    elif _POSITION(old) != _POSITION(status):
        longest_s = max(now - moved_at, longest_s) if old.applied == status.applied else 0.0
        moved_at = now
    broken_since = previous.broken_since if old.broken == status.broken else None
    return Heard(
        status,
        now,
        phase_since=previous.phase_since if old.phase == status.phase else now,
        broken_since=_since(status.broken is not None, broken_since, now),
        leaving_since=_since(status.leaving, previous.leaving_since, now),
        back_at=back_at,
        shrunk_at=now if {*old.reached} - {*status.reached} else previous.shrunk_at,
        moved_at=moved_at,
        longest_s=longest_s,
        accuses_since=_since(status.accuses, previous.accuses_since if old.view == status.view else None, now),
        stepped_at=previous.stepped_at if old.applied == status.applied else now,
        blocked_since=previous.blocked_since if old.blocked == status.blocked else now,
    )


def _since(holds: bool, earlier: float | None, now: float) -> float | None:
    """Return since when a condition holds, or None if it does not. `earlier` is the result for the previous status."""
    if not holds:
        return None
    return now if earlier is None else earlier


def _busy_at(before: Mapping[WorkerId, float], status: AgentStatus, now: float) -> Mapping[WorkerId, float]:
    running = (report for report in status.processes if report.state is ProcessState.RUNNING)
    return {r.worker: now if r.is_busy else before[r.worker] for r in running if r.is_busy or r.worker in before}


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class Observed:
    """The newest status of each process that the leader has received during its term.

    Statuses are not replicated; every process sends its status to the next leader. They are indexed on first
    use, so create a new instance whenever `workers` or `agents` change.
    """

    workers: Mapping[WorkerId, Heard[WorkerStatus]] = field(default_factory=dict)
    agents: Mapping[AgentId, Heard[AgentStatus]] = field(default_factory=dict)
    leading_since: float = 0.0
    unheard: frozenset[CoordinatorId] = frozenset()  # replicas that do not answer the leader
    refused: frozenset[CoordinatorId] = frozenset()  # replicas that have lost their log, and wait for an operator
    slack_s: float = 0.0  # the additional time that messages get because the job's hosts are far apart

    @property
    def silence_s(self) -> float:
        """The seconds without a status after which a process is silent."""
        return SILENCE_S + self.slack_s

    @property
    def stale_s(self) -> float:
        """The seconds without a status after which the last one is unreliable."""
        return STALE_S + self.slack_s / 2

    def status(self, worker: WorkerId) -> WorkerStatus | None:
        received = self.workers.get(worker)
        return received.status if received else None

    def statuses(self, workers: Iterable[WorkerId]) -> list[WorkerStatus]:
        """Return the statuses of those of `workers` that have reported, in the given order."""
        return [received.status for worker in workers if (received := self.workers.get(worker))]

    def of_generation(self, generation: int) -> list[WorkerStatus]:
        """Return the statuses of all workers that were started after exactly `generation` rollbacks."""
        return [received.status for received in self.workers.values() if received.status.generation == generation]

    def reports(self) -> Iterator[tuple[ProcessReport, Heard[AgentStatus]]]:
        for received in self.agents.values():
            for report in received.status.processes:
                yield report, received

    def report(self, worker: WorkerId) -> tuple[ProcessReport, Heard[AgentStatus]] | None:
        return self._reports.get(worker)

    def busy_at(self, worker: WorkerId) -> float:
        """Return when a running worker's agent has last reported it as busy, or minus infinity."""
        reported = self.report(worker)
        return -math.inf if reported is None else reported[1].busy_at.get(worker, -math.inf)

    def host_reported_at(self, agent: Heard[AgentStatus]) -> float:
        """Return when an agent, or a worker that it reports as running, has last sent a status."""
        return self._hosts_reported_at[agent.status.agent]

    @cached_property
    def _hosts_reported_at(self) -> Mapping[AgentId, float]:
        def running(agent: AgentStatus) -> Iterator[float]:
            workers = (report.worker for report in agent.processes if report.state is ProcessState.RUNNING)
            return (self.workers[worker].at for worker in workers if worker in self.workers)

        return {
            agent_record.status.agent: max([agent_record.at, *running(agent_record.status)])
            for agent_record in self.agents.values()
        }

    def broken_links(self, view: ViewNumber) -> BrokenLinks:
        """Return the links that workers have reported as broken in `view`. A report from one end is enough.

        The result maps each affected worker to the peers from which it is cut off.
        """
        return self._broken_links.get(view, {})

    @cached_property
    def _broken_links(self) -> Mapping[ViewNumber | None, BrokenLinks]:
        by_view: dict[ViewNumber | None, dict[WorkerId, set[WorkerId]]] = defaultdict(lambda: defaultdict(set))
        for worker, received in self.workers.items():
            late = (peer for peer in received.status.late if received.at > _excused_until(peer, self))
            if peers := {*received.status.unreachable, *late} - {worker}:
                links = by_view[received.status.view]
                links[worker] |= peers
                for peer in peers:
                    links[peer].add(worker)
        return {view: dict(links) for view, links in by_view.items()}

    @cached_property
    def _reports(self) -> Mapping[WorkerId, tuple[ProcessReport, Heard[AgentStatus]]]:
        """A map from each worker to (its agent's report on the process, the status message with that report).

        If there are several reports on a worker, the first one found is used.
        """
        return {r.worker: (r, h) for h in reversed([*self.agents.values()]) for r in reversed(h.status.processes)}


def silent_at(worker: WorkerId, observed: Observed) -> float:
    """Return the time at which the leader's wait for the next heartbeat of `worker` times out."""
    last = _last_status_at(worker, observed)
    reported = observed.report(worker)
    if reported is not None:
        report, agent = reported
        # The agent's report ages, too: it counts as long as its host is not silent.
        if report.state is ProcessState.RUNNING:
            stalled_at = max(last, observed.busy_at(worker)) + STALL_S
            return min(stalled_at, max(last, observed.host_reported_at(agent)) + observed.silence_s)
    return last + observed.silence_s


def _excused_until(worker: WorkerId, observed: Observed) -> float:
    """Return until when a worker may be late for its peers. A new leader does not know at once who is busy."""
    return max(observed.busy_at(worker), observed.leading_since) + STALL_S


def is_busy(worker: WorkerId, observed: Observed, now: float) -> bool:
    """Return whether a worker's statuses are missing because it is busy, as its agent reports."""
    reported = observed.report(worker)
    is_reported = reported is not None and reported[0].is_busy
    return is_reported and is_stale(worker, observed, now) and now < silent_at(worker, observed)


def is_long_busy(worker: WorkerId, observed: Observed, now: float) -> bool:
    """Return whether a worker is busy, and would have become silent otherwise."""
    return now >= _last_status_at(worker, observed) + STALL_S and is_busy(worker, observed, now)


def busy_too_long(cluster_state: ClusterState, observed: Observed, now: float) -> Mapping[WorkerId, float]:
    """Return the busy members that `--step-timeout` removes as silent, each with the time at which it does.

    Normally `hang_detector` applies that option. But it needs a worker's position in the current view, which a worker
    cannot report if the view or the leader has changed during its call.
    """
    view = cluster_state.view
    if view is None or not (timeout_s := cluster_state.job.step_timeout_s):
        return {}
    living = cluster_state.living_members
    busy = [worker for worker in living if is_busy(worker, observed, now)]
    unjudged = [worker for worker in busy if (s := observed.status(worker)) is None or s.opened != view.number]
    if not unjudged:
        return {}
    others = (observed.workers[w] for w in living if w in observed.workers and not is_stale(w, observed, now))
    waiting = [one.moved_at for one in others if _waits_for_members(one.status, view)]
    if not waiting:
        return {}
    return {worker: max(_last_status_at(worker, observed), min(waiting)) + timeout_s for worker in unjudged}


def _waits_for_members(status: WorkerStatus, view: View) -> bool:
    """Return whether a member waits for the others in a step, or for `view` to open, instead of computing a pass."""
    if status.computing is not None:
        return status.in_collective or status.in_trial  # the latter while it waits for the holder of a block
    return status.entered is not None or status.opened != view.number


def training_unheard(cluster_state: ClusterState, observed: Observed, now: float) -> Mapping[WorkerId, float]:
    """Return the members whose heartbeats are missing but that must be alive, because the others complete steps.

    Each is mapped to the time until which it may stay in the view if no further step is completed.

    The result is empty if a link has failed, or if the members need a message from the leader, which these members
    would not receive. For example, when a member leaves, all others must learn of the next view.
    """
    view = cluster_state.view
    living = cluster_state.living_members
    silent = [worker for worker in living if now >= silent_at(worker, observed)]
    if view is None or not silent or len(living) < len(view.members) or cluster_state.hold is not None:
        return {}
    if cluster_state.stop or any(leaves(worker, cluster_state, observed) for worker in living):
        return {}
    heard = (received for worker in living if (received := observed.workers.get(worker)))
    others = [received for received in heard if now - received.at <= observed.silence_s]
    statuses = [received.status for received in others]
    if not others or any(s.opened != view.number or s.broken == view.number or s.unreachable for s in statuses):
        return {}
    stepped_at = max(received.stepped_at for received in others)
    step_s = max((1 / s.steps_per_s for s in statuses if s.steps_per_s), default=0.0)
    training_until = {}
    for worker in silent:
        last = _last_status_at(worker, observed)
        slack_s = PAUSE_S if stepped_at > last + observed.silence_s else observed.stale_s
        until = min(stepped_at + STEP_FACTOR * step_s + slack_s, last + UNHEARD_S)
        if now < until and not is_stopped(worker, observed):
            training_until[worker] = until
    return training_until


def is_stale(worker: WorkerId, observed: Observed, now: float) -> bool:
    """Return whether a worker's last status is unreliable: its process is suspended, or has missed two heartbeats."""
    return is_stopped(worker, observed) or now - _heard_at(worker, observed) > observed.stale_s


def doubtful_until(worker: WorkerId, observed: Observed, now: float) -> float | None:
    """Return until when the leader postpones acting on a worker's broken links, or None if it can act now.

    If the worker has missed one heartbeat or has not reported to a new leader yet, it may be the worker that has failed
    and not its links. The leader then waits to see whether it misses a second heartbeat. The leader also waits if the
    worker has just resumed reporting, so that it can reconnect to the other workers.
    """
    if is_stale(worker, observed, now):
        return None
    received = observed.workers.get(worker)
    last = _heard_at(worker, observed)
    if received is None or now - last > MISSED_S:
        return last + observed.stale_s + TICK_S
    if received.back_at is not None and now < received.back_at + GREET_S:
        return received.back_at + GREET_S
    return None


def steady_since(worker: WorkerId, observed: Observed) -> float:
    """Return the time since which a worker has been stable, which decides whether it may join a view.

    This is the last time that it entered a new phase (such as catching up or being ready), resumed reporting after a
    missed heartbeat, or lost contact with another worker.
    """
    received = observed.workers[worker]
    return max(t for t in (received.phase_since, received.back_at, received.shrunk_at) if t is not None)


def _heard_at(worker: WorkerId, observed: Observed) -> float:
    """Return the time of the worker's last status, or the start of this leader's term if it has sent none."""
    received = observed.workers.get(worker)
    return received.at if received else observed.leading_since


def _last_status_at(worker: WorkerId, observed: Observed) -> float:
    received = observed.workers.get(worker)
    return max(received.at, observed.leading_since) if received else observed.leading_since


def is_stopped(worker: WorkerId, observed: Observed) -> bool:
    """Return whether the worker's agent reports it as stopped, by SIGSTOP, a debugger or a frozen cgroup."""
    reported = observed.report(worker)
    return reported is not None and reported[0].state is ProcessState.STOPPED


def broken_links(view: View, observed: Observed, gone: Iterable[WorkerId]) -> BrokenLinks:
    """Return the links between members of `view` that at least one of their two ends has reported as broken.

    The result maps each affected member to the peers from which it is cut off. The workers in `gone` are left out.
    """
    links = observed.broken_links(view.number)
    return without(links, {*gone, *(links.keys() - view.worker_set)})


def without(links: BrokenLinks, workers: Set[WorkerId]) -> BrokenLinks:
    """Return those of the broken `links` that do not begin or end at any of `workers`."""
    if workers.isdisjoint(links):
        return links
    return {worker: rest for worker, peers in links.items() if worker not in workers and (rest := peers - workers)}


def holds_state(worker: WorkerId, observed: Observed) -> bool:
    """Return whether the worker's last status shows that it has the training state and is training or has finished."""
    status = observed.status(worker)
    return status is not None and status.applied is not None and status.phase in (Phase.TRAINING, Phase.DONE)


def is_regular(statuses: Iterable[WorkerStatus]) -> bool:
    """Return whether the members with these statuses can pause before any batch, and not only before an epoch."""
    return all(status.training is None or status.training.regular for status in statuses)


def can_be_spared(worker: WorkerId, members: Collection[WorkerId], view: View, observed: Observed) -> bool:
    """Return whether `worker` can leave because the other `members` hold all of its optimizer state.

    This matters with parameter servers, which keep only a few copies of that state. The others must first have the
    configured number of copies, so that the job survives a further death. That is certain once `view` marks the worker
    as leaving and all members report that they have finished copying.

    State is copied only during training. So if no member is training, one copy among the others is enough.
    """
    leaver = observed.status(worker) if worker in members else None
    if leaver is None or not leaver.owned:
        return True
    others = observed.statuses(member for member in members if member != worker)
    settled = all(status.view == view.number and status.settled for status in (leaver, *others))
    known = settled and (worker in view.leaving or leaver.owned == nothing(leaver.owned))
    trains = any(status.phase is Phase.TRAINING and not status.paused for status in (leaver, *others))
    others_owned = [status.owned for status in others if status.applied is not None]
    # a new leader may have no statuses yet
    return (known or not trains) and not lost((nothing(leaver.owned), *others_owned))


def count_ownerless(members: Iterable[WorkerId], observed: Observed) -> int:
    """Return the number of parameters whose optimizer state is lost, because none of `members` has a copy.

    This can happen when optimizer state is split among the members. The result is 0 until their reports are conclusive.
    """
    statuses = [status for status in observed.statuses(members) if status.applied is not None]
    begun = any(status.applied != BEFORE_FIRST_STEP for status in statuses)  # before that there is no such state
    return lost(status.owned for status in statuses) if begun and all(status.settled for status in statuses) else 0


def end_of(report: ProcessReport) -> str:
    if report.death == "host":
        return "was lost with its host or its agent"
    if report.exit_code == EVICTED:
        return "ended, to be replaced" + (f" ({report.join_problem})" if report.join_problem else "")
    if report.death == "removed" and report.exit_code:
        return "was ended by orch"
    return how_it_ended(report.exit_code) + in_local_rank(report.local_rank)


def exit_of(worker: WorkerId, observed: Observed) -> ProcessReport | None:
    """Return the report of a worker's agent if that shows the worker's exit, and otherwise None."""
    reported = observed.report(worker)
    return reported[0] if reported and reported[0].state is ProcessState.EXITED else None


def death_of(worker: WorkerId, observed: Observed) -> str:
    report = exit_of(worker, observed)
    return f"{worker} {'is dead' if report is None else end_of(report)}"


def leaves(worker: WorkerId, cluster_state: ClusterState, observed: Observed) -> bool:
    status = observed.status(worker)
    return cluster_state.must_leave(worker) or (status is not None and status.leaving)


class TrainingPoint(NamedTuple):
    """A position in training: the number of completed steps of any kind, and how many of them were evaluations."""

    step: Step
    evaluations: int

    @property
    def global_step(self) -> GlobalStep:
        """The number of completed training steps, not counting evaluations."""
        return GlobalStep(self.step - self.evaluations)


def training_point_of(status: WorkerStatus) -> TrainingPoint:
    step = Step((BEFORE_FIRST_STEP if status.applied is None else status.applied) + 1)
    return TrainingPoint(step, 0 if status.cursor is None else min(step, status.cursor.evaluations))


def reached(cluster_state: ClusterState, observed: Observed) -> TrainingPoint:
    """Return the furthest point of training, according to the cluster state and the members' statuses.

    Both sources are used because a new leader may lack recent statuses. If a failure may have undone some steps, only
    the cluster state is used until all members of a new view hold the training state. This preserves the point reached
    before the failure, which is needed to count the lost steps.
    """
    known = TrainingPoint(cluster_state.reached, cluster_state.reached_evaluations)
    if cluster_state.may_have_lost_steps:
        return known
    members = {*cluster_state.formed_members, *(cluster_state.view.workers if cluster_state.view else ())}
    holders = [status for status in observed.statuses(members) if status.applied is not None]
    furthest = max((s.applied for s in holders if s.applied is not None), default=None)
    points = [known, *(training_point_of(s) for s in holders if s.applied == furthest)]
    # a dead worker's note has only the global step
    return max(points, key=lambda point: (point.global_step, point.step))
