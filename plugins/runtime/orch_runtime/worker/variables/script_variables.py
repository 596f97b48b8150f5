"""The search for a script's variables and attributes, which lists them in a :class:`.variable_table.Table`.

The search starts from namespaces called *scopes*. These are the variables of the script's functions and modules, and
any objects that an adapter adds, such as a trainer. It looks inside dictionaries, lists of objects, modules, instances
of the script's classes, and library objects that hold only plain data. For any other object, it notices a replacement
but no changes inside.

An object with several names is listed under its oldest name, because a new worker has that name too. Its other names,
such as a loop variable, are listed as aliases.
"""

import functools
import operator
import random
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from threading import Thread
from types import (
    BuiltinFunctionType,
    FrameType,
    FunctionType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from orch_runtime.worker.sharded import fsdp_state
from orch_runtime.worker.user_code.script_code import is_own, package_of, script_frames
from orch_runtime.worker.variables.data_frames import WATCHED_CELLS, FrameContents, is_data_frame
from orch_runtime.worker.variables.object_filter import ObjectFilter
from orch_runtime.worker.variables.variable_holders import (
    GeneratorState,
    OptimizerState,
    SlottedAttributes,
    Variables,
    own_slots,
)
from orch_runtime.worker.variables.variable_table import (
    LONG,
    NO_OMISSIONS,
    PLAIN,
    SCALARS,
    Entry,
    Kind,
    Omissions,
    Path,
    Table,
    dictionary_type,
    is_plain,
)

MANY = 1000  # items: a larger dictionary or list is treated as one value
MAX_DEPTH = 12  # elements of a path

_CONTAINERS = (dict, list, tuple, set, frozenset)
_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_CODE = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType, functools.partial)
_DATA = (Dataset, DataLoader, Sampler)
_RESTORED_ELSEWHERE = (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
_WITHOUT_STATE = {"_io", "logging", "rich", "tqdm", "threading", "_thread"}  # progress bars and files need no restoring
_MODULE_INTERNALS = frozenset({*vars(nn.Module()), "_defaults", "_persistent", "_reductions"})


class ScriptObjects:
    """The entry point for listing a script's variables, and the attributes and items that are reachable from them.

    `scopes` maps the names of the script's functions and modules to their variables. :func:`scopes_of` builds it.
    """

    def __init__(self, scopes: Mapping[str, Any]) -> None:
        self.scopes = dict(scopes)
        self.ignored: set[Path] = set()
        self.temporaries: set[Path] = set()  # variables that each pass sets before it reads them
        self.changing: set[Path] = set()  # values that passes are known to change
        self.initial_ids: dict[Path, int] = {}  # of the values when training began
        self.loop_ids: dict[Path, int] = {}  # of the values when the present loop began
        self.lists_unprepared = False  # whether schedulers and optimizers that are not prepared get entries
        self.opens_optimizers = False  # whether all optimizers and schedulers do, with what is not saved elsewhere
        self.unread: set[Path] = set()  # variables that are assigned before their next use, and so keep nothing alive
        self.listed_elsewhere: set[int] = set()  # the ids of objects that another table has
        self.filter = ObjectFilter()
        self._scalars: dict[Path, _Scalars] = {}  # of the newest table

    def extend(
        self, scopes: Mapping[str, Any], ignored: Iterable[Path], owners: Iterable[Any], prepared: Iterable[Any]
    ) -> None:
        """Adjust where orch searches for the script variables and attributes that it has to save.

        Args:
            scopes: Further namespaces to search, by name. They are searched first, so a shared object is listed there.
            ignored: The paths of variables to skip, because they hold no state or are restored in another way.
            owners: Library objects, such as a trainer, whose attributes should be searched too.
            prepared: The objects, submodules and tensors that orch already saves with the model and the optimizer.
        """
        self.scopes = {**scopes, **self.scopes}
        self.ignored.update(ignored)
        self._scalars = {}
        self.filter.register(owners, prepared)

    def add_modules_of(self, instances: Iterable[Any]) -> None:
        """Also track the global variables of each Python module that defines the class of one of `instances`.

        Base classes count, too. Modules of libraries are skipped.
        """
        names = {base.__module__ for instance in instances for base in type(instance).__mro__ if is_own(base)}
        self.scopes |= {name: vars(sys.modules[name]) for name in sorted(names) if name not in self.scopes}

    def table(
        self,
        *,
        complete: bool = False,
        scopes: Mapping[str, Any] | None = None,
        moved: Collection[Path] = (),
        omissions: Omissions = NO_OMISSIONS,
    ) -> Table:
        """Return a flat table of all variables, attributes and items that are reachable from the script's namespaces.

        Args:
            complete: Whether to include the loop's temporary variables, and the weights of models that were not passed
                to ``run.prepare``.
            scopes: Namespaces to read instead of the script's namespaces of the same names.
            moved: The paths of variables that are about to be reassigned. Their current objects are listed under other
                variables that refer to them.
            omissions: The containers whose contents are left out.
        """
        walk = _Walk(self, complete, moved, omissions)
        for name, holder in {**self.scopes, **(scopes or {})}.items():
            walk.table.holders[name,] = holder
            for key, value in [*holder.items()]:
                is_unread = (name, key) in self.unread and type(value) not in SCALARS
                if is_unread and self.initial_ids.get((name, key)) != id(value):
                    continue
                if not key.startswith("__") and (complete or (name, key) not in self.temporaries):
                    walk.visit((name, key), value)
        walk.visit_newer_names()
        self._scalars = walk.scalars
        return walk.table


def scopes_of(frame: FrameType | None) -> dict[str, Any]:
    """Return the namespaces of the script's code on the call stack, from `frame` outwards.

    The result maps each function's name to its local variables, and each module's name to its global variables.
    """
    functions: dict[str, Any] = {}
    modules: dict[str, Any] = {}
    for caller in script_frames(frame):
        modules[caller.f_globals["__name__"]] = caller.f_globals
        if caller.f_code.co_name != "<module>":
            functions.setdefault(scope_name(caller), Variables(caller))
    return functions | modules


def scope_name(frame: FrameType) -> str:
    """Return a name for the namespace of `frame`: the module's name, or the function's as in "train()"."""
    code = frame.f_code
    return str(frame.f_globals["__name__"]) if code.co_name == "<module>" else f"{code.co_qualname}()"


class _Scalars(NamedTuple):
    """A cache of one object's scalar attributes, which speeds up repeated listings of the script's variables.

    This pays off because most listed values are settings in configuration objects. The cache is valid until a cached
    attribute is reassigned. `others` names the object's uncached attributes, which must be read each time.
    """

    names: list[str]
    values: dict[str, Any]
    entries: dict[Path, Entry]
    others: list[str]

    def fit(self, attributes: dict[str, Any]) -> bool:
        present = map(attributes.__getitem__, self.values)
        return self.names == [*attributes] and all(map(operator.is_, present, self.values.values()))


class _Walk:
    """One traversal of the objects that the script's variables refer to, which lists them in a flat table."""

    def __init__(self, objects: ScriptObjects, complete: bool, moved: Collection[Path], omissions: Omissions) -> None:
        self._moved = moved
        self._omissions = omissions
        self._ids = objects.initial_ids  # names that do not match these are visited later
        self._newer: list[tuple[Path, Any]] = []
        self._objects = objects
        self._filter = objects.filter
        self._complete = complete
        self._ignored = objects.ignored
        self._seen: dict[int, Path] = {}
        self._skipped = {*objects.listed_elsewhere}  # an ignored object is ignored under its other names, too
        self.table = Table()
        self.scalars: dict[Path, _Scalars] = {}

    def visit(self, path: Path, value: Any) -> None:
        if self._complete and issubclass(type(value), (type, FunctionType, *_DATA)):
            self.table.unlisted[path] = value
        if path in self._ignored:
            if type(value) not in SCALARS:
                self._skipped.add(id(value))
            return
        if id(value) in self._skipped:
            return
        kind: Any = type(value)
        if kind in SCALARS:
            self.table.entries[path] = Entry(Kind.VALUE, value)
        elif (first_path := self._first_path(value)) and not isinstance(value, tuple):
            self.table.entries[path] = Entry(Kind.ALIAS, value, first_path)
            self.table.ids[path] = id(value)
        elif not self._is_listed(value):
            return
        elif self._ids and (self._ids.get(path) != id(value) or path in self._moved):
            self._newer.append((path, value))
        else:
            self._seen[id(value)] = path
            self.table.ids[path] = id(value)
            self._enter(path, value)

    def _first_path(self, value: Any) -> Path | None:
        """Return the path under which `value` has been listed, or would have been without the omissions."""
        if id(value) in self._seen:
            return self._seen[id(value)]
        inside = self._omissions.contents.get(id(value))
        return inside[1] if inside is not None and inside[0] in self.table.omitted else None

    def _is_listed(self, value: Any) -> bool:
        kind: Any = type(value)
        if self._objects.opens_optimizers and _is_optimizer_or_scheduler(kind):
            return True
        if self._filter.is_prepared(value) and not isinstance(value, nn.Module):
            return False
        return not _is_skipped(kind) or (self._objects.lists_unprepared and _is_optimizer_or_scheduler(kind))

    def visit_newer_names(self) -> None:
        """Add the variables that were assigned during training to the listing of the script's variables.

        They are added last, because an object with several names must be listed under its oldest name. For the same
        reason, variables assigned before the current loop are added before those assigned within it.
        """
        for ids in (self._objects.loop_ids, {}):
            self._ids = ids
            waiting = self._newer
            self._newer = []
            for path, value in waiting:
                self.visit(path, value)

    def _enter(self, path: Path, value: Any) -> None:
        entries = self.table.entries
        kind = cast(Any, type(value))
        if issubclass(kind, _CONTAINERS) and len(value) >= LONG:
            stand_in = self._omissions.entries.get(path)
            if stand_in is not None and stand_in.value is value and stand_in.detail == len(value):
                entries[path] = stand_in
                self.table.omitted.add(path)
                return
            self.table.long.append(path)
        if len(path) > MAX_DEPTH or _has_custom_items(value):
            entries[path] = Entry(Kind.OPAQUE, value)
        elif _is_small_dictionary(value):
            entries[path] = Entry(Kind.DICTIONARY, value, dictionary_type(value))
            self._items(path, value, value.items())
        elif _is_short_object_list(value):
            entries[path] = Entry(Kind.OBJECT, value, f"{kind.__name__} of {len(value)}")
            self._items(path, value, enumerate(value))
        elif is_plain(kind):
            entries[path] = Entry(Kind.VALUE, value)
        elif isinstance(value, nn.Module):
            entries[path] = Entry(Kind.OBJECT, value, "module")
            self._module(path, value)
        elif isinstance(value, _GENERATORS) and not isinstance(value, random.SystemRandom):
            entries[path] = Entry(Kind.OBJECT, value, kind.__name__)
            self._view(path, GeneratorState(value))
        elif is_data_frame(value):
            entries[path] = Entry(Kind.OBJECT, value, kind.__name__)
            if self._complete or value.size <= WATCHED_CELLS:
                self._view(path, FrameContents(value))
        elif _is_optimizer_or_scheduler(kind) and self._filter.is_prepared(value):
            entries[path] = Entry(Kind.OPAQUE, value)
        elif isinstance(value, torch.optim.Optimizer) and self._objects.opens_optimizers:
            self._optimizer(path, value)
        elif isinstance(value, torch.optim.Optimizer):
            entries[path] = Entry(Kind.OPAQUE, value)
        elif isinstance(value, torch.optim.lr_scheduler.LRScheduler) or self._filter.follows(value):
            entries[path] = Entry(Kind.OBJECT, value, kind.__name__)
            self._attributes(path, value)
        elif is_own(kind) or not _is_private(path[:-1] if isinstance(value, Iterator) else path):
            entries[path] = Entry(Kind.OPAQUE, value)  # libraries keep handles and caches in private attributes

    def _view(self, path: Path, view: FrameContents | GeneratorState) -> None:
        self.table.holders[path] = view
        for name, packed in view.items():
            self.visit((*path, name), packed)

    def _items(self, path: Path, holder: Any, items: Iterable[tuple[Any, Any]]) -> None:
        self.table.holders[path] = holder
        for key, value in [*items]:
            self.visit((*path, (key,)), value)

    def _attributes(self, path: Path, owner: Any, is_listed: Callable[[str], bool] | None = None) -> None:
        slots = own_slots(cast(Any, type(owner)))
        self.table.holders[path] = holder = SlottedAttributes(owner, slots) if slots else vars(owner)
        attributes = holder.copy()  # another thread may change the object
        known = self._objects._scalars.get(path)
        if known is None or not known.fit(attributes):
            known = _Scalars([*attributes], {}, {}, [])
            for name in filter(is_listed, attributes):
                if type(attributes[name]) not in SCALARS:
                    known.others.append(name)
                    continue
                known.values[name] = attributes[name]
                if (attribute_path := (*path, name)) not in self._ignored:
                    known.entries[attribute_path] = Entry(Kind.VALUE, attributes[name])
        self.scalars[path] = known
        self.table.entries.update(known.entries)
        for name in known.others:
            self.visit((*path, name), attributes[name])

    def _optimizer(self, path: Path, optimizer: torch.optim.Optimizer) -> None:
        groups = optimizer.param_groups
        sizes = [sum(parameter.numel() for parameter in group["params"]) for group in groups]
        self.table.entries[path] = Entry(Kind.OBJECT, optimizer, f"{type(optimizer).__name__} of {sizes}")
        for number, group in enumerate(groups):
            options = (item for item in group.items() if item[0] != "params")
            self._items((*path, "param_groups", (number,)), group, options)
        if self._complete:
            state = OptimizerState(optimizer)
            self._items((*path, "state"), state, state.items())

    def _module(self, path: Path, model: nn.Module) -> None:
        for inner, part in self._filter.parts_of(model):
            if inner and id(part) in self._seen:
                continue
            self._seen[id(part)] = part_path = (*path, *inner)
            if hasattr(part, "_reductions"):
                self.table.metrics[part_path] = part
            elif getattr(part, "_enable_compute_groups", False):  # its metrics would share state from some step on
                vars(part)["_enable_compute_groups"] = False
            self._attributes(part_path, part, _is_not_internal if self._filter.is_watched(part) else _is_configuration)
            if self._filter.has_own_buffers(part):
                self.visit((*part_path, "_buffers"), part._buffers)
        # FSDP exchanges the parameters of a prepared model, which must not look like a change.
        if self._complete and not (self._filter.is_prepared(model) and fsdp_state.managed(model.modules())):
            for name, tensor in (*model.named_parameters(), *model.named_buffers()):
                self.table.weights.add((*path, name))
                if self._seen.get(id(tensor), ())[-2:-1] != ("_buffers",):
                    self.visit((*path, name), tensor)


def _is_not_internal(name: str) -> bool:
    return name not in _MODULE_INTERNALS


def _is_configuration(name: str) -> bool:
    """Return whether the attribute `name` appears to hold a configuration, because it ends in "config".

    If a model's class comes from a library, orch watches only these attributes for changes by the script.
    """
    return name.endswith("config")


def _is_private(path: Path) -> bool:
    return any(isinstance(name, str) and name.startswith("_") for name in path[2:])


@functools.cache
def _is_skipped(kind: type) -> bool:
    package = package_of(kind)
    return (
        issubclass(kind, (*_CODE, *_DATA, *_RESTORED_ELSEWHERE, Thread))
        or package in _WITHOUT_STATE
        or package[:5] == "orch_"
    )


@functools.cache
def _is_optimizer_or_scheduler(kind: type) -> bool:
    """Return whether a class is an optimizer or a scheduler, other than Accelerate's wrappers around them."""
    kinds = torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler
    return issubclass(kind, kinds) and package_of(kind) != "accelerate"


def _has_custom_items(value: Any) -> bool:
    """Return whether `value` is a dictionary whose class overrides `items`."""
    kind: Any = type(value)
    return isinstance(value, dict) and kind.items not in (dict.items, OrderedDict.items)


def _is_small_dictionary(value: Any) -> bool:
    """Return whether `value` is a dictionary with at most `MANY` keys, all of them scalars."""
    return isinstance(value, dict) and len(value) <= MANY and all(type(key) in SCALARS for key in [*value])


def _is_short_object_list(value: Any) -> bool:
    """Return whether `value` is a short list or tuple of objects, such as callbacks, that should be tracked singly.

    It may have at most `MANY` items. Only the last item is examined: it must not be data such as a number or a tensor.
    """
    return isinstance(value, list | tuple) and 0 < len(value) <= MANY and not isinstance(value[-1], PLAIN)
