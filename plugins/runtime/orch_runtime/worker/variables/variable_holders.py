"""Dictionary-like access to state that has no `__dict__`: local variables, `__slots__` and random generators."""

import contextlib
import functools
import json
import random
from collections.abc import Iterable, Mapping
from types import (
    FrameType,
    MemberDescriptorType,
)
from typing import Any

import numpy as np
import torch

from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.user_code.script_code import is_own


class Variables:
    """The variables of a running function, as a mapping that can be written to."""

    def __init__(self, frame: FrameType) -> None:
        self.frame = frame

    def items(self) -> Iterable[tuple[str, Any]]:
        return frame_variables.variables(self.frame).items()

    def __setitem__(self, name: str, value: Any) -> None:
        code = self.frame.f_code
        if name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):  # a resumed script may have lost it
            frame_variables.assign(self.frame, {name: value})


class SlottedAttributes:
    """A dictionary-like view for reading and writing the attributes of an object with `__slots__`."""

    def __init__(self, owner: Any, slots: Mapping[str, MemberDescriptorType]) -> None:
        self._owner = owner
        self._slots = slots
        self._others: dict[str, Any] = getattr(owner, "__dict__", {})

    def copy(self) -> dict[str, Any]:
        attributes = self._others.copy()
        for name, slot in self._slots.items():
            with contextlib.suppress(AttributeError):  # the slot is empty
                attributes[name] = slot.__get__(self._owner)
        return attributes

    def items(self) -> Iterable[tuple[str, Any]]:
        return self.copy().items()

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._slots:
            self._slots[name].__set__(self._owner, value)
        else:
            self._others[name] = value

    def pop(self, name: str, default: None) -> None:
        if name in self._slots:
            with contextlib.suppress(AttributeError):
                self._slots[name].__delete__(self._owner)
        else:
            self._others.pop(name, default)


class GeneratorState:
    """The state of a random number generator, as a mapping with the one key "state"."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator

    def items(self) -> Iterable[tuple[str, Any]]:
        match generator := self._generator:
            case torch.Generator():
                return [("state", generator.get_state().numpy().tobytes())]
            case random.Random():
                state: Any = generator.getstate()
            case np.random.Generator():
                state = generator.bit_generator.state
            case _:
                state = generator.get_state(legacy=False)
        return [("state", json.dumps(state, default=np.ndarray.tolist))]

    def __setitem__(self, name: str, state: Any) -> None:
        match generator := self._generator:
            case torch.Generator():
                generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
            case random.Random():
                version, words, gauss = json.loads(state)
                generator.setstate((version, tuple(words), gauss))
            case np.random.Generator():
                generator.bit_generator.state = json.loads(state)
            case _:
                generator.set_state(json.loads(state))


@functools.cache
def own_slots(kind: type) -> dict[str, MemberDescriptorType]:
    """Return the `__slots__` descriptors of the class `kind` by name, leaving out those that libraries declare."""
    bases = [vars(base) for base in reversed(kind.__mro__) if "__slots__" in vars(base) and is_own(base)]
    return {name: member for base in bases for name, member in base.items() if isinstance(member, MemberDescriptorType)}
