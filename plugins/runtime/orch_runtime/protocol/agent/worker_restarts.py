"""The rules by which an agent starts, restarts and kills the worker processes on its host.

The agent calls :func:`reconcile` on every heartbeat and whenever something may have changed. Extra calls are harmless.
Each slot has one process at a time. More than `max_restarts` *counted* exits within 10 minutes fail the job. What
happens after an exit depends on its cause:

* Exit code 75 means that the worker was removed from the job. It is restarted, and the exit is not counted.
  If the slot's new workers keep ending in this way, the restart is delayed (see `leader.replacement_limit`).
* After a signal or another nonzero exit code, the worker is restarted, and the exit is counted.
* After a failure of its device, the worker is restarted, and the exit is not counted (see `device_pool`).
* A worker that has reported an error in the script or its configuration is not restarted. The leader fails the job.
* A worker that fails before its training loop while others train is restarted after a delay. The exit is not counted
  (see `leader.setup_failures`).
* After exit code 0 at the end of training, the slot is done.
* A worker that has left the view and exits with code 0 has not failed. It is restarted if its slot is still wanted.
* Any other exit with code 0 is reported as an error, unless the leader gives a reason for it within a few seconds.

With several agents, the leader first checks whether the host may be to blame (`leader.host_failures`). It may then
treat an error in the script like a crash. It may also exclude the host, after which no exit there is counted.

An exit is also not counted if the agent had sent SIGTERM, or if the leader had already removed the worker. A slot's
count is reset once one of its workers has been a member for 100 steps.

**Stopping workers.** A worker that the leader has removed should exit by itself, and is killed after a second. A
suspended process cannot learn of its removal, so it gets 10 s, within which most such processes resume. A member that
must leave learns this from the cluster state. Any other worker gets SIGTERM, and is killed if it does not exit.

**Restarts of the whole job.** Once the leader has restarted all workers from a checkpoint, exits of the old workers are
ignored. If a worker exits while it tests new code for `orch update`, it is replaced only after the leader has switched
back to the old code (`leader.code_updates`).

**After training.** A worker that dies in the code after the training loop is not restarted while another worker still
runs that code. If all workers die there, the leader makes the job train again up to the same step
(`ClusterState.end_at`). `leader.main_worker` has additional rules for slot w0.

**Without a leader.** The members may finish training by themselves (``protocol.worker.leaderless``), after which none
of them is replaced. A worker may also give up waiting for a leader. It is replaced only when there is a leader again.

**Several agents.** Each agent starts only the workers that the cluster state assigns to it. An agent's id belongs to
its job folder, which the agent locks, so no two running agents have the same id. Workers die with their agent. So a
restarted agent reports its previous workers as dead (`inherited`).
"""

import signal
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from orch_core.contracts.cluster_state import ClusterState, Ending, Failure, IncarnationState
from orch_core.contracts.ids import AgentId, GlobalStep, SlotId, WorkerId, slot_and_incarnation, worker_id
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.protocol.exit_codes import cause_of, how_it_ended, in_local_rank
from orch_runtime.protocol.leader import bad_hosts, replacement_limit, setup_failures
from orch_runtime.protocol.leader.slot_assignment import allowed_incarnation, is_superseded, newest_incarnation
from orch_runtime.protocol.worker.leaderless import LeaderlessEnd
from orch_runtime.protocol.worker.member import EVICTED, is_failure

WINDOW_S = bad_hosts.RESTARTS_WINDOW_S
FORGIVING_STEPS = 100  # steps as a member after which the slot's earlier failures are forgotten
FAST_S = 5.0  # repeated exits within this time of starting delay the next start
FIRST_DELAY_S = 0.5
LONGEST_DELAY_S = 10.0
DOOMED_S = 1.0  # from "gone" in the cluster state to SIGKILL; the process should exit by itself
FROZEN_S = 10.0  # like DOOMED_S, for a stopped process
TERM_S = 3.0  # from SIGTERM to SIGKILL, when the job is over or a worker that is not a member must leave
UNKILLABLE_S = 45.0  # a process that SIGKILL has not ended by then is blocked in a driver, and is given up
EXPLAIN_S = 5.0  # an exit with code 0 may be seen before the cluster state that explains it


class Intent(Enum):
    """What an agent currently intends to do with its workers, from running them normally to killing them at once.

    It depends on the signals that the agent has received, and on failures on its host.
    """

    RUN = auto()
    DRAIN = auto()  # the job was asked to end, so no more workers are started
    LEAVE = auto()  # this agent and its workers leave a multi-host job, which continues
    END = auto()  # SIGTERM, and SIGKILL after TERM_S
    KILL = auto()


@dataclass(frozen=True, slots=True)
class Process:
    """An agent's record of one worker process. Times are seconds on the agent's clock."""

    worker: WorkerId
    pid: int
    started_at: float
    exited_at: float | None = None
    exit_code: int | None = None  # as in subprocess: negative means a signal
    dying_of: int | None = None  # the signal that is ending it; it is not reaped yet
    dying_at: float | None = None  # when that was seen
    failed: bool = False  # it left a failure record
    stuck: bool = False  # it was killed because it hung
    stopped: bool = False  # SIGSTOP, a debugger, a frozen cgroup
    joined: GlobalStep | None = None  # the global step at which it became a member
    steps: int = 0  # the number of steps for which it has been a member
    left: bool = False  # it left the job deliberately
    doomed_at: float | None = None  # since when the cluster state has shown the live process as gone
    asked_at: float | None = None  # when it was sent SIGTERM
    leaderless: LeaderlessEnd = field(default_factory=LeaderlessEnd)  # how it ends, if it has no leader
    device_failed: bool = False  # it ends because of its device, or because it does not fit the job
    other_pids: tuple[int, ...] = ()  # this and `local_rank`: see `ProcessReport`
    local_rank: int | None = None
    generation: int = 0  # see `ClusterState.generation`
    killed_at: float | None = None  # when it was first sent SIGKILL, or seen dying
    why: str = ""  # the error of a collective with which it has aborted
    is_refunded: bool = False  # its host was set aside after it had failed
    setup_failure: Failure | None = None  # its crash has used up the restarts, and the leader has yet to judge that
    is_tolerated: bool = False  # a leader has recorded that only its set-up has failed
    is_busy: bool = False  # its pulse stands still: see `local.lifeline`

    @property
    def alive(self) -> bool:
        return self.exited_at is None

    @property
    def ended(self) -> bool:
        """Whether the process has exited or is dying. It may hold memory and devices until it is reaped."""
        return not self.alive or self.dying_of is not None

    @property
    def counts(self) -> bool:
        """Whether the process has crashed, and that crash uses up one of the restarts that `max_restarts` allows."""
        return not self.alive and self._has_crashed and not (self.is_refunded or self.is_tolerated)

    @property
    def code(self) -> int | None:
        """The exit code, which is known for a dying process too."""
        return -self.dying_of if self.alive and self.dying_of is not None else self.exit_code

    @property
    def cause(self) -> str:
        """The kind of crash that has ended the process, such as "SIGSEGV", for deciding whether its host is faulty.

        It is "" if the process has not crashed, or has died only because its agent died. See `HostFailure.cause`.
        """
        if not (self.ended and self._has_crashed and self.pid):
            return ""
        return "stuck" if self.stuck else "collective" if self.why else cause_of(self.code)

    @property
    def death(self) -> str:
        """A word for why the process has ended, such as "hang" or "device". It is shown in the job's event history.

        It is "" if the process is alive, or if only its exit code is known.
        """
        causes = (
            (not self.pid, "host"),  # nobody has seen its exit, so its exit code is made up
            (self.stuck, "hang"),
            (self.device_failed, "device"),
            (self.failed, "exception"),
            (self.doomed_at is not None or self.asked_at is not None, "removed"),
            (bool(self.why), "collective"),
        )
        return next((cause for applies, cause in causes if applies), "") if self.ended else ""

    @property
    def _has_crashed(self) -> bool:
        return self.doomed_at is None and self.asked_at is None and not self.device_failed and is_failure(self.code)


@dataclass(frozen=True, slots=True)
class Start:
    worker: WorkerId


@dataclass(frozen=True, slots=True)
class Signal:
    """An action that sends a signal to a worker process to make it exit."""

    pid: int
    signal: int


@dataclass(frozen=True, slots=True)
class Kill:
    pid: int


type Action = Start | Signal | Kill


@dataclass(frozen=True, slots=True)
class Reconciliation:
    """An agent's next actions on its worker processes, any failure that ends the job, and when to check again."""

    actions: tuple[Action, ...] = ()
    failure: Failure | None = None
    next_look: float | None = None


def observe(
    processes: Iterable[Process], cluster_state: ClusterState | None, step: GlobalStep, now: float, machine: str = ""
) -> tuple[Process, ...]:
    """Update an agent's records of its workers with the leader's decisions, such as who has joined or was removed.

    `machine` is the agent's host, and `step` is the job's current training step.
    """
    if cluster_state is None:
        return tuple(processes)
    if machine in bad_hosts.set_aside(cluster_state):
        processes = [replace(p, is_refunded=True) if p.ended and not p.is_refunded else p for p in processes]
    observed = [_observe(process, cluster_state, step, now) for process in processes]
    return tuple(_note_setup_crash(process, observed, cluster_state, now) for process in observed)


def inherited(cluster_state: ClusterState, agent: AgentId, now: float) -> tuple[Process, ...]:
    """Return records of the workers that died when this agent last exited, so that it can report their deaths.

    Every worker that `cluster_state` assigns to `agent` is taken to be dead. So the state must date from before the
    restarted agent has asked the leader for new workers.
    """
    workers = [worker_id(a.place, a.life) for a in cluster_state.assignments if a.agent == agent]
    return tuple(Process(worker, 0, now, exited_at=now, exit_code=-signal.SIGKILL) for worker in workers)


def reconcile(
    cluster_state: ClusterState | None,
    spec: JobSpec,
    processes: Sequence[Process],
    now: float,
    intent: Intent = Intent.RUN,
    heard_at: float | None = None,
    agent: AgentId | None = None,
    until: float = 0.0,
) -> Reconciliation:
    """Decide which worker processes to start, signal or kill now.

    Args:
        cluster_state: The newest cluster state, or None if none has arrived.
        spec: The job's settings.
        processes: The processes that this agent has started, including dead ones.
        now: The time on the agent's clock.
        intent: Whether the agent is running normally or shutting down.
        heard_at: When the agent last received a message from a leader.
        agent: This agent's id, or None if it is the job's only agent and fills all slots.
        until: The deadline for workers to save their state during a shutdown. Used only if `intent` is Intent.END.
    """
    living = [p for p in processes if p.alive]
    if intent is Intent.KILL:
        return Reconciliation(tuple(Kill(p.pid) for p in living))
    if cluster_state is not None and cluster_state.status.final:
        return _terminate_all(living, now)
    if _stopped_early(cluster_state, intent):
        holds_state = cluster_state is not None and cluster_state.living_members
        return _terminate_all(living, now, patience_s=max(TERM_S, spec.grace_s) if holds_state else TERM_S)
    if intent is Intent.END:
        return _terminate_all(living, now, until)
    allowed = None if agent is None else _allowed(cluster_state, agent)
    by_slot: defaultdict[SlotId, list[Process]] = defaultdict(list)
    for process in sorted(processes, key=lambda p: p.started_at):
        by_slot[slot_and_incarnation(process.worker)[0]].append(process)
    verdicts = [
        _reconcile_slot(
            slot, cluster_state, spec, by_slot[slot], now, intent, heard_at, None if allowed is None else allowed[slot]
        )
        for slot in _wanted_slots(cluster_state, spec)
        if allowed is None or slot in allowed
    ]
    verdicts += [_superseded(p, cluster_state) for p in living]
    verdicts += [_stop_if_unwanted(p, cluster_state, spec, now) for p in living]
    verdicts += [_kill_if_gone(p, now) for p in living]
    if intent is Intent.LEAVE:
        verdicts.append(Reconciliation(tuple(Signal(p.pid, signal.SIGTERM) for p in living if p.asked_at is None)))
    check_times = [v.next_look for v in verdicts if v.next_look is not None]
    return Reconciliation(
        tuple(action for v in verdicts for action in v.actions),
        next((v.failure for v in verdicts if v.failure is not None), None),
        min(check_times, default=None),
    )


def may_fail_job(process: Process, cluster_state: ClusterState | None) -> bool:
    """Return whether a failure of this worker process is allowed to fail the job.

    The result is False while `orch update` tests new code, because the job can return to the old code. It is also False
    if the leader has restarted all workers from a checkpoint since this process was started.
    """
    return cluster_state is None or (
        process.generation == cluster_state.generation and not cluster_state.is_trying_update
    )


def leaderless_end(processes: Iterable[Process]) -> LeaderlessEnd:
    """Return a report on how training ended on this host while no leader was reachable.

    A worker sends such a report to its agent when it finishes training or stops waiting for a leader. The result is the
    report of the worker that trained furthest, or an empty report if no worker has sent one.
    """

    def rank(end: LeaderlessEnd) -> tuple[bool, int, bool, int]:
        return end.result is not None, end.progress.step, bool(end.gave_up), len(end.progress.evaluated)

    return max((p.leaderless for p in processes), key=rank, default=LeaderlessEnd())


def prune(processes: Sequence[Process], now: float) -> tuple[Process, ...]:
    """Drop the records of old dead processes that no rule needs any more, because a job may run for months."""
    newest = dict(sorted(slot_and_incarnation(p.worker) for p in processes))

    def is_needed(process: Process) -> bool:
        slot, incarnation = slot_and_incarnation(process.worker)
        return process.exited_at is None or incarnation == newest[slot] or now - process.exited_at < WINDOW_S

    return tuple(p for p in processes if is_needed(p))


def _observe(process: Process, cluster_state: ClusterState, step: GlobalStep, now: float) -> Process:
    if process.failed and cluster_state.failure is None and bad_hosts.is_recorded(cluster_state, process.worker):
        process = replace(process, failed=False)
    if any(record.failure.worker == process.worker for record in cluster_state.setup_failures):
        process = replace(process, is_tolerated=True, setup_failure=None)
    if not process.alive:
        explained = not process.left and process.exit_code == 0 and _has_left(process.worker, cluster_state)
        return replace(process, left=True) if explained else process
    slot = cluster_state.slot_of.get(process.worker)
    if slot is not None and slot.state in (IncarnationState.MEMBER, IncarnationState.LEAVING):
        joined = step if process.joined is None else process.joined
        process = replace(process, joined=joined, steps=max(process.steps, step - joined))
    if not process.left and _has_left(process.worker, cluster_state):
        process = replace(process, left=True)
    is_doomed = process.worker in cluster_state.dead_set or _is_gone(process.worker, cluster_state)
    if is_doomed and process.doomed_at is None and not process.ended:
        process = replace(process, doomed_at=now)
    return process


def _note_setup_crash(
    process: Process, processes: Sequence[Process], cluster_state: ClusterState, now: float
) -> Process:
    """Keep a worker that repeatedly crashes before it joins from failing a job in which others are training.

    Returns the updated record of `process`. If its crash exceeds `max_restarts`, the record marks it as a failure
    during start-up. Such a failure does not end the job, and the agent starts another worker in the slot after a delay.
    """
    if not process.counts or process.joined is not None or process.failed or process.setup_failure is not None:
        return process
    slot = slot_and_incarnation(process.worker)[0]
    spec = cluster_state.job
    current = (p for p in processes if p.generation == cluster_state.generation)
    incarnations = sorted((p for p in current if slot_and_incarnation(p.worker)[0] == slot), key=lambda p: p.started_at)
    if process not in incarnations[-1:] or _used_restarts(incarnations, now) <= spec.max_restarts:
        return process
    message = f"worker {process.worker} {how_it_ended(process.exit_code, guess=True)} before it had joined"
    failure = Failure(process.worker, "exit", message, local_rank=process.local_rank)
    is_tolerable = bool(process.pid) and setup_failures.is_tolerable(cluster_state, failure)
    return replace(process, setup_failure=failure) if is_tolerable else process


def _has_left(worker: WorkerId, cluster_state: ClusterState) -> bool:
    slot = cluster_state.slot_of.get(worker)
    if slot is None:
        return False
    return slot.state is IncarnationState.LEAVING or (slot.state is IncarnationState.GONE and slot.ended is Ending.LEFT)


def _is_gone(worker: WorkerId, cluster_state: ClusterState) -> bool:
    """Return whether the cluster state's record of the worker's slot shows that it has ended or been replaced."""
    slot, incarnation = slot_and_incarnation(worker)
    newest = cluster_state.slots_by_id.get(slot)
    return newest is not None and incarnation < allowed_incarnation(newest)


def _stopped_early(cluster_state: ClusterState | None, intent: Intent) -> bool:
    """Return whether the job was asked to end while it is not training, so that there is no step to finish.

    A job that has only paused because it has too few members counts as training, because they hold the training state.
    """
    asked = intent in (Intent.DRAIN, Intent.LEAVE) or (cluster_state is not None and bool(cluster_state.stop))
    idle = cluster_state is None or cluster_state.view is None or cluster_state.status is JobStatus.WAITING
    return asked and idle and (cluster_state is None or cluster_state.finished is None)


def _terminate_all(
    living: Sequence[Process], now: float, until: float = 0.0, patience_s: float = TERM_S
) -> Reconciliation:
    """Return the actions that terminate the workers in `living`, first with SIGTERM and later with SIGKILL.

    SIGKILL follows `patience_s` seconds after SIGTERM, but not before the time `until`.
    """
    actions: list[Action] = []
    check_times: list[float] = []
    for process in living:
        if process.asked_at is None:
            actions.append(Signal(process.pid, signal.SIGTERM))
            check_times.append(now + patience_s)
        elif now >= (due := max(until, process.asked_at + patience_s)):
            actions.append(Kill(process.pid))
            check_times.append(now + TERM_S)
        else:
            check_times.append(due)
    return Reconciliation(tuple(actions), next_look=min(check_times, default=None))


def _wanted_slots(cluster_state: ClusterState | None, spec: JobSpec) -> list[SlotId]:
    if cluster_state is not None:
        return list(cluster_state.wanted_slots)
    return [SlotId(f"{kind}{i}") for kind, count in (("w", spec.workers), ("s", spec.servers)) for i in range(count)]


def _reconcile_slot(
    slot: SlotId,
    cluster_state: ClusterState | None,
    spec: JobSpec,
    incarnations: Sequence[Process],
    now: float,
    intent: Intent,
    heard_at: float | None,
    allowed: int | None,
) -> Reconciliation:
    if any(p.alive for p in incarnations):
        return Reconciliation()
    listed = newest_incarnation(None if cluster_state is None else cluster_state.slots_by_id.get(slot))
    incarnation = max([listed, *(slot_and_incarnation(p.worker)[1] for p in incarnations)]) + 1
    if cluster_state is not None:
        incarnations = [p for p in incarnations if p.generation == cluster_state.generation]
        if cluster_state.is_trying_update and any(p.exit_code != EVICTED for p in incarnations):
            return Reconciliation()
    last = incarnations[-1] if incarnations else None
    earliest = float("-inf")
    if cluster_state is not None and last is not None:
        exited_at = last.exited_at or now
        if last.is_tolerated or setup_failures.is_recorded(cluster_state, last.worker):
            earliest = exited_at + setup_failures.delay_s(cluster_state, slot)
            last = None
        elif delay_s := replacement_limit.delay_s(cluster_state, slot):
            earliest = exited_at + delay_s
    if last is not None and (last.failed or last.setup_failure) and is_failure(last.exit_code):
        return Reconciliation()  # the leader judges the failure
    if (cluster_state is not None and cluster_state.finished is not None) or leaderless_end(incarnations).result:
        return Reconciliation()
    if last is not None and last.leaderless.gave_up and (heard_at is None or heard_at < (last.exited_at or now)):
        return Reconciliation()
    keeps_running = intent is Intent.RUN and not (cluster_state is not None and cluster_state.stop)
    if last is not None and last.exit_code == 0 and not last.left:
        return _exit_zero(last, now, heard_at) if keeps_running else Reconciliation()
    unheard = last is not None and last.exited_at is not None and heard_at is not None and heard_at < last.exited_at
    if last is not None and last.exit_code == 0 and unheard:
        return Reconciliation()  # training may have finished, and the cluster state that shows it may not be here yet
    if allowed is not None and allowed < incarnation:
        return Reconciliation()  # the leader has not yet recorded the end of the previous incarnation, or judged it
    used = _used_restarts(incarnations, now)
    if last is not None and used > spec.max_restarts:
        return Reconciliation(failure=_restart_limit_failure(last, spec))
    if not keeps_running:
        return Reconciliation()
    due = max(earliest, _next_start_at(incarnations))
    if now < due:
        return Reconciliation(next_look=due)
    return Reconciliation((Start(worker_id(slot, allowed or incarnation)),))


def _allowed(cluster_state: ClusterState | None, agent: AgentId) -> Mapping[SlotId, int]:
    """Map each slot of this agent to the number of the process that it may start there, such as 2 for `w1.2`."""
    return {} if cluster_state is None else {a.place: a.life for a in cluster_state.assignments if a.agent == agent}


def _superseded(process: Process, cluster_state: ClusterState | None) -> Reconciliation:
    """Return an action that kills a worker whose slot now belongs to another agent, and no action for other workers.

    This applies only to a worker that had not yet reported to the leader when its slot was moved.
    """
    if cluster_state is None or not is_superseded(process.worker, cluster_state):
        return Reconciliation()
    return Reconciliation((Kill(process.pid),))


def _exit_zero(last: Process, now: float, heard_at: float | None) -> Reconciliation:
    assert last.exited_at is not None
    due = last.exited_at + EXPLAIN_S
    if heard_at is None or heard_at < due:  # only a leader can explain the exit, so check again after its next message
        return Reconciliation(next_look=due if now < due else None)
    message = (
        f"{last.worker} ended with exit code 0 before training was finished: every worker must go through all of its "
        "batches; to end training early, call run.stop() or leave the loop after the same step on all workers"
    )
    return Reconciliation(failure=Failure(last.worker, "exit", message, exit_code=1))


def _used_restarts(incarnations: Sequence[Process], now: float) -> int:
    used = 0
    for process in incarnations:
        if process.steps >= FORGIVING_STEPS:
            used = 0
        if process.counts and process.exited_at is not None and now - process.exited_at < WINDOW_S:
            used += 1
    return used


def _restart_limit_failure(last: Process, spec: JobSpec) -> Failure:
    special_cases = {0: "no restart is allowed", 1: "its one restart is used up"}
    limit_text = special_cases.get(spec.max_restarts, f"its {spec.max_restarts} restarts within 10 minutes are used up")
    how = "was stuck, and killed after --step-timeout" if last.stuck else how_it_ended(last.exit_code, guess=True)
    how = f"raised {last.why}" if last.why else how
    message = f"worker {last.worker} {how}{in_local_rank(last.local_rank)}, and {limit_text}"
    return Failure(last.worker, "exit", message, exit_code=1, local_rank=last.local_rank)


def _next_start_at(incarnations: Sequence[Process]) -> float:
    """Return the earliest time at which the next worker may start in a slot, given the slot's earlier processes.

    There is no delay after one short-lived process, and exponential backoff after several in a row. Processes that were
    asked to leave do not count.
    """
    in_a_row = 0
    incarnations = [p for p in incarnations if not p.left and p.asked_at is None]
    for process in reversed(incarnations):
        if process.exited_at is None or process.exited_at - process.started_at >= FAST_S:
            break
        in_a_row += 1
    if in_a_row < 2 or incarnations[-1].exited_at is None:
        return float("-inf")
    return incarnations[-1].exited_at + min(FIRST_DELAY_S * 2.0 ** min(in_a_row - 2, 16), LONGEST_DELAY_S)


def _stop_if_unwanted(
    process: Process, cluster_state: ClusterState | None, spec: JobSpec, now: float
) -> Reconciliation:
    """Return the actions that stop a worker which the job no longer wants, for example after a scale-down.

    The worker gets SIGTERM, and SIGKILL after TERM_S seconds. This applies only to workers that have not become members
    yet. For all others, the result has no actions.
    """
    if cluster_state is None:
        must_leave = slot_and_incarnation(process.worker)[0] not in _wanted_slots(None, spec)
        member = False
    else:
        slot = cluster_state.slot_of.get(process.worker)
        must_leave = cluster_state.must_leave(process.worker)
        member = slot is not None and slot.state not in (IncarnationState.STARTING, IncarnationState.READY)
    return _terminate_all([process] if must_leave and not member else [], now)


def _kill_if_gone(process: Process, now: float) -> Reconciliation:
    if process.doomed_at is None:
        return Reconciliation()
    due = process.doomed_at + (FROZEN_S if process.stopped else DOOMED_S)
    if now < due:
        return Reconciliation(next_look=due)
    return Reconciliation((Kill(process.pid),), next_look=now + DOOMED_S)


def processes_to_report(processes: tuple[Process, ...], cluster_state: ClusterState | None) -> tuple[Process, ...]:
    """Return the worker processes that the agent includes in its next report to the leader.

    Live processes are always included. A dead process is included until the cluster state shows its death, so that a
    new leader learns of it too. The newest process of each slot is always included, so that a single report shows
    whether the whole job has ended.
    """
    newest = dict(sorted(slot_and_incarnation(p.worker) for p in processes))

    def gone(worker: WorkerId) -> bool:
        return cluster_state is not None and _is_gone(worker, cluster_state)

    def is_needed(process: Process) -> bool:
        slot, incarnation = slot_and_incarnation(process.worker)
        return process.alive or incarnation == newest[slot] or not gone(process.worker)

    return tuple(p for p in processes if is_needed(p))
