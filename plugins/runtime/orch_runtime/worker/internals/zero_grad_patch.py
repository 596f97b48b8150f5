"""A patch that reports ``zero_grad()`` calls on the models and optimizers that orch manages.

PyTorch has no hook for these calls.
"""

import functools
import weakref
from typing import Any, Protocol

from orch_runtime.patch_registry import Patch

PATCH = Patch(
    "torch.{nn.Module,optim.Optimizer}.zero_grad",
    reason="Refuses a call that would silently drop a prepared model's gradients. A subclass's own method is wrapped"
    " too.",
)


class Watcher(Protocol):
    """An object that manages the gradients of the script's models, and is notified before each ``zero_grad()``."""

    def before_zero_grad(self) -> None:
        """Raise an error if clearing the gradients now would give a wrong result."""


# By the id of a prepared model or optimizer, which lives at least as long as its watcher.
_WATCHERS: weakref.WeakValueDictionary[int, Watcher] = weakref.WeakValueDictionary()


def watch(obj: object, watcher: Watcher) -> None:
    """Arrange for ``watcher.before_zero_grad()`` to run before each call of ``obj.zero_grad()``.

    The method is wrapped on the class, once per process. A wrapper on the instance would be included whenever the
    script pickles or copies `obj`.
    """
    _WATCHERS[id(obj)] = watcher
    owner: Any = next(base for base in type(obj).__mro__ if "zero_grad" in vars(base))
    method = owner.zero_grad
    if hasattr(method, "is_guarded"):
        return

    @functools.wraps(method)
    def zero_grad(self: Any, *args: Any, **kwargs: Any) -> Any:
        if (current := _WATCHERS.get(id(self))) is not None:
            current.before_zero_grad()
        return method(self, *args, **kwargs)

    zero_grad.is_guarded = True  # type: ignore[attr-defined]
    PATCH.set(owner, "zero_grad", zero_grad)
