"""Raft's messages and persistent records, and their binary encoding.

Four messages are the Raft paper's two RPCs and their replies (Ongaro and Ousterhout, figure 2). InstallSnapshot is not
a separate message: an entry holds the whole replicated state, so a snapshot is no larger than an entry and travels in
`Append`. The fifth message, `Introduction`, is for replicas that are not in the configuration yet; see `bootstrap`. The
sixth, `Handover`, transfers the leadership; see `membership`.

A message is a byte for the version, a byte for its kind, and its fields in MessagePack. The updates in the write-ahead
log have their own big-endian layout, which must stay readable. Decoding checks everything that can be checked without a
log and raises MalformedMessage, so the state machine only sees self-consistent messages.
"""

import itertools
import json
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, NewType

import msgspec

from orch_core.contracts.consensus import Committed
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import CoordinatorId, Term

VERSION = 4

DiskId = NewType("DiskId", str)
"""The random id of a replica's persistent state, which is drawn when its log is created and lost with the log."""

LEGACY_DISK = DiskId("unnamed")  # the id of every disk whose log was written by a release without disk ids
NO_DISK = DiskId("")  # marks a voter whose lost disk was removed and has not been replaced yet

Disks = Mapping[CoordinatorId, DiskId]
Unsigned = Annotated[int, msgspec.Meta(ge=0)]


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
    group: Unsigned = 0  # the group's id, fixed at bootstrap; 0 for a group from a release without group ids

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

    index: Unsigned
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
    last_index: Unsigned
    last_term: Term
    pre: bool
    group: Unsigned = 0


@dataclass(frozen=True, slots=True)
class VoteReply:
    """A replica's reply to a candidate, which grants or refuses the requested vote.

    `term` is the requested term if the vote is granted, and otherwise the voter's own.
    """

    term: Term
    granted: bool
    pre: bool
    group: Unsigned = 0  # the group id of the request


@dataclass(frozen=True, slots=True)
class Append:
    """Raft's AppendEntries message, with which the leader sends log entries and, if needed, a snapshot to a follower.

    Without entries or a snapshot it is a heartbeat. With a snapshot, `prev_index` and `prev_term` are the snapshot's.
    `quorum` is whether the leader was in contact with a majority.
    """

    term: Term
    prev_index: Unsigned
    prev_term: Term
    entries: tuple[Entry, ...]
    commit: Unsigned
    quorum: bool
    snapshot: Snapshot | None = None
    group: Unsigned = 0


@dataclass(frozen=True, slots=True)
class AppendReply:
    """A follower's reply to the leader's AppendEntries message.

    If `accepted`, the follower's log is durable and matches the leader's up to `index`. Otherwise the leader should
    resend the entries after `index`.
    """

    term: Term
    accepted: bool
    index: Unsigned
    group: Unsigned = 0  # the group id of the request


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
    group: Unsigned = 0


Message = VoteRequest | VoteReply | Append | AppendReply | Introduction | Handover

_KIND = struct.Struct("!BB")
_KINDS: tuple[type[Message], ...] = (VoteRequest, VoteReply, Append, AppendReply, Introduction, Handover)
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
_StoredConfiguration = tuple[Disks, frozenset[CoordinatorId], Mapping[CoordinatorId, str], Unsigned]


def encode(message: Message) -> bytes:
    """Encode a message, without the transport's length prefix."""
    return _KIND.pack(VERSION, _KINDS.index(type(message))) + msgspec.msgpack.encode(message)


def decode(data: bytes) -> Message:
    """Decode a message that :func:`encode` produced. Raises MalformedMessage."""
    version, kind = Reader(data).unpack(_KIND)
    if version != VERSION:
        raise MalformedMessage(f"a peer speaks version {version}; this program speaks {VERSION}")
    if kind >= len(_KINDS):
        raise MalformedMessage(f"no message has kind {kind}")
    try:
        message = msgspec.msgpack.decode(memoryview(data)[_KIND.size :], type=_KINDS[kind])
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedMessage(f"a {_KINDS[kind].__name__} cannot be decoded: {error}") from error
    if isinstance(message, Append):
        _check_append(message)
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


def _check_append(append: Append) -> None:
    if (snapshot := append.snapshot) is not None:
        _check_snapshot(snapshot)
        if (snapshot.index, snapshot.term) != (append.prev_index, append.prev_term):
            raise MalformedMessage("a snapshot and the entries after it do not fit together")
    if any(entry.document is not None and entry.configuration is not None for entry in append.entries):
        raise MalformedMessage("an entry has both a document and a configuration")
    terms = [0, append.prev_term, *(entry.term for entry in append.entries), append.term]
    if any(left > right for left, right in itertools.pairwise(terms)):
        raise MalformedMessage("terms go backwards in a log")


def _check_snapshot(snapshot: Snapshot) -> None:
    document = snapshot.document
    if document is not None and not (0 <= document.index <= snapshot.index and 0 <= document.term <= snapshot.term):
        raise MalformedMessage("a snapshot is older than its document")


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
    body = json.dumps([voters, sorted(configuration.learners), addresses, configuration.group], sort_keys=True).encode()
    return _SIZE.pack(len(body)) + body


def _decode_configuration(reader: Reader) -> Configuration:
    (size,) = reader.unpack(_SIZE)
    try:
        stored = msgspec.convert(json.loads(reader.take(size)), _StoredConfiguration | Disks)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedMessage(f"a configuration cannot be decoded: {error}") from error
    return Configuration(*stored) if isinstance(stored, tuple) else Configuration(stored)  # format 2 has only voters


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
    document = Committed(reader.take(size), Term(document_term), document_index)
    snapshot = Snapshot(index, Term(term), document, configuration)
    _check_snapshot(snapshot)
    return snapshot
