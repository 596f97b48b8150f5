"""The Raft state machine, which turns events into effects and has no clock, disk, network or randomness of its own.

**Theory.** Section and figure numbers refer to Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm" (extended version); "thesis" is Ongaro's dissertation.

Time is divided into *terms*. Each term has at most one leader, elected by a majority. A replica gives one vote per term
(5.2), and only to a candidate whose log is at least as up to date as its own (5.4.1). Only the leader appends to the
log. It sends its entries together with the index and term of the preceding entry, and a follower that lacks that entry
rejects them, so equal (index, term) implies equal logs up to there (5.3). An entry is committed when a majority holds
it *and* it is from the leader's current term; older entries are committed along with it, never by counting (5.4.2,
figure 8). A leader therefore starts its term with an entry that only repeats the configuration, and accepts proposals
once that entry is committed. Any two majorities share a replica, so the next leader needs the vote of a replica that
holds a committed entry, and gets that vote only if it holds the entry, too.

Term, vote and entries must be durable before any peer learns of them. The effects express this order as data.
``Persist(..., then=...)`` means: make this durable, then send these messages. Persists complete in order. A Persist
that writes nothing only holds a position in that queue, for messages that depend on an earlier, unfinished Persist. A
``Send`` outside a Persist depends on nothing that is not durable. The leader sends its own entries while it is still
writing them (thesis 10.2.1), and counts itself towards the majority only on ``Persisted``.

**Extensions, and why they are safe.**

* *PreVote* (thesis 9.6): before it enters a new term, a replica asks whether it would win. A replica that returns from
  a partition therefore does not depose a working leader. PreVote changes no persistent state.
* *Lease*: a replica that has had a message from a leader within the minimum election timeout refuses votes (thesis
  4.2.3). Withholding votes is always safe.
* *CheckQuorum* (thesis 6.2): a leader without replies from a majority for that long steps down, so that an isolated
  leader reports that it has no quorum. Stepping down is always safe.
* *Slow disks*: a follower with a write in progress answers a heartbeat at once with what is already durable, and again
  when the write is done. Otherwise a write that takes longer than an election timeout would depose the leader. For the
  same reason, a candidate does not start another campaign while it is still writing its own vote.
* *Connection resets*: a reset of the leader's connection is better evidence of its death than silence. A follower then
  forgets the leader and its lease. The replica with the lowest id starts a pre-vote at once and the next one 15 ms
  later, because simultaneous campaigns split the vote. For the same reason, a replica that grants a pre-vote delays its
  own, and of two precandidates with equal logs the lower id proceeds. A leader that is in fact alive is protected by
  the other replicas' leases. The first pre-vote often reaches a replica that has not seen the reset yet and refuses
  because of its lease; that replica answers again when it sees the reset.
* *Stall protection*: the node's logical clock advances by at most 100 ms per event, however late the event is, so a
  replica that was stalled does not time out its peers. :meth:`Node.has_quorum` uses real time instead, because a
  replica that was stopped must not claim a quorum from old messages.
* *Distance*: the timeouts grow with the longest round trip to a member, which each replica measures by itself. Safety
  does not depend on timing, so the replicas need not agree on them.
* *Compaction*: see `log`. A follower that lacks compacted entries gets the snapshot, which is as large as one entry.

**Lost disks.** A replica that starts with an emptied folder has lost its vote and its log without knowing it. Each disk
therefore has a random id, drawn when its log is created, and the *configuration* (6; thesis 4.1) maps replicas to disk
ids. A vote or acknowledgement counts only if it comes from the disk in the counting replica's configuration, and a
replica that is not in its own configuration does not campaign. `bootstrap` explains where the first configuration comes
from.

`membership` explains how replicas are added, removed and replaced, and how the leadership is transferred.

**Invariants**, each with a test and a mutant in the simulation:

* There is at most one leader per term (Election Safety).
* Equal (index, term) implies equal logs up to there (Log Matching).
* Every committed entry is in the logs of all later leaders (Leader Completeness).
* No two replicas apply different entries at the same index (State Machine Safety).
* Everything committed is durable on a majority.

A peer's message never raises an exception here: `messages.decode` has checked its structure, and an impossible message
becomes a ``Drop``.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import assert_never

from orch_consensus_raft.bootstrap import Bootstrap, first_configuration
from orch_consensus_raft.events import (
    Accept,
    AddLearner,
    Apply,
    Change,
    Drop,
    Effect,
    Event,
    Lead,
    PeerConnected,
    PeerReset,
    Persist,
    Persisted,
    Postpone,
    Promote,
    Proposal,
    Received,
    Refuse,
    Remove,
    Replace,
    Resign,
    Send,
    StepDown,
    Tick,
    Transfer,
)
from orch_consensus_raft.log import Log
from orch_consensus_raft.membership import PeerHealth, PendingTransfer, assess_peers, next_configuration
from orch_consensus_raft.messages import (
    LEGACY_DISK,
    NO_DISK,
    Append,
    AppendReply,
    Configuration,
    DiskId,
    Entry,
    Handover,
    HardState,
    Introduction,
    Message,
    PersistentState,
    VoteReply,
    VoteRequest,
)
from orch_consensus_raft.peer_progress import NEVER, Progress
from orch_core.contracts.ids import CoordinatorId, Term

ADVANCE_LIMIT_S = 0.1  # how far one event can advance the logical clock
RESIGNED_TIMEOUTS = 4  # election timeouts for which a resigned leader does not campaign
TRANSFER_S = 1.0  # a leader abandons a transfer that has not happened within this time
SLACK_ROUND_TRIPS = 6  # a timeout outlasts TCP's repair of a packet that is lost twice
ROUND_TRIPS_KEPT = 64
RESOLUTION_S = 1e-6  # a timer this close to its deadline is due, to allow for float rounding
TAIL_ENTRIES_LIMIT = 64  # a leader refuses proposals while it has this many uncommitted entries
TAIL_BYTES_LIMIT = 32 * 1024 * 1024  # the limit for the total size of the uncommitted documents


class Role(Enum):
    FOLLOWER = "follower"
    PRECANDIDATE = "precandidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Timing:
    """Raft's timing parameters, in seconds. Election timeouts are drawn from [election_s, 2 * election_s).

    When several replicas would start an election at once, they start `stagger_s` apart to avoid a split vote.
    """

    heartbeat_s: float = 0.1
    election_s: float = 0.3
    stagger_s: float = 0.015
    round_trip_s: float = 0.05  # a healthy peer answers within this time
    slack_s: float = 0.0  # what the distance has added to `election_s`; other timeouts get the same

    def at_distance(self, round_trip_s: float) -> Timing:
        """Return these parameters, which suit a local network, lengthened for peers with this round trip."""
        slack_s = SLACK_ROUND_TRIPS * round_trip_s
        return replace(
            self,
            election_s=self.election_s + slack_s,
            stagger_s=self.stagger_s + round_trip_s,
            round_trip_s=self.round_trip_s + round_trip_s,
            slack_s=slack_s,
        )


class Node:
    """The Raft state machine of one replica.

    Call :meth:`handle` for every event and at `deadline`, and carry out the effects that it returns. `peers` are the
    group's initial members, and matter only until the replica has stored a list of members. If `joins` is true, the
    replica forms no new group, and waits for the leader of an existing group to add it. `me` is this replica's id,
    `saved` is its state from disk, and `now` is the monotonic time in seconds. `random` returns numbers in [0, 1),
    which randomize the election timeouts.
    """

    def __init__(
        self,
        me: CoordinatorId,
        peers: Iterable[CoordinatorId],
        saved: PersistentState,
        now: float,
        *,
        random: Callable[[], float],
        timing: Timing | None = None,
        joins: bool = False,
    ) -> None:
        self.id = me
        self.others = tuple[CoordinatorId, ...]()  # the voters other than this replica
        self.term = saved.state.term
        self.vote = saved.state.vote
        self.disk = saved.disk
        self.log = Log(saved)
        self.role: Role = Role.FOLLOWER
        self.leader: CoordinatorId | None = None
        self._random = random
        self._timing = self._nearby_timing = timing or Timing()
        self._round_trips_s: dict[CoordinatorId, float] = {}  # of the peers that have connected, oldest first
        self._now = self._clock = now
        self._votes: set[CoordinatorId] = set()
        self._joins = joins
        self._founders = tuple(sorted(peer for peer in peers if peer != me))
        self._progress: dict[CoordinatorId, Progress] = {}  # the replication progress of every other member
        self._pending_transfer: PendingTransfer | None = None
        self._leader_contact = self._leader_contact_real = NEVER
        self._leader_has_quorum = False
        # the last pre-vote that was refused because of the leader's lease
        self._deferred_pre_vote: tuple[CoordinatorId, VoteRequest] | None = None
        self._accepts_proposals = False  # true once this leader's first entry is committed
        self._term_start_index = 0
        self._heartbeat_at = self._tie_break_until = now
        self._durable: tuple[int, Term] = (self.log.last_index, self.log.last_term)
        self._durable_term = self.term
        self._persisted_sequence = self._sequence = self._vote_sequence = 0
        # (sequence, last index, last term, current term) of each unfinished Persist
        self._pending_persists: deque[tuple[int, int, Term, Term]] = deque()
        self._state_changed = False
        self._changed_from: int | None = None
        self._sends: list[Send] = []
        self._replies: list[Send] = []
        self._effects: list[Effect] = []
        self._election_at = now
        if self.disk == LEGACY_DISK and not self.log.configuration.voters and not joins:
            self.log.bootstrap(Configuration(dict.fromkeys((me, *self._founders), LEGACY_DISK)))
        self._track_members()
        if self.others:
            self._reset_election_timer()
        self._bootstrap = Bootstrap(me, self.disk, self._founders)
        self._advance_bootstrap()

    # ---- the interface for the driver --------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """The monotonic time by which :meth:`handle` must be called again, with a Tick if there is no other event."""
        due = self._heartbeat_at if self.role is Role.LEADER else self._election_at
        return self._now + min(max(0.0, due - self._clock), ADVANCE_LIMIT_S)

    def handle(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process one event at monotonic time `now`, in seconds, and return the effects to carry out, in order."""
        self._clock += min(max(0.0, now - self._now), ADVANCE_LIMIT_S)
        self._now = max(self._now, now)
        match event:
            case Received():
                self._receive(event.sender, event.disk, event.message)
            case Proposal():
                self._propose(event)
            case Persisted():
                self._on_persisted(event.sequence)
            case PeerReset():
                self._on_peer_reset(event.peer)
            case PeerConnected():
                self._record_round_trip(event.peer, event.round_trip_s)
                self._on_peer_connected(event.peer)
            case Resign():
                self._resign(event.term)
            case AddLearner() | Promote() | Remove() | Replace():
                self._change(event)
            case Transfer():
                self._transfer(event)
            case Tick():
                pass
            case _:
                assert_never(event)
        self._maybe_finish_transfer()
        self._run_timers()
        return self._drain_effects()

    def has_quorum(self, now: float) -> bool:
        """Return whether a majority of the voters was reachable within one election timeout before the time `now`.

        A leader counts its peers and itself. A follower relies on its leader's latest report.
        """
        if self.role is Role.LEADER:
            active = sum(
                now - progress.last_contact_real <= self._timing.election_s for progress in self._voter_progress()
            )
            return 1 + active >= self._majority()
        if self.leader is not None:
            return self._leader_has_quorum and now - self._leader_contact_real <= self._timing.election_s
        return self.is_voter and not self.others

    def unresponsive_peers(self, timeout_s: float) -> tuple[CoordinatorId, ...]:
        """Return the peers that have not responded to this leader for `timeout_s`. Only a leader reports any.

        Time during which this process was stalled is mostly left out, because it could not read responses then.
        Distant peers get more time.
        """
        if self.role is not Role.LEADER:
            return ()
        limit_s = timeout_s + self._timing.slack_s
        return tuple(peer for peer, progress in self._progress.items() if self._clock - progress.last_contact > limit_s)

    @property
    def peers(self) -> tuple[CoordinatorId, ...]:
        """The replicas to stay connected to: the group's other members, or its initial members while it is forming."""
        return tuple(self._progress)

    @property
    def configuration(self) -> Configuration:
        """The Raft group's newest list of members, which is empty until this replica has formed or joined a group."""
        return self.log.configuration if self.log.last_index or self.is_voter else Configuration()

    @property
    def is_voter(self) -> bool:
        """Whether this replica may stand for election: it is listed as a voter, and has not lost its log since then."""
        return self.log.configuration.voters.get(self.id) == self.disk

    @property
    def is_removed(self) -> bool:
        """Whether this replica has learned of its removal from the group."""
        return bool(self.log.last_index) and self.id not in self.log.configuration.members

    @property
    def is_joining(self) -> bool:
        """Whether this replica is waiting to become a voter, in a new group or in a group that is already running."""
        waits = self._joins or self.log.last_index or self._bootstrap.missing or self._bootstrap.is_refused
        return not self.is_voter and bool(waits)

    @property
    def refused(self) -> tuple[CoordinatorId, ...]:
        """The voters whose votes are ignored because they have lost their log, possibly including this replica."""
        voters = self.log.configuration.voters
        if not self.is_voter:
            is_refused = voters.get(self.id, NO_DISK) != NO_DISK if self.log.last_index else self._bootstrap.is_refused
            return (self.id,) if is_refused else ()
        peer_disks = {peer: progress.disk for peer, progress in self._progress.items() if progress.disk is not None}
        return tuple(peer for peer, disk in peer_disks.items() if voters.get(peer, NO_DISK) not in (NO_DISK, disk))

    @property
    def missing(self) -> tuple[CoordinatorId, ...]:
        """The peers that must still send the id of their log before this replica can form a new Raft group."""
        return () if self.is_voter or self.log.last_index or self.refused else self._bootstrap.missing

    def persistent_state(self) -> PersistentState:
        """Return the complete persistent state, from which the write-ahead log can be rewritten."""
        return PersistentState(self._hard_state(), self.log.base, self.log.tail, self.disk)

    # ---- safety rules, each of which a mutation test breaks on purpose -----------------------------------------------

    def _has_voting_disk(self, peer: CoordinatorId) -> bool:
        """Return whether `peer` counts towards a majority: it is a voter, and still has the log that it joined with."""
        return self._progress[peer].disk == self.log.configuration.voters.get(peer, NO_DISK)

    def _majority(self) -> int:
        return self.log.configuration.majority

    def _is_foreign(self, sender: CoordinatorId, message: Message) -> bool:
        """Return whether `message` comes from a different Raft group than this replica's."""
        own = self.configuration
        if isinstance(message, Introduction) or not own.voters or message.group == own.group:
            return False
        # If orch was upgraded during the bootstrap, only some initial members have a group id. The first commit then
        # determines the id.
        is_undecided = sender in self._founders and not self.log.base.index and 0 in (own.group, message.group)
        return not is_undecided

    def _gets_entries(self, peer: CoordinatorId) -> bool:
        """Return whether the leader sends uncommitted entries to `peer`. Only voters may hold such entries."""
        return self.log.configuration.voters.get(peer, NO_DISK) != NO_DISK

    def _is_up_to_date(self, request: VoteRequest) -> bool:
        """Return whether the candidate's log is at least as up to date as this replica's (Raft paper, 5.4.1)."""
        return (request.last_term, request.last_index) >= (self.log.last_term, self.log.last_index)

    def _may_commit(self, index: int) -> bool:
        """Return whether the leader may commit the entry at `index` on the grounds that a majority has stored it.

        Raft allows that only for entries of the leader's current term (Raft paper, section 5.4.2).
        """
        return self.log.term_at(index) == self.term

    def _may_change(self) -> bool:
        """Return whether a membership change may begin, which requires that all earlier changes are committed.

        Raft also requires that the leader has committed an entry of its own term (Ongaro's 2015 correction to section
        4.1 of his Raft thesis). The same check covers that rule: a leader's first entry repeats the list of members, so
        it blocks other changes until it is committed.
        """
        return not self.log.has_pending_change

    def _is_caught_up(self, progress: Progress) -> bool:
        """Return whether a peer has replicated every committed entry."""
        return progress.match >= self.log.base.index

    def _can_vote_for(self, candidate: CoordinatorId) -> bool:
        """Return whether this replica has voted for nobody but `candidate` in this term (Raft paper, section 5.2)."""
        return self.vote is None or self.vote == candidate

    def _enter_term(self, term: Term, reason: str) -> None:
        """Enter a higher term as a follower that has not voted in it (Raft paper, section 5.1)."""
        self._step_down(reason)
        self.term = term
        self.vote = None
        self.leader = None
        self._state_changed = True
        self._reset_election_timer()

    # ---- messages ----------------------------------------------------------------------------------------------------

    def _receive(self, sender: CoordinatorId, disk: DiskId, message: Message) -> None:
        if self._is_foreign(sender, message):
            self._effects.append(Drop(sender, "it belongs to another group of replicas"))
            return
        if sender in self._progress:
            if not self._update_peer_disk(sender, disk):
                return
        elif isinstance(message, VoteReply | AppendReply):
            return  # the sender has been removed since it was asked
        elif self.role is Role.LEADER and isinstance(message, VoteRequest | Introduction):
            self._send_committed(sender, snapshot=True)
            return
        if isinstance(message, Introduction):
            self._on_introduction(sender, disk, message)
            return
        if message.term > self.term and self._must_adopt_term(message):
            self._enter_term(message.term, f"{sender} is in term {message.term}")
        match message:
            case VoteRequest():
                self._on_vote_request(sender, message)
            case VoteReply():
                self._on_vote_reply(sender, message)
            case Append():
                self._on_append(sender, message)
            case AppendReply():
                self._on_append_reply(sender, message)
            case Handover():
                self._on_handover(message)
            case _:
                assert_never(message)

    def _update_peer_disk(self, peer: CoordinatorId, disk: DiskId) -> bool:
        """Record `disk`, the random id of the log that `peer` uses, and return whether to process the peer's message.

        A replaced replica may still be running, so two processes with different logs can use the same replica id. While
        the process whose log is registered for voting responds, the other's messages are ignored. When the recorded id
        changes, the peer's replication progress is reset, because it described the previous log.
        """
        progress = self._progress[peer]
        if progress.disk not in (None, disk):
            if self._has_voting_disk(peer) and self._now - progress.last_contact_real <= self._timing.election_s:
                return False
            progress = self._progress[peer] = Progress(last_contact=progress.last_contact)
        progress.disk = disk
        return True

    def _must_adopt_term(self, message: Message) -> bool:
        """Return whether this replica must adopt the higher term in `message`.

        A pre-vote is a trial election for a term that the candidate has not entered, so the term of a requested or
        granted pre-vote is not adopted. The term of a real vote request is not adopted while a leader is known to be
        active, so that the request cannot depose that leader.
        """
        match message:
            case VoteRequest():
                return not message.pre and not self._has_lease()
            case VoteReply():
                return not (message.pre and message.granted)
            case _:
                return True

    def _has_lease(self) -> bool:
        """Return whether this replica leads, or has had a message from its leader within the minimum election timeout.

        If so, the replica refuses votes, so that no candidate deposes a working leader (Ongaro's Raft thesis, section
        4.2.3).
        """
        if self.role is Role.LEADER:
            return True
        return self.leader is not None and self._clock - self._leader_contact < self._timing.election_s

    def _on_vote_request(self, sender: CoordinatorId, request: VoteRequest) -> None:
        granted = not self._has_lease() and self._is_up_to_date(request)
        if request.pre:
            granted = granted and request.term > self.term and not self._wins_tie(sender, request)
            if granted:
                self._postpone_campaign()
            if self._is_up_to_date(request):  # a removed replica's request must not displace one that can succeed
                self._deferred_pre_vote = (sender, request) if self._has_lease() else None
        else:
            granted = granted and request.term == self.term and self._can_vote_for(sender)
            if granted:
                self._state_changed = self._state_changed or self.vote is None
                self.vote = sender
                self._reset_election_timer()
        self._reply(sender, VoteReply(request.term if granted else self.term, granted, request.pre, request.group))

    def _wins_tie(self, other: CoordinatorId, request: VoteRequest) -> bool:
        """Return whether this replica takes priority over `other` when both start a trial election (pre-vote) at once.

        If their logs are equal, the replica with the lower id takes priority.
        """
        equal = (request.last_term, request.last_index) == (self.log.last_term, self.log.last_index)
        in_tie_break = self.role is Role.PRECANDIDATE and self._clock < self._tie_break_until
        return in_tie_break and equal and self.id < other

    def _postpone_campaign(self) -> None:
        """Delay this replica's own candidacy after it has backed a peer in a trial election, to avoid a split vote."""
        if self.role is Role.PRECANDIDATE:
            self.role = Role.FOLLOWER
        self._election_at = max(self._election_at, self._clock + self._tie_break_s())

    def _tie_break_s(self) -> float:
        return self._timing.stagger_s * (len(self.others) + 1)

    def _on_vote_reply(self, sender: CoordinatorId, reply: VoteReply) -> None:
        campaign_term = self._campaign_term()
        if (
            campaign_term is None
            or reply.pre != (self.role is Role.PRECANDIDATE)
            or not reply.granted
            or reply.term != campaign_term
        ):
            return  # a refusal, or a reply to an earlier campaign
        if not self._has_voting_disk(sender):
            return
        self._votes.add(sender)
        self._progress[sender].last_contact_real = self._now
        self._count_votes()

    def _on_append(self, leader: CoordinatorId, append: Append) -> None:
        """Add the leader's entries to the log, or tell the leader from where to resend them (Raft paper, figure 2)."""
        answer = partial(AppendReply, self.term, group=append.group)
        if append.term < self.term:
            # The sender has been deposed. It steps down when it sees the newer term in the reply.
            self._reply(leader, answer(accepted=False, index=self.log.last_index))
            return
        if self.role is Role.LEADER:
            # A term has at most one leader, so the sender does not follow the protocol. Accepting its entries could
            # overwrite committed ones.
            self._effects.append(Drop(leader, f"it claims to lead term {self.term}, which this replica leads"))
            return
        self._become_follower(leader, append.quorum)

        # The snapshot comes first, because the entries follow it. One that is not newer than this log's snapshot is
        # from a delayed message, and would undo commits.
        if append.snapshot is not None and append.snapshot.index > self.log.base.index:
            self.log.install(append.snapshot)
            self._mark_log_changed(append.snapshot.index)
            self._effects.append(Apply(self.log.base))

        # A rejection names the index after which the leader should resend, so that it need not go back entry by entry.
        if append.prev_index > self.log.last_index:
            self._reply(leader, answer(accepted=False, index=self.log.last_index))
            return
        # An entry without a term is compacted. It was committed, so the leader has the same one.
        if self.log.term_at(append.prev_index) not in (None, append.prev_term):
            # The logs differ somewhere among the uncommitted entries. Those are few, so ask for all of them: the
            # snapshot ends at the last committed entry, up to which the logs are equal.
            self._reply(leader, answer(accepted=False, index=self.log.base.index))
            return

        self._mark_log_changed(self.log.merge(append.prev_index, append.entries))
        # This message proves that the logs match only up to its last entry. Later entries may be left from a deposed
        # leader, so they are neither committed nor acknowledged, whatever the leader's commit index is.
        last_new_index = append.prev_index + len(append.entries)
        self._apply(min(append.commit, last_new_index))
        self._reply(leader, answer(accepted=True, index=last_new_index))

        # That reply waits for the disk. A leader without replies steps down, so a heartbeat that arrives during a write
        # gets a second reply at once. It acknowledges only durable entries, and must not reveal a term that is not.
        is_writing = self._sequence > self._persisted_sequence
        if not append.entries and is_writing and self._durable_term == self.term:
            durable_index = min(self._durable_index(), last_new_index)
            self._sends.append(Send(leader, answer(accepted=True, index=durable_index)))

    def _on_append_reply(self, sender: CoordinatorId, reply: AppendReply) -> None:
        if self.role is not Role.LEADER or reply.term < self.term:
            return  # a reply from an earlier term in which this replica was the leader
        progress = self._progress[sender]
        progress.last_contact = self._clock
        progress.last_contact_real = self._now
        if reply.accepted:
            progress.acknowledge(min(reply.index, self.log.last_index), self.log.base.index, self._clock)
            if self._pending_transfer is not None and sender == self._pending_transfer.successor:
                self._pending_transfer.confirmed = progress.match >= self._pending_transfer.index
            self._advance_commit()
            self._add_replacement_disk(sender)
        elif reply.index >= progress.match:  # otherwise the rejection predates the known match
            self._resend_from(sender, min(reply.index, self.log.last_index) + 1)

    # ---- the configuration -------------------------------------------------------------------------------------------

    def _on_introduction(self, sender: CoordinatorId, disk: DiskId, introduction: Introduction) -> None:
        if not self.is_voter:
            self._bootstrap.record_introduction(sender, disk, introduction.voters)
            self._advance_bootstrap()
        elif introduction.voters.get(sender) != disk:  # otherwise the introduction is a voter's reply
            self._reply(sender, Introduction(self.log.configuration.voters))

    def _introduce(self, peers: Iterable[CoordinatorId]) -> None:
        for peer in () if self.is_removed else peers:
            self._reply(peer, Introduction(self.log.configuration.voters))

    def _advance_bootstrap(self) -> None:
        """Take the next steps in forming a new Raft group, and send each resulting list of voters to the peers.

        The replica stores the other initial members as voters once all have sent the ids of their logs. It adds itself
        once they have all stored the id of its own log.
        """
        if self._joins or self.log.last_index:
            return
        while (voters := self._bootstrap.next_voters(self.log.configuration.voters)) is not None:
            self.log.bootstrap(first_configuration(voters))
            self._mark_log_changed(0)
            self._introduce(self.others)
            if self.is_voter:  # a new group has no leader, so campaign soon
                self._election_at = self._clock + self._rank() * self._timing.stagger_s

    def _track_members(self) -> None:
        """Update the list of other voters and the peers' replication progress to match the group's current members."""
        configuration = self.configuration
        voters = configuration.voters or self._founders
        self.others = tuple(sorted(peer for peer in voters if peer != self.id))
        peers = (*self.others, *sorted(configuration.learners - {self.id}))
        before = {*self._progress}
        self._progress = {peer: self._progress.get(peer) or Progress(last_contact=self._clock) for peer in peers}
        if self._progress.keys() != before:
            self._adapt_timing()

    def _record_round_trip(self, peer: CoordinatorId, round_trip_s: float) -> None:
        """Store the distance of `peer`, even if it is no member: a joining replica learns of the members only later."""
        self._round_trips_s.pop(peer, None)
        self._round_trips_s = dict([*self._round_trips_s.items(), (peer, round_trip_s)][-ROUND_TRIPS_KEPT:])
        self._adapt_timing()

    def _adapt_timing(self) -> None:
        """Fit the timeouts to the most distant member."""
        longest_s = max((self._round_trips_s.get(peer, 0.0) for peer in self._progress), default=0.0)
        self._timing = self._nearby_timing.at_distance(longest_s)

    def _change(self, change: Change) -> None:
        if self.role is not Role.LEADER or change.term != self.term:
            self._effects.append(Refuse(f"this replica does not lead term {change.term}"))
        elif not self._may_change():
            self._effects.append(Postpone(self.log.last_index))
        elif isinstance(outcome := next_configuration(self.log.configuration, change, self._peer_health()), Refuse):
            self._effects.append(outcome)
        elif outcome == self.log.configuration:
            self._effects.append(Accept(self.log.base.index))
        else:
            self._effects.append(Accept(self._append(None, outcome)))

    def _peer_health(self) -> PeerHealth:
        timeout_s = self._timing.election_s
        return assess_peers(
            self.id, self.log.configuration, self._progress, self._now, self._clock, timeout_s=timeout_s
        )

    def _add_replacement_disk(self, peer: CoordinatorId) -> None:
        """Let `peer`, which lost its log, vote again by registering the id of its new log in the list of members.

        Does nothing until the removal of the old log's id is committed and the new log has all committed entries.
        """
        progress = self._progress[peer]
        configuration = self.log.configuration
        if configuration.voters.get(peer) == NO_DISK and self._may_change() and self._is_caught_up(progress):
            assert progress.disk is not None, "it has answered"
            self._append(None, configuration.with_voter(peer, progress.disk))

    # ---- leadership transfer -----------------------------------------------------------------------------------------

    def _transfer(self, transfer: Transfer) -> None:
        if self.role is not Role.LEADER or transfer.term != self.term:
            self._effects.append(Refuse(f"this replica does not lead term {transfer.term}"))
        elif transfer.replica not in self.log.configuration.voters:
            self._effects.append(Refuse(f"{transfer.replica} is not a voter: promote it first", is_leader=True))
        else:
            self._pending_transfer = None
            if transfer.replica != self.id:
                self._pending_transfer = PendingTransfer(
                    transfer.replica, self.log.last_index, self._clock + TRANSFER_S + self._timing.slack_s
                )
                self._send_append(transfer.replica)
            self._effects.append(Accept(self.log.base.index))

    def _maybe_finish_transfer(self) -> None:
        """Complete a pending leadership transfer once the successor has caught up and all entries are committed."""
        if (transfer := self._pending_transfer) is None:
            return
        if self._clock > transfer.deadline:
            self._pending_transfer = None
        elif transfer.confirmed and not self.log.tail and transfer.successor in self._peer_health().responding:
            handover = Handover(self.term, transfer.successor, self.log.configuration.group)
            self._sends += [Send(peer, handover) for peer in self.others]
            self._step_down(f"it handed the leadership to {transfer.successor}")
            self.leader = None
            self._reset_election_timer()

    def _on_handover(self, handover: Handover) -> None:
        if handover.term == self.term and self.role is Role.FOLLOWER:
            self.leader = None
            if handover.successor == self.id:
                self._election_at = self._clock
            elif self._deferred_pre_vote is not None:
                self._on_vote_request(*self._deferred_pre_vote)

    # ---- elections ---------------------------------------------------------------------------------------------------

    def _start_pre_vote(self) -> None:
        """Start a trial election (pre-vote): ask whether the peers would vote for this replica in the next term."""
        self.role = Role.PRECANDIDATE
        self.leader = None
        self._votes = {self.id}
        self._tie_break_until = self._clock + self._tie_break_s()
        self._reset_election_timer()
        self._sends += self._vote_requests(Term(self.term + 1), pre=True)
        self._count_votes()

    def _campaign(self) -> None:
        """Start an election in the next term. The replica's vote for itself counts only once it is written to disk."""
        self.role = Role.CANDIDATE
        self.leader = None
        self._votes = set()
        self.term = Term(self.term + 1)
        self.vote = self.id
        self._state_changed = True
        self._vote_sequence = self._sequence + 1  # the Persist that this event ends with
        self._reset_election_timer()
        self._replies += self._vote_requests(self.term, pre=False)

    def _vote_requests(self, term: Term, *, pre: bool) -> list[Send]:
        request = VoteRequest(term, self.log.last_index, self.log.last_term, pre, self.log.configuration.group)
        return [Send(peer, request) for peer in self.others]

    def _campaign_term(self) -> Term | None:
        match self.role:
            case Role.PRECANDIDATE:
                return Term(self.term + 1)
            case Role.CANDIDATE:
                return self.term
            case Role.FOLLOWER | Role.LEADER:
                return None

    def _count_votes(self) -> None:
        if len(self._votes) < self._majority():
            return
        if self.role is Role.PRECANDIDATE:
            self._campaign()
        elif self.role is Role.CANDIDATE:
            self._become_leader()

    def _become_leader(self) -> None:
        """Become the leader and append the first entry of the new term (Raft paper, sections 5.4.2 and 8)."""
        self.role = Role.LEADER
        self.leader = self.id
        self._accepts_proposals = False
        self._progress = {
            peer: Progress(
                self.log.last_index + 1,
                last_contact=self._clock,
                last_contact_real=old.last_contact_real,
                disk=old.disk,
            )
            for peer, old in self._progress.items()
        }
        self._term_start_index = self._append_first_entry()

    def _append_first_entry(self) -> int:
        """Append the leader's first entry and return its index. The leader accepts proposals once it is committed."""
        return self._append(None, self.log.configuration)

    def _step_down(self, reason: str) -> None:
        if self.role is Role.LEADER:
            self._effects.append(StepDown(self.term, reason))
        self.role = Role.FOLLOWER
        self._accepts_proposals = False
        self._pending_transfer = None

    def _resign(self, term: Term) -> None:
        """Step down as the leader of `term`, and delay this replica's next candidacy so that a peer is elected.

        The only voter of a group remains its leader.
        """
        if self.role is Role.LEADER and term == self.term and self.others:
            self._step_down("it was asked to give way")
            self.leader = None
            self._election_at = self._clock + RESIGNED_TIMEOUTS * self._timing.election_s

    def _become_follower(self, leader: CoordinatorId, has_quorum: bool) -> None:
        self.role = Role.FOLLOWER
        self.leader = leader
        self._deferred_pre_vote = None
        self._leader_contact = self._clock
        self._leader_contact_real = self._now
        self._leader_has_quorum = has_quorum
        self._reset_election_timer()

    def _reset_election_timer(self) -> None:
        self._election_at = self._clock + self._timing.election_s * (1 + self._random())

    def _on_peer_reset(self, peer: CoordinatorId) -> None:
        """Handle a broken connection with `peer`. If it was the leader, schedule an early election."""
        if (progress := self._progress.get(peer)) is not None:
            progress.next = progress.match + 1
            progress.last_contact_real = NEVER
        self._bootstrap.forget_introduction(peer)
        if peer == self.leader:
            self.leader = None
            remaining = sorted({self.id, *self.others} - {peer})
            self._election_at = self._clock + remaining.index(self.id) * self._timing.stagger_s
            if self._deferred_pre_vote is not None and self._deferred_pre_vote[0] != peer:
                self._on_vote_request(*self._deferred_pre_vote)

    def _rank(self) -> int:
        return sorted((self.id, *self.others)).index(self.id)

    def _on_peer_connected(self, peer: CoordinatorId) -> None:
        """Handle a new connection with `peer` according to this replica's role.

        A replica that is not a voter sends the id of its log. A leader sends the entries that the peer may lack. A
        voter without a leader starts its next election sooner, because a majority may now be reachable.
        """
        if peer not in self._progress:
            return
        if not self.is_voter:
            self._introduce([peer])
            return
        if self.role is Role.LEADER:
            self._progress[peer].next = self._progress[peer].match + 1
            self._send_append(peer)
        elif self.leader is None and peer in self.others and self.role in (Role.FOLLOWER, Role.PRECANDIDATE):
            # Wait for one round trip, so that an existing leader's heartbeat can arrive first.
            soon = self._clock + self._timing.round_trip_s + self._rank() * self._timing.stagger_s
            self._election_at = min(self._election_at, soon)

    # ---- replication -------------------------------------------------------------------------------------------------

    def _propose(self, proposal: Proposal) -> None:
        if self.role is not Role.LEADER or not self._accepts_proposals or proposal.term != self.term:
            self._effects.append(Refuse(f"this replica does not lead term {proposal.term}"))
        elif (
            len(self.log.tail) >= TAIL_ENTRIES_LIMIT or self.log.tail_bytes + len(proposal.document) > TAIL_BYTES_LIMIT
        ):
            self._effects.append(Refuse("too much is not committed yet"))
        else:
            self._effects.append(Accept(self._append(proposal.document)))

    def _append(self, document: bytes | None, configuration: Configuration | None = None) -> int:
        index = self.log.append(Entry(self.term, document, configuration))
        self._mark_log_changed(index)
        self._broadcast()
        return index

    def _broadcast(self) -> None:
        self._heartbeat_at = self._clock + self._timing.heartbeat_s
        for peer in self._progress:
            self._send_append(peer)

    def _send_append(self, peer: CoordinatorId) -> None:
        """Send `peer` the log entries or snapshot that it has not been sent yet, or else a heartbeat.

        The leader assumes that the message arrives, so the next call continues after it without waiting for a reply.
        """
        progress = self._progress[peer]
        base = self.log.base
        if not self._gets_entries(peer):
            # an older snapshot lacks the peer, which would then conclude that it was removed
            if peer in base.configuration.members:
                self._send_committed(peer, snapshot=progress.next <= base.index)
                progress.next = base.index + 1
            return
        snapshot = base if progress.next <= base.index else None
        prev_index = base.index if snapshot is not None else progress.next - 1
        prev_term = self.log.term_at(prev_index)
        assert prev_term is not None, "a leader's own log reaches from its base to every follower's next entry"
        entries = self.log.entries_after(prev_index)
        quorum = self.has_quorum(self._now)
        append = Append(
            self.term, prev_index, prev_term, entries, base.index, quorum, snapshot, self.log.configuration.group
        )
        self._sends.append(Send(peer, append))
        progress.next = self.log.last_index + 1

    def _send_committed(self, peer: CoordinatorId, *, snapshot: bool) -> None:
        """Send `peer` a heartbeat that refers to the last committed entry, with or without the snapshot."""
        base = self.log.base
        quorum = self.has_quorum(self._now)
        group = self.log.configuration.group
        append = Append(self.term, base.index, base.term, (), base.index, quorum, base if snapshot else None, group)
        self._sends.append(Send(peer, append))

    def _resend_from(self, peer: CoordinatorId, index: int) -> None:
        """Resend the log from `index` on, after `peer` has rejected entries that did not fit onto its log.

        The peer also rejects the other messages that were already in flight. To avoid one resend for each of them,
        calls with the same `index` are ignored for a short time.
        """
        progress = self._progress[peer]
        if index == progress.resent_from and self._clock < progress.resend_paused_until:
            return
        progress.resent_from = index
        progress.resend_paused_until = self._clock + self._timing.round_trip_s
        progress.next = index
        self._send_append(peer)

    def _advance_commit(self) -> None:
        """Commit the log up to the highest entry that a majority holds, if that entry is from the current term."""
        own = self._durable_index()
        matches = sorted([own, *(progress.match for progress in self._voter_progress())], reverse=True)
        quorum_index = matches[self._majority() - 1] if len(matches) >= self._majority() else 0
        if quorum_index <= self.log.base.index or not self._may_commit(quorum_index):
            return
        self._apply(quorum_index)
        if not self._accepts_proposals and quorum_index >= self._term_start_index:
            self._accepts_proposals = True
            self._effects.append(Lead(self.term, self.log.base.document))
        self._broadcast()

    def _voter_progress(self) -> Iterator[Progress]:
        return (self._progress[peer] for peer in self.others if self._has_voting_disk(peer))

    def _durable_index(self) -> int:
        """Return the index up to which this replica's log is known to be durable."""
        index, term = self._durable
        return index if self.log.term_at(index) == term else 0

    def _apply(self, index: int) -> None:
        if index > self.log.base.index:
            self.log.commit(index)
            self._effects.append(Apply(self.log.base))

    # ---- disk and time -----------------------------------------------------------------------------------------------

    def _on_persisted(self, sequence: int) -> None:
        self._persisted_sequence = max(self._persisted_sequence, sequence)
        while self._pending_persists and self._pending_persists[0][0] <= sequence:
            _, index, term, self._durable_term = self._pending_persists.popleft()
            self._durable = (index, term)
        if self.role is Role.CANDIDATE and self._persisted_sequence >= self._vote_sequence:
            self._votes.add(self.id)
            self._count_votes()
        elif self.role is Role.LEADER:
            self._advance_commit()

    def _run_timers(self) -> None:
        if self.role is not Role.LEADER:
            if self._is_due(self._election_at):
                if self.role is Role.CANDIDATE and self._persisted_sequence < self._vote_sequence:
                    self._reset_election_timer()  # another campaign would only wait for the same slow disk
                elif self.is_voter:
                    self._start_pre_vote()
                else:
                    self.leader = None
                    self._introduce(self.others)
                    self._reset_election_timer()
        elif not self._is_quorum_active():
            self._step_down("it has not heard from a majority")
            self.leader = None
            self._reset_election_timer()
        elif self._is_due(self._heartbeat_at):
            self._broadcast()

    def _is_due(self, timer: float) -> bool:
        return self._clock >= timer - RESOLUTION_S

    def _is_quorum_active(self) -> bool:
        """Return whether a majority of the voters, counting this leader, has responded within an election timeout.

        Time during which this process was stalled is mostly left out, because it could not read responses then.
        """
        active = sum(
            self._clock - progress.last_contact <= self._timing.election_s for progress in self._voter_progress()
        )
        return 1 + active >= self._majority()

    def _mark_log_changed(self, index: int | None) -> None:
        """Note that the log has changed from `index` on and must be persisted. None means no change."""
        if index is not None:
            self._changed_from = index if self._changed_from is None else min(index, self._changed_from)
            self._track_members()

    def _reply(self, peer: CoordinatorId, message: Message) -> None:
        """Queue a message to be sent once all state changes so far are durable."""
        self._replies.append(Send(peer, message))

    def _hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.base.index)

    def _drain_effects(self) -> tuple[Effect, ...]:
        """Return and clear the node's pending outputs: messages to send now, then any disk write, then the rest."""
        effects: list[Effect] = list(self._sends)
        writes = self._state_changed or self._changed_from is not None
        if writes or (self._replies and self._sequence > self._persisted_sequence):
            effects.append(self._persist(writes))
        else:
            effects += self._replies
        effects += self._effects
        self._sends = []
        self._replies = []
        self._effects = []
        self._state_changed = False
        self._changed_from = None
        return tuple(effects)

    def _persist(self, writes: bool) -> Persist:
        self._sequence += 1
        self._pending_persists.append((self._sequence, self.log.last_index, self.log.last_term, self.term))
        base = self.log.base
        first = self._changed_from
        snapshot = None
        if first is not None and first <= base.index:  # changed and compacted in the same event
            snapshot = base
            first = base.index + 1
        first = self.log.last_index + 1 if first is None else first
        then = tuple(self._replies)
        return Persist(
            self._sequence, writes, self._hard_state(), snapshot, first, self.log.entries_after(first - 1), then
        )
