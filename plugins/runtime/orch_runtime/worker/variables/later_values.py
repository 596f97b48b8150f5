"""The values that a script computes before ``backward()`` and reads after it, such as its loss and its logits.

After a pass, they cover only one shard. The caller merges them, and puts the batch's values in their places.
"""

import functools
from collections.abc import Collection, Iterable, Iterator, Mapping, MutableMapping, Sequence
from types import CodeType, FrameType
from typing import Any

import msgspec
import torch
from torch import Tensor

from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.internals.frame_variables import namespace
from orch_runtime.worker.internals.loop_body import ITEMS, Body
from orch_runtime.worker.user_code.script_code import is_own_module, package_of
from orch_runtime.worker.variables import variable_liveness
from orch_runtime.worker.variables.variable_liveness import Access
from orch_runtime.worker.variables.variable_table import SCALARS

#: The attributes of a tensor that do not depend on its elements.
MEASURES = frozenset({"__len__", "device", "dim", "dtype", "ndim", "numel", "shape", "size"})


class Place(msgspec.Struct, frozen=True):
    """The place of a value: ``holder[key] is value``. `is_only_measured` means that only its shape is read."""

    holder: Any
    key: Any
    value: Any
    is_only_measured: bool = False


class Callers(msgspec.Struct, frozen=True):
    """The frame that runs the training loop's body, and the script's frames that it has called, innermost first."""

    loop: FrameType
    helpers: Sequence[FrameType]
    is_skipped: bool = False  # the body has ended without its backward pass, so it has no results

    @classmethod
    def of(cls, frame: FrameType, body: Body, *, is_replay: bool) -> Callers:
        """Search the stack from `frame` outwards. In a replay, the body has a frame of its own."""
        helpers: list[FrameType] = []
        caller: FrameType | None = frame
        while caller is not None:
            is_in_loop_module = caller.f_globals is body.frame.f_globals
            if is_in_loop_module and (ITEMS in caller.f_locals if is_replay else caller is body.frame):
                return cls(caller, helpers)
            if is_in_loop_module or is_own_module(caller.f_globals.get("__name__", "")):
                helpers.append(caller)
            caller = caller.f_back
        raise AssertionError("the body of the training loop is not running")


def later_places(
    callers: Callers,
    function: CodeType,
    temporaries: Collection[str],
    lasting: Collection[int],
    changing: Iterable[str],
) -> dict[str, Place]:
    """Return the places of the values that the script reads after its present call, by names that suit messages.

    Args:
        function: The code that contains the training loop.
        temporaries: The loop's variables that each pass assigns.
        lasting: The ids of the objects that existed before the pass.
        changing: The loop's other variables that passes are known to change.
    """
    loop = callers.loop
    accesses = variable_liveness.read_later(loop, function)
    places = places_in(loop, [access for access in accesses if access[0] in temporaries])
    for frame in callers.helpers:
        variables = frame_variables.variables(frame)
        excluded = {
            name
            for name, value in variables.items()
            if type(value) not in SCALARS and (callable(value) or id(value) in lasting or _is_machinery(value))
        }
        if frame.f_back is loop:  # an argument such as the epoch is the same for all parts of the batch
            passed = variable_liveness.passed_variables(loop.f_code, loop.f_lasti, frame.f_code)
            fixed = frame_variables.seen(loop, {*passed.values()}.difference(temporaries, changing))
            excluded |= {name for name, given in passed.items() if fixed.get(given, fixed) is variables.get(name)}
        accesses = variable_liveness.read_later(frame)
        where = f" in {frame.f_code.co_name}()"
        places |= places_in(frame, [access for access in accesses if access[0] not in excluded], where)
    return places


def read_too_early(callers: Callers, body: Body, temporaries: Collection[str]) -> str:
    """Describe a value of the shard that a running statement has read already, or return "" if there is none.

    An example is `y` in ``len(y) * train_step(x, y)``. Merging it in `train_step` would come too late.
    """
    for frame in (*callers.helpers, callers.loop):
        names = variable_liveness.read_before(frame.f_code, frame.f_lasti)
        for name, value in sorted(frame_variables.seen(frame, names).items()):
            is_counter = name in body.targets and isinstance(value, int)
            is_of_batch = name in temporaries if frame is callers.loop else isinstance(value, Tensor)
            if is_of_batch and not is_counter:
                return f"line {frame.f_lineno} reads {name} before the call that has the backward pass"
    return ""


def places_in(frame: FrameType, accesses: Collection[Access], where: str = "") -> dict[str, Place]:
    """Return the places of the variables, attributes and items of `frame` that `accesses` list, by their names.

    Each item of a mutable mapping has a place of its own. `where` is appended to each name.
    """
    places: dict[str, Place] = {}
    for name, place in _places(frame, accesses) if accesses else ():
        is_read = name + where in places and not places[name + where].is_only_measured
        places[name + where] = msgspec.structs.replace(place, is_only_measured=False) if is_read else place
    return places


def _places(frame: FrameType, accesses: Collection[Access]) -> Iterator[tuple[str, Place]]:
    known = namespace(frame)
    free = frame.f_code.co_freevars
    for name, *keys in _in_order(frozenset(accesses)):
        if name not in known or name in free:
            continue
        holder: Any = known
        key = name
        value = known[name]
        while keys and not isinstance(value, Tensor):
            inside = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
            if keys[0] not in inside:
                break
            holder = inside
            key = keys.pop(0)
            value = inside[key]
            name = f"{name}.{key}"
        if isinstance(value, Tensor):
            yield name, Place(holder, key, value, bool(keys) and keys[0] in MEASURES)
        elif isinstance(value, MutableMapping):
            yield from ((f"{name}.{item}", Place(value, item, held)) for item, held in [*value.items()])
        else:
            yield name, Place(holder, key, value)


@functools.cache
def _in_order(accesses: frozenset[Access]) -> list[Access]:
    return sorted(accesses, key=str)


def _is_machinery(value: Any) -> bool:
    """Return whether `value` is an optimizer, a scheduler, an accelerator, a progress bar or a logger."""
    is_optimizing = isinstance(value, torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler)
    return is_optimizing or package_of(type(value)) in ("accelerate", "tqdm", "logging")
