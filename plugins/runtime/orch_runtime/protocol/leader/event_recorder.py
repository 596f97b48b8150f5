"""The leader's bookkeeping for the job's event history, which users see.

The code that makes a decision also adds the event for it. The recorder completes each such event with its step and
host. It also adds events of its own for the first step, removed members, recoveries, pauses and hosts that stop
reporting.

The recorder cannot affect training. Apart from events, it changes only the time of the last step and the information
about hosts in the cluster state. It also serves jobs that were not started by `orch run`, such as `orch torchrun`.

Orch names a host after the request that allocated it, such as `slurm-17`. That does not tell the user which machine has
failed. The real names are kept in the cluster state, so that a new leader can also name a machine that was lost
together with the old leader.
"""

import re
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import replace

from orch_core.contracts.cluster_state import Cause, ClusterState, Event, Recovery
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_runtime.host_summary import with_node
from orch_runtime.messages.status import Progress
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.leader.failure_detector import Observed, exit_of, is_stopped, silent_at
from orch_runtime.protocol.leader.hang_detector import slow_for_s
from orch_runtime.protocol.leader.silent_hosts import BATCH, SilentHosts
from orch_runtime.protocol.leader.worker_lifecycle import ASKED_TO_LEAVE, exit_event, leave_cause
from orch_runtime.protocol.step_clock import StepClock

UNEXPLAINED_KEPT = 32
PAUSE_S = 2.0  # statuses arrive too irregularly to measure a shorter pause
OUTAGE_S = 5.0  # a shorter time without a leader is an ordinary election
VARIATION = 0.5  # steps may take this much longer than usual, also all those that were made without a leader
# After an event of another kind, a long step is the script's own: an evaluation, for example.
DISTURBANCES = frozenset(
    {
        EventKind.DIED,
        EventKind.HOST_SILENT,
        EventKind.LEADER,
        EventKind.LEADER_PAUSED,
        EventKind.PARTITION,
        EventKind.REMOVED,
        EventKind.SLOW,
        EventKind.STUCK,
        EventKind.VIEW,
        EventKind.WAITING,
    }
)
REPORTED_EXITS = (EventKind.DIED, EventKind.EXCUSED, EventKind.REMOVED)  # a removal with a `worker` is an exit
REMOVALS = {
    "frozen": "frozen by a signal, a debugger or a cgroup",
    "silence": "silent",
    "unreachable": "out of reach of other workers",
    **ASKED_TO_LEAVE,
    "unknown": "declared dead",
}

HOST_NAME = re.compile(r"[\w-]+(?:\.[\w-]+)*")


class EventRecorder:
    """A recorder that adds pauses, recoveries and removed workers to the job's event history.

    It also gives each new event its step and host. A leader creates one for each Raft term, from the term's first
    cluster state. In all methods, `wall` is Unix time.
    """

    def __init__(self, cluster_state: ClusterState) -> None:
        self._last_step: tuple[float, int] = cluster_state.reached_at, cluster_state.reached_step
        self._clock = StepClock(self._last_step)
        self._hosts = SilentHosts(cluster_state)
        self._watched_since: float | None = None
        self._awake_at: float | None = None
        self._outdated_until = 0.0  # the first statuses after a pause may be as old as its beginning
        self._slow_since: float | None = None  # when a member began to hold up the open step
        self._speed = 0.0  # steps per second in the last sample; that of the next one may include a pause
        self._pending: list[Event] = []
        self._unexplained: deque[WorkerId] = deque(maxlen=UNEXPLAINED_KEPT)  # dead, without a report of their exit

    def awake(self, leader: str, monotonic: float, wall: float) -> None:
        """Detect whether the leader's own process was suspended, and if so prepare an event that tells the user.

        Call this regularly. A gap of at least OUTAGE_S seconds between two calls counts as a suspension. Nothing else
        would reveal it in a job in which no other coordinator can take over.
        """
        gap_s = monotonic - (self._awake_at or monotonic)
        self._awake_at = monotonic
        if gap_s >= OUTAGE_S:
            text = f"the leader {leader} was paused or blocked for {gap_s:.0f} s, and no other coordinator took over"
            step = GlobalStep(self._last_step[1])
            self._outdated_until = wall + PAUSE_S
            self._pending.append(
                Event(wall, EventKind.LEADER_PAUSED, text, step=step, took_s=round(gap_s, 3), coordinator=leader)
            )

    def timed(self, progress: Progress, cluster_state: ClusterState, wall: float) -> Progress:
        """Return a copy of `progress` that also says when training last advanced and how long a step usually takes.

        Both are measured by comparing the members' step counts from one call to the next.
        """
        clock = self._clock
        self._watched_since = self._watched_since or wall
        speed = self._speed or progress.steps_per_s
        self._speed = progress.steps_per_s
        usual_s = clock.usual_s or (1 / speed if speed else None)
        members = (row for row in progress.workers if row.state in ("member", "leaving"))
        has_advanced = clock.sample({row.id: row.step for row in members if row.step is not None}, wall)
        if has_advanced and wall >= self._outdated_until:
            since, step = self._last_step
            self._last_step = (wall, progress.step)
            expected_s = max(1, progress.step - step) * (usual_s or 0.0)
            pause_s = wall - since - expected_s
            least_s = max(PAUSE_S, VARIATION * expected_s)
            if since and pause_s > least_s:
                self._note_pause(
                    pause_s, {event.kind for event in cluster_state.events if event.at > since - PAUSE_S}, wall
                )
            self._slow_since = None
        return replace(progress, stepped_at=clock.stepped_at, usual_step_s=usual_s, watched_since=self._watched_since)

    def _note_pause(self, pause_s: float, kinds: set[str], wall: float) -> None:
        """Prepare an event that tells the user that training has resumed after a pause of `pause_s` seconds.

        `kinds` holds the kinds of the events that occurred during the pause. If they show no disturbance and no worker
        was slow, the script itself has caused the pause, and no event is added.
        """
        disturbances = kinds & DISTURBANCES
        cause = None
        if self._slow_since is not None and disturbances <= {EventKind.SLOW}:  # a shared evaluation may have come first
            pause_s = min(pause_s, wall - self._slow_since)
            cause = "slow"
        if disturbances or cause:
            text = f"training advances again after a pause of {pause_s:.1f} s"
            self._pending.append(Event(wall, EventKind.RESUMED, text, took_s=round(pause_s, 3), cause=cause))

    def record(
        self, before: ClusterState, after: ClusterState, observed: Observed, now: float, wall: float
    ) -> ClusterState:
        """Return the cluster state `after`, with events added that tell the user what has changed since `before`.

        Every new event is also labelled with its training step and its host.
        """
        events = [] if before.status.final else self._pending
        self._pending = []
        if any(event.kind == EventKind.LEADER_PAUSED for event in events):
            self._awake_at = None  # on a slow disk, the commit of one such event would cause the next
        if after.first_step_at is not None and before.first_step_at is None:
            events.append(
                Event(after.first_step_at, EventKind.FIRST_STEP, "the first step is done", step=after.resumed_at)
            )
        if not traits_of(after.job.mode).restarts_all:  # a restart has its own event
            events += [*self._late_exits(before, after, observed, wall), *_removals(before, after, observed, now, wall)]
            if after.recoveries is not before.recoveries:
                known = {recovery.view for recovery in before.recoveries}
                events += [
                    recovery_event(recovery, wall) for recovery in after.recoveries if recovery.view not in known
                ]
            if self._clock.stepped_at is None and after.reached_at != before.reached_at:
                after = self._backdated(after, observed)
            may_wait = after.slow_reports and self._slow_since is None and wall - self._last_step[0] > PAUSE_S
            if may_wait and (slow_s := slow_for_s(after, observed, now)):
                self._slow_since = wall - slow_s
        after = self._hosts.review(after.with_events(events), observed, now, wall, self._clock.step_at)
        after = count_replacements(before, after)
        if (new_count := after.events_total - before.events_total) <= 0:
            return after
        is_fresh = self._clock.step is None or after.reached != before.reached
        step = after.reached_step if is_fresh else GlobalStep(max(after.reached_step, self._clock.step or 0))
        step = step if after.finished is None else after.finished.steps
        nodes = nodes_of(before, observed)
        located = (with_nodes(_located(event, step, before, after), nodes) for event in after.events[-new_count:])
        if after.job.is_short_form:
            located = (_about_terminal(event) for event in located)
        return replace(after, events=(*after.events[:-new_count], *located), nodes=nodes, revision=before.revision + 1)

    def _backdated(self, after: ClusterState, observed: Observed) -> ClusterState:
        """Return the cluster state `after`, with the time of the last step moved back if it is implausibly late.

        The leader may learn of a step long after it happened. The step's real time is then estimated from the workers'
        speed. The next leader needs that time to measure for how long training has been paused.
        """
        (since, step) = self._last_step
        speeds = (received.status.steps_per_s for received in observed.workers.values())
        has_just_stepped = self._clock.step is not None and after.reached_step > self._clock.step
        if not since or has_just_stepped or not (speed := min(filter(None, speeds), default=0.0)):
            return after
        expected_s = max(0, after.reached_step - step) / speed
        has_paused = after.reached_at - since - expected_s > max(PAUSE_S, VARIATION * expected_s)
        return replace(after, reached_at=since + expected_s) if has_paused else after

    def _late_exits(
        self, before: ClusterState, after: ClusterState, observed: Observed, wall: float
    ) -> Iterator[Event]:
        """Yield an event for each worker whose exit was reported only after its replacement had started.

        The leader's other rules ignore such a report, because they already count the worker as dead.
        """
        replaced = (worker for worker in after.dead if worker not in before.dead_set and worker not in after.slot_of)
        if not after.is_rolling_back:
            self._unexplained += (worker for worker in replaced if exit_of(worker, observed) is None)
        for worker in () if before.status.final else [*self._unexplained]:
            if report := exit_of(worker, observed):
                self._unexplained.remove(worker)
                yield exit_event(report, before, wall)


def recovery_event(recovery: Recovery, wall: float) -> Event:
    """Return the event that the members have completed a step after a failure."""
    text = (
        f"recovered in {recovery.total_ms:.0f} ms at step {recovery.step}, view {recovery.view} (detect "
        f"{recovery.detect_ms:.0f}, agree {recovery.agree_ms:.0f}, reform {recovery.reform_ms:.0f}, redo "
        f"{recovery.redo_ms:.0f} ms)"
    )
    return Event(
        wall, EventKind.RECOVERED, text, view=recovery.view, step=recovery.step, took_s=recovery.total_ms / 1000
    )


def count_replacements(before: ClusterState, after: ClusterState) -> ClusterState:
    """Return the cluster state `after` with its count of replaced hosts brought up to date.

    The count grows by one for each new agent that has taken over another agent's slot since the state `before`.
    """
    if after.assignments is before.assignments or after.assignments == before.assignments:
        return after
    known = {assignment.agent for assignment in before.assignments}
    new = {
        assignment.agent
        for assignment in after.assignments
        if assignment.agent not in known and assignment.place in before.assignment_of
    }
    return replace(after, replaced_hosts=after.replaced_hosts + len(new)) if new else after


def nodes_of(state: ClusterState, observed: Observed) -> Mapping[str, str]:
    """Return a mapping from orch's own host names, such as `slurm-17`, to the real names of those machines.

    It covers the hosts whose agents have reported to this leader, and earlier hosts that the cluster state still
    mentions. A host is omitted if its two names are equal, and so are the terminals of a job on one machine.
    """
    if state.job.is_short_form:
        return {}
    statuses = (received.status for received in observed.agents.values())
    nodes = {status.host: status.machine for status in statuses if status.machine not in ("", status.host)}
    if not state.nodes:
        return nodes
    mentioned = {slot.host for slot in state.places} | {replica.host for replica in state.coordinators}
    return {host: node for host, node in state.nodes.items() if host in mentioned} | nodes


def _about_terminal(event: Event) -> Event:
    """Reword an event of a job on one machine, where each "host" is only a terminal with an `orch worker` command."""
    if event.host is None:
        return event
    if event.kind == EventKind.HOST_SILENT:
        return replace(event, text=f"`orch worker` in {event.host} does not report: it has ended, or is suspended")
    return replace(event, text=event.text.replace(f"host {event.host}", event.host))


def with_nodes(event: Event, nodes: Mapping[str, str]) -> Event:
    """Add the real machine names to an event that refers to hosts by orch's own names, such as `slurm-17`."""
    if not nodes:
        return event
    text = HOST_NAME.sub(lambda word: with_node(word[0], nodes), event.text)
    return replace(event, text=text, node=nodes.get(event.host or ""))


def _located(event: Event, step: GlobalStep, before: ClusterState, after: ClusterState) -> Event:
    """Return the event with a missing step and host filled in from the cluster state."""
    host = event.host
    if host is None and event.worker is not None:
        slot = after.slot_of.get(event.worker) or before.slot_of.get(event.worker)
        host = None if slot is None else slot.host or None
    if host is None and event.coordinator is not None:
        host = next((replica.host for replica in before.coordinators if replica.id == event.coordinator), None)
    # The step of a restart may be unknown.
    has_step = event.step is not None or after.view is None or event.kind == EventKind.RESTART
    return replace(event, host=host, step=event.step if has_step else step)


def _removals(
    before: ClusterState, after: ClusterState, observed: Observed, now: float, wall: float
) -> Iterator[Event]:
    """Yield events for the members that were unexpectedly removed from the view, such as unreachable ones.

    A member whose exit already has an event gets no second one.
    """
    old = before.view
    view = after.view
    if old is None or view is None or view.number == old.number or after.is_rolling_back:
        return
    exited = {event.worker for event in after.events if event.kind in REPORTED_EXITS}
    groups: dict[tuple[str, str], list[WorkerId]] = {}
    for worker in old.workers:
        if worker in view.worker_set or worker in exited:
            continue
        if cause := _cause(worker, before, after, observed, now):
            slot = before.slot_of.get(worker)
            groups.setdefault(("" if slot is None else slot.host, cause), []).append(worker)
    if len(groups) > BATCH:  # so many events would displace that of the view
        by_host = groups
        groups = {}
        for (_, cause), workers in by_host.items():
            groups.setdefault(("", cause), []).extend(workers)
    for (host, cause), workers in groups.items():
        names = ", ".join(workers) if len(workers) <= BATCH else f"{len(workers)} workers"
        text = f"{names} {'was' if len(workers) == 1 else 'were'} {REMOVALS[cause]}"
        yield Event(
            wall, EventKind.REMOVED, text, view=view.number, host=host or None, cause=cause, workers=tuple(workers)
        )


def _cause(worker: WorkerId, before: ClusterState, after: ClusterState, observed: Observed, now: float) -> str:
    """Return why a member was removed from the view, as a key of REMOVALS, or "" if the removal was planned."""
    assert after.view is not None
    status = observed.status(worker)
    if after.view.cause is Cause.LEAVE or (status is not None and status.leaving):
        is_intended = before.must_leave(worker) or before.stop or (status is not None and status.fallback is not None)
        reported = observed.report(worker)
        return "" if is_intended else leave_cause(reported[0] if reported else None)
    if worker in after.dead_set:
        return "unknown"
    return (
        "frozen" if is_stopped(worker, observed) else "silence" if now >= silent_at(worker, observed) else "unreachable"
    )
