"""The state of a script for orch's own API, which is found by comparing and need not be declared.

:class:`ScriptState` finds what training has changed. This module adds what a script's own loops need:

* Variables that are assigned before their next use, such as the last batch, are left out.
* Objects that training has created are built from blueprints.
* A worker that starts within an epoch still runs the top of that epoch, which must see the numbers that it saw on the
  other workers.
"""

import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from types import CodeType, FrameType
from typing import Any

import numpy as np
from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.state.packing import copied
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.user_code.script_code import is_own, script_frames
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.object_blueprints import Blueprint, NoBlueprint, build, describe, is_trained
from orch_runtime.worker.variables.object_changes import BIND, OVERWRITE, UNSENDABLE
from orch_runtime.worker.variables.script_state import ScriptState, listed
from orch_runtime.worker.variables.script_variables import ScriptObjects, scope_name, scopes_of
from orch_runtime.worker.variables.variable_liveness import unread_variables
from orch_runtime.worker.variables.variable_table import SCALARS, Entry, Kind, Path, Table

LOST = (
    "{names} changed during training, but cannot be sent to a new worker or stored in a checkpoint, so training would "
    "continue with a wrong value: create the object before run.epochs() and change it in place, or use numbers, "
    "tensors, lists and dicts"
)


class FoundState(ScriptState):
    """The changes that training has made to the variables of the script whose loop over epochs runs in `frame`.

    Attributes:
        before_passes: Returns a context in which the variables are as before the present step's passes, and which
            yields whether they differ outside of it.
    """

    def __init__(self, frame: FrameType, prepared: Prepared, restored_elsewhere: Iterable[Any]) -> None:
        self._outer_scopes = scopes_of(frame)
        self.objects = ScriptObjects(self._outer_scopes)
        self.objects.opens_optimizers = True
        parts = [
            part for model in prepared.models for part in (*model.modules(), *model.parameters(), *model.buffers())
        ]
        registered = [*prepared.loose, *prepared.optimizers, *prepared.others, *prepared.kept.values()]
        self.objects.extend({}, (), (), [*parts, *registered, *restored_elsewhere])
        super().__init__(self.objects)
        self.before_passes: Callable[[], AbstractContextManager[bool]] = lambda: nullcontext(False)
        self._names = {id(part): name for name, part in _named_parts(prepared)}
        self._parts = dict(_named_parts(prepared))
        self._at_epoch_start: dict[Path, Any] = {}
        self._needed: list[Path] = []  # lost in the latest load
        self.begin()
        self._settings = _settings_checksum(frame, self._small)

    # ---------------------------------------------------------------- as the script advances

    def stand_at(self, frame: FrameType) -> None:
        """Follow the script to a loop over epochs or batches, whose next item `frame` is fetching."""
        self.objects.scopes = self._outer_scopes | scopes_of(frame)
        self.objects.unread = {
            (scope_name(caller), name) for caller in script_frames(frame) for name in unread_variables(caller)
        }

    def begin_epoch(self, *, is_repeated: bool) -> None:
        """Record the numbers with which an epoch begins, or show them to a script that starts within the epoch."""
        if not is_repeated:
            entries = self.objects.table().entries.items()
            scalars = ((path, entry) for path, entry in entries if type(entry.value) in SCALARS)
            self._at_epoch_start = {path: entry.value for path, entry in scalars if self._has_changed(path, entry)}
        elif self._arrived is not None:
            initial = {path: self._small[path] for path in self._arrived["changes"] if path in self._small}
            values = {path: value for path, value in initial.items() if type(value) in SCALARS} | self._at_epoch_start
            object_changes.apply(self.objects.table(), {path: (BIND, value) for path, value in values.items()})

    def _has_changed(self, path: Path, entry: Entry) -> bool:
        return path not in self._initial or self._initial[path][0] != self._fingerprint(entry)

    def check_arrival(self) -> None:
        """Release the state that was loaded last. Raises LoopError if it lacked something that training has changed."""
        self._arrived = None
        if needed := self._needed:
            raise LoopError(LOST.format(names=listed(needed)))

    # ---------------------------------------------------------------- saving

    def state_dict(self) -> dict[str, Any]:
        with self.before_passes() as is_temporary:
            state = super().state_dict()
            unsendable = [path for path, (operation, _) in state["changes"].items() if operation == UNSENDABLE]
            state |= self._blueprints(unsendable) | {"epoch start": self._at_epoch_start, "settings": self._settings}
            return dict(copied(state)) if is_temporary else state

    def _is_left_out(self, path: Path, entry: Entry) -> bool:
        """Return whether `entry` is an activation, such as the attention weights that a layer keeps for inspection."""
        return isinstance(entry.value, Tensor) and entry.value.grad_fn is not None and entry.value.numel() > 1

    def _limit(self, path: Path) -> float:
        return float("inf")

    def _blueprints(self, paths: list[Path]) -> dict[str, Any]:
        """Return the blueprints of the objects at `paths`, and the paths that training cannot do without."""
        table = self.objects.table(complete=True) if paths else Table()
        known = {id(entry.value): path for path, entry in table.entries.items() if entry.kind is Kind.OBJECT}
        known |= {id(table.entries[path].value): path for path in table.weights & table.entries.keys()}
        known |= {id(value): path for path, value in table.unlisted.items()}
        blueprints: dict[Path, Blueprint] = {}
        needed = []
        for root in paths:
            if any(root[:length] in blueprints for length in range(2, len(root))):
                continue

            def reference_to(value: Any, root: Path = root) -> Any:
                path = known.get(id(value))
                return self._names.get(id(value)) or (None if path is None or path[: len(root)] == root else path)

            value = table.entries[root].value
            with suppress(NoBlueprint, RecursionError):
                if object_changes.can_send(blueprint := describe(value, reference_to), float("inf")):
                    blueprints[root] = blueprint
            had_value = root in self._initial and self._initial[root][1] != id(None)
            if is_trained(value) or (had_value and is_own(type(value))):
                needed.append(root)
        return {"blueprints": blueprints, "needed": needed}

    # ---------------------------------------------------------------- loading

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["settings"] == self._settings:
            # The top of the epoch has computed these from a later state than on the other workers.
            state = {**state, "defaults": [path for path in state["defaults"] if not _is_computed(state, path)]}
        self._at_epoch_start = dict(state["epoch start"])
        blueprints = dict(state["blueprints"])
        super().load_state_dict(state)
        while (built := self._build_one(blueprints)) is not None:
            state = {**state, "changes": {path: change for path, change in state["changes"].items() if path != built}}
            super().load_state_dict(state)
        is_running = self.objects.scopes.__contains__
        self._needed = [path for path in state["needed"] if path in self._failed and is_running(path[0])]

    def _build_one(self, blueprints: dict[Path, Blueprint]) -> Path | None:
        """Build an object that this worker lacks and whose references it has. Return its path, or None."""
        missing = [path for path in self._failed if path in blueprints]
        table = self.objects.table(complete=True) if missing else Table()

        def resolve(reference: Any) -> Any:
            if isinstance(reference, str) and reference in self._parts:
                return self._parts[reference]
            if reference in missing or not (reference in table.entries or reference in table.unlisted):
                raise NoBlueprint
            return table.entries[reference].value if reference in table.entries else table.unlisted[reference]

        for path in missing:
            with suppress(NoBlueprint):
                if table.rebind(path, build(blueprints[path], resolve)):
                    del blueprints[path]
                    return path
        return None


def _named_parts(prepared: Prepared) -> Iterator[tuple[str, Any]]:
    """Yield the prepared objects to which a blueprint may refer, with names that stay when the script is edited."""
    for number, model in enumerate(prepared.models):
        yield from (
            (f"model {number} {name}", part) for name, part in (*model.named_modules(), *model.named_parameters())
        )
    yield from ((f"parameter {number}", parameter) for number, parameter in enumerate(prepared.loose))
    yield from ((f"optimizer {number}", optimizer) for number, optimizer in enumerate(prepared.optimizers))
    yield from prepared.named_others().items()
    yield from ((f"keep({name})", kept) for name, kept in prepared.kept.items())


def _is_computed(state: Mapping[str, Any], path: Path) -> bool:
    """Return whether a saved variable is a number or a tensor. A flag or a name may rightly differ between workers."""
    operation, value = state["changes"][path]
    is_number = isinstance(value, int | float | np.number | np.ndarray | Tensor) and not isinstance(value, bool)
    return operation in (BIND, OVERWRITE) and is_number


def _settings_checksum(frame: FrameType, initial: Mapping[Path, Any]) -> int:
    """Return a checksum of the script's arguments and code, and of the numbers in objects such as its configuration."""
    numbers = sorted(
        f"{path} {value}" for path, value in initial.items() if len(path) > 2 and type(value) in (int, float)
    )
    code = [_contents(caller.f_code) for caller in script_frames(frame)]
    return zlib.crc32(repr((sys.argv[1:], numbers, code)).encode())


def _contents(code: CodeType) -> list[Any]:
    constants = (item for item in code.co_consts if type(item) in SCALARS or type(item) is CodeType)
    return [code.co_code, *(_contents(item) if type(item) is CodeType else item for item in constants)]
