"""Dictionary-like views of classes, closures, samplers and layers, used to save and restore their state."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import FunctionType
from typing import Any

import numpy as np
from torch import Tensor, nn

from orch_runtime.worker.user_code.script_code import is_own
from orch_runtime.worker.variables.script_state import fingerprint_of
from orch_runtime.worker.variables.variable_table import COLLECTIONS, SCALARS, Entry, Kind

_changed_by_draws: dict[int, set[str]] = {}  # the names of attributes, by the id of their sampler


class ClassAttributes:
    """The attributes that a class defines itself, without methods and properties."""

    def __init__(self, kind: type) -> None:
        self._kind = kind

    def items(self) -> Iterator[tuple[str, Any]]:
        return ((name, value) for name, value in [*vars(self._kind).items()] if not hasattr(type(value), "__get__"))

    def __setitem__(self, name: str, value: Any) -> None:
        setattr(self._kind, name, value)


class ClosureVariables:
    """The variables that a function shares with the function that has defined it."""

    def __init__(self, function: FunctionType) -> None:
        self._cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))

    def items(self) -> Iterator[tuple[str, Any]]:
        for name, cell in self._cells.items():
            with suppress(ValueError):  # the variable has no value
                yield name, cell.cell_contents

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._cells:  # a resumed script may have lost it
            self._cells[name].cell_contents = value


class SamplerSettings:
    """A dictionary-like view of a sampler's data attributes, such as its weights, for saving and restoring them.

    Attributes that the sampler itself changes during iteration are left out. A new worker reproduces their values
    anyway, because it iterates over the sampler once for each past epoch.
    """

    def __init__(self, sampler: object) -> None:
        self._sampler = sampler

    @property
    def is_observed(self) -> bool:
        """Whether orch has learned, by watching an iteration, which attributes the sampler changes by itself."""
        return id(self._sampler) in _changed_by_draws

    def items(self) -> Iterator[tuple[str, Any]]:
        plain = (*SCALARS, *COLLECTIONS, Tensor, np.ndarray)
        drawn = _changed_by_draws.get(id(self._sampler), ())
        return (
            (name, value)
            for name, value in vars(self._sampler).items()
            if isinstance(value, plain) and name not in drawn
        )

    def __setitem__(self, name: str, value: Any) -> None:
        vars(self._sampler)[name] = value


@contextmanager
def drawing(samplers: Collection[object]) -> Iterator[None]:
    """Record which attributes of `samplers` change within the `with` block, in which the caller iterates over them.

    Such attributes need not be saved, because a new worker reproduces them by iterating. Only samplers whose class the
    script defines are examined.
    """

    def marks(sampler: object) -> set[tuple[str, Any]]:
        return {(name, fingerprint_of(Entry(Kind.VALUE, value))) for name, value in SamplerSettings(sampler).items()}

    for new_sampler in samplers:
        _changed_by_draws.setdefault(id(new_sampler), set())
    before = [
        (sampler, marks(sampler)) for sampler in samplers if is_own(type(sampler)) and hasattr(sampler, "__dict__")
    ]
    yield
    for sampler, earlier in before:
        _changed_by_draws[id(sampler)].update(name for name, _ in earlier ^ marks(sampler))


class LayerSettings:
    """A dictionary-like view of the float attributes of layers, such as a dropout's `p`, for saving and restoring.

    The keys are dotted names. Attributes of other types are left out, because in layers from libraries they mostly
    belong to caches.
    """

    def __init__(self, layers: Mapping[str, nn.Module]) -> None:
        self._layers = layers
        self._known = set[str]()  # these count even if the script assigns 0

    def items(self) -> Iterator[tuple[str, Any]]:
        for prefix, layer in self._layers.items():
            for name, value in vars(layer).items():
                if isinstance(value, float) or (type(value) is int and f"{prefix}.{name}" in self._known):
                    self._known.add(f"{prefix}.{name}")
                    yield f"{prefix}.{name}", value

    def __setitem__(self, name: str, value: Any) -> None:
        prefix, _, attribute = name.rpartition(".")
        if prefix in self._layers:  # a resumed script may have lost it
            vars(self._layers[prefix])[attribute] = value
