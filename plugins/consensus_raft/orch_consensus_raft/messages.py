"""Raft's messages and persistent records, and their binary encoding.

Four messages are the Raft paper's two RPCs and their replies (Ongaro and Ousterhout, figure 2). InstallSnapshot is not
a separate message: an entry holds the whole replicated state, so a snapshot is no larger than an entry and travels in
`Append`. The fifth message, `Introduction`, is for replicas that are not in the configuration yet; see `bootstrap`. The
sixth, `Handover`, transfers the leadership; see `membership`.

The encoding is big-endian and versioned. Decoding checks everything that can be checked without a log and raises
MalformedMessage, so the state machine only sees self-consistent messages.
"""

import itertools
import json
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NewType

from orch_core.contracts.consensus import Committed
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import CoordinatorId, Term

VERSION = 3

DiskId = NewType("DiskId", str)
"""The random id of a replica's persistent state, which is drawn when its log is created and lost with the log."""

LEGACY_DISK = DiskId("unnamed")  # the id of every disk whose log was written by a release without disk ids
NO_DISK = DiskId("")  # marks a voter whose lost disk was removed and has not been replaced yet

Disks = Mapping[CoordinatorId, DiskId]


@dataclass(frozen=True, slots=True)
class Configuration:
    """The voting and non-voting members of a Raft group (section 6 of the Raft paper; 4.1 of Ongaro's thesis).

    `voters` maps each voter to the random id of its log (its disk id). A voter that loses its log creates a new log
    with another id, so its votes no longer count. `addresses` is empty until a member is added, because the initial
    members get each other's addresses at startup.
    """

    voters: Disks = field(default_factory=dict)
    learners: frozenset[CoordinatorId] = frozenset()
    addresses: Mapping[CoordinatorId, str] = field(default_factory=dict)
    group: int = 0  # the group's id, fixed at bootstrap; 0 for a group from a release without group ids

    @property
    def members(self) -> frozenset[CoordinatorId]:
        return self.learners.union(self.voters)

    @property
    def majority(self) -> int:
        """The number of votes that form a majority of all voters, including voters that have lost their log."""
        return len(self.voters) // 2 + 1

    def with_voter(self, replica: CoordinatorId, disk: DiskId) -> Configuration:
        return replace(self, voters={**self.voters, replica: disk}, learners=self.learners - {replica})

    def without(self, replica: CoordinatorId) -> Configuration:
        voters = {other: disk for other, disk in self.voters.items() if other != replica}
        addresses = {other: address for other, address in self.addresses.items() if other != replica}
        return replace(self, voters=voters, learners=self.learners - {replica}, addresses=addresses)


@dataclass(frozen=True, slots=True)
class Entry:
    """A Raft log entry: a new version of the replicated state (`document`), or a new list of members.

    An entry with a list of members (`configuration`) leaves the replicated state unchanged. In logs that earlier
    releases of orch wrote, both fields can be None.
    """

    term: Term
    document: bytes | None
    configuration: Configuration | None = None


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The result of all committed log entries up to `index`: the replicated state and the group's members."""

    index: int
    term: Term  # the term of the entry at `index`
    document: Committed | None
    configuration: Configuration = field(default_factory=Configuration)


EMPTY_SNAPSHOT = Snapshot(0, Term(0), None)


@dataclass(frozen=True, slots=True)
class HardState:
    """The term, vote and commit index that a replica persists. The stored commit index may be out of date."""

    term: Term = Term(0)
    vote: CoordinatorId | None = None
    commit: int = 0


@dataclass(frozen=True, slots=True)
class PersistentState:
    """Everything that a Raft replica keeps on disk: term, vote, commit index, snapshot, entries and the log's id."""

    state: HardState = HardState()
    snapshot: Snapshot = EMPTY_SNAPSHOT
    entries: tuple[Entry, ...] = ()
    disk: DiskId = LEGACY_DISK


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """A candidate's request for a vote in `term`: Raft's RequestVote message (Raft paper, section 5.2).

    If `pre` is true, the message is a PreVote, which only asks whether the sender would win, and changes no replica's
    term (Ongaro's Raft thesis, section 9.6).
    """

    term: Term
    last_index: int
    last_term: Term
    pre: bool
    group: int = 0


@dataclass(frozen=True, slots=True)
class VoteReply:
    """A replica's reply to a candidate, which grants or refuses the requested vote.

    `term` is the requested term if the vote is granted, and otherwise the voter's own.
    """

    term: Term
    granted: bool
    pre: bool
    group: int = 0  # the group id of the request


@dataclass(frozen=True, slots=True)
class Append:
    """Raft's AppendEntries message, with which the leader sends log entries and, if needed, a snapshot to a follower.

    Without entries or a snapshot it is a heartbeat. With a snapshot, `prev_index` and `prev_term` are the snapshot's.
    `quorum` is whether the leader was in contact with a majority.
    """

    term: Term
    prev_index: int
    prev_term: Term
    entries: tuple[Entry, ...]
    commit: int
    quorum: bool
    snapshot: Snapshot | None = None
    group: int = 0


@dataclass(frozen=True, slots=True)
class AppendReply:
    """A follower's reply to the leader's AppendEntries message.

    If `accepted`, the follower's log is durable and matches the leader's up to `index`. Otherwise the leader should
    resend the entries after `index`.
    """

    term: Term
    accepted: bool
    index: int
    group: int = 0  # the group id of the request


@dataclass(frozen=True, slots=True)
class Introduction:
    """A message with which replicas exchange the random ids of their logs (disk ids), to form a new Raft group.

    A replica that is not a voter sends this message, and a voter replies with its own. `voters` maps the voters that
    the sender has stored to the ids of their logs. An initial member lists itself only after all others have stored the
    id of its log.
    """

    voters: Disks


@dataclass(frozen=True, slots=True)
class Handover:
    """A notice that the leader of `term` has stepped down, and that `successor` should start an election at once."""

    term: Term
    successor: CoordinatorId
    group: int = 0


Message = VoteRequest | VoteReply | Append | AppendReply | Introduction | Handover

_KIND = struct.Struct("!BB")
_VOTE_REQUEST = struct.Struct("!QQQ?Q")
_VOTE_REPLY = struct.Struct("!Q??Q")
_APPEND = struct.Struct("!QQQQ??IQ")
_HANDOVER = struct.Struct("!QQ")
_APPEND_REPLY = struct.Struct("!Q?QQ")
_ENTRY = struct.Struct("!QBI")

# An entry's kind; a snapshot's flags.
_EMPTY = 0
_DOCUMENT_FOLLOWS = 1
_CONFIGURATION_FOLLOWS = 2

_SNAPSHOT = struct.Struct("!QQB")
_DOCUMENT = struct.Struct("!QQI")
_STATE = struct.Struct("!QQH")
_LONG = struct.Struct("!Q")
_SIZE = struct.Struct("!I")


def encode(message: Message) -> bytes:
    """Encode a message, without the transport's length prefix."""
    match message:
        case VoteRequest():
            body = _VOTE_REQUEST.pack(message.term, message.last_index, message.last_term, message.pre, message.group)
            return _KIND.pack(VERSION, 1) + body
        case VoteReply():
            return _KIND.pack(VERSION, 2) + _VOTE_REPLY.pack(message.term, message.granted, message.pre, message.group)
        case Append():
            return _KIND.pack(VERSION, 3) + _encode_append(message)
        case AppendReply():
            body = _APPEND_REPLY.pack(message.term, message.accepted, message.index, message.group)
            return _KIND.pack(VERSION, 4) + body
        case Introduction():
            return _KIND.pack(VERSION, 5) + _encode_json(dict(message.voters))
        case Handover():
            return (
                _KIND.pack(VERSION, 6) + _HANDOVER.pack(message.term, message.group) + _encode_json(message.successor)
            )


def decode(data: bytes) -> Message:
    """Decode a message that :func:`encode` produced. Raises MalformedMessage."""
    reader = Reader(data)
    version, kind = reader.unpack(_KIND)
    if version != VERSION:
        raise MalformedMessage(f"a peer speaks version {version}; this program speaks {VERSION}")
    message: Message
    match kind:
        case 1:
            term, last_index, last_term, pre, group = reader.unpack(_VOTE_REQUEST)
            message = VoteRequest(Term(term), last_index, Term(last_term), bool(pre), group)
        case 2:
            term, granted, pre, group = reader.unpack(_VOTE_REPLY)
            message = VoteReply(Term(term), bool(granted), bool(pre), group)
        case 3:
            message = _decode_append(reader)
        case 4:
            term, accepted, index, group = reader.unpack(_APPEND_REPLY)
            message = AppendReply(Term(term), bool(accepted), index, group)
        case 5:
            message = Introduction(_disks(_decode_json(reader)))
        case 6:
            term, group = reader.unpack(_HANDOVER)
            message = Handover(Term(term), CoordinatorId(_text(_decode_json(reader))), group)
        case _:
            raise MalformedMessage(f"no message has kind {kind}")
    reader.finish()
    return message


def encode_update(saved: PersistentState, first: int, *, has_snapshot: bool) -> bytes:
    """Encode the term, vote, commit index and entries of `saved` as one update for the write-ahead log.

    `first` is the log index of the first entry. The snapshot of `saved` is included only if `has_snapshot` is true.
    """
    state = saved.state
    vote = (saved.state.vote or "").encode()
    parts = [_STATE.pack(state.term, state.commit, len(vote)), vote, b"\1" if has_snapshot else b"\0"]
    if has_snapshot:
        parts.append(_encode_snapshot(saved.snapshot))
    parts += [_LONG.pack(first), _LONG.pack(len(saved.entries)), *_encode_entries(saved.entries)]
    return b"".join(parts)


def decode_update(reader: Reader) -> tuple[PersistentState, int, bool]:
    """Decode one update of the write-ahead log, or raise MalformedMessage.

    Returns the state, the index of its first entry, and whether the update includes a snapshot.
    """
    term, commit, vote_size = reader.unpack(_STATE)
    vote = reader.take(vote_size).decode()
    has_snapshot = reader.take(1) == b"\1"
    snapshot = _decode_snapshot(reader) if has_snapshot else EMPTY_SNAPSHOT
    (first,) = reader.unpack(_LONG)
    (count,) = reader.unpack(_LONG)
    entries = _decode_entries(reader, count)
    return (
        PersistentState(HardState(Term(term), CoordinatorId(vote) if vote else None, commit), snapshot, entries),
        first,
        has_snapshot,
    )


class Reader:
    """A cursor that reads values from bytes in order, and raises MalformedMessage if too few bytes are left."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    @property
    def empty(self) -> bool:
        return self._offset == len(self._data)

    def take(self, size: int) -> bytes:
        if size > len(self._data) - self._offset:
            raise MalformedMessage(f"{size} bytes are announced where {len(self._data) - self._offset} are left")
        self._offset += size
        return self._data[self._offset - size : self._offset]

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        return layout.unpack(self.take(layout.size))

    def finish(self) -> None:
        """Raise MalformedMessage if any bytes are unread."""
        if not self.empty:
            raise MalformedMessage(f"{len(self._data) - self._offset} bytes too many")


def _encode_append(message: Append) -> bytes:
    head = _APPEND.pack(
        message.term,
        message.prev_index,
        message.prev_term,
        message.commit,
        message.quorum,
        message.snapshot is not None,
        len(message.entries),
        message.group,
    )
    snapshot = _encode_snapshot(message.snapshot) if message.snapshot is not None else b""
    return b"".join([head, snapshot, *_encode_entries(message.entries)])


def _decode_append(reader: Reader) -> Append:
    term, prev_index, prev_term, commit, quorum, has_snapshot, count, group = reader.unpack(_APPEND)
    snapshot = _decode_snapshot(reader) if has_snapshot else None
    entries = _decode_entries(reader, count)
    if snapshot is not None and (snapshot.index, snapshot.term) != (prev_index, prev_term):
        raise MalformedMessage("a snapshot and the entries after it do not fit together")
    terms = [prev_term, *(entry.term for entry in entries), term]
    if any(left > right for left, right in itertools.pairwise(terms)):
        raise MalformedMessage("terms go backwards in a log")
    return Append(Term(term), prev_index, Term(prev_term), entries, commit, bool(quorum), snapshot, group)


def _encode_entries(entries: Sequence[Entry]) -> list[bytes]:
    parts = []
    for entry in entries:
        kind = _EMPTY
        body = b""
        if entry.document is not None:
            kind = _DOCUMENT_FOLLOWS
            body = entry.document
        elif entry.configuration is not None:
            kind = _CONFIGURATION_FOLLOWS
            body = _encode_configuration(entry.configuration)
        parts += [_ENTRY.pack(entry.term, kind, len(body)), body]
    return parts


def _decode_entries(reader: Reader, count: int) -> tuple[Entry, ...]:
    entries = []
    for _ in range(count):
        term, kind, size = reader.unpack(_ENTRY)
        body = reader.take(size)
        if kind == _DOCUMENT_FOLLOWS:
            entries.append(Entry(Term(term), body))
        elif kind == _CONFIGURATION_FOLLOWS:
            entries.append(Entry(Term(term), None, _decode_configuration(Reader(body))))
        elif kind == _EMPTY:
            entries.append(Entry(Term(term), None))
        else:
            raise MalformedMessage(f"no entry has kind {kind}")
    return tuple(entries)


def _encode_configuration(configuration: Configuration) -> bytes:
    voters = dict(configuration.voters)
    addresses = dict(configuration.addresses)
    return _encode_json([voters, sorted(configuration.learners), addresses, configuration.group])


def _decode_configuration(reader: Reader) -> Configuration:
    match _decode_json(reader):
        case dict(voters):  # in logs of format 2
            return Configuration(_disks(voters))
        case [voters, list(learners), addresses, int(group)] if 0 <= group < 2**64:
            ids = frozenset(CoordinatorId(_text(learner)) for learner in learners)
            return Configuration(_disks(voters), ids, _by_replica(addresses), group)
        case _:
            raise MalformedMessage("a configuration should have voters, learners, addresses and a group")


def _encode_json(value: object) -> bytes:
    body = json.dumps(value, sort_keys=True).encode()
    return _SIZE.pack(len(body)) + body


def _decode_json(reader: Reader) -> object:
    (size,) = reader.unpack(_SIZE)
    try:
        return json.loads(reader.take(size))
    except (ValueError, RecursionError) as error:
        raise MalformedMessage(f"a field is not JSON: {error}") from error


def _disks(decoded: object) -> Disks:
    return {replica: DiskId(disk) for replica, disk in _by_replica(decoded).items()}


def _by_replica(decoded: object) -> dict[CoordinatorId, str]:
    if not isinstance(decoded, dict):
        raise MalformedMessage(f"a mapping by replica was expected, not {type(decoded).__name__}")
    return {CoordinatorId(replica): _text(value) for replica, value in decoded.items()}


def _text(decoded: object) -> str:
    if not isinstance(decoded, str):
        raise MalformedMessage(f"a string was expected, not {type(decoded).__name__}")
    return decoded


def _encode_snapshot(snapshot: Snapshot) -> bytes:
    flags = 0
    parts = list[bytes]()
    if snapshot.configuration.voters:
        flags |= _CONFIGURATION_FOLLOWS
        parts.append(_encode_configuration(snapshot.configuration))
    if (committed := snapshot.document) is not None:
        flags |= _DOCUMENT_FOLLOWS
        parts += [_DOCUMENT.pack(committed.index, committed.term, len(committed.document)), committed.document]
    return b"".join([_SNAPSHOT.pack(snapshot.index, snapshot.term, flags), *parts])


def _decode_snapshot(reader: Reader) -> Snapshot:
    index, term, flags = reader.unpack(_SNAPSHOT)
    if flags > _DOCUMENT_FOLLOWS | _CONFIGURATION_FOLLOWS:
        raise MalformedMessage(f"no snapshot has flags {flags}")
    configuration = _decode_configuration(reader) if flags & _CONFIGURATION_FOLLOWS else Configuration()
    if not flags & _DOCUMENT_FOLLOWS:
        return Snapshot(index, Term(term), None, configuration)
    document_index, document_term, size = reader.unpack(_DOCUMENT)
    if document_index > index or document_term > term:
        raise MalformedMessage("a snapshot is older than its document")
    return Snapshot(index, Term(term), Committed(reader.take(size), Term(document_term), document_index), configuration)
