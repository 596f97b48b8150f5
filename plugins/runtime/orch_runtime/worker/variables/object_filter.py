"""Rules for which objects and submodules orch searches when it looks for a script's state."""

import argparse
import weakref
from collections.abc import Iterable
from enum import Enum
from types import (
    SimpleNamespace,
)
from typing import Any

from torch import nn

from orch_runtime.worker.user_code.script_code import FRAMEWORKS, is_own, package_of
from orch_runtime.worker.variables.variable_holders import own_slots
from orch_runtime.worker.variables.variable_table import Path, is_plain

THREADING = ("threading", "_thread")


class ObjectFilter:
    """A filter that selects the objects whose attributes are searched for the script's state.

    A framework's adapter can register further objects to search or to skip.
    """

    def __init__(self) -> None:
        self.watches_libraries = False  # whether the modules of all libraries but PyTorch are watched, too
        self.skips_shared = False  # whether to leave out objects with a lock, which other threads change
        self._owners: dict[int, Any] = {}
        self._owner_packages: set[str] = set()
        self._prepared: dict[int, Any] = {}
        self._parts: dict[int, tuple[weakref.ref[nn.Module], list[tuple[Path, weakref.ref[nn.Module]]]]] = {}

    def register(self, owners: Iterable[Any], prepared: Iterable[Any]) -> None:
        """Tell orch how to treat certain objects when it searches the script's variables for state to save.

        `owners` are objects from libraries whose attributes should be searched, too. `prepared` are objects that orch
        already saves by other means, such as the model and the optimizer.
        """
        self._owners |= {id(owner): owner for owner in owners}
        self._owner_packages = {package_of(type(owner)) for owner in self._owners.values()} - FRAMEWORKS
        self._prepared |= {id(instance): instance for instance in prepared}

    @property
    def prepared(self) -> Iterable[Any]:
        """The models, optimizers, tensors and other objects that orch already saves as part of the training state."""
        return self._prepared.values()

    def is_prepared(self, value: Any) -> bool:
        """Return whether orch already saves `value` as part of the training state, like the model or the optimizer."""
        return id(value) in self._prepared

    def follows(self, value: Any) -> bool:
        """Return whether the search for the script's state should look at the attributes of `value`."""
        kind: Any = type(value)
        attributes = getattr(value, "__dict__", {} if own_slots(kind) else None)
        if not isinstance(attributes, dict) or isinstance(value, Enum):
            return False
        kinds = {*map(type, [*attributes.values()])}  # a copy, because another thread may change the object
        if self.skips_shared and any(package_of(held) in THREADING for held in kinds):
            return False
        if id(value) in self._owners or is_own(kind) or kind in (SimpleNamespace, argparse.Namespace):
            return True
        has_state = hasattr(kind, "state_dict") and package_of(kind) not in FRAMEWORKS
        return has_state or all(map(is_plain, kinds))

    def is_watched(self, module: nn.Module) -> bool:
        """Return whether orch must track the plain Python attributes of an `nn.Module` as training state.

        This is true for torchmetrics objects, and for classes that the script defines. A framework's adapter can also
        register library objects to track. Modules from the same packages as these objects are then tracked too.
        """
        return (
            id(module) in self._owners
            or is_own(type(module))
            or package_of(type(module)) in self._owner_packages
            or (self.watches_libraries and package_of(type(module)) != "torch")
            or any(package_of(base) == "torchmetrics" for base in type(module).__mro__)
        )

    def has_own_buffers(self, module: nn.Module) -> bool:
        """Return whether a module has buffers that are not saved with the model, like a loss with a running mean."""
        return bool(module._buffers) and id(module) not in self._prepared

    def parts_of(self, model: nn.Module) -> Iterable[tuple[Path, nn.Module]]:
        """Return (path, module) pairs for `model` and for the submodules whose attributes orch must watch for changes.

        A submodule is included if the script defines its class, if it is a metric, or if it has buffers that are not
        saved with the model. A path is the submodule's dotted name, split into a tuple.
        """
        known = self._parts.get(id(model))
        if known is None or known[0]() is not model:
            parts = [
                (tuple(name.split(".")) if name else (), weakref.ref(part))
                for name, part in model.named_modules()
                if part is model or self.is_watched(part) or self.has_own_buffers(part)
            ]
            known = self._parts[id(model)] = weakref.ref(model), parts
        return [(path, part) for path, reference in known[1] if (part := reference()) is not None]
