"""Support for losses that call `torch.distributed` only if `dist.is_initialized()` says that there is a process group.

orch creates no group, so such a loss skips its collectives. That is harmless for a logged mean, and wrong for a gather
of negatives. So the call counts as a collective for :mod:`.influence`, whose test runs the guarded code as rank 0.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from orch_adapters.collectives.calls import GUARD, Collectives, call_at, reduced
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "torch.distributed.is_initialized",
    "torch.distributed.{get_world_size,get_rank,barrier,all_reduce,all_gather,all_gather_into_tensor}",
    reason="Once a framework trains, tests a loss that would use the other ranks if there were a process group.",
    off="--no-integrations",
)
#: These packages call `is_initialized` to log, compute metrics or shard a model, which orch handles or refuses.
HANDLED = frozenset(
    [
        "accelerate",
        "datasets",
        "lightning",
        "lightning_fabric",
        "peft",
        "pytorch_lightning",
        "torch",
        "torchmetrics",
        "transformers",
    ]
)


def watch(collectives: Collectives, ranks: int) -> None:
    """Patch `dist.is_initialized` to notice when the script calls it during a forward or backward pass.

    `ranks` is the number of emulated torchrun ranks. With several, the call returns True while its effect is tested.
    """
    if not dist.is_available():
        return
    original = dist.is_initialized
    group = _MadeUpGroup(collectives, ranks)

    @functools.wraps(original)
    def is_initialized() -> bool:
        if torch.compiler.is_compiling():
            return False
        caller = sys._getframe(1)
        package = str(caller.f_globals.get("__name__")).partition(".")[0]
        if package not in HANDLED and not package.startswith("orch_") and collectives.is_in_pass:
            collectives.has_seen_any = True
            if ranks > 1:
                collectives.reached.add(call_at(GUARD, caller))
                if collectives.has_made_up_ranks:
                    group.install()
                    return True
        return bool(original())

    for name, module in [*sys.modules.items()]:  # a module may have imported the function by its name
        is_user = module is dist or name.partition(".")[0] not in HANDLED
        if is_user and type(module) is type(sys) and vars(module).get("is_initialized") is original:
            PATCH.set(module, "is_initialized", is_initialized)


class _MadeUpGroup:
    """The usual functions of `torch.distributed` for rank 0, with made-up values for the other ranks."""

    FUNCTIONS = ("get_world_size", "get_rank", "barrier", "all_reduce", "all_gather", "all_gather_into_tensor")

    def __init__(self, collectives: Collectives, ranks: int) -> None:
        self._collectives = collectives
        self._ranks = ranks
        self._is_installed = False

    def install(self) -> None:
        """Put these functions in place of PyTorch's, which still run outside of the test."""
        for name in () if self._is_installed else self.FUNCTIONS:
            PATCH.wrap(dist, name, functools.partial(self._call, getattr(self, name)))
        self._is_installed = True

    def _call(self, made_up: Callable[..., Any], original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        return (made_up if self._collectives.has_made_up_ranks else original)(*args, **options)

    def get_world_size(self, *_: object, **__: object) -> int:
        return self._ranks

    def get_rank(self, *_: object, **__: object) -> int:
        return 0

    def barrier(self, *_: object, **__: object) -> None:
        pass

    def all_reduce(self, tensor: Tensor, op: Any = "sum", *_: object, **__: object) -> None:
        reduction = str(getattr(op, "name", op)).lower()
        tensor.data.copy_(reduced(self._values(tensor), reduction))

    def all_gather(self, tensor_list: list[Tensor], tensor: Tensor, *_: object, **__: object) -> None:
        for target, value in zip(tensor_list, self._values(tensor), strict=True):
            target.data.copy_(value)

    def all_gather_into_tensor(self, output_tensor: Tensor, input_tensor: Tensor, *_: object, **__: object) -> None:
        output_tensor.data.copy_(torch.stack(self._values(input_tensor)).view_as(output_tensor))

    def _values(self, own: Tensor) -> list[Tensor]:
        return self._collectives.made_up_values(own.detach(), self._ranks)
