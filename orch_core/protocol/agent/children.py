"""Which processes of a job should run on this host: ``reconcile(wanted, observed) -> actions``.

The agent calls it on every hint and every heartbeat; it is idempotent, so a call too many costs nothing. Each place has
one life at a time; a process that starts again is a new life. What the end of a life means:

======================  ================================================================================
exit code 75            evicted: a new life, not counted
a signal, another code  a new life, counted: more than `max_restarts` within 10 minutes end the job
a failure record        the script or its configuration is wrong: the leader ends the job, nobody is restarted
0 after "finished"      the place has nothing more to do
0 of one that has left  no failure: a new life if the place is still wanted
0 otherwise             an error that names the worker, unless a leader explains it within some seconds
======================  ================================================================================

The count starts again at zero when a life of the place has been a member for 100 steps. A process that the document
shows as gone ends by itself, and is killed if that takes longer than a second. A frozen one cannot read the document,
so it gets 10 s, within which most of them go on. A member that should leave learns it from the document; a life that is
not a member yet is asked by SIGTERM, and killed if it does not end.

After the end of training nobody is replaced: a worker that dies in the rest of the script is not started again while
another one still runs it. If all of them die there, the leader has the job train again, for exactly as many steps
(`ClusterState.end_at`).

Where there are several agents, each starts only the lives that the document assigns to it. An agent's id belongs to its
job folder, whose lock it holds, so there is one agent of an id at a time. What an earlier agent of this id had started
has died with it, and is reported as dead (`inherited`).
"""

import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import TypeAlias

from orch_core.contracts.cluster_state import ClusterState, Ending, Failure, IncarnationState
from orch_core.contracts.ids import AgentId, GlobalStep, SlotId, WorkerId, slot_and_incarnation, worker_id
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.protocol.exit_phrases import how_it_ended
from orch_core.protocol.leader.slot_assignment import is_superseded
from orch_core.protocol.worker.member import is_failure

WINDOW_S = 600.0  # restarts are counted within this time
FORGIVING_STEPS = 100  # of training by a life of the place: its earlier deaths are forgotten
FAST_S = 5.0  # a life shorter than this makes the next one wait
FIRST_DELAY_S, LONGEST_DELAY_S = 0.5, 10.0
DOOMED_S = 1.0  # from "gone" in the document to SIGKILL; it should end by itself
FROZEN_S = 10.0  # the same for a process that is stopped
TERM_S = 3.0  # from SIGTERM to SIGKILL, when the job is over
EXPLAIN_S = 5.0  # an exit with code 0 may be seen before the document that explains it


class Intent(Enum):
    """What the agent was asked to do other than by the document."""

    RUN = auto()
    DRAIN = auto()  # the job was asked to end: no worker is started any more
    LEAVE = auto()  # this agent of several leaves with its workers, and the job goes on
    END = auto()  # SIGTERM, and SIGKILL after TERM_S
    KILL = auto()


@dataclass(frozen=True, slots=True)
class Process:
    """One life, as its agent knows it. Times are seconds of the agent's clock."""

    worker: WorkerId
    pid: int
    started_at: float
    exited_at: float | None = None
    exit_code: int | None = None  # as in subprocess: negative means a signal
    dying_of: int | None = None  # the signal that is ending it; it is not reaped yet
    dying_at: float | None = None  # when that was seen
    failed: bool = False  # it left a failure record
    stuck: bool = False  # it was killed for that
    stopped: bool = False  # SIGSTOP, a debugger, a frozen cgroup
    joined: GlobalStep | None = None  # where training stood when it became a member
    steps: int = 0  # for which it was a member
    left: bool = False  # on purpose
    doomed_at: float | None = None  # since when the document shows it as gone, although it lives
    asked_at: float | None = None  # it got SIGTERM

    @property
    def alive(self) -> bool:
        return self.exited_at is None

    @property
    def ended(self) -> bool:
        """It runs no code of its own any more. Its memory and devices may still be in use until it is reaped."""
        return not self.alive or self.dying_of is not None

    @property
    def counts(self) -> bool:
        """Whether its end uses up a restart."""
        if self.alive or self.doomed_at is not None or self.asked_at is not None:
            return False
        return is_failure(self.exit_code)


@dataclass(frozen=True, slots=True)
class Start:
    worker: WorkerId


@dataclass(frozen=True, slots=True)
class Signal:
    """Ask it to end."""

    pid: int
    signal: int


@dataclass(frozen=True, slots=True)
class Kill:
    pid: int


Action: TypeAlias = Start | Signal | Kill


@dataclass(frozen=True, slots=True)
class Verdict:
    """What to do now, whether the job cannot go on, and when to ask again if nothing happens before."""

    actions: tuple[Action, ...] = ()
    failure: Failure | None = None
    next_look: float | None = None


def observe(
    processes: Iterable[Process], cluster_state: ClusterState | None, step: GlobalStep, now: float
) -> tuple[Process, ...]:
    """Write into each process what the document says about it. `step`: how far training is."""
    if cluster_state is None:
        return tuple(processes)
    return tuple(_observe(process, cluster_state, step, now) for process in processes)


def inherited(cluster_state: ClusterState, agent: AgentId, now: float) -> tuple[Process, ...]:
    """What an agent takes over when it starts: lives that an earlier agent of its id may have started. They have died
    with it, as workers do. `cluster_state`: from before the agent has offered anything."""
    mine = [worker_id(a.place, a.life) for a in cluster_state.assignments if a.agent == agent]
    return tuple(Process(worker, 0, now, exited_at=now, exit_code=-signal.SIGKILL) for worker in mine)


def reconcile(
    cluster_state: ClusterState | None,
    spec: JobSpec,
    processes: Sequence[Process],
    now: float,
    intent: Intent = Intent.RUN,
    heard_at: float | None = None,
    agent: AgentId | None = None,
    until: float = 0.0,
) -> Verdict:
    """What should happen now. `processes`: every life that this agent has started, the dead ones included. `heard_at`:
    when a leader was last heard. `agent`: its id if there are several; None: it is the only one and fills all
    places. `until`: with Intent.END, workers may save their state until then."""
    living = [p for p in processes if p.alive]
    if intent is Intent.KILL:
        return Verdict(tuple(Kill(p.pid) for p in living))
    if cluster_state is not None and cluster_state.status.final:
        return _end(living, now)
    if _stopped_early(cluster_state, intent):
        holds_state = cluster_state is not None and cluster_state.living_members
        return _end(living, now, patience_s=max(TERM_S, spec.grace_s) if holds_state else TERM_S)
    if intent is Intent.END:
        return _end(living, now, until)
    allowed = None if agent is None else _allowed(cluster_state, agent)
    verdicts = [
        _place(
            place, cluster_state, spec, processes, now, intent, heard_at, None if allowed is None else allowed[place]
        )
        for place in _places(cluster_state, spec)
        if allowed is None or place in allowed
    ]
    verdicts += [_superseded(p, cluster_state) for p in living]
    verdicts += [_surplus(p, cluster_state, spec, now) for p in living]
    verdicts += [_doomed(p, now) for p in living]
    if intent is Intent.LEAVE:
        verdicts.append(Verdict(tuple(Signal(p.pid, signal.SIGTERM) for p in living if p.asked_at is None)))
    looks = [v.next_look for v in verdicts if v.next_look is not None]
    return Verdict(
        tuple(action for v in verdicts for action in v.actions),
        next((v.failure for v in verdicts if v.failure is not None), None),
        min(looks, default=None),
    )


def prune(processes: Sequence[Process], now: float) -> tuple[Process, ...]:
    """Forget lives that no rule asks for any more: a job may run for months."""
    newest = dict(sorted(slot_and_incarnation(p.worker) for p in processes))

    def is_needed(process: Process) -> bool:
        place, life = slot_and_incarnation(process.worker)
        return process.exited_at is None or life == newest[place] or now - process.exited_at < WINDOW_S

    return tuple(p for p in processes if is_needed(p))


def _observe(process: Process, cluster_state: ClusterState, step: GlobalStep, now: float) -> Process:
    if not process.alive:
        explained = not process.left and process.exit_code == 0 and _has_left(process.worker, cluster_state)
        return replace(process, left=True) if explained else process
    mine = next((p for p in cluster_state.places if p.worker == process.worker), None)
    if mine is not None and mine.state in (IncarnationState.MEMBER, IncarnationState.LEAVING):
        joined = step if process.joined is None else process.joined
        process = replace(process, joined=joined, steps=max(process.steps, step - joined))
    if not process.left and _has_left(process.worker, cluster_state):
        process = replace(process, left=True)
    if process.doomed_at is None and not process.ended and _is_gone(process.worker, cluster_state):
        process = replace(process, doomed_at=now)
    return process


def _has_left(worker: WorkerId, cluster_state: ClusterState) -> bool:
    mine = next((p for p in cluster_state.places if p.worker == worker), None)
    if mine is None:
        return False
    return mine.state is IncarnationState.LEAVING or (mine.state is IncarnationState.GONE and mine.ended is Ending.LEFT)


def _is_gone(worker: WorkerId, cluster_state: ClusterState) -> bool:
    place, life = slot_and_incarnation(worker)
    mine = next((p for p in cluster_state.places if p.id == place), None)
    if mine is not None and slot_and_incarnation(mine.worker)[1] > life:
        return True
    return worker in cluster_state.dead or (
        mine is not None and mine.worker == worker and mine.state is IncarnationState.GONE
    )


def _stopped_early(cluster_state: ClusterState | None, intent: Intent) -> bool:
    """Asked to end while nobody trains: there is no step to finish. Where members are too few, they hold a state."""
    asked = intent in (Intent.DRAIN, Intent.LEAVE) or (cluster_state is not None and bool(cluster_state.stop))
    idle = cluster_state is None or cluster_state.view is None or cluster_state.status is JobStatus.WAITING
    return asked and idle and (cluster_state is None or cluster_state.finished is None)


def _end(living: Sequence[Process], now: float, until: float = 0.0, patience_s: float = TERM_S) -> Verdict:
    """`patience_s`: from SIGTERM to SIGKILL, which does not come before `until` either."""
    actions: list[Action] = []
    looks: list[float] = []
    for process in living:
        if process.asked_at is None:
            actions.append(Signal(process.pid, signal.SIGTERM))
            looks.append(now + patience_s)
        elif now >= (due := max(until, process.asked_at + patience_s)):
            actions.append(Kill(process.pid))
            looks.append(now + TERM_S)
        else:
            looks.append(due)
    return Verdict(tuple(actions), next_look=min(looks, default=None))


def _places(cluster_state: ClusterState | None, spec: JobSpec) -> list[SlotId]:
    if cluster_state is not None:
        return list(cluster_state.seats)
    return [SlotId(f"{kind}{i}") for kind, count in (("w", spec.workers), ("s", spec.servers)) for i in range(count)]


def _place(
    place: SlotId,
    cluster_state: ClusterState | None,
    spec: JobSpec,
    processes: Sequence[Process],
    now: float,
    intent: Intent,
    heard_at: float | None,
    allowed: int | None,
) -> Verdict:
    lives = sorted((p for p in processes if slot_and_incarnation(p.worker)[0] == place), key=lambda p: p.started_at)
    if any(p.alive for p in lives):
        return Verdict()
    last = lives[-1] if lives else None
    if last is not None and last.failed and is_failure(last.exit_code):
        return Verdict()  # the leader ends the job
    if cluster_state is not None and cluster_state.finished is not None:
        return Verdict()
    if last is not None and last.exit_code == 0 and not last.left:
        return _exit_zero(last, cluster_state, intent, now, heard_at)
    unheard = last is not None and last.exited_at is not None and heard_at is not None and heard_at < last.exited_at
    if last is not None and last.exit_code == 0 and unheard:
        return Verdict()  # it may have ended because training has: the document that says so may not have arrived yet
    used = _used_restarts(lives, now)
    if last is not None and used > spec.max_restarts:
        return Verdict(failure=_used_up(last, spec))
    if intent is not Intent.RUN or (cluster_state is not None and cluster_state.stop):
        return Verdict()
    due = _due(lives)
    if now < due:
        return Verdict(next_look=due)
    life = _next_life(place, lives, cluster_state)
    if allowed is not None and allowed < life:
        return Verdict()  # the leader has not heard yet how the last one ended
    return Verdict((Start(worker_id(place, allowed or life)),))


def _allowed(cluster_state: ClusterState | None, agent: AgentId) -> Mapping[SlotId, int]:
    """The places that are assigned to this agent, and the life that it may start in each."""
    return {} if cluster_state is None else {a.place: a.life for a in cluster_state.assignments if a.agent == agent}


def _superseded(process: Process, cluster_state: ClusterState | None) -> Verdict:
    """No leader had heard of it when its place went to another agent."""
    if cluster_state is None or not is_superseded(process.worker, cluster_state):
        return Verdict()
    return Verdict((Kill(process.pid),))


def _exit_zero(
    last: Process, cluster_state: ClusterState | None, intent: Intent, now: float, heard_at: float | None
) -> Verdict:
    if intent is not Intent.RUN or (cluster_state is not None and cluster_state.stop):
        return Verdict()
    assert last.exited_at is not None
    due = last.exited_at + EXPLAIN_S
    if heard_at is None or heard_at < due:  # only a leader can explain it: look again when one is heard from
        return Verdict(next_look=due if now < due else None)
    message = (
        f"{last.worker} ended with exit code 0 before training was finished: every worker must go through all of its "
        "batches; to end training early, call run.stop() or leave the loop after the same step on all workers"
    )
    return Verdict(failure=Failure(last.worker, "exit", message, exit_code=1))


def _used_restarts(lives: Sequence[Process], now: float) -> int:
    used = 0
    for process in lives:
        if process.steps >= FORGIVING_STEPS:
            used = 0
        if process.counts and process.exited_at is not None and now - process.exited_at < WINDOW_S:
            used += 1
    return used


def _used_up(last: Process, spec: JobSpec) -> Failure:
    many = {0: "no restart is allowed", 1: "its one restart is used up"}
    rest = many.get(spec.max_restarts, f"its {spec.max_restarts} restarts within 10 minutes are used up")
    how = "was stuck, and killed after --step-timeout" if last.stuck else how_it_ended(last.exit_code, guess=True)
    return Failure(last.worker, "exit", f"worker {last.worker} {how}, and {rest}", exit_code=1)


def _due(lives: Sequence[Process]) -> float:
    """When the next life may start: at once after one short life, later and later after several in a row. A life that
    was told to leave does not count as a short one."""
    in_a_row = 0
    lives = [p for p in lives if not p.left and p.asked_at is None]
    for process in reversed(lives):
        if process.exited_at is None or process.exited_at - process.started_at >= FAST_S:
            break
        in_a_row += 1
    if in_a_row < 2 or lives[-1].exited_at is None:
        return float("-inf")
    return lives[-1].exited_at + min(FIRST_DELAY_S * 2.0 ** min(in_a_row - 2, 16), LONGEST_DELAY_S)


def _next_life(place: SlotId, lives: Sequence[Process], cluster_state: ClusterState | None) -> int:
    known = [slot_and_incarnation(p.worker)[1] for p in lives]
    if cluster_state is not None:
        known += [slot_and_incarnation(p.worker)[1] for p in cluster_state.places if p.id == place]
    return max(known, default=0) + 1


def _surplus(process: Process, cluster_state: ClusterState | None, spec: JobSpec, now: float) -> Verdict:
    """A life that is told to leave before it is a member. No member waits for it."""
    if cluster_state is None:
        away, member = slot_and_incarnation(process.worker)[0] not in _places(None, spec), False
    else:
        mine = next((p for p in cluster_state.places if p.worker == process.worker), None)
        away = cluster_state.sends_away(process.worker)
        member = mine is not None and mine.state not in (IncarnationState.STARTING, IncarnationState.READY)
    if not away or member:
        return Verdict()
    if process.asked_at is None:
        return Verdict((Signal(process.pid, signal.SIGTERM),), next_look=now + TERM_S)
    due = process.asked_at + TERM_S
    return Verdict(next_look=due) if now < due else Verdict((Kill(process.pid),), next_look=now + TERM_S)


def _doomed(process: Process, now: float) -> Verdict:
    if process.doomed_at is None:
        return Verdict()
    due = process.doomed_at + (FROZEN_S if process.stopped else DOOMED_S)
    if now < due:
        return Verdict(next_look=due)
    return Verdict((Kill(process.pid),), next_look=now + DOOMED_S)


def unburied(processes: tuple[Process, ...], cluster_state: ClusterState | None) -> tuple[Process, ...]:
    """The living, the newest life of each place, and every dead one that the document does not show as gone.

    A death is repeated until it is written down, under a new leader, too. A place's newest life stays, so that the end
    of the whole job can be read off one report.
    """
    newest: dict[SlotId, int] = {}
    for process in processes:
        place, life = slot_and_incarnation(process.worker)
        newest[place] = max(newest.get(place, 0), life)
    gone = _gone(cluster_state)

    def is_needed(process: Process) -> bool:
        place, life = slot_and_incarnation(process.worker)
        return process.alive or life == newest[place] or not gone(process.worker)

    return tuple(p for p in processes if is_needed(p))


def _gone(cluster_state: ClusterState | None) -> Callable[[WorkerId], bool]:
    if cluster_state is None:
        return lambda _: False
    lives = {p.id: (slot_and_incarnation(p.worker)[1], p.state) for p in cluster_state.places}

    def is_gone(worker: WorkerId) -> bool:
        place, life = slot_and_incarnation(worker)
        known, state = lives.get(place, (0, IncarnationState.STARTING))
        return known > life or (known == life and state is IncarnationState.GONE)

    return is_gone
