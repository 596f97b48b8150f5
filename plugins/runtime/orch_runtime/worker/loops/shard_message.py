"""The message in which a shard's pass sends the script's values to all workers, with the step's barrier.

Every worker reads the messages of all shards in every step, and most hold only a few numbers. So plain values are
MessagePack, and only the others, such as tensors and tuples, take the slower way of the training state.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from msgspec.msgpack import Ext
from torch import Tensor

from orch_runtime.worker.loops.loop_site import SHAPE
from orch_runtime.worker.state.carried_values import from_pieces, pieces_of
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.variables.object_blueprints import Blueprint
from orch_runtime.worker.variables.variable_table import Path

_FRAME = msgspec.msgpack.Decoder(tuple[msgspec.Raw, bytearray])  # the plain values, and the others


class ShardMessage(msgspec.Struct):
    """The message that a shard's pass sends to all workers at the end of the step. Most passes send nothing.

    Attributes:
        parts: The pass's outcome. A worker with several processes has one for each slice.
        dtypes: The names of the types of the results that are tensors without dimensions.
        created: The blueprints of the objects that the pass has created.
        starts: For each number that the pass has changed, about the value that it had before.
        evidence: The fields of the loop's findings that this step's trial has changed. Only one shard sends them.
        weighting: After such a trial, a checksum of the way in which the shard's gradient is weighted.
        has_trial: Whether this shard has had a trial of its own.
        rules: The rules that this trial has found.
        graph: The checksum of the loss's graph, if it is new.
        is_due: Whether the next step should have a trial, or the next evaluation should be undivided.
    """

    parts: list[Outcome] = []
    dtypes: Mapping[str, str] = {}
    created: Mapping[Path, Blueprint] = {}
    starts: dict[str, float] = {}
    evidence: dict[str, Any] = {}
    weighting: int = 0
    has_trial: bool = False
    rules: dict[str, list[str]] = {}
    graph: int = 0
    is_due: bool = False

    def has_findings(self) -> bool:
        """Return whether the message changes what is known about its loop."""
        return bool(self.weighting or self.has_trial or self.graph or self.is_due)

    def pack(self) -> bytes:
        """Return the message as bytes, which are empty if it says nothing."""
        if not any(fields := msgspec.structs.astuple(self)):
            return b""
        others: dict[str, Any] = {}
        parts = [
            (_with_references(dict(part.results), others), _with_references(part.changes, others), part.counts)
            for part in self.parts
        ]
        plain = [_with_references(value, others) if value else value for value in fields[1:]]
        return msgspec.msgpack.encode(((parts, plain), b"".join(pieces_of(others)) if others else b""))

    @classmethod
    def unpack(cls, packed: bytes, device: torch.device) -> ShardMessage:
        plain, rest = _FRAME.decode(packed)
        others = from_pieces(memoryview(rest), Tensor.clone, device) if rest else {}
        parts, fields = msgspec.msgpack.decode(plain, ext_hook=lambda _, name: others[str(name, "ascii")])
        return cls([Outcome(None, *row) for row in parts], *fields)


def _with_references(value: Any, others: dict[str, Any]) -> Any:
    """Return `value` with a reference into `others` in place of each item that MessagePack would not keep exactly."""
    kind = type(value)
    if kind is list:
        return [item if type(item) is float else _with_references(item, others) for item in value]
    if kind is dict and SHAPE in value:
        return value
    if kind is dict and all(map(_is_plain_text, items := value.copy())):  # another thread may change it
        return {key: item if type(item) is float else _with_references(item, others) for key, item in items.items()}
    if kind in (float, bool) or value is None or _is_plain_text(value) or (kind is int and value.bit_length() < 64):
        return value
    name = str(len(others))
    others[name] = value
    return Ext(0, name.encode())


def _is_plain_text(value: Any) -> bool:
    return type(value) is str and value.isascii()  # other text may have surrogates, which UTF-8 lacks
