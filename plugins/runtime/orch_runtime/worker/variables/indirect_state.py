"""Saving and restoring of state that a script keeps in other modules, classes, closures, data sets and layers.

Checking all these places in every step would be slow. So they are read only for a checkpoint or for a new worker.

Each module, class, closure or data set is either restored completely or reported as lost. Restoring a part could, for
example, set an `is_open` flag although the file handle is missing.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Mapping
from enum import Enum
from types import FunctionType
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from orch_runtime.local.own_code import is_installed_file
from orch_runtime.worker.user_code.script_code import is_own_module
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.iterator_positions import advance_to, advanced, count_of, idle_iterators
from orch_runtime.worker.variables.object_changes import UNSENDABLE, Changes
from orch_runtime.worker.variables.object_scopes import (
    ClassAttributes,
    ClosureVariables,
    LayerSettings,
    SamplerSettings,
)
from orch_runtime.worker.variables.script_state import NAMED, ScriptState
from orch_runtime.worker.variables.script_variables import ScriptObjects
from orch_runtime.worker.variables.variable_table import Entry, Kind, Path, Table, shown

INNER = ("base_dataloader", "dataset", "sampler", "batch_sampler")  # attributes that lead to further places
LAYERS = "<layers>"  # the name of a scope
SENT_BYTES = 64 << 20  # for each place, so that a data set's cache does not fill the checkpoints


class IndirectState:
    """The changes that training has made to imported modules, classes, closures, data sets and library layers.

    The argument `objects` lists the script's ordinary variables, which are saved separately and so are left out here.
    Registering this object with ``run.keep`` gives the changes to checkpoints and new workers.
    """

    changes_in_passes = False
    may_differ = True

    def __init__(self, objects: ScriptObjects) -> None:
        self._direct = objects
        self._objects = ScriptObjects({})
        self._state = ScriptState(self._objects)
        self._unset: set[Path] = set()  # the variables that were None when training began
        self._iterators: tuple[Table, Mapping[Path, object]] = Table(), {}
        self._caches: set[Path] = set()  # the dictionaries of data sets that were empty then, which loading fills
        self._datasets: set[str] = set()  # the scopes of data sets and samplers
        self._counters: dict[Path, Any] = {}
        self._lost: list[str] = []

    def begin(self, *, names_iterators: bool) -> None:
        """Find the modules, classes, closures, data sets and layers to track, and record their initial values.

        Iterators other than `itertools.count` cannot be restored. Their positions are recorded so that orch can warn
        about those that have advanced. If `names_iterators` is true, the warning also covers iterators in the script's
        ordinary variables.
        """
        direct = self._direct.table(complete=True)
        modules = {name: vars(sys.modules[name]) for name in sorted(filter(_is_of_project, [*sys.modules]))}
        scopes: dict[str, Any] = {
            name: namespace for name, namespace in modules.items() if name not in self._direct.scopes
        }
        named = [
            (f"{module}.{name}", member)
            for module, namespace in modules.items()
            for name, member in [*namespace.items()]
        ]
        seen = set[int]()
        for name, value in [*((shown(path), member) for path, member in direct.unlisted.items()), *named]:
            scopes |= self._scopes_in(name, value, seen)
        scopes[LAYERS] = LayerSettings(self._library_layers(direct))
        self._objects.scopes = scopes
        self._objects.listed_elsewhere = {*direct.ids.values()}
        self._objects.extend({}, (), (), self._direct.filter.prepared)
        self._state.begin()
        entries = self._objects.table().entries
        self._unset = {path for path, entry in entries.items() if entry.value is None}
        empty = (path for path, entry in entries.items() if isinstance(entry.value, dict) and not entry.value)
        self._caches = {path for path in empty if path[0] in self._datasets}
        self._counters = {path: entry.value for path, entry in (entries | direct.entries).items() if _is_counter(entry)}
        watched = Table(entries | (direct.entries if names_iterators else {}))
        marks = idle_iterators(watched)
        self._iterators = Table({path: watched.entries[path] for path in marks}), marks

    def _library_layers(self, direct: Table) -> dict[str, nn.Module]:
        """Return the model's layers that come from a library, such as `nn.Dropout`, by name.

        The models are looked up in `direct`, the listing of the script's variables. That listing omits the attributes
        of library layers, so these must be tracked separately.
        """
        models = {path: entry.value for path, entry in direct.entries.items() if entry.detail == "module"}
        named = (
            named_layer for path, model in models.items() for named_layer in model.named_modules(prefix=shown(path))
        )
        return {name: layer for name, layer in named if not self._direct.filter.is_watched(layer)}

    def _scopes_in(self, name: str, value: Any, seen: set[int]) -> dict[str, Any]:
        """Return the mappings through which the state inside `value` can be read and written, each under a name.

        For a class, data set or sampler, the state is its attributes. For a function, it is its closure. The data sets
        and samplers within a loader are searched too. `seen` collects object ids, so that nothing is visited twice.
        """
        kind = type(value)
        if id(value) in seen or not issubclass(kind, type | FunctionType | Dataset | DataLoader | Sampler):
            return {}
        seen.add(id(value))
        if issubclass(kind, type):
            is_plain = _is_of_project(value.__module__) and not issubclass(value, Enum)
            return {value.__qualname__: ClassAttributes(value)} if is_plain else {}
        if kind is FunctionType:
            is_running = f"{value.__qualname__.rpartition('.<locals>.')[0]}()" in self._direct.scopes
            has_own = value.__closure__ and not is_running and _is_of_project(value.__globals__.get("__name__", ""))
            return {f"{name}()": ClosureVariables(value)} if has_own else {}
        if issubclass(kind, IterableDataset):  # its lanes have the state
            return {}
        scopes: dict[str, Any] = {}
        if not issubclass(kind, DataLoader) and (_is_of_project(kind.__module__) or kind.__module__[:6] == "torch."):
            scopes[name] = SamplerSettings(value) if issubclass(kind, Sampler) else vars(value)
            self._datasets.add(name)
        inner = {f"{name}.{part}": vars(value).get(part) for part in INNER}
        if isinstance(datasets := vars(value).get("datasets"), list):
            inner |= {f"{name}.datasets[{number}]": dataset for number, dataset in enumerate(datasets)}
        for child_name, child in inner.items():
            scopes |= self._scopes_in(child_name, child, seen)
        return scopes

    @property
    def iterators(self) -> Table:
        """The iterators that the script's modules, classes, closures and data sets held when training began.

        orch watches them, because code that advances an iterator cannot safely be run a second time.
        """
        return Table(
            {path: entry for path, entry in self._iterators[0].entries.items() if path[0] in self._objects.scopes}
        )

    def script_values(self) -> dict[Path, Entry]:
        """Return the present values in modules, classes and closures. Data sets and layers change by being used."""
        scopes = self._objects.scopes
        self._objects.scopes = {name: scope for name, scope in scopes.items() if name not in {*self._datasets, LAYERS}}
        try:
            return {path: entry for path, entry in self._objects.table().entries.items() if entry.kind is Kind.VALUE}
        finally:
            self._objects.scopes = scopes

    def state_dict(self) -> dict[str, Any]:
        state = self._state.state_dict()
        entries = self._objects.table().entries
        by_scope: dict[str, Changes] = defaultdict(dict)
        for path, change in state["changes"].items():
            holder = self._objects.scopes[path[0]]
            if path[:2] not in self._caches and (not isinstance(holder, SamplerSettings) or holder.is_observed):
                by_scope[path[0]][path] = change
        handles = {path for path in self._unset if path not in entries or _is_unsendable(state["changes"], path)}
        sent: Changes = {}
        lost = [self._shown(path) for path in advanced(*self._iterators) if path not in self._counters]
        for scope, changes in by_scope.items():
            if _can_send(changes) and not any(path[0] == scope for path in handles):
                sent |= changes
            else:
                lost += [self._shown(path[:2]) for path in changes if path not in handles]
        links = {path: item_links for path, item_links in state["links"].items() if path in sent}
        counts = {path: count_of(counter) for path, counter in self._counters.items()}
        return state | {"changes": sent, "links": links, "counts": counts, "lost": [*dict.fromkeys(lost)]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._state.load_state_dict(state)
        behind = (path for path, number in state["counts"].items() if not advance_to(self._counters.get(path), number))
        self._lost = [*state["lost"], *map(self._shown, behind)]

    def report_losses(self, warn: Callable[[str], None]) -> None:
        """Call `warn` about the script's values that could not be restored from a checkpoint or another worker.

        This covers the most recent call of `load_state_dict`.
        """
        self._state.report_losses(warn)
        lost, self._lost = self._lost, []
        if lost:
            names = ", ".join(lost[:NAMED]) + (f" (and {len(lost) - NAMED} more)" if len(lost) > NAMED else "")
            warn(
                f"{names} changed during training, but begins anew in a new or resumed worker, so the results may "
                f"differ: keep such state as numbers, tensors, lists or dicts in a variable of the training function"
            )

    def _shown(self, path: Path) -> str:
        return f"{path[0]}.{shown(path)}" if path[0] in self._objects.scopes else shown(path)


def _is_counter(entry: Entry) -> bool:
    return entry.kind is Kind.OPAQUE and count_of(entry.value) is not None


def _can_send(changes: Changes) -> bool:
    is_plain = not any(_is_unsendable(changes, path) for path in changes)
    return is_plain and object_changes.can_send([value for _, value in changes.values()], SENT_BYTES)


def _is_unsendable(changes: Changes, path: Path) -> bool:
    return path in changes and changes[path][0] == UNSENDABLE


def _is_of_project(module: str) -> bool:
    """Return whether a module is one of the user's own files.

    An installed package never counts, even if it is the training program itself. Such packages have many caches, which
    should not be saved as training state.
    """
    file = getattr(sys.modules.get(module), "__file__", None)
    is_script = module == "__main__"
    return is_script or (module != "__mp_main__" and is_own_module(module) and not is_installed_file(file or ""))
