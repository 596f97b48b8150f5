"""Conversion of an earlier run's checkpoint into a training state for the current script.

The script and the version of PyTorch may both have changed since the checkpoint. So the state is not restored exactly,
as it is within one run. Instead, each object gets it by the rules of its `load_state_dict`, and a state that does not
fit is refused.

Each option, such as a learning rate, is compared with the value that the script gave it at the start of the earlier run
(:mod:`orch_runtime.worker.resume.initial_hyperparameters`). If the two differ, the user has edited the script, and the
script's new value is used. Otherwise the checkpoint's value is used, which a scheduler or the training loop may have
changed. Every departure from the checkpoint is reported to the user.

An optimizer's class and parameter groups always come from the script. A parameter's state is looked up by name, so the
user may regroup the parameters.

The conversion changes the script's objects only temporarily. Its result is an ordinary training state, which the worker
loads later and can send to other workers.
"""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.checkpoint.storage_format import Stored, described
from orch_runtime.worker.resume import loaded_options
from orch_runtime.worker.resume.initial_hyperparameters import changed, describe_change, has_options_in_state, kinds_of
from orch_runtime.worker.resume.lr_schedules import SCHEDULED, ScheduleState, plain, resume_schedules, schedulers_of
from orch_runtime.worker.resume.object_settings import with_edits
from orch_runtime.worker.resume.saved_state import Group, Options, SavedOptimizer, SavedState
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state import paged_optimizers
from orch_runtime.worker.state.capture import Start, capture, restored_from_host, value_of, without_params
from orch_runtime.worker.state.digests import raw
from orch_runtime.worker.state.frozen import Frozen
from orch_runtime.worker.state.packing import copied
from orch_runtime.worker.state.prepared import EXTRA_STATE, Prepared

ADVICE = "run the script that has written it, or begin anew without --resume"
OLD = (
    "the checkpoint was written by an older version of orch, which did not note what the script had set: where your "
    "script now sets another learning rate, or another option of an optimizer or a scheduler, the checkpoint's stays "
    "in force"
)
DERIVED = {"initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum", "param_names"}  # derived options


@dataclass(frozen=True, slots=True)
class LoadedGroup:
    """The options with which one parameter group resumes, and where they came from."""

    members: Sequence[str]
    own: Options  # as the script set them before its loops
    saved: Options  # as in the checkpoint
    options: Options  # the merged result
    mine: Sequence[str]  # options that keep the script's value, even if it changes before the first batch

    def remarks(self, kind: str, schedule: ScheduleState, present: Options) -> Iterator[str]:
        """Yield messages that tell the user about unexpected option values in this resumed parameter group.

        One kind of message says that an option differs from the checkpoint. The other says that the checkpoint
        overrides a value that the script has just set. `present` has the group's current options in the script.
        """
        for key in [key for key in self.options if key in self.saved and key not in DERIVED]:
            value = present[key] if key in self.mine else self.options[key]
            if plain(value) != plain(self.saved[key]):
                yield describe_change(kind, key, value, self.saved[key], schedule.where if key in SCHEDULED else "")
            elif not schedule.states and plain(present.get(key)) not in (plain(value), plain(self.own.get(key))):
                why = f"as in the checkpoint, until your script sets it again (it has just set {plain(present[key])})"
                yield f"{kind} goes on with {key} {plain(value)}, {why}"


@dataclass(frozen=True, slots=True)
class Fitted:
    """A checkpoint's state after adaptation to the current script, with `messages` about what was changed."""

    state: Blob
    messages: Sequence[str]
    optimizers: Sequence[tuple[ScheduleState, Sequence[LoadedGroup]]]

    @property
    def edited_options(self) -> str:
        """The optimizer options that were edited in the script since the checkpoint, as text, or "" if none were."""
        edits: list[Options] = []
        for schedule, groups in self.optimizers:
            edits += schedule.options
            edits += [{key: group.options[key] for key in group.mine} for group in groups if group.mine]
        return str(plain(edits)) if edits else ""

    def remarks(self, prepared: Prepared) -> list[str]:
        """Return all messages about differences from the checkpoint, including those about optimizer options.

        Call this just before the state is installed, because it compares against the optimizers' current options.
        """
        messages = [*self.messages]
        for optimizer, (schedule, groups) in zip(prepared.optimizers, self.optimizers, strict=True):
            for group, present in zip(groups, optimizer.param_groups, strict=False):
                messages += group.remarks(type(optimizer).__name__, schedule, present)
        return [*dict.fromkeys(messages)]


def fitted(prepared: Prepared, stored: Stored) -> Fitted:
    """Adapt the checkpoint `stored` to the script's models, optimizers and other objects.

    Raises ConfigurationError at the first mismatch.
    """
    before = SavedState(stored, restored_from_host(prepared))
    messages = [] if before.options is not None else [OLD]
    match = counterparts(prepared.named_others(), before.others)
    try:
        parameters, buffers = _weights(prepared, before, messages)
        requires_grad, grads = _trained(prepared, before, messages)
        with ExitStack() as trials:
            for optimizer in prepared.optimizers:
                trials.enter_context(loaded_temporarily(optimizer))
            optimizers = [_optimizer(prepared, i, before, match, messages) for i in range(len(prepared.optimizers))]
            schedulers = {name: state for schedule, _ in optimizers for name, state in schedule.states.items()}
            others = [*_others(prepared, before, match, schedulers, messages), *_kept(prepared, before, messages)]
            options = [[*map(without_params, optimizer.param_groups)] for optimizer in prepared.optimizers]
            resting = _resting(prepared, before)
            frozen = Frozen.of(others, prepared.sharded_like)
            omitted = [
                at for at, name in enumerate(prepared.names) if name in before.omitted_grads and requires_grad[at]
            ]
            start = Start(buffers, grads, requires_grad, resting, options, frozen, omitted, before.habit)
            captured = capture(prepared, start)
    except ConfigurationError as error:
        raise ConfigurationError(f"your script cannot resume from checkpoint {stored.name}: {error}") from error
    # Keep the tensors on the CPU: the device has no room for a second optimizer state.
    tensors = [*parameters, *(tensor.cpu() for tensor in captured.tensors[len(parameters) :])]
    for packed, (_, groups) in zip(captured.header["optimizers"], optimizers, strict=True):
        packed["mine"] = [group.mine for group in groups] or [()] * len(packed["groups"])
    return Fitted(Blob(captured.header, tensors), messages, optimizers)


def _weights(prepared: Prepared, before: SavedState, messages: list[str]) -> tuple[list[Tensor], list[Tensor]]:
    """Return the values that the parameters and the buffers get from the checkpoint, adding messages to `messages`."""
    persistent = {name for model in prepared.layout() for name in model.values()}

    def value(name: str, here: Tensor) -> Tensor:
        saved = before.model.get(name)
        if saved is None or saved.shape != local_shards.local(here).shape:
            _check_model_count(persistent, before.persistent)
            raise _other_model(name, saved, here)
        if saved.dtype != here.dtype:
            kinds = [str(tensor.dtype).removeprefix("torch.") for tensor in (saved, here)]
            messages.append(f"{kinds[0]} weights become {kinds[1]}, which your model has now")
        return saved.to(here.dtype)

    def buffer(name: str, here: Tensor) -> Tensor:
        """Return the value with which the buffer `name` resumes. `here` is the value that the script has given it.

        This is normally the checkpoint's value. But a non-persistent buffer keeps the script's value if the script now
        initializes it differently than in the checkpoint's run.
        """
        saved = before.model.get(name)
        initial_crc = None if before.options is None else before.options["buffers"].get(name)
        is_same = initial_crc in (None, zlib.crc32(raw(here)))
        is_reshaped = saved is not None and saved.shape != here.shape
        if saved is not None and is_reshaped and is_same and initial_crc not in (None, zlib.crc32(raw(saved))):
            return saved  # training has changed the shape, not an edit of the script
        if name in persistent:
            restored = value(name, here)
            if not is_same and zlib.crc32(raw(restored)) == initial_crc:  # training does not change it
                messages.append(
                    f"buffer {name} stays as in the checkpoint, although your script now gives it another value"
                )
            return restored
        if saved is None or (saved.shape, saved.dtype) != (here.shape, here.dtype) or not is_same:
            return here.clone()
        return saved

    parameters = [value(name, p) for name, p in zip(prepared.names, prepared.parameters, strict=True)]
    buffers = [buffer(entry.name, entry.tensor) for entry in prepared.buffers]
    here = {*prepared.names, *(entry.name for entry in prepared.buffers)}
    for name, saved in before.model.items():
        if name in before.persistent and name not in here:
            raise _other_model(name, saved, None)
    return parameters, buffers


def _trained(prepared: Prepared, before: SavedState, messages: list[str]) -> tuple[list[bool], list[Tensor | None]]:
    """Return two lists for the resumed run: each parameter's `requires_grad` flag, and each parameter's `.grad`.

    Both come from the checkpoint `before`. But if the script was edited to freeze or unfreeze a parameter, that
    parameter gets the script's flag and no gradient.
    """
    rows = []
    changes = []
    for name, parameter in zip(prepared.names, prepared.parameters, strict=True):
        in_script = parameter.requires_grad
        saved, grad = before.trained.get(name, (in_script, None))
        if before.options is not None and in_script == (name in before.options["frozen"]) and in_script != saved:
            changes.append(f"{name} is {'trained' if in_script else 'frozen'} now, as your script sets it")
            saved = in_script
            grad = None
        rows.append((saved, grad))
    if changes:
        messages.append(f"{changes[0]}{f' (and {len(changes) - 1} more)' if len(changes) > 1 else ''}")
    return [saved for saved, _ in rows], [grad for _, grad in rows]


def _resting(prepared: Prepared, before: SavedState) -> list[str]:
    """Return the names of the modules that resume in eval mode.

    The modes come from the checkpoint `before`, because the loop may have changed those of the set-up: a pretrained
    model arrives in eval mode, and gets `train()` in each epoch. Only a mode that was edited in the set-up wins.
    """
    in_script = {name for name, module in prepared.modules if not module.training}
    in_earlier_script = (before.options or {}).get("eval")  # checkpoints of release 0.1 lack it
    edited = set() if in_earlier_script is None else in_script ^ {*in_earlier_script}
    resting = ({*before.resting} - edited) | (in_script & edited)
    return [name for name, _ in prepared.modules if name in resting]


def _optimizer(
    prepared: Prepared, index: int, before: SavedState, match: Mapping[str, str | None], messages: list[str]
) -> tuple[ScheduleState, list[LoadedGroup]]:
    """Load the script's optimizer number `index` from the checkpoint `before`.

    Return the state in which its learning rate schedulers resume, and its loaded parameter groups. Call this inside
    :func:`loaded_temporarily`, which undoes the load.
    """
    optimizer = prepared.optimizers[index]
    schedulers = schedulers_of(prepared, optimizer)
    kind = type(optimizer).__name__
    members = [[prepared.name_of[id(parameter)] for parameter in group["params"]] for group in optimizer.param_groups]
    saved = _saved_of({name for names in members for name in names}, before, index)
    if saved is None:
        messages.append(f"{kind} begins anew, because the checkpoint has no state of its parameters")
        return ScheduleState({name: scheduler.state_dict() for name, scheduler in schedulers.items()}), []
    if saved.initial is not None:
        saved = replace(saved, initial=loaded_options.optimizer_baseline(optimizer, saved.initial))
    saved_names = [match[name] for name in schedulers] if saved.initial is None else saved.initial.schedules
    schedule = resume_schedules(
        prepared, optimizer, [before.others[name] for name in saved_names if name is not None], saved.initial
    )
    groups = load_saved(prepared, optimizer, saved, before, schedule)
    if [group.members for group in groups] != [group.members for group in saved.groups]:
        messages.append(f"{kind} has the parameter groups that your script makes now")
    return schedule, groups


def _saved_of(members: set[str], before: SavedState, index: int) -> SavedOptimizer | None:
    """Find the optimizer in the checkpoint `before` that corresponds to one of the script's optimizers.

    Optimizers have no names, and their order may have changed. So return the one that has the most of the parameter
    names in `members`, or None if no optimizer has any. In a tie, prefer the one at position `index`.
    """
    shared = [(len(members & saved.members), at == index, saved) for at, saved in enumerate(before.optimizers)]
    count, _, saved = max(shared, key=lambda row: row[:2], default=(0, False, None))
    return saved if count else None


@contextmanager
def loaded_temporarily(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Return a context in which a state can be loaded into `optimizer`, and which undoes that load on exit.

    Only the attributes `state` and `param_groups` are restored. An optimizer that stores its data elsewhere keeps what
    was loaded.
    """
    before: Options = {key: vars(optimizer)[key] for key in ("state", "param_groups") if key in vars(optimizer)}
    if "param_groups" in before:
        optimizer.param_groups = [{**copied(without_params(g)), "params": g["params"]} for g in optimizer.param_groups]
    try:
        yield
    finally:
        vars(optimizer).update(before)


def load_saved(
    prepared: Prepared,
    optimizer: torch.optim.Optimizer,
    saved: SavedOptimizer,
    before: SavedState,
    schedule: ScheduleState,
) -> list[LoadedGroup]:
    """Load the checkpoint's optimizer state `saved` into `optimizer`, and return the resulting parameter groups.

    Call this inside :func:`loaded_temporarily`. Raises ConfigurationError if the state does not fit the optimizer.
    """
    script_groups = [
        Group([prepared.name_of[id(parameter)] for parameter in group["params"]], without_params(group))
        for group in optimizer.param_groups
    ]
    _check_kind(optimizer, script_groups, saved)
    groups = saved.groups
    initial = () if saved.initial is None else saved.initial.groups
    if [group.members for group in script_groups] != [
        group.members for group in initial or groups[: len(script_groups)]
    ]:
        groups = _regrouped(groups, script_groups)
        initial = _regrouped(initial, script_groups)
    loaded = []
    for at, saved_group in enumerate(groups):  # the script's loops may have added groups
        options = script_groups[at].options if at < len(script_groups) else {}
        edited = changed(options, initial[at].options) if at < len(initial) else {}
        scheduled = schedule.options[at] if at < len(schedule.options) else {}
        if schedule.states:
            edited = {key: value for key, value in edited.items() if key not in SCHEDULED}
        else:
            edited |= scheduled
        merged = {**options, **saved_group.options, **edited, **scheduled}
        loaded.append(LoadedGroup(saved_group.members, options, saved_group.options, merged, [*edited]))
    _load(prepared, optimizer, loaded, saved)
    if saved.own is None:
        _keep_precision(prepared, optimizer, saved, before)
    return loaded


def _check_kind(optimizer: torch.optim.Optimizer, own: Sequence[Group], saved: SavedOptimizer) -> None:
    """Raise ConfigurationError if the state was saved by an incompatible optimizer class.

    PyTorch would accept such a state, and then either ignore it or fail in the next step.
    """
    initial = saved.initial
    kinds = kinds_of(optimizer)
    if initial is not None and not {*initial.kinds}.isdisjoint(kinds):
        return
    new, old = ({*groups[0].options} - DERIVED for groups in (own, saved.groups))
    # If the class was not recorded, it may be the same one from another version, with more or fewer options.
    if (new != old) if initial is not None else (new - old and old - new):
        raise ConfigurationError(
            f"{kinds[0]} cannot use what {'another optimizer' if initial is None else initial.kinds[0]} has kept, as "
            f"only one of them has the option {min(old - new or new - old)}; go on with the same kind of "
            f"optimizer, or export the weights and begin anew with them"
        )


def _regrouped(groups: Sequence[Group], own: Sequence[Group]) -> list[Group]:
    """Return the script's parameter groups, `own`, with their options replaced by those in a checkpoint.

    `groups` are the checkpoint's groups, which may divide the parameters differently. For each of the script's groups,
    find its first parameter that the checkpoint has, and use the options that were saved for that parameter.
    """
    options = {name: group.options for group in groups for name in group.members}
    return [Group(new.members, next((options[n] for n in new.members if n in options), {})) for new in own]


def _load(
    prepared: Prepared, optimizer: torch.optim.Optimizer, groups: Sequence[LoadedGroup], saved: SavedOptimizer
) -> None:
    """Call the optimizer's `load_state_dict`, so that PyTorch's checks, hooks and `__setstate__` repairs run."""
    kind = type(optimizer).__name__
    parameters = dict(zip(prepared.names, prepared.parameters, strict=True))
    names = [name for group in groups for name in group.members]
    number = {name: index for index, name in enumerate(names)}
    if saved.own is None:
        state: Mapping[str, Any] = {"state": {number[n]: held for n, held in saved.state.items() if n in number}}
    else:
        state = saved.own
        before = [name for group in saved.groups for name in group.members]
        if moved := [name for name, other in zip(names, before, strict=False) if name != other]:
            raise ConfigurationError(
                f"{kind} knows parameters by their numbers, and {moved[0]} has another one than before: give it the "
                f"parameters in the same order"
            )
    if "param_groups" in vars(optimizer):  # otherwise it wraps an optimizer that holds the groups
        optimizer.param_groups = [{**g.options, "params": [parameters[name] for name in g.members]} for g in groups]
    packed = [{**group.options, "params": [number[name] for name in group.members]} for group in groups]
    try:
        paged_optimizers.load_on_host(optimizer, {**state, "param_groups": packed})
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
        held = optimizer.state.get(parameter) if name in saved.state else None
        if held and parameter.dtype == before.model[name].dtype:
            for key, value in saved.state[name].items():
                if isinstance(value, Tensor) and key in held and held[key].dtype != value.dtype:
                    held[key] = value


def _others(
    prepared: Prepared,
    before: SavedState,
    match: Mapping[str, str | None],
    schedulers: Mapping[str, Any],
    messages: list[str],
) -> Iterator[tuple[str, Any]]:
    """Yield the name and the resumed state of each object given to ``run.prepare``, except models and optimizers.

    `schedulers` holds the states that were already determined for learning rate schedulers.
    """
    for name, other in prepared.named_others().items():
        saved_name = match[name]
        if name in schedulers:
            yield name, schedulers[name]
        elif saved_name is None:
            if name.startswith(EXTRA_STATE):
                raise ConfigurationError(f"it has no {name}; {ADVICE}")
            messages += _missing(prepared, name)
            yield name, other.state_dict()
        elif has_options_in_state(other):
            initial = {} if before.options is None else before.options["others"].get(saved_name, {})
            initial = loaded_options.baseline(other, initial)
            yield name, _adapted(name, other.state_dict(), before.others[saved_name], initial, messages)
        else:
            settings = _settings_of(before, saved_name)
            saved = before.others[saved_name]
            yield name, with_edits(name, other.state_dict(), saved, settings, messages) if settings else saved
    for name in sorted(before.others.keys() - {*match.values()}):
        if name.startswith(EXTRA_STATE):
            raise ConfigurationError(f"your model has no {name}; {ADVICE}")
        if not name.startswith("keep("):
            messages.append(f"{name} is left out, because your script does not prepare it")


def _adapted(name: str, own: Options, saved: Options, noted: Options, messages: list[str]) -> Options:
    """Return an object's saved state, updated with the options that the user has since edited in the script.

    `noted` has the options with which the checkpoint's run began.
    """
    if not own or not saved:  # a disabled GradScaler
        messages += [f"{name} begins anew, because it was switched off"] if own else []
        return own
    edited = changed(own, noted)
    for key, value in edited.items():
        if not key.startswith("_") and plain(value) != plain(saved.get(key)):
            messages.append(describe_change(name, key, value, saved.get(key)))
    return {**own, **saved, **edited}


def _kept(prepared: Prepared, before: SavedState, messages: list[str]) -> Iterator[tuple[str, Any]]:
    """Yield a (label, value) pair for each object that the script has added to the training state with ``run.keep``.

    The value comes from the checkpoint `before`. An object that the checkpoint lacks keeps its current value.
    """
    for name, obj in sorted(prepared.kept.items()):
        current = value_of(obj)
        label = f"keep({name})"
        if label not in before.others:
            messages += _missing(prepared, label)
            yield label, current
            continue
        saved = before.others[label]
        if any(isinstance(current, kind) != isinstance(saved, kind) for kind in (dict, list, Tensor)):
            raise ConfigurationError(f"{label} is a {type(current).__name__}, and was a {type(saved).__name__}")
        if isinstance(current, Tensor) and current.shape != saved.shape:
            raise ConfigurationError(f"{label} has the shape {tuple(current.shape)}, and had {tuple(saved.shape)}")
        initial_keys = None if before.options is None else before.options["kept"].get(name)
        if settings := _settings_of(before, label):
            saved = with_edits(label, current, saved, settings, messages)
        yield label, _with_new_keys(obj, current, saved, initial_keys)
    for label in before.others:
        if label.startswith("keep(") and label[5:-1] not in prepared.kept:
            messages.append(f"{label} is left out, because your script does not keep it")


def _settings_of(before: SavedState, name: str) -> Mapping[str, str]:
    """Return the digests of the object's initial settings, which checkpoints of release 0.1 lack."""
    settings: Mapping[str, str] = (before.options or {}).get("settings", {}).get(name, {})
    return settings


def _missing(prepared: Prepared, name: str) -> list[str]:
    """Return the message that the checkpoint lacks the object `name`, unless that object is internal to orch."""
    return [] if name in prepared.internal else [f"{name} begins anew, because the checkpoint has none"]


def _with_new_keys(obj: Any, own: Any, saved: Any, noted: Sequence[str] | None) -> Any:
    """Return the `saved` value of an object passed to ``run.keep``, plus the keys that the edited script has added.

    `own` is the object's value in the current script. `noted` lists its keys at the start of the checkpoint's run, or
    is None if they are unknown. A key that is in `noted` but not in `saved` was removed during training, so it is not
    added again.
    """
    if callable(getattr(obj, "load_state_dict", None)) or not isinstance(own, dict):
        return saved
    if noted is None:
        if isinstance(obj, dict):
            return saved
        noted = ()  # an object loses no attributes
    new = {key: value for key, value in own.items() if key not in saved and str(key) not in noted}
    return {**saved, **new} if new else saved


def counterparts(here: Iterable[str], there: Iterable[str]) -> dict[str, str | None]:
    """Map the names of the script's objects (`here`) to the names of the same objects in a checkpoint (`there`).

    A name such as "GradScaler 1" contains the object's position among all objects, which an edit to the script can
    change. So objects are matched by their order within their class: the script's second GradScaler matches the
    checkpoint's second GradScaler. A name without a match maps to None.
    """
    unmatched = defaultdict[str, list[str]](list)
    for name in there:
        unmatched[_kind_of(name)].append(name)
    return {name: unmatched[_kind_of(name)].pop(0) if unmatched[_kind_of(name)] else None for name in here}


def _kind_of(name: str) -> str:
    return name if name.startswith(EXTRA_STATE) else re.sub(r" \d+$", "", name)


def _check_model_count(names: Iterable[str], saved_names: Iterable[str]) -> None:
    """Raise ConfigurationError if the script's tensors (`names`) belong to more or fewer models than the saved ones.

    The names of tensors begin with their model's index only if there are several models. So after adding a second model
    all names differ, and an error about a single tensor would blame the unchanged first model.
    """
    here, there = ({match[0] for name in each if (match := re.match(r"\d+:", name))} for each in (names, saved_names))
    if bool(here) != bool(there):
        raise ConfigurationError(
            f"the number of prepared models is {len(there) or 1} in the checkpoint and {len(here) or 1} in your "
            f"script; {ADVICE}"
        )


def _other_model(name: str, there: Tensor | None, here: Tensor | None) -> ConfigurationError:
    return ConfigurationError(
        f"it is of another model: {name} is {described(there)} in the checkpoint and {described(here)} in your script; "
        f"{ADVICE}"
    )
