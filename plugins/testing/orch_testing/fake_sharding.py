"""Support for FSDP2 and DTensor on the fake device: a process group, and storage that can be freed.

::

    fake_sharding.install()                     # in place of fake_device.install()
    fully_shard(model, mesh=run.mesh()["dp"])

As with NCCL, a collective is work in the current stream, and tensors on the CPU need a backend of their own. Unlike
NCCL, the group makes the host wait. So a device that waits for a hung one in a collective does not look hung itself.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp._fully_shard import _fsdp_init, _fsdp_param, _fsdp_param_group
from torch.utils._pytree import tree_leaves

from orch_runtime.api.dataplane import gloo
from orch_testing import fake_device

BACKEND = "orch_fake_group"


def _collective(name: str) -> Callable[..., Any]:
    """Return a method that runs the collective `name` with gloo. Every collective writes to its first argument."""

    def run(group: Group, into: Any, *args: Any) -> Any:
        arguments = (into, *args)
        if not (tree_leaves(into)[0].is_cpu and "cpu:" in dist.get_backend_config(group)):
            arguments = fake_device.for_collective(*arguments)
        work = getattr(group.on_host, name)(*arguments)
        work.wait()
        return work

    return run


def _coalesced(name: str) -> Callable[..., Any]:
    def run(group: Group, outputs: list[Tensor], inputs: list[Tensor], *args: Any) -> Any:
        return [getattr(group, name)(*pair, *args) for pair in zip(outputs, inputs, strict=True)][-1]

    return run


class Group(dist.ProcessGroup):  # type: ignore[misc]
    """A process group for tensors on the fake device."""

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        self.on_host = gloo(store, rank, size, timeout)
        for kind in ("cpu", fake_device.NAME):  # a group keeps its name in its backends
            self._register_backend(torch.device(kind), self.BackendType.CUSTOM, self.on_host)
        self._set_default_backend(self.BackendType.CUSTOM)

    allreduce = _collective("allreduce")
    broadcast = _collective("broadcast")
    scatter = _collective("scatter")
    allgather = _collective("allgather")
    alltoall_base = _collective("alltoall_base")
    all_gather_single = _allgather_base = _collective("_allgather_base")
    reduce_scatter_single = _reduce_scatter_base = _collective("_reduce_scatter_base")
    allgather_into_tensor_coalesced = _coalesced("_allgather_base")
    reduce_scatter_tensor_coalesced = _coalesced("_reduce_scatter_base")

    def barrier(self, opts: Any) -> Any:
        if "cpu:" not in dist.get_backend_config(self):
            raise RuntimeError("NCCL would guess the device of a barrier from the rank, and use another process's")
        return self.on_host.barrier()

    def abort(self) -> None:
        self.on_host.abort()


def install() -> None:
    """Install the fake device, and let FSDP use it."""
    fake_device.install()
    if dist.Backend.default_device_backend_map[fake_device.NAME] == BACKEND:
        return
    dist.Backend.register_backend(BACKEND, Group, devices=[fake_device.NAME])
    dist.Backend.default_device_backend_map[fake_device.NAME] = BACKEND
    _fsdp_init._move_states_to_device = _move
    for module in (_fsdp_param, _fsdp_param_group):
        for name in {"alloc_storage", "free_storage"} & vars(module).keys():
            setattr(module, name, _on_memory(getattr(module, name)))


def _move(params: Sequence[Tensor], buffers: Sequence[Tensor], device: torch.device) -> None:
    """Move tensors to the device in place. FSDP assigns to their `.data`, which must keep its class."""
    for tensor in (*params, *buffers):
        if tensor.is_cpu:
            moved = tensor.detach().to(device)
            is_parameter = isinstance(tensor, nn.Parameter)
            torch.utils.swap_tensors(tensor, nn.Parameter(moved, tensor.requires_grad) if is_parameter else moved)


def _on_memory(resize: Callable[[Tensor], None]) -> Callable[[Tensor], None]:
    """Return a function that resizes a fake tensor's memory. PyTorch has no allocator for the tensor's own storage."""
    return lambda tensor: resize(getattr(tensor, "memory", tensor))
