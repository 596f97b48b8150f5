"""Queries and hooks for modules that ``fully_shard`` manages, for which PyTorch has only private interfaces."""

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor, nn

from orch_runtime.patch_registry import Patch

PATCH = Patch(
    "torch.distributed.fsdp._fully_shard._fsdp_param_group.foreach_reduce",
    reason="With a sharded model, weights each process's gradients before FSDP averages them.",
)


def managed(modules: Iterable[nn.Module]) -> list[Any]:
    """Return those of `modules` to which ``fully_shard`` has been applied."""
    kind: Any = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [module for module in modules if isinstance(module, kind)]


def averaged_over(modules: Iterable[Any]) -> dict[int, set[int]]:
    """Map the id of each parameter in the FSDP `modules` to the local ranks over which its gradient is averaged."""
    ranks_by_id: dict[int, set[int]] = {}
    for group in _groups(modules):
        ranks = {*group.mesh_info.mesh.mesh.flatten().tolist()}
        ranks_by_id |= {id(parameter.sharded_param): ranks for parameter in group.fsdp_params}
    return ranks_by_id


def around_reductions(change: Callable[[list[Tensor]], None], queued: Callable[[], None]) -> None:
    """Patch FSDP to call two functions whenever it averages gradients between processes.

    `change` is called first, with the list of this process's full-size gradients, which it may modify. `queued` is
    called afterwards, once FSDP has queued the averaging on the device and has run the parameters' hooks.
    """
    module = sys.modules.get("torch.distributed.fsdp._fully_shard._fsdp_param_group")
    if module is None:
        return
    reduce = module.foreach_reduce

    def changed(parameters: Any, gradients: list[Tensor], *args: Any, **options: Any) -> Any:
        change(gradients)
        result = reduce(parameters, gradients, *args, **options)
        queued()
        return result

    PATCH.set(module, "foreach_reduce", changed)


def reshard(modules: Sequence[Any]) -> None:
    """Free the unsharded weights of the FSDP `modules`, including prefetched ones, which ``reshard()`` would keep."""
    for group in _groups(modules):
        group.wait_for_unshard()
    for module in modules:
        module.reshard()


def has_own_divisor(modules: Iterable[Any]) -> bool:
    """Return whether the script has set a ``gradient_divide_factor`` on any of the FSDP `modules`."""
    return any(getattr(group, "gradient_divide_factor", None) is not None for group in _groups(modules))


def withholds_gradients(modules: Iterable[Any]) -> bool:
    """Return whether FSDP holds gradients that are not in `.grad`, as after ``set_requires_gradient_sync(False)``."""
    return any(
        group._partial_reduce_output is not None or any(map(_is_unreduced, group.fsdp_params))
        for group in _groups(modules)
    )


def _is_unreduced(parameter: Any) -> bool:
    gathered = getattr(parameter, "_unsharded_param", None)
    return parameter.unsharded_accumulated_grad is not None or (gathered is not None and gathered.grad is not None)


def _groups(modules: Iterable[Any]) -> Sequence[Any]:
    states = [module._get_fsdp_state() for module in modules]
    listed = (getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group] for state in states)
    return [group for groups in listed for group in groups if group is not None]
