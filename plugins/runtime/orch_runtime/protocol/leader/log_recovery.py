"""Recovery of a job's only coordinator after it has lost its log, from what the workers and agents know.

With several coordinators the others keep the log, and one that lost it may not vote until the log is restored or the
coordinator is replaced. :func:`watch_votes` reports that.

A single coordinator can only ask its *clients*, the workers and agents. Each client keeps the newest cluster state that
it has received, and sends it to a leader that does not know it. Losing a state that no client has received is harmless.
But a newer state may have reached only clients that are unreachable now. They may even still be training, with the old
coordinator, behind a network partition.

So the recovered state may be outdated, and yet training must never continue in two groups at once. Each view keeps a
member of the previous view as long as one is alive (`views`). So if training continues in an unknown newer view, some
member of the recovered view has moved on to a newer view. The leader therefore accounts for every member:

1. It gives the same workers a new view, with a higher number than any that may have been used. It removes no member for
   missing heartbeats. Once all members have adopted this view, none can enter an older one, and recovery is over.
2. If a member dies meanwhile, its agent must report the last view that the member saw. The member is removed only if
   the recovered state knows that view. Otherwise workers may still be training in it, which only the user can rule out.
3. If all members are dead, another coordinator may have restarted training with other workers. That is impossible in a
   job with a single agent, so only such a job continues by itself.

**Lineage.** Revision numbers alone cannot order states after a log was lost. So each time a single coordinator starts,
it adds a unique name for this start to the cluster state. It also records the last revision that it knows from its
previous start. State A *supersedes* state B if A lists B's latest start with at least B's revision. A client ignores a
state that does not supersede its own, and replies with its own. That happens if the log was lost or restored from a
backup, or if an old coordinator returns after the job has continued without it.

After a recovery, views and worker processes get numbers far above the last known ones, so that none is used twice.

If no reachable client has ever seen a view, the loss of the log cannot be detected, and the job looks like a new one.
"""

import zlib
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Protocol

from orch_core.contracts.cluster_state import Cause, ClusterState
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import ViewNumber
from orch_core.contracts.job import JobStatus
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.leader.failure_detector import Observed, silent_at
from orch_runtime.protocol.leader.views import install

# how many view and incarnation numbers may have been forgotten
VIEWS = 1_000
INCARNATIONS = 100
LATE_S = 5.0  # after this time an event names a missing member
LISTEN_S = 0.7  # clients that know a coordinator's address find it again within this time
COLLECT_S = 1.0  # how long to collect cluster states after the first one arrives
SETTLED_S = 2.0  # by then all live coordinators have responded to a new leader


class Memory:
    """The copies of the cluster state that workers and agents have sent to a leader that may have lost its log.

    Times are on the leader's clock.
    """

    def __init__(self, *, alone: bool) -> None:
        """Create an empty collection. Recovery happens only if the coordinator is `alone`, the job's only one."""
        self.alone = alone
        self._known: dict[str, ClusterState] = {}
        self._since = 0.0
        self._sent: set[str] = set()  # the clients that have sent a cluster state

    def hear(self, client: str, cluster_state: ClusterState, own: ClusterState, now: float) -> None:
        """Keep the copy of the cluster state that a worker or agent has sent, in case the leader has lost its log.

        The copy is ignored if `own`, the leader's state, is the same or newer. It is also ignored if it is from an
        earlier run of the job. That is assumed if its run has ended, or if the two states have no history in common.
        """
        self._sent.add(client)
        if not self.alone or knows(mark(own), mark(cluster_state)) or cluster_state.had_ended(own.started_at):
            return
        own_command, client_command = (
            (job.script, job.args, job.mode_settings) for job in (own.job, cluster_state.job)
        )
        is_other_command = own_command != client_command or (cluster_state.status.final and own.view is None)
        if traits_of(own.job.mode).command_per_host and is_other_command:
            return  # the previous command of a job script has used the same endpoint
        if own.job.cluster is None and own.job.name != cluster_state.job.name:
            return  # the user has started another job at the address, and with the token, of a dead coordinator
        if own.job.cluster is not None and own.job.cluster.follows == cluster_state.started_at != 0:
            return  # likewise, but this client has missed that job's end
        if (
            own.job.cluster
            and (other := cluster_state.job.cluster)
            and own.job.cluster.is_of_another(other.scheduler_job)
        ):
            return  # a host of another scheduler job is still looking for its coordinator at this endpoint
        # A state without a view may be from a start whose log was lost too, before it had recovered anything.
        if own.view is None or cluster_state.view is None or dict(mark(own)).keys() & dict(mark(cluster_state)).keys():
            self._since = self._since if self._known else now
            # Most clients send the same state, which is large if they are many.
            same = (
                state
                for state in self._known.values()
                if state.revision == cluster_state.revision and state == cluster_state
            )
            self._known[client] = next(same, cluster_state)

    def listens(self, own: ClusterState, observed: Observed, now: float) -> bool:
        """Return whether the leader must postpone its decisions, because it may have lost its Raft log.

        Workers and agents first get time to send their copies of the cluster state, which may be newer than `own`.
        """
        if not self.alone:
            return False
        if self._known or now < LISTEN_S:
            return True
        newest = 0 if own.view is None else own.view.number
        return any(
            (received.status.view or 0) > newest and worker not in self._sent and now < silent_at(worker, observed)
            for worker, received in observed.workers.items()
        )

    def recall(self, own: ClusterState, observed: Observed, now: float, wall: float, name: str) -> ClusterState | None:
        """Rebuild the lost cluster state once workers and agents have had time to send their copies.

        Returns None before then, or if they have sent none. `name` is a unique name for this start of the coordinator.
        """
        if self._known and now >= self._since + COLLECT_S:
            known = tuple(self._known.values())
            self._known = {}
            return recall(own, known, observed, wall, name)
        return None


type Mark = tuple[tuple[str, int], ...]  # a lineage whose last entry has the state's own revision


class Versioned(Protocol):
    """A cluster state or a message that carries one, with the fields that show which of two states is newer."""

    @property
    def lineage(self) -> Mark: ...

    @property
    def revision(self) -> int: ...


def mark(versioned: Versioned) -> Mark:
    """Return a version stamp by which to tell which of two cluster states is newer.

    A revision number alone is not enough, because a coordinator that restarts without its Raft log reuses numbers. So
    the stamp is like a vector clock: it has a pair (name, last known revision) for each start of the coordinator.
    """
    *before, (name, _) = versioned.lineage or (("", 0),)
    return (*before, (name, versioned.revision))


def knows(mine: Mark, other: Mark) -> bool:
    """Return whether one cluster state includes all changes of another, given their version stamps from :func:`mark`.

    The result is True if the state stamped `mine` equals the state stamped `other`, or was derived from it.
    """
    name, revision = other[-1]
    return dict(mine).get(name, -1) >= revision


def _merge_marks(marks: Iterable[Mark]) -> dict[str, int]:
    """Merge the version stamps of several cluster states, as one merges vector clocks.

    A stamp has a pair (name, revision) for each time that the coordinator was started. The result maps each name to its
    highest revision.
    """
    starts: dict[str, int] = {}
    for name, revision in (start for known in marks for start in known):
        starts[name] = max(revision, starts.get(name, 0))
    return starts


def recall(
    own: ClusterState, known: Collection[ClusterState], observed: Observed, wall: float, name: str
) -> ClusterState:
    """Rebuild the cluster state after the only coordinator has lost its Raft log.

    `known` has the copies that workers and agents have sent, of which the newest is used. The result also supersedes
    `own`, the state with which the leader has started.
    """
    newest = _with_history(_newest([*known, own] if own.view is not None else known), known)
    text = "the only coordinator had lost its log, and goes on from what the workers and agents know"
    cluster_state = replace(
        newest,
        lineage=(*_merge_marks(map(mark, (*known, own))).items(), (name, 0)),
        revision=max(newest.revision, own.revision) + 1,
        term=own.term,
        run_key=own.run_key,
        observers=own.observers or newest.observers,
        leader_changes=newest.leader_changes + 1,
        assignments=tuple(replace(a, life=a.life + INCARNATIONS) for a in newest.assignments),
    ).with_event(wall, EventKind.RECALLED, text, cause="lost-log")
    if own.job.cluster is not None and not own.job.cluster.backend:  # the command on the first host was started again
        cluster_state = replace(cluster_state, coordinators=own.coordinators, dashboard=own.dashboard)
    view = newest.view
    if view is None or traits_of(own.job.mode).restarts_all:  # no worker holds a state that could be newer
        return cluster_state
    last = max(d.view.number for d in (*known, own) if d.view is not None)
    # differs between coordinators that recover concurrently
    unused = ViewNumber(last + VIEWS + zlib.crc32(name.encode()) % VIEWS)
    cluster_state = replace(cluster_state, forgotten=(view.number, unused))
    if cluster_state.finished is not None or cluster_state.status.final:
        return cluster_state
    begins = view.fresh and cluster_state.formed != view.number
    members = tuple(member for member in view.members if member.worker not in cluster_state.dead_set)
    reason = "the coordinator had lost its log, and makes sure that all are here"
    return install(cluster_state, members or view.members, Cause.BROKEN, reason, observed, wall, fresh=begins)


def _newest(known: Collection[ClusterState]) -> ClusterState:
    """Return the most recent of several cluster states.

    After a coordinator has lost its Raft log, two states may exist of which neither descends from the other. A state in
    which recovery is complete is then preferred, because all workers are known to have agreed on its view.
    """
    marks = {mark(cluster_state) for cluster_state in known}
    last = [d for d in known if not any(knows(other, mark(d)) and not knows(mark(d), other) for other in marks)]
    return max(last, key=lambda d: (d.view is not None, d.forgotten is None, d.revision, len(d.events)))


def _with_history(newest: ClusterState, known: Collection[ClusterState]) -> ClusterState:
    """Return the cluster state `newest` with its history, such as past events and views, filled in if it is missing.

    Workers receive the cluster state without its history, whereas agents receive all of it. So the history is taken
    from an agent's copy in `known`. That copy may be older, but must have the same view and number of events.
    """
    same = (state for state in known if (state.lineage, state.events_total) == (newest.lineage, newest.events_total))
    full = next((state for state in same if state.events and state.view == newest.view), None)
    if newest.events or full is None:
        return newest
    omitted = (
        *("views", "past_views", "events", "recoveries", "deaths"),
        *("setup_failures", "failed_joins", "silent_hosts", "dashboard"),
    )
    return replace(newest, **{name: getattr(full, name) for name in omitted})


def gather(cluster_state: ClusterState, observed: Observed, wall: float) -> tuple[ClusterState, float | None]:
    """End the recovery from a lost Raft log once all live members have confirmed the leader's new view.

    If no member is alive and the user has asked the job to stop, this stops the job. Returns the new cluster state and
    the Unix time at which to check again.
    """
    view = cluster_state.view
    assert view is not None
    living = cluster_state.living_members
    if not living:
        if not cluster_state.assignments:
            return replace(cluster_state, forgotten=None), None
        if cluster_state.stop:
            how = JobStatus.INTERRUPTED if cluster_state.stop == "interrupted" else JobStatus.STOPPED
            return replace(cluster_state, status=how), None
        text = "all workers have died since the only coordinator lost its log: start the job again with --resume"
        return cluster_state.with_waiting_event(wall, "lost-log", text), None
    late = [w for w in living if (status := observed.status(w)) is None or status.view != view.number]
    if not late:
        return replace(cluster_state, forgotten=None), None
    due = cluster_state.started_at + view.at_s + LATE_S
    if wall < due:
        return cluster_state, due
    text = (
        f"the only coordinator had lost its log, and {late[0]} does not answer: it may train elsewhere, so nobody goes "
        f"on without it. If you know that it is dead, type orch evict {late[0]} --dead"
    )
    return cluster_state.with_waiting_event(wall, "lost-log", text, late[0]), None


def watch_votes(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Record which coordinators may not vote because they have lost their Raft log, and return the new cluster state.

    An event tells the user when a coordinator loses its vote, and when it can vote again.
    """
    for replica in sorted(observed.refused.difference(cluster_state.refused)):
        text = (
            f"coordinator {replica} has started without its log, so it has no vote: restore its folder, or, if that is "
            f"lost for good, run `orch evict {replica} --dead`"
        )
        cluster_state = replace(cluster_state, refused=(*cluster_state.refused, replica)).with_event(
            wall, EventKind.REFUSED, text, coordinator=replica, cause="lost-log"
        )
    if now - observed.leading_since < SETTLED_S:
        return cluster_state
    for replica in cluster_state.refused:
        if replica not in observed.refused | observed.unheard:
            left = tuple(other for other in cluster_state.refused if other != replica)
            cluster_state = replace(cluster_state, refused=left).with_event(
                wall, EventKind.HEALED, f"coordinator {replica} has a vote again", coordinator=replica, cause="vote"
            )
    return cluster_state
