"""The barrier: the last exchange of every step, in which every member reports on its shards.

A member's report is called its *part*. Decisions such as whether to stop are computed only from the full set of reports
(see `step_results.py`), so every member decides the same. A member sends its report for step n only after it has
finished step n - 1. So a member that has completed step n knows that all others have finished step n - 1.
"""

import json
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import field

from orch_core.contracts.cursor import NO_RESHARDING, Cursor, Resharding
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Shard
from orch_runtime.protocol.worker.lineage import Stamp

NOT_HERE = -1  # the digest of a tensor that this member does not hold
OUTCOMES = "outcomes"  # the key that checkpoints leave out
STATE_LOST = "the sync strategy lost some of its state"


class BarrierPart(msgspec.Struct, frozen=True, array_like=True):
    """The report that one member sends to all others at the end of a step.

    The worker fills in some fields. :class:`GradientReducer` adds those that describe the member's shards and the
    gradient exchange. This class is a msgspec Struct because a dataclass is too slow to build in every step.
    """

    member: int = 0  # the sender's index in the view
    shards: tuple[Shard, ...] = ()  # the shards that it has computed
    logged: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)
    shares: Mapping[Shard, float] = field(default_factory=dict)  # the weights in the mean that are not 1
    # in an evaluation, the weight of each sum
    counts: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)
    weighed: bool = False  # the script has called run.weigh(), so the shares need not add up to the shard count
    presence: int = 0  # bit i: parameter i had a dense gradient in one of its shards
    stop: bool = False
    compares: bool = False  # it requests that the next step is checked: see `state_comparison.py`
    digests: tuple[int, ...] | None = None  # crc32 of each tensor of State(step), when this step is checked
    reset: tuple[Shard, ...] = ()  # shards whose strategy state was lost
    pass_us: int = 0  # the duration of one of its passes, in microseconds; 0 if unknown
    cursor: Cursor | None = None  # the position of the sender's script
    resharding: Resharding = NO_RESHARDING  # the newest resharding request that it has received
    saves: int = 0  # the number of the newest checkpoint request that the sender can fulfil now
    data_checksum: int = 0  # a checksum of part of the data that it has read for shard 0; 0 if unknown
    gradient_checksum: int = 0  # of part of shard 0's gradient, while a joiner is expected; else 0
    inexact: str = ""  # why the weights depend on which workers computed them, if the sender knows a reason
    payload: str = ""  # its string in a gather, or the findings of its stream readers
    forms: str = ""  # its progress in forming a process group: see `transport.py`
    sent_too_early: bool = False  # the sender has sent a gradient that changed afterwards: see `overlap.py`
    frozen: str = ""  # a hexadecimal mask of parameters that may leave the buckets: see `trained_parameters.py`
    leftovers: str = ""  # what its script has done with the previous step's gradients: see `leftover_gradients.py`
    measured: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)  # the guard's measurements
    slow_exchange: tuple[float, ...] = ()  # its times in the previous step: see `slow_exchange.py`
    stamp: Stamp = Stamp()  # its hardware, and the lineage of its state
    missed_save: bool = False  # it asks for a checkpoint as soon as no member is writing one
    is_scored: bool = False  # it would save the state with which the step began, which has a score for `--keep-best`
    sync_logged: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)  # by the strategy, with comm.log
    # for each partitioned state: the gradient's sum of squares in each block for which the sender reports it
    block_squares: tuple[tuple[float, ...], ...] = ()
    sparse: tuple[int, ...] = ()  # the positions of the parameters that had a sparse gradient in one of its shards
    rewritten: tuple[int, ...] = ()  # the indices in `digests` of the parameters that its passes have changed
    # the factor for a logged value's weight, where it is not 1: only some micro-batches of a shard may log the value
    coverage: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)
    # what the script has logged outside of passes since the previous step: see `differing_logs.py`
    logged_outside: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    interrupts: bool = False  # it votes to `stop` only because the job was stopped from outside
    # a summary of a few samples if the view has a new member; not stored: see `data_comparison.py`
    data_probe: bytes = b""
    # the script's values that its passes have computed, which may include shards that it has given up since
    outcomes: Mapping[Shard, bytes] = field(default_factory=dict)


EMPTY_PART = BarrierPart()


def uncovered(parts: Sequence[BarrierPart], shards: int) -> tuple[int, ...]:
    """Return the shards that were not computed by exactly one member. The result is empty unless orch has a bug."""
    computed = sorted([shard for part in parts for shard in part.shards])
    if computed == [*range(shards)]:
        return ()
    times = Counter(computed)
    return tuple(shard for shard in range(shards) if times[Shard(shard)] != 1)


_WIRE = msgspec.msgpack.Decoder(tuple[str, BarrierPart])  # `presence` is sent as text: MessagePack stops at 64 bits


def pack(part: BarrierPart) -> bytes:
    """Serialize a member's end-of-step report as MessagePack, or as JSON if MessagePack cannot hold it."""
    try:
        return msgspec.msgpack.encode((f"{part.presence:x}", msgspec.structs.replace(part, presence=0)))
    except UnicodeEncodeError, OverflowError:  # such as a file name that is not UTF-8
        return json.dumps(encode(part)).encode()


def unpack(packed: bytes | bytearray) -> BarrierPart:
    """Parse a member's end-of-step report that :func:`pack` has serialized. Raises MalformedMessage."""
    try:
        if packed.startswith(b"{"):
            return decode(json.loads(packed))
        present, part = _WIRE.decode(packed)
        return msgspec.structs.replace(part, presence=int(present, 16))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedMessage(f"a barrier part cannot be read: {error!r}") from error


def encode(part: BarrierPart) -> dict[str, Any]:
    """Convert a member's end-of-step report to JSON data, preserving every float64 exactly.

    Checkpoints store this data. So the JSON keys must not change, even where they differ from the field names.
    """
    return {
        "version": 1,
        "member": part.member,
        "shards": list(part.shards),
        "logged": [[shard, dict(values)] for shard, values in part.logged.items()],
        "shares": [[shard, share] for shard, share in part.shares.items()],
        "counts": [[shard, dict(values)] for shard, values in part.counts.items()],
        "weighed": part.weighed,
        "presence": f"{part.presence:x}",
        "stop": part.stop,
        "digests": None if part.digests is None else list(part.digests),
        "reset": list(part.reset),
        "cost": part.pass_us,
        "cut": [part.resharding.number, part.resharding.shards],
        "saves": part.saves,
        "taste": part.data_checksum,
        "learnt": part.gradient_checksum,
        "inexact": part.inexact,
        "cursor": None if part.cursor is None else part.cursor.row,
        "stamp": list(part.stamp),
        **({"said": part.payload} if part.payload else {}),
        **({"measured": [[shard, dict(values)] for shard, values in part.measured.items()]} if part.measured else {}),
        **({"sync": [[shard, dict(values)] for shard, values in part.sync_logged.items()]} if part.sync_logged else {}),
        **({"block_squares": [[*values] for values in part.block_squares]} if part.block_squares else {}),
        **({"sparse": [*part.sparse]} if part.sparse else {}),
        **({"rewritten": [*part.rewritten]} if part.rewritten else {}),
        **({"coverage": [[shard, dict(values)] for shard, values in part.coverage.items()]} if part.coverage else {}),
        **({"outside": {name: [*row] for name, row in part.logged_outside.items()}} if part.logged_outside else {}),
        **({"forms": part.forms} if part.forms else {}),
        **({"interrupts": True} if part.interrupts else {}),
        **({"compares": True} if part.compares else {}),
        **({"missed_save": True} if part.missed_save else {}),
        **({"scored": True} if part.is_scored else {}),
        **({"misled": True} if part.sent_too_early else {}),
        **({"frozen": part.frozen} if part.frozen else {}),
        **({"leftovers": part.leftovers} if part.leftovers else {}),
        **(
            {OUTCOMES: [[shard, b64encode(sent).decode()] for shard, sent in part.outcomes.items()]}
            if part.outcomes
            else {}
        ),
    }


def decode(raw: Any) -> BarrierPart:
    """Build a member's end-of-step report from the JSON data of :func:`encode`. Raises MalformedMessage."""
    try:
        if raw["version"] != 1:
            raise MalformedMessage(f"a barrier part has version {raw['version']}; this program supports version 1")
        return BarrierPart(
            member=int(raw["member"]),
            shards=tuple(Shard(int(shard)) for shard in raw["shards"]),
            logged={Shard(int(shard)): _floats(values) for shard, values in raw["logged"]},
            shares={Shard(int(shard)): float(share) for shard, share in raw["shares"]},
            counts={Shard(int(shard)): _floats(values) for shard, values in raw["counts"]},
            weighed=bool(raw["weighed"]),
            presence=int(raw["presence"], 16),
            stop=bool(raw["stop"]),
            digests=None if raw["digests"] is None else tuple(int(digest) for digest in raw["digests"]),
            reset=tuple(Shard(int(shard)) for shard in raw["reset"]),
            pass_us=int(raw["cost"]),
            resharding=Resharding(*(int(number) for number in raw["cut"])),
            saves=int(raw["saves"]),
            data_checksum=int(raw["taste"]),
            gradient_checksum=int(raw.get("learnt", 0)),  # older checkpoints have none of these
            inexact=str(raw.get("inexact", "")),
            missed_save=bool(raw.get("missed_save")),
            is_scored=bool(raw.get("scored")),
            interrupts=bool(raw.get("interrupts")),
            compares=bool(raw.get("compares")),
            sent_too_early=bool(raw.get("misled")),
            frozen=str(raw.get("frozen", "")),
            leftovers=str(raw.get("leftovers", "")),
            measured={Shard(int(shard)): _floats(values) for shard, values in raw.get("measured", ())},
            sync_logged={Shard(int(shard)): _floats(values) for shard, values in raw.get("sync", ())},
            block_squares=tuple(tuple(map(float, values)) for values in raw.get("block_squares", ())),
            sparse=tuple(map(int, raw.get("sparse", ()))),
            rewritten=tuple(map(int, raw.get("rewritten", ()))),
            coverage={Shard(int(shard)): _floats(values) for shard, values in raw.get("coverage", ())},
            logged_outside={str(name): (int(n), float(value)) for name, (n, value) in raw.get("outside", {}).items()},
            outcomes={Shard(int(shard)): b64decode(text) for shard, text in raw.get(OUTCOMES, ())},
            forms=str(raw.get("forms", "")),
            stamp=Stamp(*raw.get("stamp", ())),
            payload=str(raw.get("said", "")),
            cursor=None if raw["cursor"] is None else Cursor.of(raw["cursor"]),
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise MalformedMessage(f"a barrier part cannot be read: {error!r}") from error


def _floats(values: Mapping[str, Any]) -> dict[str, float]:
    return {str(name): float(value) for name, value in values.items()}
