"""What a job's only coordinator does that has lost its log: it goes on from what the workers and agents know.

Where there are several coordinators the others remember, and one without its log has no vote. A single one has nobody
to ask but its clients. They all have the newest document that was published, and send it to a leader that does not know
it. A document that was committed and never published has had no effect. But one that was published may have reached
somebody who is silent now, and it may even be in force: a coordinator that is cut off may live elsewhere, with some of
the workers.

So the newest document that anybody has sent may be outdated. What must not happen is that training goes on in two
places. Each view keeps a member of the one before it, as long as one lives (`views`). So if training goes on in a view
that is not in this document, a member of the view that is has gone over to it. Therefore:

1. The same workers get a new view, with a number above all that may have been used, and none is put out of it for its
   silence. When all of them have gone over to it, none can open an earlier one any more, and the usual rules count
   again.
2. Whoever dies meanwhile is left out only if its agent knows the newest view that it had seen, and the document has
   that. Else others may train on where this worker was last, and only an operator can know that they do not.
3. If all of them are dead, another coordinator may have begun anew with workers elsewhere. Only in a job with one agent
   there is no elsewhere, and the usual rules count.

**Lineage.** Whenever a single coordinator starts, it adds a name of its own to the document, and writes down how far it
knows the start before. So a document knows what another one says if it names that one's last start with its revision,
or a later one. A log that was lost, or put back from a backup, lacks what the clients know: they ignore its documents,
and send theirs. So they do if an old coordinator comes back when the others have gone on without it.

Numbers of views and lives go on far above the last known ones, so that none is used twice.

One case cannot be told from a new job: nobody who is heard has ever seen a document with a view.
"""

import zlib
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Protocol, TypeAlias

from orch_core.contracts.cluster_state import Cause, ClusterState
from orch_core.contracts.ids import ViewNumber
from orch_core.contracts.job import JobStatus
from orch_core.protocol.leader.failure_detector import Observed, silent_at
from orch_core.protocol.leader.views import install

VIEWS, LIVES = 1_000, 100  # how many of them may have been forgotten
LATE_S = 5.0  # after this time whoever is missing is named
LISTEN_S = 0.7  # clients that know a coordinator's address find it again within this time
COLLECT_S = 1.0  # from the first document that a client has sent


class Memory:
    """What clients have sent to a leader that does not know it. Times are the judge's clock."""

    def __init__(self, *, alone: bool) -> None:
        """`alone`: there is no other coordinator. With others nothing is ever recalled."""
        self.alone = alone
        self._known: dict[str, ClusterState] = {}
        self._since = 0.0
        self._sent: set[str] = set()  # who has sent any

    def hear(self, client: str, cluster_state: ClusterState, own: ClusterState, now: float) -> None:
        """`own`: the leader's. Clients of an earlier run of the job are none of this: that run had ended, or has no
        start in common with this one."""
        self._sent.add(client)
        if not self.alone or knows(mark(own), mark(cluster_state)) or cluster_state.had_ended(own.started_at):
            return
        if own.view is None or dict(mark(own)).keys() & dict(mark(cluster_state)).keys():
            self._since = self._since if self._known else now
            self._known[client] = cluster_state

    def listens(self, own: ClusterState, observed: Observed, now: float) -> bool:
        """Nothing may be decided yet: somebody has sent a document, or may do so."""
        if not self.alone:
            return False
        if self._known or now < LISTEN_S:
            return True
        newest = 0 if own.view is None else own.view.number
        return any(
            (heard.status.view or 0) > newest and worker not in self._sent and now < silent_at(worker, observed)
            for worker, heard in observed.workers.items()
        )

    def recall(self, own: ClusterState, observed: Observed, now: float, wall: float, name: str) -> ClusterState | None:
        """The document to go on with, if there is another one, when everybody had the time to send theirs. `name`:
        nobody else's."""
        if self._known and now >= self._since + COLLECT_S:
            known, self._known = tuple(self._known.values()), {}
            return recall(own, known, observed, wall, name)
        return None


Mark: TypeAlias = tuple[tuple[str, int], ...]  # a lineage, and the document's own revision in its last place


class Said(Protocol):
    """A document, or an update that carries one."""

    @property
    def lineage(self) -> Mark: ...

    @property
    def revision(self) -> int: ...


def mark(said: Said) -> Mark:
    *before, (name, _) = said.lineage or (("", 0),)
    return (*before, (name, said.revision))


def knows(mine: Mark, other: Mark) -> bool:
    """Whether a document says all that the other one does, or has taken its place."""
    name, revision = other[-1]
    return dict(mine).get(name, -1) >= revision


def _together(marks: Iterable[Mark]) -> dict[str, int]:
    """All starts that are known, and the newest revision of each."""
    starts: dict[str, int] = {}
    for name, revision in (start for known in marks for start in known):
        starts[name] = max(revision, starts.get(name, 0))
    return starts


def recall(
    own: ClusterState, known: Collection[ClusterState], observed: Observed, wall: float, name: str
) -> ClusterState:
    """The newest of the known documents, as the next one after `own`."""
    newest = _newest([*known, own] if own.view is not None else known)
    text = "the only coordinator had lost its log, and goes on from what the workers and agents know"
    cluster_state = replace(
        newest,
        lineage=(*_together(map(mark, (*known, own))).items(), (name, 0)),
        revision=max(newest.revision, own.revision) + 1,
        term=own.term,
        leader_changes=newest.leader_changes + 1,
        assignments=tuple(replace(a, life=a.life + LIVES) for a in newest.assignments),
    ).told(wall, "recalled", text)
    view = newest.view
    if view is None:
        return cluster_state
    last = max(d.view.number for d in (*known, own) if d.view is not None)
    unused = ViewNumber(last + VIEWS + zlib.crc32(name.encode()) % VIEWS)  # others may do the same
    cluster_state = replace(cluster_state, forgotten=(view.number, unused))
    if cluster_state.finished is not None or cluster_state.status.final:
        return cluster_state
    begins = view.fresh and cluster_state.formed != view.number
    members = tuple(member for member in view.members if member.worker not in cluster_state.dead)
    reason = "the coordinator had lost its log, and makes sure that all are here"
    return install(cluster_state, members or view.members, Cause.BROKEN, reason, observed, wall, fresh=begins)


def _newest(known: Collection[ClusterState]) -> ClusterState:
    """Two of them may have gone different ways. Then all workers were together in one that does not wait for any."""
    marks = [mark(cluster_state) for cluster_state in known]
    last = [d for d in known if not any(knows(other, mark(d)) and not knows(mark(d), other) for other in marks)]
    return max(last, key=lambda d: (d.view is not None, d.forgotten is None, d.revision, len(d.events)))


def gather(cluster_state: ClusterState, observed: Observed, wall: float) -> tuple[ClusterState, float | None]:
    """Until all living members are in the view that followed, and when to look again (Unix time)."""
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
        return _told_once(cluster_state, wall, text), None
    away = [w for w in living if (status := observed.status(w)) is None or status.view != view.number]
    if not away:
        return replace(cluster_state, forgotten=None), None
    due = cluster_state.started_at + view.at_s + LATE_S
    if wall < due:
        return cluster_state, due
    text = (
        f"the only coordinator had lost its log, and {away[0]} does not answer: it may train elsewhere, so nobody goes "
        f"on without it. If you know that it is dead, type orch evict {away[0]} --dead"
    )
    return _told_once(cluster_state, wall, text), None


def _told_once(cluster_state: ClusterState, wall: float, text: str) -> ClusterState:
    return (
        cluster_state
        if any(event.text == text for event in cluster_state.events)
        else cluster_state.told(wall, "waiting", text)
    )
