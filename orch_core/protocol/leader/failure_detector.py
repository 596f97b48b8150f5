"""What the leader has heard, and what that proves: which workers are dead or silent, and which cannot reach each other.

Three facts put a member out of the view:

* *dead*: its agent has reaped it, or a later life of its place was heard;
* *silent*: no status for SILENCE_S. While its agent answers and reports the process as running, a C call may simply
  hold the GIL: then STALL_S. A new leader has heard nobody yet and waits a full period first;
* *unreachable*: a pair of members that failed to exchange hellos, or whose link has been quiet for seconds. The latter
  counts at once, without another hello, so a cut network costs one view and not two. For the same reason a worker that
  closes its links first asks the kernel which of them are quiet.

All times are seconds of the judge's clock, which advances at most 100 ms per wake-up: so a leader that was stalled
itself does not take others for silent.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

from orch_core.contracts.cluster_state import ClusterState, View
from orch_core.contracts.ids import BEFORE_FIRST_STEP, AgentId, CoordinatorId, GlobalStep, Step, WorkerId
from orch_core.contracts.status import AgentStatus, Phase, ProcessReport, ProcessState, WorkerStatus
from orch_core.protocol.exit_phrases import how_it_ended
from orch_core.protocol.sharding.optimizer_holdings import lost, nothing
from orch_core.protocol.worker.member import EVICTED

HEARTBEAT_S = 0.5  # how often every worker and agent sends a status; the limits below follow from it
MISSED_S = 1.2 * HEARTBEAT_S
STALE_S = 2 * HEARTBEAT_S
GREET_S = HEARTBEAT_S  # within this time a worker that is back has exchanged hellos: peers dial again all the time
SILENCE_S = 2.0
STALL_S = 30.0
TICK_S = 0.001  # what is older than a limit is looked at this much later than the limit

S = TypeVar("S", bound=WorkerStatus | AgentStatus)


@dataclass(frozen=True, slots=True)
class Heard(Generic[S]):
    """The newest status of one process, and since when some things in it have been so."""

    status: S
    at: float
    phase_since: float  # a worker's phase
    broken_since: float | None = None  # a worker's `broken` view
    leaving_since: float | None = None  # a worker's wish
    back_at: float | None = None  # when it was last heard again after it had missed a heartbeat
    shrunk_at: float | None = None  # when a waiting worker last lost contact with one that it had reached
    moved_at: float = 0.0  # when a worker's script was last seen to make progress
    longest_s: float = 0.0  # the longest time without progress since the newest step was applied


def hear(previous: Heard[S] | None, status: S, now: float) -> Heard[S] | None:
    """Take a status in; None if it is older than what is known."""
    broken = status.broken if isinstance(status, WorkerStatus) else None
    phase = status.phase if isinstance(status, WorkerStatus) else None
    leaving = isinstance(status, WorkerStatus) and status.leaving
    if previous is None:
        since = now if leaving else None
        return Heard(status, now, now, None if broken is None else now, leaving_since=since, moved_at=now)
    old: WorkerStatus | AgentStatus = previous.status
    if status.sequence <= old.sequence:
        return None
    same_phase = isinstance(old, AgentStatus) or old.phase == phase
    same_broken = isinstance(old, WorkerStatus) and old.broken == broken
    broken_since = None if broken is None else previous.broken_since if same_broken else now
    back_at = now if now - previous.at > MISSED_S else previous.back_at
    shrunk = isinstance(old, WorkerStatus) and isinstance(status, WorkerStatus) and {*old.reached} - {*status.reached}
    moved_at, longest_s = _progress(previous, status, now)
    return Heard(
        status,
        now,
        phase_since=previous.phase_since if same_phase else now,
        broken_since=broken_since,
        leaving_since=None if not leaving else now if previous.leaving_since is None else previous.leaving_since,
        back_at=back_at,
        shrunk_at=now if shrunk else previous.shrunk_at,
        moved_at=moved_at,
        longest_s=longest_s,
    )


def _progress(previous: Heard[S], status: S, now: float) -> tuple[float, float]:
    old: WorkerStatus | AgentStatus = previous.status
    if not isinstance(status, WorkerStatus) or not isinstance(old, WorkerStatus):
        return previous.moved_at, 0.0
    if (old.applied, old.entered, old.computing) == (status.applied, status.entered, status.computing):
        return previous.moved_at, previous.longest_s
    stayed = now - previous.moved_at
    return now, max(stayed, previous.longest_s) if old.applied == status.applied else 0.0


@dataclass(frozen=True, slots=True)
class Observed:
    """All statuses that the leader has received since it leads. They are lost with the leader, but all processes send
    theirs to the next one."""

    workers: Mapping[WorkerId, Heard[WorkerStatus]] = field(default_factory=dict)
    agents: Mapping[AgentId, Heard[AgentStatus]] = field(default_factory=dict)
    leading_since: float = 0.0
    unheard: frozenset[CoordinatorId] = frozenset()  # replicas that do not answer the leader
    refused: frozenset[CoordinatorId] = frozenset()  # replicas that have lost their log, and wait for an operator

    def status(self, worker: WorkerId) -> WorkerStatus | None:
        heard = self.workers.get(worker)
        return heard.status if heard else None

    def reports(self) -> Iterator[tuple[ProcessReport, Heard[AgentStatus]]]:
        for heard in self.agents.values():
            for report in heard.status.processes:
                yield report, heard

    def report(self, worker: WorkerId) -> tuple[ProcessReport, Heard[AgentStatus]] | None:
        return next(((r, h) for r, h in self.reports() if r.worker == worker), None)


def silent_at(worker: WorkerId, observed: Observed) -> float:
    """When `worker` counts as silent, if nothing more is heard of it."""
    last = _last_word(worker, observed)
    found = observed.report(worker)
    if found is not None:
        report, agent = found
        # The agent's report ages, too: it counts as long as the agent is not silent itself.
        if report.state is ProcessState.RUNNING:
            return min(last + STALL_S, max(last, agent.at) + SILENCE_S)
    return last + SILENCE_S


def is_stale(worker: WorkerId, observed: Observed, now: float) -> bool:
    """Its agent reports it as stopped, or its status is older than two heartbeats."""
    return is_stopped(worker, observed) or now - _last_word(worker, observed) > STALE_S


def doubtful_until(worker: WorkerId, observed: Observed, now: float) -> float | None:
    """Until when its links cannot be judged; None: they can be now.

    If it has missed a heartbeat, or a new leader has not heard it yet: until it is stale. If it was away and is back:
    until the others have had the time to exchange hellos with it.
    """
    if is_stale(worker, observed, now):
        return None
    heard = observed.workers.get(worker)
    last = _last_word(worker, observed)
    if heard is None or now - last > MISSED_S:
        return last + STALE_S + TICK_S
    if heard.back_at is not None and now < heard.back_at + GREET_S:
        return heard.back_at + GREET_S
    return None


def steady_since(worker: WorkerId, observed: Observed) -> float:
    """Since when it has been in this phase without missing a heartbeat or losing contact with a worker."""
    heard = observed.workers[worker]
    return max(t for t in (heard.phase_since, heard.back_at, heard.shrunk_at) if t is not None)


def _last_word(worker: WorkerId, observed: Observed) -> float:
    heard = observed.workers.get(worker)
    return max(heard.at, observed.leading_since) if heard else observed.leading_since


def is_stopped(worker: WorkerId, observed: Observed) -> bool:
    """Its agent says so: SIGSTOP, a debugger, a frozen cgroup."""
    found = observed.report(worker)
    return found is not None and found[0].state is ProcessState.STOPPED


def broken_pairs(view: View, observed: Observed, gone: Iterable[WorkerId]) -> frozenset[frozenset[WorkerId]]:
    """Pairs of living members of `view` of which at least one reports, in this view, that it cannot reach the other."""
    living = set(view.workers) - set(gone)
    pairs: set[frozenset[WorkerId]] = set()
    for worker in living:
        status = observed.status(worker)
        if status is not None and status.view == view.number:
            pairs.update(frozenset((worker, peer)) for peer in status.unreachable if peer in living and peer != worker)
    return frozenset(pairs)


def holds_state(worker: WorkerId, observed: Observed) -> bool:
    """It reports that it holds a state of the training."""
    status = observed.status(worker)
    return status is not None and status.applied is not None and status.phase in (Phase.TRAINING, Phase.DONE)


def can_be_spared(worker: WorkerId, members: Collection[WorkerId], view: View, observed: Observed) -> bool:
    """Whether the other `members` have all optimizer state that it has, and as many copies as there should be: then
    another one may die next. That is known once nothing moves any more in a view that says that it leaves. While nobody
    trains nothing moves, and one copy has to do."""
    statuses = {member: observed.status(member) for member in members}
    mine = statuses.pop(worker, None)
    if mine is None or not mine.owned:
        return True
    others = [status for status in statuses.values() if status is not None]
    settled = all(status.view == view.number and status.settled for status in (mine, *others))
    known = settled and (worker in view.leaving or mine.owned == nothing(mine.owned))
    trains = any(status.phase is Phase.TRAINING and not status.paused for status in (mine, *others))
    theirs = [status.owned for status in others if status.applied is not None]
    return (known or not trains) and not lost((nothing(mine.owned), *theirs))  # a new leader may not have heard any


def ownerless(members: Iterable[WorkerId], observed: Observed) -> int:
    """Of how many parameters none of these has the optimizer state; 0 if that is not certain."""
    statuses = [status for member in members if (status := observed.status(member)) and status.applied is not None]
    begun = any(status.applied != BEFORE_FIRST_STEP for status in statuses)  # before that there is no such state
    return lost(status.owned for status in statuses) if begun and all(status.settled for status in statuses) else 0


def end_of(report: ProcessReport) -> str:
    return "ended, to be replaced" if report.exit_code == EVICTED else how_it_ended(report.exit_code)


def death_of(worker: WorkerId, observed: Observed) -> str:
    found = observed.report(worker)
    known = found is not None and found[0].state is ProcessState.EXITED
    return f"{worker} {end_of(found[0]) if found and known else 'is dead'}"


def leaves(worker: WorkerId, cluster_state: ClusterState, observed: Observed) -> bool:
    status = observed.status(worker)
    return cluster_state.sends_away(worker) or (status is not None and status.leaving)


class Stand(NamedTuple):
    """How far training is: the next step, and how many of those before it were evaluations."""

    step: Step
    evaluations: int

    @property
    def made(self) -> GlobalStep:
        """Steps of the script."""
        return GlobalStep(self.step - self.evaluations)


def stand_of(status: WorkerStatus) -> Stand:
    step = Step((BEFORE_FIRST_STEP if status.applied is None else status.applied) + 1)
    return Stand(step, 0 if status.cursor is None else min(step, status.cursor.evaluations))


def reached(cluster_state: ClusterState, observed: Observed) -> Stand:
    """How far training has come, by the document and the statuses: a new leader may not have heard the newest ones.

    Steps that are computed again do not count before a view is formed: those lost are the difference to what was
    reached before.
    """
    known = Stand(cluster_state.reached, cluster_state.reached_evaluations)
    if cluster_state.loses_steps:
        return known
    members = {*cluster_state.formed_members, *(cluster_state.view.workers if cluster_state.view else ())}
    return max([known, *(stand_of(s) for w in members if (s := observed.status(w)) and s.applied is not None)])
