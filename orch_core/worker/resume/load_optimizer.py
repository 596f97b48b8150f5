"""An optimizer of the script takes what a checkpoint has of it, as its `load_state_dict` does.

Class, parameter groups and options are the script's own. A parameter's state is found by the parameter's name, not by
its number, so the groups may have changed.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_core.worker.resume.initial_options import changed, goes_on, kinds_of
from orch_core.worker.resume.lr_schedules import SCHEDULED, Standing, plain
from orch_core.worker.resume.saved_state import Before, Group, Options, Saved
from orch_core.worker.state.capture import without_params
from orch_core.worker.state.packing import copied
from orch_core.worker.state.prepared import Prepared

FOLLOWING = {"initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum", "param_names"}  # from other settings


@contextmanager
def on_trial(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Whatever is loaded meanwhile, its state and groups are the same afterwards. Only one that does not keep them as
    PyTorch's do stays loaded."""
    before: Options = {key: vars(optimizer)[key] for key in ("state", "param_groups") if key in vars(optimizer)}
    if "param_groups" in before:
        optimizer.param_groups = [{**copied(without_params(g)), "params": g["params"]} for g in optimizer.param_groups]
    try:
        yield
    finally:
        vars(optimizer).update(before)


@dataclass(frozen=True, slots=True)
class Refilled:
    """How a parameter group goes on."""

    members: Sequence[str]
    own: Options  # what the script had set before its loops
    saved: Options  # what the checkpoint has
    options: Options  # what comes of the two
    mine: Sequence[str]  # options that are the script's, also if it sets them again before its first batch

    def remarks(self, kind: str, standing: Standing, present: Options) -> Iterator[str]:
        """A sentence for each option that is not the checkpoint's, or not what the script has set by now: `present`."""
        for key in [key for key in self.options if key in self.saved and key not in FOLLOWING]:
            value = present[key] if key in self.mine else self.options[key]
            if plain(value) != plain(self.saved[key]):
                yield goes_on(kind, key, value, self.saved[key], standing.where if key in SCHEDULED else "")
            elif not standing.states and plain(present.get(key)) not in (plain(value), plain(self.own.get(key))):
                why = f"as in the checkpoint, until your script sets it again (it has just set {plain(present[key])})"
                yield f"{kind} goes on with {key} {plain(value)}, {why}"


def refill(
    prepared: Prepared, optimizer: torch.optim.Optimizer, saved: Saved, before: Before, standing: Standing
) -> list[Refilled]:
    """An optimizer that is on trial. Returns its parameter groups. Raises ConfigurationError."""
    own = [
        Group([prepared.name_of[id(parameter)] for parameter in group["params"]], without_params(group))
        for group in optimizer.param_groups
    ]
    _check_kind(optimizer, own, saved)
    groups, begun = saved.groups, () if saved.begun is None else saved.begun.groups
    if [group.members for group in own] != [group.members for group in begun or groups[: len(own)]]:
        groups, begun = _regrouped(groups, own), _regrouped(begun, own)
    refilled = []
    for at, there in enumerate(groups):  # the script's loops may have added some
        options = own[at].options if at < len(own) else {}
        mine = changed(options, begun[at].options) if at < len(begun) else {}
        scheduled = standing.options[at] if at < len(standing.options) else {}
        if standing.states:
            mine = {key: value for key, value in mine.items() if key not in SCHEDULED}
        else:
            mine |= scheduled
        merged = {**options, **there.options, **mine, **scheduled}
        refilled.append(Refilled(there.members, options, there.options, merged, [*mine]))
    _load(prepared, optimizer, refilled, saved)
    if saved.own is None:
        _keep_precision(prepared, optimizer, saved, before)
    return refilled


def _check_kind(optimizer: torch.optim.Optimizer, own: Sequence[Group], saved: Saved) -> None:
    """Refuse another kind of optimizer: PyTorch would take what it cannot use, and fail in the next step or forget
    it."""
    begun, kinds = saved.begun, kinds_of(optimizer)
    if begun is not None and not {*begun.kinds}.isdisjoint(kinds):
        return
    mine, theirs = ({*groups[0].options} - FOLLOWING for groups in (own, saved.groups))
    # If its name is not known, it may be the same class of another version, with more options or with fewer.
    if (mine != theirs) if begun is not None else (mine - theirs and theirs - mine):
        raise ConfigurationError(
            f"{kinds[0]} cannot use what {'another optimizer' if begun is None else begun.kinds[0]} has kept, as only "
            f"one of them has the option {min(theirs - mine or mine - theirs)}; go on with the same kind of optimizer, "
            f"or export the weights and begin anew with them"
        )


def _regrouped(groups: Sequence[Group], own: Sequence[Group]) -> list[Group]:
    """Their options, in the groups that the script makes now."""
    options = {name: group.options for group in groups for name in group.members}
    return [Group(mine.members, next((options[n] for n in mine.members if n in options), {})) for mine in own]


def _load(prepared: Prepared, optimizer: torch.optim.Optimizer, groups: Sequence[Refilled], saved: Saved) -> None:
    """PyTorch's part: its checks, the hooks, and what `__setstate__` repairs."""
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
    if "param_groups" in vars(optimizer):  # else it is another one's, which has its own
        optimizer.param_groups = [{**g.options, "params": [parameters[name] for name in g.members]} for g in groups]
    packed = [{**group.options, "params": [number[name] for name in group.members]} for group in groups]
    try:
        optimizer.load_state_dict({**state, "param_groups": packed})
    except (ValueError, LookupError, TypeError, RuntimeError, AttributeError) as error:
        raise ConfigurationError(f"{kind} does not take the state that was saved of it: {error!r}") from error


def _keep_precision(prepared: Prepared, optimizer: torch.optim.Optimizer, saved: Saved, before: Before) -> None:
    """`load_state_dict` gives a state the dtype of its parameter. Some optimizers compute in a higher one, and then the
    weights would not be those of an undisturbed run."""
    for name, parameter in zip(prepared.names, prepared.parameters, strict=True):
        if name in saved.state and (held := optimizer.state.get(parameter)) and parameter.dtype == before.dtype(name):
            for key, value in saved.state[name].items():
                if isinstance(value, Tensor) and key in held and held[key].dtype != value.dtype:
                    held[key] = value
