"""``run.carry``: what a pass hands to the next pass of the same shard, such as the hidden state of an LSTM.

Every member has the values of all shards: they are part of State(s). A pass works on copies. What it has made of them
travels with the step's sums and counts once the step is applied. So whoever computes a shard next, or computes it
again, begins with the same values.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError, LoopError, MalformedMessage
from orch_core.contracts.ids import Shard
from orch_core.dataplane.wire.tcp import bytes_of
from orch_core.worker.state import tensorfile
from orch_core.worker.state.packing import Packer, unpack

Values = Mapping[str, Any]  # by name. Nothing in them ever changes

_PLAIN = "plain"  # among the tensors that travel: everything that is none, as JSON


class CarriedValues:
    """One per job and worker. It recovers like a scheduler, by its `state_dict`."""

    name = "carry()"  # in states, and for people

    def __init__(self, device: Callable[[], torch.device]) -> None:
        self._device = device
        self.variables: Sequence[str] = ()  # names that are variables of the loop over `run.loader`
        self._variables_left: Values = {}  # what the newest trip has left in them
        self._first: Values = {}  # what a new shard begins with
        self._shards: list[Values] = []  # what passes have made of that since
        self._made: dict[Shard, Values] = {}  # by passes of the open step
        self._began_with: Values | None = None  # the present pass
        self._present: dict[str, Any] = {}  # what it has read or set

    @property
    def names(self) -> Sequence[str]:
        return tuple(self._first)

    def add(self, values: Values) -> None:
        """The script names them, with what a new shard begins with. Raises ConfigurationError."""
        if not values:
            raise ConfigurationError(
                "run.carry() was given nothing: name what it carries, as in run.carry(hidden=None)"
            )
        for name, value in values.items():
            if name in self._first:
                raise ConfigurationError(f"run.carry({name}=...) was called twice: give each value a name of its own")
            self._first = {**self._first, name: self._copied(name, value)}

    def cut(self, shards: int) -> None:
        """Batches are cut into so many shards from now on. All of them are new."""
        self._shards = [{} for _ in range(shards)]
        self._made.clear()

    # ---------------------------------------------------------------- for the script

    @property
    def is_in_pass(self) -> bool:
        return self._began_with is not None

    def get(self, name: str) -> Any:
        """In a pass. The script may change what it gets."""
        assert self._began_with is not None
        if name not in self._present:
            self._present[name] = self._copied(name, self._began_with.get(name, self._first[name]))
        return self._present[name]

    def set(self, name: str, value: Any) -> None:
        """In a pass for its shard, elsewhere for all of them. Raises ConfigurationError for what cannot be sent."""
        if self.is_in_pass:
            self._present[name] = value
        elif self._shards:
            value = self._copied(name, value)
            self._shards = [{**values, name: value} for values in self._shards]
        else:
            self._first = {**self._first, name: self._copied(name, value)}

    @property
    def by_shard(self) -> Sequence[Values]:
        """What the newest passes have made."""
        return tuple({**self._first, **values} for values in self._shards)

    # ---------------------------------------------------------------- variables of a loop

    def begin_loop(self, known: Values) -> None:
        """What the script has set anew since its last trip is for all shards. `known`: all variables that there are."""
        for name in self._changed(known):
            self.set(name, known[name])

    def begin_iteration(self, known: Values) -> None:
        """Raises LoopError for what the script has changed where it belongs to no shard."""
        for name in self._changed(known):
            raise LoopError(
                f"{name} was changed after loss.backward(): run.carry() hands on what the code before that makes of it"
            )

    def _changed(self, known: Values) -> list[str]:
        left = self._variables_left
        return [name for name in self.variables if name in known and not _is_same(known[name], left.get(name, self))]

    def take_variables(self, known: Values) -> None:
        """A pass has run."""
        self._present.update({name: known[name] for name in self.variables if name in known})

    def leave_variables(self, known: Values) -> None:
        """The backward pass of the script's own trip is over."""
        self._variables_left = {name: known[name] for name in self.variables if name in known}

    def give_variables(self) -> Values:
        """For the present pass."""
        return {name: self.get(name) for name in self.variables}

    # ---------------------------------------------------------------- passes

    def begin_pass(self, shard: Shard) -> None:
        self.begin(self._shards[shard])

    def end_pass(self, shard: Shard) -> None:
        """Raises ConfigurationError for what cannot be sent."""
        self._made[shard] = self.end()

    def begin(self, values: Values) -> None:
        """A pass over a shard that has these values."""
        self._began_with, self._present = values, {}

    def end(self) -> Values:
        """What the pass has made of them, where it has asked."""
        present = {name: self._copied(name, value) for name, value in self._present.items()}
        self.leave()
        return present

    def leave(self) -> None:
        """The pass was left, and does not count."""
        self._began_with, self._present = None, {}

    def sent(self, shard: Shard) -> Tensor:
        """What a pass of the open step has made, as it travels. Empty if there was none."""
        made = self._made.get(shard)
        return encode(made) if made else torch.empty(0, dtype=torch.uint8, device="cpu")

    def apply(self, sent: Sequence[Tensor] | None) -> None:
        """The step is applied. `sent`: by all shards. None: the only pass was here."""
        if sent is not None:
            self._made = {Shard(shard): self._received(one) for shard, one in enumerate(sent) if len(one)}
        for shard, made in self._made.items():
            self._shards[shard] = {**self._shards[shard], **made}
        self._made.clear()

    # ---------------------------------------------------------------- as a part of State(s)

    def state_dict(self) -> dict[str, Any]:
        return {"shards": [dict(values) for values in self._shards]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """It may be of a script that carried nothing, with another number of shards. Then the present ones are new."""
        if len(state["shards"]) == len(self._shards):
            self._shards = [self._all_copied(values) for values in state["shards"]]
        self._made.clear()

    # ---------------------------------------------------------------- copies

    def _received(self, sent: Tensor) -> Values:
        return self._all_copied(decode(sent))

    def _all_copied(self, values: Values) -> Values:
        return {name: self._copied(name, value) for name, value in values.items()}

    def _copied(self, name: str, value: Any) -> Any:
        """Without its gradient's history, and the same on every worker: tensors are contiguous and on its device."""
        packer = Packer()
        raw = packer.pack(value, f"carry({name})")
        copies = [
            tensor.to(self._device(), copy=True, memory_format=torch.contiguous_format) for tensor in packer.tensors
        ]
        return unpack(raw, copies)


class Carried:
    """What ``run.carry`` returns: its attributes are those of the shard whose pass is running.

    In the outer body one can loop over it, and gets the values of each shard, by name.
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


def _is_same(one: Any, other: Any) -> bool:
    """The same object, or one without its gradient's history."""
    if one is other:
        return True
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return one.shape == other.shape and torch.equal(one, other)
    if isinstance(one, tuple | list) and type(one) is type(other) and len(one) == len(other):
        return all(map(_is_same, one, other))
    return type(one) is type(other) and isinstance(one, int | float | str) and one == other


def encode(values: Values, call: str = "") -> Tensor:
    """As bytes. Raises ConfigurationError for what cannot be sent. `call`: that of the script, if not run.carry()."""
    packer = Packer()
    named = [[name, packer.pack(value, call or f"carry({name})")] for name, value in values.items()]
    plain = json.dumps(named).encode()
    tensors = {_PLAIN: torch.frombuffer(bytearray(plain), dtype=torch.uint8)}
    tensors |= {str(index): tensor.cpu() for index, tensor in enumerate(packer.tensors)}
    return torch.frombuffer(bytearray().join(tensorfile.pieces(tensors)), dtype=torch.uint8)


def decode(sent: Tensor) -> Values:
    """The inverse of :func:`encode`, in the same memory. Raises MalformedMessage."""
    tensors = tensorfile.parse(bytes_of(sent))
    try:
        named = json.loads(bytes(bytes_of(tensors.pop(_PLAIN))))
        return {str(name): unpack(raw, [tensors[str(index)] for index in range(len(tensors))]) for name, raw in named}
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedMessage(f"carried values cannot be read: {error!r}") from error
