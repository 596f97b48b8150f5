"""The search for optimizers, schedulers and gradient scalers that the script has not given to ``run.prepare``.

orch prepares them itself where it can, so that a resume treats their settings as it does those of prepared ones.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.variables.script_variables import ScriptObjects

DEPTH = 3  # of attributes and containers between a wrapper and its optimizer
ITEMS_SEARCHED = 64  # in each container; larger ones hold data


def unprepared(scopes: Mapping[str, Any], prepared: Prepared) -> list[Any]:
    """Return the objects in the script's `scopes` that should be prepared too.

    These are the optimizers of prepared parameters that no other optimizer has, their schedulers, and gradient scalers.
    """
    objects = ScriptObjects(scopes)
    objects.lists_unprepared = True
    objects.extend({}, (), (), prepared.kept.values())
    table = objects.table()
    values = [value for holder in table.holders.values() for value in _values_in(holder)]
    known = {id(parameter) for model in prepared.models for parameter in model.parameters()} | {
        *map(id, prepared.loose)
    }
    optimizers = [*prepared.optimizers]
    for optimizer in (value for value in values if issubclass(type(value), Optimizer)):
        is_shared = any(_ids(optimizer) & _ids(other) for other in optimizers)
        if _ids(optimizer) <= known and not is_shared and not _is_saved(optimizer, prepared):
            optimizers.append(optimizer)
    schedulers = [value for value in values if issubclass(type(value), LRScheduler)]
    owners = (*prepared.optimizers, *prepared.others, *prepared.kept.values())
    held = {id(item) for owner in owners for item in contents(owner, DEPTH)}
    held |= {id(item) for owner in schedulers for item in contents(owner, DEPTH) if item is not owner}
    schedulers = [one for one in schedulers if any(getattr(one, "optimizer", None) is other for other in optimizers)]
    scalers = [value for value in values if issubclass(type(value), torch.amp.GradScaler)]
    return [*optimizers[len(prepared.optimizers) :], *(one for one in (*schedulers, *scalers) if id(one) not in held)]


def _values_in(holder: Any) -> list[Any]:
    return [value for _, value in [*holder.items()]] if hasattr(holder, "items") else [*holder]


def _ids(optimizer: Optimizer) -> set[int]:
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


def _is_saved(optimizer: Optimizer, prepared: Prepared) -> bool:
    """Return whether `optimizer` is part of the training state inside a wrapper."""
    return any(_saves(other, optimizer) for other in (*prepared.others, *prepared.kept.values()))


def _saves(other: Any, optimizer: Optimizer) -> bool:
    """Return whether the object `other` holds `optimizer`, and has an optimizer's state in its own `state_dict()`.

    A scheduler holds its optimizer too, but does not save it.
    """
    if isinstance(other, LRScheduler) or not any(held is optimizer for held in contents(other, DEPTH)):
        return False
    if not callable(getattr(other, "state_dict", None)):
        return False
    return any(isinstance(item, dict) and "param_groups" in item for item in contents(other.state_dict(), DEPTH))


def contents(value: Any, depth: int) -> Iterator[Any]:
    """Yield `value`, and what its attributes or items lead to within `depth` references."""
    yield value
    items = value if isinstance(value, list | tuple | dict) else dict(getattr(value, "__dict__", {}))
    if depth and len(items) <= ITEMS_SEARCHED:
        for item in items.values() if isinstance(items, dict) else items:
            yield from contents(item, depth - 1)
