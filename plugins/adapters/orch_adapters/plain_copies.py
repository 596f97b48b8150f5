"""Pickling and deep copying of a framework's objects without orch's additions to them.

Scripts and libraries pickle trainers, callbacks and loaders, for example to save their whole set-up. orch's additions
lead to the worker's threads and sockets, which cannot be pickled, and a file with them could not be loaded without
orch. So each addition is replaced by what the script would have without orch. Such a copy is no part of the job.
"""

import copy
import operator
from collections.abc import Callable
from typing import Any, ClassVar, Self, SupportsIndex


class StandsIn:
    """The base class of a wrapper that is pickled and deep-copied as the object that it wraps, `_plain`."""

    _plain: Any

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return operator.getitem, ((self._plain,), 0)  # a pickle has to name a call, and this one needs no orch

    def __copy__(self) -> Self:
        return _shallow_copy(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self._plain, memo)


class Override(StandsIn):
    """A replacement for one object's bound method `plain`, which calls `method` with `plain` as its first argument."""

    def __init__(self, method: Callable[..., Any], plain: Callable[..., Any]) -> None:
        self._method = method
        self._plain = plain

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._method(self._plain, *args, **options)


class MixedIn:
    """The base class of a mixin whose instances are pickled and deep-copied as instances of the framework's class.

    The framework's class must be the last base of the class that combines it with the mixin.

    Attributes:
        added_attributes: The names of the instance attributes that a copy leaves out.
    """

    added_attributes: ClassVar[tuple[str, ...]] = ()

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        kind: type = type(self)
        while issubclass(kind, MixedIn):
            kind = kind.__bases__[-1]
        return object.__new__, (kind,), self._plain_state()

    def __copy__(self) -> Self:
        return _shallow_copy(self)

    def _plain_state(self) -> Any:
        """Return the state that the object would have without orch."""
        state = self.__getstate__()
        if not isinstance(state, dict):
            return state
        return {name: value for name, value in state.items() if name not in self.added_attributes}


def _shallow_copy[T](instance: T) -> T:
    """Return a copy that shares all attributes with `instance`, and so still belongs to the job."""
    duplicate = object.__new__(type(instance))
    vars(duplicate).update(vars(instance))
    return duplicate
