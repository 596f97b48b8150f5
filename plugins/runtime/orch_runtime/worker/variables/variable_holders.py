"""Dictionary-like access to state that has no `__dict__`: local variables, `__slots__`, generators, optimizers."""

import contextlib
import functools
import json
import random
from collections.abc import Iterable, Mapping
from itertools import chain, repeat
from operator import call
from types import (
    FrameType,
    MemberDescriptorType,
    MethodType,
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


class SomeVariables:
    """The variables called `names` in a namespace, which may be exchanged. A bound method stands for its object."""

    def __init__(self, namespace: Any, names: Iterable[str]) -> None:
        self.namespace = namespace
        self._names = sorted(names)

    def items(self) -> Iterable[tuple[str, Any]]:
        namespace = self.namespace
        values = [(name, namespace[name]) for name in self._names if name in namespace]
        return [(name, value.__self__ if type(value) is MethodType else value) for name, value in values]

    def values(self) -> Iterable[Any]:
        """Return what each variable refers to, and this object for a variable without a value."""
        return map(self.namespace.get, self._names, repeat(self))

    def __setitem__(self, name: str, value: Any) -> None:
        self.namespace[name] = value


class SlottedAttributes:
    """A dictionary-like view for reading and writing the attributes of an object with `__slots__`."""

    def __init__(self, owner: Any, slots: Mapping[str, MemberDescriptorType]) -> None:
        self._owner = owner
        self._slots = slots
        self._getters = [functools.partial(slot.__get__, owner) for slot in slots.values()]
        self._others: dict[str, Any] = getattr(owner, "__dict__", {})

    @property
    def is_frozen(self) -> bool:
        """Whether the object is of a frozen dataclass."""
        parameters = vars(type(self._owner)).get("__dataclass_params__")
        return parameters is not None and parameters.frozen

    def copy(self) -> dict[str, Any]:
        attributes = self._others.copy()
        for name, slot in self._slots.items():
            with contextlib.suppress(AttributeError):  # the slot is empty
                attributes[name] = slot.__get__(self._owner)
        return attributes

    def items(self) -> Iterable[tuple[str, Any]]:
        return self.copy().items()

    def values(self) -> Iterable[Any]:
        try:
            return [*map(call, self._getters), *self._others.values()]
        except AttributeError:  # a slot is empty
            return [*chain.from_iterable(self.items())]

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


class OptimizerState:
    """An optimizer's values for its parameters, as a mapping with keys such as "3 exp_avg"."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._state = optimizer.state
        self._parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def items(self) -> Iterable[tuple[str, Any]]:
        return [
            (f"{number} {name}", value)
            for number, parameter in enumerate(self._parameters)
            for name, value in self._state.get(parameter, {}).items()
        ]

    def __setitem__(self, key: str, value: Any) -> None:
        number, name = key.split(" ", 1)
        self._state[self._parameters[int(number)]][name] = value


@functools.cache
def own_slots(kind: type) -> dict[str, MemberDescriptorType]:
    """Return the `__slots__` descriptors of the class `kind` by name, leaving out those that libraries declare."""
    bases = [vars(base) for base in reversed(kind.__mro__) if "__slots__" in vars(base) and is_own(base)]
    return {name: member for base in bases for name, member in base.items() if isinstance(member, MemberDescriptorType)}
