"""Loading a checkpoint's optimizer state into the script's optimizer through its `load_state_dict`.

The class, the parameter groups and edited options are taken from the script. A parameter's state is looked up by name,
not by index, so the groups may have changed.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.resume.initial_hyperparameters import changed, describe_change, kinds_of
from orch_runtime.worker.resume.lr_schedules import SCHEDULED, ScheduleState, plain
from orch_runtime.worker.resume.saved_state import Group, Options, SavedOptimizer, SavedState
from orch_runtime.worker.state.capture import without_params
from orch_runtime.worker.state.packing import copied
from orch_runtime.worker.state.prepared import Prepared

DERIVED = {"initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum", "param_names"}  # derived options


@contextmanager
def loaded_temporarily(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Restore the optimizer's state and parameter groups on exit, whatever is loaded inside the block.

    An optimizer that does not store them in the usual attributes stays loaded.
    """
    before: Options = {key: vars(optimizer)[key] for key in ("state", "param_groups") if key in vars(optimizer)}
    if "param_groups" in before:
        optimizer.param_groups = [{**copied(without_params(g)), "params": g["params"]} for g in optimizer.param_groups]
    try:
        yield
    finally:
        vars(optimizer).update(before)


@dataclass(frozen=True, slots=True)
class LoadedGroup:
    """The options with which one parameter group resumes, and where they came from."""

    members: Sequence[str]
    own: Options  # as the script set them before its loops
    saved: Options  # as in the checkpoint
    options: Options  # the merged result
    mine: Sequence[str]  # options that keep the script's value, even if it changes before the first batch

    def remarks(self, kind: str, schedule: ScheduleState, present: Options) -> Iterator[str]:
        """Yield a message for each option that differs from the checkpoint, or overrides the `present` value."""
        for key in [key for key in self.options if key in self.saved and key not in DERIVED]:
            value = present[key] if key in self.mine else self.options[key]
            if plain(value) != plain(self.saved[key]):
                yield describe_change(kind, key, value, self.saved[key], schedule.where if key in SCHEDULED else "")
            elif not schedule.states and plain(present.get(key)) not in (plain(value), plain(self.own.get(key))):
                why = f"as in the checkpoint, until your script sets it again (it has just set {plain(present[key])})"
                yield f"{kind} goes on with {key} {plain(value)}, {why}"


def load_saved(
    prepared: Prepared,
    optimizer: torch.optim.Optimizer,
    saved: SavedOptimizer,
    before: SavedState,
    schedule: ScheduleState,
) -> list[LoadedGroup]:
    """Load `saved` into an optimizer inside :func:`loaded_temporarily`, and return its parameter groups.

    Raises ConfigurationError if the saved state does not fit.
    """
    own = [
        Group([prepared.name_of[id(parameter)] for parameter in group["params"]], without_params(group))
        for group in optimizer.param_groups
    ]
    _check_kind(optimizer, own, saved)
    groups, initial = saved.groups, () if saved.initial is None else saved.initial.groups
    if [group.members for group in own] != [group.members for group in initial or groups[: len(own)]]:
        groups, initial = _regrouped(groups, own), _regrouped(initial, own)
    loaded = []
    for at, there in enumerate(groups):  # the script's loops may have added groups
        options = own[at].options if at < len(own) else {}
        mine = changed(options, initial[at].options) if at < len(initial) else {}
        scheduled = schedule.options[at] if at < len(schedule.options) else {}
        if schedule.states:
            mine = {key: value for key, value in mine.items() if key not in SCHEDULED}
        else:
            mine |= scheduled
        merged = {**options, **there.options, **mine, **scheduled}
        loaded.append(LoadedGroup(there.members, options, there.options, merged, [*mine]))
    _load(prepared, optimizer, loaded, saved)
    if saved.own is None:
        _keep_precision(prepared, optimizer, saved, before)
    return loaded


def _check_kind(optimizer: torch.optim.Optimizer, own: Sequence[Group], saved: SavedOptimizer) -> None:
    """Raise ConfigurationError if the state was saved by an incompatible optimizer class.

    PyTorch would accept such a state, and then either ignore it or fail in the next step.
    """
    initial, kinds = saved.initial, kinds_of(optimizer)
    if initial is not None and not {*initial.kinds}.isdisjoint(kinds):
        return
    mine, theirs = ({*groups[0].options} - DERIVED for groups in (own, saved.groups))
    # If the class was not recorded, it may be the same one from another version, with more or fewer options.
    if (mine != theirs) if initial is not None else (mine - theirs and theirs - mine):
        raise ConfigurationError(
            f"{kinds[0]} cannot use what {'another optimizer' if initial is None else initial.kinds[0]} has kept, as "
            f"only one of them has the option {min(theirs - mine or mine - theirs)}; go on with the same kind of "
            f"optimizer, or export the weights and begin anew with them"
        )


def _regrouped(groups: Sequence[Group], own: Sequence[Group]) -> list[Group]:
    """Return the script's groups `own`, each with the options that its first known parameter has in `groups`."""
    options = {name: group.options for group in groups for name in group.members}
    return [Group(mine.members, next((options[n] for n in mine.members if n in options), {})) for mine in own]


def _load(
    prepared: Prepared, optimizer: torch.optim.Optimizer, groups: Sequence[LoadedGroup], saved: SavedOptimizer
) -> None:
    """Call the optimizer's `load_state_dict`, so that PyTorch's checks, hooks and `__setstate__` repairs run."""
    kind, parameters = type(optimizer).__name__, dict(zip(prepared.names, prepared.parameters, strict=True))
    names = [name for group in groups for name in group.members]
    number = {name: index for index, name in enumerate(names)}
    if saved.own is None:
        state: Mapping[str, Any] = {"state": {number[n]: held for n, held in saved.state.items() if n in number}}
    else:
        state, before = saved.own, [name for group in saved.groups for name in group.members]
        if moved := [name for name, other in zip(names, before, strict=False) if name != other]:
            raise ConfigurationError(
                f"{kind} knows parameters by their numbers, and {moved[0]} has another one than before: give it the "
                f"parameters in the same order"
            )
    if "param_groups" in vars(optimizer):  # otherwise it wraps an optimizer that holds the groups
        optimizer.param_groups = [{**g.options, "params": [parameters[name] for name in g.members]} for g in groups]
    packed = [{**group.options, "params": [number[name] for name in group.members]} for group in groups]
    try:
        optimizer.load_state_dict({**state, "param_groups": packed})
    except (ValueError, LookupError, TypeError, RuntimeError, AttributeError) as error:
        raise ConfigurationError(f"{kind} does not take the state that was saved of it: {error!r}") from error


def _keep_precision(
    prepared: Prepared, optimizer: torch.optim.Optimizer, saved: SavedOptimizer, before: SavedState
) -> None:
    """Undo the cast of optimizer state to the parameter's dtype that `load_state_dict` performs.

    Some optimizers keep state in a higher precision, and the cast would change the weights compared with an
    uninterrupted run.
    """
    for name, parameter in zip(prepared.names, prepared.parameters, strict=True):
        if name in saved.state and (held := optimizer.state.get(parameter)) and parameter.dtype == before.dtype(name):
            for key, value in saved.state[name].items():
                if isinstance(value, Tensor) and key in held and held[key].dtype != value.dtype:
                    held[key] = value
