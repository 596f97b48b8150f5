"""The barrier: the last exchange of every step, in which every member reports on its shards.

Everything that a step decides is a pure function of *all* parts, so every member decides the same. A part is sent only
from inside its step, so a member that has applied a step knows that every member has finished the previous one.
"""

import json
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec import field

from orch_core.contracts.cursor import NO_RESHARDING, Cursor, Resharding
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.reduce import widening
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.protocol.sharding.summation_tree import combine, leaf

NOT_HERE = -1  # the digest of a tensor that this member does not hold
STATE_LOST = "the sync strategy lost some of its state"


class MemberReport(msgspec.Struct, frozen=True, kw_only=True):
    """The values that a worker adds to its barrier part, besides those that follow from its shards.

    :class:`BarrierPart` describes each value; a comment here gives its field name there, if that differs.
    """

    stop: bool = False
    digests: tuple[int, ...] | None = None
    cursor: Cursor | None = None
    resharding: Resharding = NO_RESHARDING  # cut
    pass_us: int = 0  # cost
    data_checksum: int = 0
    gradient_checksum: int = 0  # learnt
    inexact: str = ""
    payload: str = ""  # said
    saves: int = 0
    leftovers: str = ""


EMPTY_REPORT = MemberReport()


class BarrierPart(msgspec.Struct, frozen=True, array_like=True):
    """One member's report in a barrier. It is a Struct because a dataclass is too slow to build in every step."""

    member: int  # its index in the view
    shards: tuple[Shard, ...]  # the shards that it has computed
    logged: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)
    shares: Mapping[Shard, float] = field(default_factory=dict)  # the weights in the mean that are not 1
    # in an evaluation, the weight of each sum
    counts: Mapping[Shard, Mapping[str, float]] = field(default_factory=dict)
    weighed: bool = False  # the script has called run.weigh(), so the shares need not add up to the shard count
    presence: int = 0  # bit i: parameter i had a gradient in one of its shards
    stop: bool = False
    digests: tuple[int, ...] | None = None  # crc32 of each tensor of State(step), when this step is checked
    reset: tuple[Shard, ...] = ()  # shards whose strategy state was lost
    cost: int = 0  # the duration of one of its passes, in microseconds; 0 if unknown
    cursor: Cursor | None = None  # where its script is
    cut: Resharding = NO_RESHARDING  # the newest resharding request that it has received
    saves: int = 0  # the number of the newest checkpoint request that it can follow now
    data_checksum: int = 0  # a checksum of part of the data that it has read for shard 0; 0 if unknown
    learnt: int = 0  # a checksum of part of shard 0's gradient, while a joiner is expected; else 0
    inexact: str = ""  # why the weights depend on the workers, as far as it knows
    said: str = ""  # its payload in a gather, or the findings of its stream readers
    forms: str = ""  # its progress in forming a process group: see `transport.py`
    misled: bool = False  # it has once sent a gradient too early: see `overlap.py`
    frozen: str = ""  # a hexadecimal mask of parameters that may leave the buckets: see `trained_parameters.py`
    leftovers: str = ""  # what its script has done with the previous step's gradients: see `leftover_gradients.py`


@dataclass(frozen=True, slots=True)
class Difference:
    """The first point at which the members' state digests differ, and which members agree with each other."""

    index: int | None  # of the first digest that differs; None: they differ in number
    groups: tuple[tuple[int, ...], ...]  # members that agree with each other, largest group first


Parts = Sequence[BarrierPart]


def means(parts: Parts, shards: int) -> dict[str, float]:
    """Return the weighted mean of each logged name over the shards that logged it. NaN and infinities propagate.

    The sums are computed in float64 and in a fixed order, so every member gets the same bits.
    """
    return means_of(totals(parts, shards))


def means_of(totals: Mapping[str, tuple[float, float]]) -> dict[str, float]:
    """Divide each weighted sum by its total weight; NaN if that weight is zero."""
    return {name: total * (1.0 / count) if count else math.nan for name, (total, count) in totals.items()}


def totals(parts: Parts, shards: int) -> dict[str, tuple[float, float]]:
    """Return each logged name's weighted sum, added in a fixed order, and the sum of its weights."""
    shares = {shard: share for part in parts for shard, share in part.shares.items()}
    counts = {shard: count for part in parts for shard, count in part.counts.items()}
    sums: dict[str, dict[Shard, float]] = {}
    weights: dict[str, dict[Shard, float]] = {}
    for shard, values in sorted((item for part in parts for item in part.logged.items()), key=lambda item: item[0]):
        for name, value in values.items():
            weight = shares.get(shard, 1.0)
            sums.setdefault(name, {})[shard] = value if shard in counts else value * weight
            weights.setdefault(name, {})[shard] = counts[shard][name] if shard in counts else weight
    return {name: (_sum(values, shards), sum(weights[name].values())) for name, values in sorted(sums.items())}


def correction(parts: Parts, shards: int) -> float:
    """Return the factor that turns a mean over shards into a mean over the ``run.weigh`` weights; 1 without those."""
    if not any(part.weighed for part in parts):
        return 1.0
    weights = {shard: Weight(part.shares.get(shard, 1.0), part.weighed) for part in parts for shard in part.shards}
    return widening.correction(weights, shards)


def presence(parts: Parts) -> int:
    """Return a bit mask in which bit i is set if parameter i had a gradient in any shard."""
    bits = 0
    for part in parts:
        bits |= part.presence
    return bits


def stop(parts: Parts) -> bool:
    return any(part.stop for part in parts)


def reset(parts: Parts) -> tuple[Shard, ...]:
    """Return the shards whose strategy state was lost in this step."""
    return tuple(sorted(shard for part in parts for shard in part.reset))


def strays(parts: Parts) -> tuple[int, ...]:
    """Return the members whose cursors differ from the first member's, which happens only if their scripts diverge."""
    return tuple(part.member for part in parts if part.cursor != parts[0].cursor)


def data_checksum(parts: Parts) -> int:
    """Return the checksum of the data that were read for shard 0; 0 if unknown."""
    return max(part.data_checksum for part in parts)


def learnt(parts: Parts) -> int:
    """Return the checksum of shard 0's gradient; 0 if unknown."""
    return max(part.learnt for part in parts)


def inexact(parts: Parts) -> str:
    """Return why the weights depend on which workers computed them from this step on, or "" if they do not."""
    return next((part.inexact for part in parts if part.inexact), STATE_LOST if reset(parts) else "")


def cut(parts: Parts) -> Resharding:
    """Return the newest resharding request that all members have received."""
    return min((part.cut for part in parts), key=lambda cut: cut.number)


def uncovered(parts: Parts, shards: int) -> tuple[int, ...]:
    """Return the shards that were not computed by exactly one member. The result is empty unless orch has a bug."""
    carried = sorted(shard for part in parts for shard in part.shards)
    if carried == [*range(shards)]:
        return ()
    times = Counter(carried)
    return tuple(shard for shard in range(shards) if times[Shard(shard)] != 1)


def difference(parts: Parts) -> Difference | None:
    """Return the first state digest on which members differ; None if all agree or this step is not checked.

    A digest of `NOT_HERE` agrees with every other one.
    """
    reported = {part.member: part.digests for part in parts if part.digests is not None}
    if len({*reported.values()}) <= 1:
        return None
    if len({len(digests) for digests in reported.values()}) > 1:
        return Difference(None, _grouped({member: len(digests) for member, digests in reported.items()}))
    for index, column in enumerate(zip(*reported.values(), strict=True)):
        here = {member: digest for member, digest in zip(reported, column, strict=True) if digest != NOT_HERE}
        if len({*here.values()}) > 1:
            return Difference(index, _grouped(here))
    return None


_WIRE = msgspec.msgpack.Decoder(tuple[str, BarrierPart])  # `presence` is sent as text: MessagePack stops at 64 bits


def pack(part: BarrierPart) -> bytes:
    """Serialize a part for the barrier exchange: as MessagePack, or as JSON if MessagePack cannot hold it."""
    try:
        return msgspec.msgpack.encode((f"{part.presence:x}", msgspec.structs.replace(part, presence=0)))
    except (UnicodeEncodeError, OverflowError):  # such as a file name that is not UTF-8
        return json.dumps(encode(part)).encode()


def unpack(packed: bytes | bytearray) -> BarrierPart:
    """Parse a barrier part that :func:`pack` has serialized. Raises MalformedMessage."""
    try:
        if packed.startswith(b"{"):
            return decode(json.loads(packed))
        present, part = _WIRE.decode(packed)
        return msgspec.structs.replace(part, presence=int(present, 16))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedMessage(f"a barrier part cannot be read: {error!r}") from error


def encode(part: BarrierPart) -> dict[str, Any]:
    """Convert a part to JSON data, for results that are forwarded or stored. Python's JSON preserves every float64."""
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
        "cost": part.cost,
        "cut": [part.cut.number, part.cut.shards],
        "saves": part.saves,
        "taste": part.data_checksum,  # the name in stored checkpoints
        "learnt": part.learnt,
        "inexact": part.inexact,
        "cursor": None if part.cursor is None else part.cursor.row,
        **({"said": part.said} if part.said else {}),
        **({"forms": part.forms} if part.forms else {}),
        **({"misled": True} if part.misled else {}),
        **({"frozen": part.frozen} if part.frozen else {}),
        **({"leftovers": part.leftovers} if part.leftovers else {}),
    }


def decode(raw: Any) -> BarrierPart:
    """Build a barrier part from the JSON data that :func:`encode` returns. Raises MalformedMessage."""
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
            cost=int(raw["cost"]),
            cut=Resharding(*(int(number) for number in raw["cut"])),
            saves=int(raw["saves"]),
            data_checksum=int(raw["taste"]),
            learnt=int(raw.get("learnt", 0)),  # older checkpoints have none of these
            inexact=str(raw.get("inexact", "")),
            misled=bool(raw.get("misled")),
            frozen=str(raw.get("frozen", "")),
            leftovers=str(raw.get("leftovers", "")),
            forms=str(raw.get("forms", "")),
            said=str(raw.get("said", "")),
            cursor=None if raw["cursor"] is None else Cursor.of(raw["cursor"]),
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise MalformedMessage(f"a barrier part cannot be read: {error!r}") from error


def _floats(values: Mapping[str, Any]) -> dict[str, float]:
    return {str(name): float(value) for name, value in values.items()}


def _sum(values: Mapping[Shard, float], shards: int) -> float:
    total = combine({leaf(shard): value for shard, value in values.items()}, shards, lambda left, right: left + right)
    return 0.0 if total is None else total


def _grouped(values: Mapping[int, int]) -> tuple[tuple[int, ...], ...]:
    groups: dict[int, list[int]] = {}
    for member, value in values.items():
        groups.setdefault(value, []).append(member)
    return _largest_first(tuple(sorted(group)) for group in groups.values())


def _largest_first(groups: Iterable[tuple[int, ...]]) -> tuple[tuple[int, ...], ...]:
    return tuple(sorted(groups, key=lambda group: (-len(group), group)))
