"""The registry of the monkey patches that orch applies to Python and other libraries in a training script's process.

A module declares each patch as a constant, and applies it with that constant's methods::

    PATCH = Patch("torch.nn.Module.{train,eval}", reason="Notices evaluations.", off="--no-integrations")
    PATCH.wrap(torch.nn.Module, "eval", lambda original, module: original(module))

The arguments of a declaration must be literals, because `orch doctor --patches` reads them without importing the
module and its libraries. A method refuses a name that is not among the patch's targets, which keeps that list complete.
"""

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any

_ABSENT = object()
_applied: dict[tuple[object, str], Patch] = {}


class Patch:
    """The declaration of a monkey patch to Python or a library, with methods that apply it.

    Args:
        targets: The dotted names that change. ``a.{b,c}`` stands for two names, and ``a.*`` for any attribute of ``a``.
        reason: A sentence for users that says what the patch is for, and when it applies if not always.
        off: The option that switches the patch off, or "" if there is none.
    """

    def __init__(self, *targets: str, reason: str, off: str = "") -> None:
        self.targets = tuple(name for target in targets for name in _expanded(target))
        self.reason = reason
        self.off = off
        self._names = {target.rpartition(".")[2] for target in self.targets}

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Replace or add an attribute of a module, a class or an object."""
        self._record(owner, name)
        setattr(owner, name, value)

    def set_each(self, instances: Iterable[Any], name: str, value: Any) -> None:
        """Replace or add the same attribute of many objects, none of which is a module or a class."""
        self._record(None, name)
        for instance in instances:
            setattr(instance, name, value)

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Replace a function or method by one that returns ``wrapper(original, *args, **kwargs)``."""
        original = getattr(owner, name)

        @functools.wraps(original)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        self.set(owner, name, wrapped)

    def replace_function(
        self, name: str, wrapper: Callable[..., Any], module: ModuleType, *aliases: ModuleType
    ) -> None:
        """Replace the standard library's function `name` by one that calls ``wrapper(original, *args, **kwargs)``.

        `module` defines the function. `aliases` are other modules that export it, and they are patched too.

        The replacement adds no stack frame of its own. Like the original, it is pickled by name. This matters to
        libraries that identify a cached data set by a hash of pickled code.
        """
        original = getattr(module, name)
        replacement = functools.wraps(original)(_Function(wrapper, original))
        replacement.__module__ = module.__name__
        for owner in (module, *aliases):
            self.set(owner, name, replacement)

    @contextmanager
    def temporarily(self, owner: Any, name: str, value: Any) -> Iterator[None]:
        """Set an attribute within a context. If something else replaces the attribute meanwhile, that value stays."""
        before = vars(owner).get(name, _ABSENT)
        self.set(owner, name, value)
        try:
            yield
        finally:
            if vars(owner).get(name, _ABSENT) is value:
                delattr(owner, name) if before is _ABSENT else setattr(owner, name, before)

    def mix_in(self, instance: Any, mixin: type) -> None:
        """Change an object's class to a subclass in which the methods of `mixin` take precedence.

        This patch's list of target names must include the object's ``__class__``, as in ``package.Trainer.__class__``.
        """
        if not isinstance(instance, mixin):
            kind = type(instance)
            names = {"__module__": kind.__module__}
            try:
                self.set(instance, "__class__", type(kind.__name__, (mixin, kind), names))
            except TypeError:  # the first base decides the memory layout, which differs for `class Own(ABC, Trainer)`
                layout = type(kind.__name__, (kind,), names)
                self.set(instance, "__class__", type(kind.__name__, (layout, mixin, kind), names))

    def prepend(self, owner: Any, name: str, entry: object) -> None:
        """Put an entry first in a list such as ``sys.meta_path``."""
        self._record(owner, name)
        getattr(owner, name).insert(0, entry)

    def update(self, owner: Any, name: str, entries: Mapping[Any, Any]) -> None:
        """Add entries to a library's dictionary."""
        self._record(owner, name)
        getattr(owner, name).update(entries)

    def hook[Result](self, register: Callable[..., Result], *args: Any, **kwargs: Any) -> Result:
        """Install a process-wide hook by calling `register`, such as ``sys.addaudithook``.

        `register` must be one of the targets that this patch has declared.
        """
        self._record(None, register.__name__)
        return register(*args, **kwargs)

    def _record(self, owner: object, name: str) -> None:
        if name not in self._names and "*" not in self._names:
            raise ValueError(f"{name} is not a target of the patch of {', '.join(self.targets)}: declare it there")
        _applied[owner if issubclass(type(owner), type | ModuleType) else None, name] = self


def applied() -> dict[tuple[object, str], Patch]:
    """Return the patches applied in this process, keyed by (owner, attribute name).

    The owner is the patched module or class, or None for any other kind of object.
    """
    return dict(_applied)


class _Function(functools.partial[Any]):
    """A callable that is pickled by name and, like a built-in function, never becomes a bound method."""

    __name__: str

    def __reduce__(self) -> str:
        return self.__name__

    def __get__(self, *_: object) -> _Function:
        return self


def _expanded(target: str) -> list[str]:
    if (group := re.search(r"\{(.*?)\}", target)) is None:
        return [target]
    return [name for part in group[1].split(",") for name in _expanded(target.replace(group[0], part.strip(), 1))]
