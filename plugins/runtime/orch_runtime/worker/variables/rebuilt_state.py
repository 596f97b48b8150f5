"""A script's state together with the objects that training has created, which a new worker builds from blueprints."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from torch import Tensor

from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.user_code.script_code import is_own
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.object_blueprints import Blueprint, NoBlueprint, build, describe, is_trained
from orch_runtime.worker.variables.object_changes import UNSENDABLE
from orch_runtime.worker.variables.script_state import ScriptState, listed
from orch_runtime.worker.variables.variable_table import Entry, Kind, Path, Table

LOST = (
    "{names} changed during training, but cannot be sent to a new worker or stored in a checkpoint, so training would "
    "continue with a wrong value: create the object before the training loop and change it in place, or use numbers, "
    "tensors, lists and dicts"
)


class RebuiltState(ScriptState):
    """A :class:`ScriptState` that also transfers objects such as a copy of the model or a further optimizer."""

    _needed: tuple[Path, ...] = ()  # lost in the latest load, although training cannot do without them

    def begin_with(self, prepared: Prepared) -> None:
        """Start tracking, like :meth:`begin`. The objects that training creates may refer to the `prepared` ones."""
        self._parts = dict(_named_parts(prepared))
        self._names = {id(part): name for name, part in self._parts.items()}
        self.begin()

    def take_error(self) -> str:
        """Return why training cannot continue from the state that was loaded last, or "" if it can."""
        needed, self._needed = self._needed, ()
        return LOST.format(names=listed(needed)) if needed else ""

    # ---------------------------------------------------------------- saving

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        unsendable = (path for path, (operation, _) in state["changes"].items() if operation == UNSENDABLE)
        return state | self._blueprints([*filter(self._is_rebuilt, unsendable)])

    def _is_rebuilt(self, path: Path) -> bool:
        """Return whether the object at `path` is worth a blueprint. Reading a variable that is missing fails anyway."""
        return path[:2] in self._initial and path[:2] not in self._objects.temporaries

    def _blueprints(self, paths: list[Path]) -> dict[str, Any]:
        """Return the blueprints of the objects at `paths`, and the paths that training cannot do without."""
        table = self._objects.table(complete=True) if paths else Table()
        known = {id(entry.value): path for path, entry in table.entries.items() if _has_identity(entry)}
        known |= {id(table.entries[path].value): path for path in table.weights & table.entries.keys()}
        known |= {id(value): path for path, value in table.unlisted.items()}
        blueprints: dict[Path, Blueprint] = {}
        needed = []
        for root in paths:
            if root not in table.entries or any(root[:length] in blueprints for length in range(2, len(root))):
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
        blueprints = dict(state.get("blueprints", {}))
        super().load_state_dict(state)
        kept = [*state["defaults"]]  # the paths that a load leaves as they are
        while (built := self._build_one(blueprints)) is not None:
            kept.append(built)
            super().load_state_dict({**state, "defaults": kept})
        self._arrived = state
        is_running = self._objects.scopes.__contains__
        self._needed = tuple(path for path in state.get("needed", ()) if path in self._failed and is_running(path[0]))

    def _build_one(self, blueprints: dict[Path, Blueprint]) -> Path | None:
        """Build an object that this worker lacks and whose references it has. Return its path, or None."""
        missing = [path for path in self._failed if path in blueprints]
        table = self._objects.table(complete=True) if missing else Table()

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


def _has_identity(entry: Entry) -> bool:
    """Return whether a rebuilt object must refer to the value of `entry` itself, as an optimizer does to a weight."""
    is_weight = entry.kind is Kind.VALUE and isinstance(entry.value, Tensor) and entry.value.requires_grad
    return is_weight or entry.kind is Kind.OBJECT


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
