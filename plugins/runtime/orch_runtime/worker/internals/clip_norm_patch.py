"""A patch that reports which norm ``clip_grad_norm_`` computes of the gradients of certain parameters.

Nothing else shows that: clipping by any norm only scales the gradients.
"""

import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from torch import Tensor
from torch.nn import utils
from torch.nn.utils import clip_grad

from orch_runtime.patch_registry import Patch

PATCH = Patch(
    "torch.nn.utils.{clip_grad._get_total_norm,get_total_norm}",
    reason="In a job with tables on parameter servers, warns if they are clipped by another norm than the 2-norm.",
)


class Watcher(Protocol):
    """An object that is notified of norms other than the 2-norm."""

    def note_other_norm(self, tensors: Sequence[Tensor]) -> None:
        """Take note that the script computes such a norm of `tensors`, which are gradients or their parameters."""


_watchers: weakref.WeakSet[Watcher] = weakref.WeakSet()


def watch(watcher: Watcher) -> None:
    """Notify `watcher` from now on, for as long as it exists."""
    _install()
    _watchers.add(watcher)


@functools.cache
def _install() -> None:
    PATCH.wrap(clip_grad, "_get_total_norm", _total_norm)  # this covers a script that has imported clip_grad_norm_
    PATCH.wrap(utils, "get_total_norm", _total_norm)


def _total_norm(
    original: Callable[..., Tensor], tensors: Iterable[Tensor], norm_type: float = 2.0, *args: Any, **kwargs: Any
) -> Tensor:
    if float(norm_type) != 2:
        tensors = [tensors] if isinstance(tensors, Tensor) else [*tensors]  # an iterator can be read only once
        for watcher in [*_watchers]:
            watcher.note_other_norm(tensors)
    return original(tensors, norm_type, *args, **kwargs)
