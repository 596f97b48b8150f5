"""Learning rate schedules: what they were made with, and where they stand after some steps.

A scheduler's `state_dict()` mixes the two, and its rates depend on all steps before. So after a change of the script
only one thing shows where its schedule stands: going through it again.
"""

import inspect
import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeGuard

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from orch_core.worker.resume.saved_state import Begun, Options
from orch_core.worker.state.packing import copied
from orch_core.worker.state.prepared import Prepared

SCHEDULED = ("lr", "momentum", "betas")  # the options of a parameter group that PyTorch's schedulers change
_PROGRESS = ("last_epoch", "_step_count", "_last_lr", "_is_initial", "_get_lr_called_within_step", "T_cur", "T_i")


def schedulers_of(prepared: Prepared, optimizer: torch.optim.Optimizer) -> dict[str, LRScheduler]:
    """By their names in a state."""
    others = prepared.named_others().items()
    return {name: other for name, other in others if counts_steps(other) and other.optimizer is optimizer}


def counts_steps(other: Any) -> TypeGuard[LRScheduler]:
    """Whether it is a scheduler that needs nothing but the number of steps. `ReduceLROnPlateau` wants a loss."""
    if not isinstance(other, LRScheduler):
        return False
    takes = inspect.signature(other.step).parameters.values()
    starred = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return all(one.default is not inspect.Parameter.empty or one.kind in starred for one in takes)


def plain(value: Any) -> Any:
    """As JSON gives it back, to be compared. Of what has no such form only the kind counts."""
    match value:
        case None | bool() | int() | str():
            return value
        case float():
            return value if math.isfinite(value) else repr(value)
        case Tensor() if value.numel() == 1:
            return plain(value.item())
        case np.generic():
            return plain(value.item())
        case Mapping():
            return {str(key): plain(item) for key, item in value.items()}
        case list() | tuple():
            return [plain(item) for item in value]
    return type(value).__name__


def made_with(scheduler: LRScheduler) -> Any:
    """What its constructor was given, as JSON, but for functions."""
    found = {key: plain(value) for key, value in scheduler.state_dict().items() if key not in _PROGRESS}
    found["kind"] = type(scheduler).__name__
    if "_schedulers" in found:
        found["_schedulers"] = [made_with(inner) for inner in getattr(scheduler, "_schedulers", ())]
    return found


@dataclass(frozen=True, slots=True)
class Standing:
    """Where an optimizer's schedule goes on."""

    states: Mapping[str, Options]  # of its schedulers, by their names here
    options: Sequence[Options] = ()  # what it has set in each parameter group; (): that is the checkpoint's
    where: str = ""  # it is, in words


def go_on(
    prepared: Prepared, optimizer: torch.optim.Optimizer, saved: Sequence[Options], begun: Begun | None
) -> Standing:
    """`saved`: the states of the schedulers that the optimizer had. If the script has another schedule now, that one
    goes on after as many steps, as if it had always been there. The optimizer is on trial, its schedulers are new."""
    schedulers = schedulers_of(prepared, optimizer)
    if not _is_new([*schedulers.values()], optimizer, saved, begun):
        return Standing(dict(zip(schedulers, saved, strict=True)))
    steps = [*map(_steps_of, saved), *(0 for _ in schedulers)][: len(schedulers)]
    states = dict(zip(schedulers, _play([*schedulers.values()], steps), strict=True))
    where = f"which the schedule that your script sets now has after {max(steps)} steps" if steps else ""
    return Standing(states, [*map(_scheduled, optimizer.param_groups)], where)


def _is_new(
    schedulers: Sequence[LRScheduler], optimizer: torch.optim.Optimizer, saved: Sequence[Options], begun: Begun | None
) -> bool:
    if len(schedulers) != len(saved):
        return True
    if begun is None:
        return any(len(state["_last_lr"]) != len(optimizer.param_groups) for state in saved)
    if not schedulers:
        return False
    now = [plain(_scheduled(group)) for group in optimizer.param_groups]
    then = [_scheduled(group.options) for group in begun.groups]
    if now != then or _differ([*map(made_with, schedulers)], [*begun.schedules.values()]):
        return True
    return any(map(_returns_another_rate, schedulers, saved))


def _returns_another_rate(scheduler: Any, saved: Options) -> bool:
    """A function is in no state. But a `LambdaLR` has set what its function returns for the step. One that is an object
    of a class may count its calls, and its attributes are in the state."""
    if any(map(_returns_another_rate, getattr(scheduler, "_schedulers", ()), saved.get("_schedulers", ()))):
        return True
    step = saved.get("last_epoch", 0)
    if not isinstance(scheduler, LambdaLR) or step < 1:
        return False
    rows = zip(scheduler.lr_lambdas, saved["lr_lambdas"], saved["base_lrs"], saved["_last_lr"], strict=True)
    return any(plain(base * function(step)) != plain(rate) for function, held, base, rate in rows if not held)


def _scheduled(group: Mapping[str, Any]) -> Options:
    return {key: group[key] for key in SCHEDULED if key in group}


def _differ(one: Any, other: Any) -> bool:
    """Whether schedulers were made with other values, as :func:`made_with` has them. PyTorch's versions do not all have
    the same attributes, so one that only one of them has does not count."""
    match one, other:
        case dict(), dict():
            return any(_differ(one[key], other[key]) for key in one.keys() & other.keys())
        case list(), list():
            return len(one) != len(other) or any(map(_differ, one, other))
    return bool(one != other)


def _steps_of(state: Mapping[str, Any]) -> int:
    """How often a scheduler was stepped. `state`: its `state_dict()`."""
    inner: Iterable[Mapping[str, Any]] = state.get("_schedulers", ())
    return int(state["last_epoch"]) if "last_epoch" in state else max(map(_steps_of, inner), default=0)


def _play(schedulers: Sequence[LRScheduler], steps: Sequence[int]) -> list[Options]:
    """Step each scheduler so often, and return their states. They are new, and so they are afterwards."""
    before = [copied(scheduler.state_dict()) for scheduler in schedulers]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the optimizer is not stepped, which is as it should be
        for step in range(max(steps, default=0)):
            for scheduler, count in zip(schedulers, steps, strict=True):
                if step < count:
                    scheduler.step()
    reached = [copied(scheduler.state_dict()) for scheduler in schedulers]
    for scheduler, state in zip(schedulers, before, strict=True):
        scheduler.load_state_dict(state)
    return reached
