"""Patches of ``torch.distributed`` for a script that has called ``run.mesh``, whose world is only its own worker."""

import functools
import inspect
import sys
import sysconfig
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from orch_core.contracts.errors import LoopError
from orch_core.worker.internals.torch_private import local_offsets

COMBINING = (
    *("all_reduce", "reduce", "all_gather", "all_gather_into_tensor"),
    *("all_gather_object", "gather", "gather_object"),
)
ONE_WORKER = (
    "torch.distributed.{name}() would combine only the processes of this worker, not those of the job: use run.log(), "
    'run.sum() or run.gather(). If you mean this worker\'s processes, give it group=run.mesh()["dp"].get_group()'
)
_LIBRARIES = (f"{Path(torch.__file__).parents[1]}/", f"{sysconfig.get_path('purelib')}/")


def install(meet: Callable[[str], object]) -> None:
    """Apply all patches. `meet` waits for the other processes at a named place, and fails if they are elsewhere."""
    from torch.distributed.tensor import DTensor

    aten = torch.ops.aten
    for operator in (aten.normal_.default, aten.uniform_.default, aten.bernoulli_.float):
        DTensor._op_dispatcher._custom_op_handlers[operator] = _fill_randomly
    for operator in (aten.rand_like.default, aten.randn_like.default):
        DTensor._op_dispatcher._custom_op_handlers[operator] = _draw_like
    DTensor.full_tensor = _after_meeting(DTensor.full_tensor, meet)
    for name in COMBINING:
        setattr(dist, name, _refusing_the_world(getattr(dist, name)))


def _fill_randomly(operator: Any, args: Sequence[Any], options: Mapping[str, Any]) -> Any:
    """Fill a DTensor with its part of the numbers that the whole tensor would get.

    On CPUs, PyTorch draws each local shard from the start of the generator, so all of them would be equal. This way the
    numbers also do not depend on how the tensor is sharded. The whole tensor exists only during this call.
    """
    tensor, *arguments = args
    shard = tensor._local_tensor
    whole = operator(shard.new_empty(tensor.shape), *arguments, **options)
    index = tuple(slice(start, start + size) for start, size in zip(local_offsets(tensor), shard.shape, strict=True))
    shard.detach().copy_(whole[index])
    return tensor


def _draw_like(operator: Any, args: Sequence[Any], options: Mapping[str, Any]) -> Any:
    made = torch.empty_like(args[0], **options)
    return made.normal_() if operator is torch.ops.aten.randn_like.default else made.uniform_()


def _after_meeting(full_tensor: Callable[..., Any], meet: Callable[[str], object]) -> Callable[..., Any]:
    """Return a ``full_tensor`` that fails instead of hanging if only some processes call it."""

    @functools.wraps(full_tensor)
    def gather(*args: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling() and threading.current_thread() is threading.main_thread():
            meet("full_tensor()")
        return full_tensor(*args, **options)

    return gather


def _refusing_the_world(collective: Callable[..., Any]) -> Callable[..., Any]:
    """Return `collective`, changed to raise LoopError if the script itself calls it without a group."""
    position = [*inspect.signature(collective).parameters].index("group")

    @functools.wraps(collective)
    def checked(*args: Any, **options: Any) -> Any:
        group = args[position] if len(args) > position else options.get("group")
        if group is None and not sys._getframe(1).f_code.co_filename.startswith(_LIBRARIES):
            raise LoopError(ONE_WORKER.format(name=collective.__name__))
        return collective(*args, **options)

    return checked
