"""The implementation of ``run.carry``: values that a pass hands to the next pass of its shard, such as an LSTM's state.

Every member has the values of all shards, as part of the training state. A pass works on copies. Its new values are
sent with the step's gradient sums and take effect when the step is applied. So any worker that computes a shard next,
or recomputes it, starts from the same values.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError, LoopError, MalformedMessage
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.worker.state import tensorfile
from orch_runtime.worker.state.packing import Packer, unpack

Values = Mapping[str, Any]  # by name; never modified in place

_LENGTH_BYTES = 8
_PLAIN = "plain"  # the key of the encoded tensor that holds all non-tensor values as JSON


class CarriedValues:
    """A worker's copy of the ``run.carry`` values of all shards. Saved and restored through its `state_dict`."""

    name = "carry()"  # used in states and in messages

    def __init__(self, device: Callable[[], torch.device]) -> None:
        self._device = device
        self.variables: Sequence[str] = ()  # names that are variables of the loop over `run.loader`
        self.holds_results = False  # a framework adapter uses these values to exchange the results of a step's passes
        self._before_resharding: list[Values] = []  # those results, if the shard count has changed since their step
        self._variables_left: Values = {}  # the loop variables' values after the last iteration's backward pass
        self._first: Values = {}  # the initial values of a new shard
        self._shards: list[Values] = []  # per shard, the values that have been set since
        self._results: dict[Shard, Values] = {}  # the results of the open step's passes
        self._began_with: Values | None = None  # the values at the start of the current pass
        self._present: dict[str, Any] = {}  # the values that the current pass has read or set

    @property
    def names(self) -> Sequence[str]:
        return tuple(self._first)

    def add(self, values: Values) -> None:
        """Register the names and initial values given to ``run.carry``, which keeps per-shard values across steps.

        Raises ConfigurationError if `values` is empty, a name is already registered, or a value cannot be serialized.
        """
        if not values:
            raise ConfigurationError(
                "run.carry() was given nothing: name what it carries, as in run.carry(hidden=None)"
            )
        for name, value in values.items():
            if name in self._first:
                raise ConfigurationError(f"run.carry({name}=...) was called twice: give each value a name of its own")
            self._first = {**self._first, name: self._copied(name, value)}

    def reshard(self, shards: int) -> None:
        """Set the number of shards, and reset each shard's ``run.carry`` values, such as an LSTM's state."""
        self._before_resharding = (
            self._shards if self.holds_results else []
        )  # the post-backward code has yet to read them
        self._shards = [{} for _ in range(shards)]
        self._results.clear()

    # ---------------------------------------------------------------- for the script

    @property
    def is_in_pass(self) -> bool:
        return self._began_with is not None

    def get(self, name: str) -> Any:
        """Return the value `name` that ``run.carry`` keeps across steps for the shard of the current pass.

        The pass gets its own copy, which the script may modify. Call this only during a pass.
        """
        assert self._began_with is not None
        if name not in self._present:
            self._present[name] = self._copied(name, self._began_with.get(name, self._first[name]))
        return self._present[name]

    def set(self, name: str, value: Any) -> None:
        """Set the value `name`, which ``run.carry`` keeps across steps for each shard.

        During a pass, this affects only that pass's shard. Outside a pass, it affects all shards, and raises
        ConfigurationError if the value cannot be serialized.
        """
        if self.is_in_pass:
            self._present[name] = value
        elif self._shards:
            value = self._copied(name, value)
            self._shards = [{**values, name: value} for values in self._shards]
            self._before_resharding = []
        else:
            self._first = {**self._first, name: self._copied(name, value)}

    @property
    def by_shard(self) -> Sequence[Values]:
        """For each shard, the values that ``run.carry`` keeps across steps, as they were after the last step."""
        return tuple({**self._first, **values} for values in self._before_resharding or self._shards)

    # ---------------------------------------------------------------- variables of a loop

    def begin_loop(self, known: Values) -> None:
        """Find the ``run.carry`` variables that the script has assigned between loops, and set them in all shards.

        `known` maps the names of the local variables in the script's training function to their current values.
        """
        for name in self._changed(known):
            self.set(name, known[name])

    def begin_iteration(self, known: Values) -> None:
        """Raise LoopError if the script has changed a ``run.carry`` variable after ``loss.backward()``.

        Such variables have one value per shard, and the code after the backward pass belongs to no shard.
        """
        for name in self._changed(known):
            raise LoopError(
                f"{name} was changed after loss.backward(): run.carry() hands on what the code before that makes of it"
            )

    def _changed(self, known: Values) -> list[str]:
        left = self._variables_left
        return [name for name in self.variables if name in known and not _is_same(known[name], left.get(name, self))]

    def take_variables(self, known: Values) -> None:
        """Record the values that the script's ``run.carry`` variables have at the end of a pass.

        `known` maps the names of the script's local variables to their current values.
        """
        self._present.update({name: known[name] for name in self.variables if name in known})

    def leave_variables(self, known: Values) -> None:
        """Remember the variables named in ``run.carry`` after the script's backward pass, to detect later changes."""
        self._variables_left = {name: known[name] for name in self.variables if name in known}

    def give_variables(self) -> Values:
        """Return the values that the script's variables named in ``run.carry`` must have in the current pass."""
        return {name: self.get(name) for name in self.variables}

    # ---------------------------------------------------------------- passes

    def begin_pass(self, shard: Shard) -> None:
        self.begin(self._shards[shard])

    def end_pass(self, shard: Shard) -> None:
        """Record the ``run.carry`` values, such as an LSTM's state, that a pass over `shard` leaves for the next step.

        Raises ConfigurationError if they cannot be serialized.
        """
        self._results[shard] = self.end()

    def begin(self, values: Values) -> None:
        """Start a pass. `values` are those that ``run.carry`` has kept for its shard, such as an LSTM's state."""
        self._began_with = values
        self._present = {}

    def end(self) -> Values:
        """End the current pass, and return copies of the ``run.carry`` values that it has read or set."""
        present = {name: self._copied(name, value) for name, value in self._present.items()}
        self.leave()
        return present

    def leave(self) -> None:
        """End the current pass without keeping its changes to the ``run.carry`` values."""
        self._began_with = None
        self._present = {}

    @contextmanager
    def from_the_start(self) -> Iterator[None]:
        """Return a context for a pass that begins with the initial values and leaves nothing, even within a pass."""
        outer = self._began_with, self._present
        self.begin({})
        try:
            yield
        finally:
            self._began_with, self._present = outer

    def sent(self, shard: Shard) -> Tensor:
        """Return the ``run.carry`` values that this step's pass over `shard` has produced, as a byte tensor.

        The tensor is empty if the pass has produced none.
        """
        if not (result := self._results.get(shard)):
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        return _joined(pieces_of(result))

    def apply(self, sent: Sequence[Tensor] | None) -> None:
        """Make the ``run.carry`` values from a finished step the starting values of each shard's next pass.

        `sent` has the serialized values of every shard. It is None if no other worker ran a pass, and this worker's own
        results are then used.
        """
        self._before_resharding = []
        if sent is not None:
            self._results = {
                Shard(shard): self._received(encoded) for shard, encoded in enumerate(sent) if len(encoded)
            }
        for shard, result in self._results.items():
            self._shards[shard] = {**self._shards[shard], **result}
        self._results.clear()

    # ---------------------------------------------------------------- as a part of State(s)

    def state_dict(self) -> dict[str, Any]:
        return {"shards": [dict(values) for values in self._shards]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the ``run.carry`` values of all shards from `state`.

        If `state` has a different number of shards than this job, the current values are kept instead. That can happen
        if it was saved by a script that did not use ``run.carry``.
        """
        if len(state["shards"]) == len(self._shards):
            self._shards = [self._all_copied(values) for values in state["shards"]]
        self._results.clear()

    # ---------------------------------------------------------------- copies

    def _received(self, sent: Tensor) -> Values:
        return from_pieces(bytes_of(sent), self._copied_tensor)

    def _all_copied(self, values: Values) -> Values:
        return {name: self._copied(name, value) for name, value in values.items()}

    def _copied(self, name: str, value: Any) -> Any:
        """Return a detached copy of `value` whose tensors are contiguous and on the worker's device."""
        packer = Packer()
        raw = packer.pack(value, f"carry({name})")
        return unpack(raw, [*map(self._copied_tensor, packer.tensors)])

    def _copied_tensor(self, tensor: Tensor) -> Tensor:
        return tensor.to(self._device(), copy=True, memory_format=torch.contiguous_format)


class Carried:
    """The object that ``run.carry`` returns, whose attributes are the carried values of the current pass's shard.

    In a pass, attributes can be read and assigned. Outside a pass, an assignment applies to all shards, and iterating
    over the object yields one mapping from names to values per shard.

    Raises:
        AttributeError: The name was not given to ``run.carry``.
        LoopError: An attribute is read outside a pass, or the object is iterated over inside one.
    """

    __slots__ = ("_values", "_wrong")
    _values: CarriedValues
    _wrong: Callable[[str], LoopError]

    def __init__(self, values: CarriedValues, wrong: Callable[[str], LoopError]) -> None:
        object.__setattr__(self, "_values", values)
        object.__setattr__(self, "_wrong", wrong)

    def __getattr__(self, name: str) -> Any:
        self._check(name)
        if not self._values.is_in_pass:
            raise self._wrong(
                f"{name} was read outside of a pass, but each shard has its own: read what run.carry() returns in the "
                f"inner loop"
            )
        return self._values.get(name)

    def __setattr__(self, name: str, value: Any) -> None:
        self._check(name)
        self._values.set(name, value)

    def __iter__(self) -> Iterator[Values]:
        if self._values.is_in_pass:
            raise self._wrong(
                "the values of all shards were read in a pass, which has those of its own: read them after it"
            )
        return iter(self._values.by_shard)

    def _check(self, name: str) -> None:
        if name not in self._values.names:
            known = ", ".join(self._values.names)
            raise AttributeError(f"run.carry() was not given {name}, only {known}: name every value there")


def _is_same(first: Any, second: Any) -> bool:
    """Return whether two values are one object, or equal tensors, numbers, strings, or lists or tuples of them."""
    if first is second:
        return True
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        return first.shape == second.shape and torch.equal(first, second)
    if isinstance(first, tuple | list) and type(first) is type(second) and len(first) == len(second):
        return all(map(_is_same, first, second))
    return type(first) is type(second) and isinstance(first, int | float | str) and first == second


def pieces_of(values: Values) -> list[bytes | memoryview]:
    """Serialize named values for the end of a step, faster than :func:`encode` does.

    The pieces are the length of a JSON text, that text, and any tensors in safetensors format.
    """
    plain, tensors = _packed(values)
    plain += b" " * (-len(plain) % _LENGTH_BYTES)  # unaligned tensors would need another copy
    return [len(plain).to_bytes(_LENGTH_BYTES), plain, *(tensorfile.pieces(tensors) if tensors else ())]


def from_pieces(data: memoryview, place: Callable[[Tensor], Tensor], there: torch.device | None = None) -> Values:
    """Rebuild the values from the joined results of :func:`pieces_of`, and apply `place` to each tensor.

    A tensor that was on an accelerator moves to the device `there`, if that is given.
    """
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])
    tensors = tensorfile.parse(data[end:]) if end < len(data) else {}
    return _unpacked(data[_LENGTH_BYTES:end], {key: place(tensor) for key, tensor in tensors.items()}, there)


def encode(values: Values, call: str = "") -> Tensor:
    """Serialize named values into a byte tensor. Raise ConfigurationError for a value that cannot be serialized.

    `call` names the script's call in that error, if it is not ``run.carry()``.
    """
    plain, tensors = _packed(values, call)
    return _joined(tensorfile.pieces({_PLAIN: _joined([plain]), **tensors}))


def decode(sent: Tensor) -> Values:
    """Rebuild the named values that :func:`encode` has serialized into the byte tensor `sent`.

    The returned tensors may share memory with `sent`. Raises MalformedMessage if the bytes are invalid.
    """
    tensors = tensorfile.parse(bytes_of(sent))
    return _unpacked(bytes_of(tensors.pop(_PLAIN)) if _PLAIN in tensors else b"", tensors)


def rewritten(sent: bytes, change: Callable[[Any], Any]) -> bytes:
    """Return `sent`, the bytes of a result of :func:`encode`, with `change` applied to each packed value in it."""
    tensors = tensorfile.parse(memoryview(bytearray(sent)))
    named = [[name, change(packed)] for name, packed in json.loads(bytes(bytes_of(tensors.pop(_PLAIN))))]
    return b"".join(tensorfile.pieces({_PLAIN: _joined([json.dumps(named).encode()]), **tensors}))


def _packed(values: Values, call: str = "") -> tuple[bytes, dict[str, Tensor]]:
    """Serialize `values` into a pair: JSON bytes, and a dict of the CPU tensors that the JSON refers to."""
    packer = Packer()
    named = [[name, packer.pack(value, call or f"carry({name})")] for name, value in values.items()]
    return json.dumps(named).encode(), {str(index): tensor.cpu() for index, tensor in enumerate(packer.tensors)}


def _unpacked(plain: bytes | memoryview, tensors: Mapping[str, Tensor], there: torch.device | None = None) -> Values:
    try:
        listed = [tensors[str(index)] for index in range(len(tensors))]
        return {str(name): unpack(raw, listed, there) for name, raw in json.loads(bytes(plain))}
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedMessage(f"carried values cannot be read: {error!r}") from error


def _joined(pieces: Iterable[bytes | memoryview]) -> Tensor:
    return torch.frombuffer(bytearray().join(pieces), dtype=torch.uint8)
