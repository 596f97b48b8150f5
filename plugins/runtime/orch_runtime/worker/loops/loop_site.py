"""The reading of the values that a pass has computed in a loop of the script, and the setting of merged values."""

import ast
import functools
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any, Self

import msgspec
import torch
from torch import Tensor

from orch_runtime.worker.internals.frame_variables import namespace
from orch_runtime.worker.internals.loop_body import Body
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.packing import tensors_in
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.trials.unmerged import Unmerged
from orch_runtime.worker.user_code.script_code import is_own
from orch_runtime.worker.variables import later_values
from orch_runtime.worker.variables.later_values import Callers, Place
from orch_runtime.worker.variables.object_blueprints import Blueprint, NoBlueprint, describe, is_trained
from orch_runtime.worker.variables.object_changes import (
    BIND,
    OVERWRITE,
    UNSENDABLE,
    Changes,
    Snapshot,
    can_send,
    detached,
    size_of,
)
from orch_runtime.worker.variables.pass_variables import PassVariables, undoable
from orch_runtime.worker.variables.script_state import TEMPORARY_BYTES
from orch_runtime.worker.variables.variable_liveness import read_after_loop
from orch_runtime.worker.variables.variable_table import SCALARS, Path, shown

SHAPE = "shape of an unsent value"  # the only key of the dictionary that is sent in place of a value

#: Runs the loop's body on some data up to the end of its pass. There it calls the function with the running frames.
Replay = Callable[[Any, Callable[[Callers], None]], None]


class Observation(msgspec.Struct, frozen=True):
    """The values that a pass has computed besides its gradient.

    Attributes:
        outcome: The values that can be sent to other workers. A tensor without dimensions is a Python number there.
        changed: All changes to the script's variables, with the script's own values.
        places: The places of the outcome's results.
        created: The blueprints of the objects that the pass has created, such as a meter in a `defaultdict`.
    """

    outcome: Outcome
    changed: Changes
    places: Mapping[str, Place]
    created: Mapping[Path, Blueprint]


NOTHING = Observation(Outcome(), {}, {}, {})


class LoopSite:
    """The variables of one loop whose passes run in `frame`.

    Args:
        body: The loop's body, or None if the passes are calls of a function.
        carried: The variables that ``run.carry`` keeps for each shard.

    Attributes:
        name: A name that is the same on all workers, and stays if other parts of the script are edited.
        replay: Runs a pass again, or is None if that is not possible.
        can_replay: Prepares `replay`, which may be slow, and returns whether it works.
    """

    def __init__(self, frame: FrameType, body: Body | None, variables: PassVariables, carried: Collection[str]) -> None:
        self.body = body
        self.variables = variables
        self.where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        self.name = f"{frame.f_code.co_qualname} {frame.f_lineno if body is None else _checksum(body.loop)}"
        self.temporaries = set() if body is None else (body.targets | body.assigned_anew) - body.counters - {*carried}
        self.replay: Replay | None = None
        self.can_replay: Callable[[], bool] = lambda: True

    def replaying(self, replay: Replay) -> Self:
        """Return a context in which `replay` is set. It may refer to the loop's iterator, which a `break` must free."""
        self.replay = replay
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.replay = None

    def observe(
        self,
        callers: Callers | None,
        limit_bytes: int,
        start: Snapshot | None = None,
        unsent: Collection[str] = (),
        places: Mapping[str, Place] | None = None,
    ) -> Observation:
        """Read the results and changes of the pass that has just ended.

        Args:
            callers: The frames that have run the pass, or None if there are no results to read.
            limit_bytes: The most that the outcome may hold. Further values are replaced by their shapes.
            start: For a trial's pass, the variables before it.
            unsent: The names of values that are replaced by their shapes in any case.
            places: The result of :meth:`places`, if the caller has it.
        """
        if start is None or callers is None:
            changed = self.variables.changes(None if callers is None else callers.loop)
        else:
            changed = self.variables.changes_since(start, callers.loop)
        start = start or self.variables.start
        if places is None:
            places = {} if callers is None else self.places(callers, start)
        if not (changed or places):
            return NOTHING
        budget = _Budget(limit_bytes)
        results = {
            name: _shape_of(place.value)
            if place.is_only_measured or name in unsent
            else budget.spend(_plain(place.value))
            for name, place in places.items()
        }
        if not changed:
            return Observation(Outcome(None, results), changed, places, {})
        created = self._created(changed, start)
        for path, (operation, value) in [*changed.items()]:
            size = size_of(value)
            holder = start.table.holders.get(path[:-1])
            is_layer_cache = isinstance(holder, dict) and "_buffers" in holder and (size or 0) > TEMPORARY_BYTES
            if path in created:
                changed[path] = BIND, None
            elif size is None or is_layer_cache or operation == UNSENDABLE:  # it stays as this worker's pass left it
                changed[path] = UNSENDABLE, None
        changes = {}
        for path in (path for path in undoable(changed) if path not in created):
            operation, value = changed[path]
            is_lost = operation == OVERWRITE and not start.can_restore(path)
            sent = _shape_of(value) if is_lost or shown(path) in unsent else budget.spend(value)
            changes[path] = BIND if is_shape(sent) else operation, sent
        return Observation(Outcome(None, results, changes), changed, places, created)

    def _created(self, changed: Changes, start: Snapshot) -> dict[Path, Blueprint]:
        """Return the blueprints of the small objects of the script's own classes that a pass has put into others."""
        paths = [path for path, (operation, _) in changed.items() if operation == UNSENDABLE and len(path) > 2]
        entries = self.variables.objects.table().entries if paths else {}
        older = {*start.table.ids.values()} if paths else set()

        def refuse_older(value: Any) -> None:
            if id(value) in older or is_trained(value):
                raise NoBlueprint

        created: dict[Path, Blueprint] = {}
        for path in (path for path in paths if path in entries and is_own(type(entries[path].value))):
            with suppress(NoBlueprint, RecursionError):
                refuse_older(entries[path].value)
                if can_send(blueprint := describe(entries[path].value, refuse_older), TEMPORARY_BYTES):
                    created[path] = blueprint
        return created

    def places(self, callers: Callers, start: Snapshot) -> dict[str, Place]:
        """Return the places of the values of a pass that the script reads after it."""
        if (body := self.body) is None or callers.is_skipped:
            return {}
        lasting = start.table.ids.values()
        if body.is_one_pass:
            accesses = [one for one in read_after_loop(body.frame.f_code, body.loop) if one[0] in self.temporaries]
            places = later_values.places_in(callers.loop, accesses)
        else:
            changing = (path[1] for path in self.variables.objects.changing)
            places = later_values.later_places(callers, body.frame.f_code, self.temporaries, lasting, changing)
        return {name: place for name, place in places.items() if _is_of_batch(place.value, lasting)}

    def assign(
        self,
        results: Mapping[str, Any],
        dtypes: Mapping[str, str],
        places: Mapping[str, Place],
        device: torch.device,
    ) -> None:
        """Put the merged `results` into their `places`. `dtypes` names those that were tensors without dimensions.

        A worker that has run no pass knows no places, and gets only the loop's plain variables.
        """
        for name, merged in results.items():
            place = places.get(name)
            value = merged
            if name in dtypes and not isinstance(merged, Unmerged):
                own = place.value if place is not None else None
                home = own.device if isinstance(own, Tensor) else device
                value = torch.scalar_tensor(merged, dtype=getattr(torch, dtypes[name]), device=home)
            if place is not None:
                place.holder[place.key] = value
            elif self.body is not None and self.body.is_one_pass and name in self.temporaries:
                namespace(self.body.frame)[name] = value


def dtypes_of(places: Mapping[str, Place]) -> dict[str, str]:
    """Return the names of the types of the results that an outcome has as Python numbers."""
    return {
        name: _type_name(place.value.dtype)
        for name, place in places.items()
        if _is_number(place.value) and not place.is_only_measured
    }


def is_shape(value: Any) -> bool:
    """Return whether `value` stands for a value that was not sent."""
    return type(value) is dict and SHAPE in value


def unsent_names(outcome: Outcome) -> set[str]:
    """Return the names of the values that `outcome` has only the shapes of."""
    changed = ((shown(path), value) for path, (_, value) in outcome.changes.items())
    return {name for name, value in (*outcome.results.items(), *changed) if is_shape(value)}


class _Budget:
    """The bytes that an outcome may still take."""

    def __init__(self, limit_bytes: int) -> None:
        self._left = limit_bytes

    def spend(self, value: Any) -> Any:
        """Return a copy of `value` if it can be sent and there is room for it, and otherwise its shape."""
        if type(value) in SCALARS:
            return value
        size = size_of(value)
        if size is None or size > self._left:
            return _shape_of(value)
        self._left -= size
        return detached(value)


def _shape_of(value: Any) -> dict[str, Any]:
    return {SHAPE: {"sizes": [*value.shape], "dtype": _type_name(value.dtype)} if isinstance(value, Tensor) else None}


@functools.cache
def _type_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _is_number(value: Any) -> bool:
    return isinstance(value, Tensor) and not value.ndim and not value.is_complex()


def _plain(value: Any) -> Any:
    if not _is_number(value):
        return value
    return value.item() if type(value) is Tensor else local_shards.whole(value.detach()).item()


def _is_of_batch(value: Any, lasting: Iterable[int]) -> bool:
    """Return whether `value` may have been computed from the samples, unlike a function or an older object."""
    if type(value) in SCALARS:
        return True
    if type(value) is Tensor:
        return id(value) not in lasting
    if isinstance(value, torch.nn.Parameter) or callable(value) and not tensors_in([value]) or id(value) in lasting:
        return False
    return (
        isinstance(value, Tensor)
        or size_of(value) is not None
        or bool(tensors_in([value, getattr(value, "__dict__", {})]))
    )


@functools.cache
def _checksum(loop: ast.For) -> int:
    return zlib.crc32(ast.dump(loop).encode())
