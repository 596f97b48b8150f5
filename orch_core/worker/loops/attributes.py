"""What a loop's body counts in objects, such as ``self.step += 1``, is as a trip has found it when the body runs again.

Only plain values are put back. A file or a connection that an object has opened meanwhile stays with it.
"""

from collections.abc import Collection, Iterator, Mapping
from types import ModuleType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

MOST_KEYS = 1000  # a larger dictionary is data
_PLAIN = (int, float, str, tuple, list, Tensor)
_OF_THREADS = {"asyncio", "concurrent", "multiprocessing", "queue", "threading"}  # others change them meanwhile
_WITHOUT = {*_OF_THREADS, "orch_core"}


class Attributes:
    """Plain values of some objects, as they are now."""

    def __init__(self, dictionaries: Collection[dict[Any, Any]]) -> None:
        self._values = [(one, one.copy()) for one in dictionaries if len(one) <= MOST_KEYS]

    def now(self) -> "Attributes":
        """Of the same objects."""
        return Attributes([one for one, _ in self._values])

    def put(self) -> None:
        """The objects have these values again."""
        for one, values in self._values:
            for key, value in values.items():
                if isinstance(value, _PLAIN) and one.get(key) is not value:
                    one[key] = value


class Reached:
    """The objects that `a.b.c` names in a loop's body: a, b and c. They are mostly the same in each trip, so they are
    looked up again only if one of these names has got another object."""

    def __init__(self, paths: Collection[tuple[str, ...]]) -> None:
        self._paths = paths
        self._roots: dict[str, Any] = {}  # variable -> its value
        self._links: list[tuple[Mapping[str, Any], str, Any]] = []  # (an object's attributes, the name, its value)
        self._found: Collection[dict[Any, Any]] = ()

    def now(self, known: Mapping[str, Any]) -> Attributes:
        """`known`: all variables with which these paths begin."""
        if not self._is_current(known):
            self._look_up(known)
        return Attributes(self._found)

    def _is_current(self, known: Mapping[str, Any]) -> bool:
        """Each trip asks, so there are as few calls as can be."""
        for name, before in self._roots.items():
            if (value := known.get(name)) is not before and _object(value) is not before:
                return False
        for home, name, before in self._links:
            if home.get(name) is not before:
                return False
        return bool(self._roots)

    def _look_up(self, known: Mapping[str, Any]) -> None:
        """No property is asked."""
        self._roots = {path[0]: _object(known.get(path[0])) for path in self._paths}
        self._links = []
        values = [*self._roots.values()]
        for path in self._paths:
            value = self._roots[path[0]]
            for name in path[1:]:
                value = self._follow(value, name)
                values.append(value)
        optimizers = [one for value in values for one in _optimizers(value)]
        groups = [group for one in optimizers for group in self._follow(one, "param_groups")]  # a state brings new ones
        self._found = {id(one): one for one in (*(d for value in values for d in _dictionary(value)), *groups)}.values()

    def _follow(self, value: Any, name: str) -> Any:
        home = getattr(value, "__dict__", {})
        self._links.append((home, name, home.get(name)))
        return self._links[-1][2]


def _object(value: Any) -> Any:
    """None if it has no attributes that a script sets: a loss is another tensor in each trip."""
    return None if type(value) in _PLAIN or isinstance(value, Tensor) else value


def _dictionary(value: Any) -> Iterator[dict[Any, Any]]:
    """In which an object has its values, if a script may count in it."""
    kind = type(value)
    if isinstance(value, dict):
        yield value
    elif isinstance(value, type | ModuleType) or kind.__module__.partition(".")[0] in _WITHOUT:
        pass
    elif not (isinstance(value, nn.Module) and kind.__module__.startswith("torch.")):
        yield getattr(value, "__dict__", {})
    if isinstance(value, LRScheduler):
        for part in getattr(value, "_schedulers", ()):
            yield from _dictionary(part)


def _optimizers(value: Any) -> Iterator[Optimizer]:
    if isinstance(value, Optimizer):
        yield value if "param_groups" in vars(value) else vars(value)["optimizer"]  # Accelerate's has another one in it
    elif isinstance(value, LRScheduler):
        yield value.optimizer
