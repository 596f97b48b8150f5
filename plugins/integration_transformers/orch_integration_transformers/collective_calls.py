"""Accelerate's reduce, gather and broadcast functions on orch. See :mod:`orch_adapters.collectives`."""

import math
import pickle
import sys
from collections.abc import Callable
from functools import partial
from operator import length_hint
from types import FrameType
from typing import Any

import accelerate.accelerator
import accelerate.utils
import numpy as np
import torch
from accelerate.state import GradientState
from accelerate.utils import recursively_apply
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from orch_adapters import (
    Patch,
    adapter_session,
    call_at,
    calling_frames,
    current_collectives,
    doubt_broadcast,
    from_main,
    ranks_of,
    reduced,
)
from orch_integration_transformers.process_identity import is_alone, replace_function
from orch_runtime.api.training import current
from orch_runtime.api.variables import can_send

PATCH = Patch(
    "accelerate.{utils,accelerator}.{gather,gather_object,reduce}",
    "accelerate.utils.{broadcast,broadcast_object_list}",
    reason="Gives these calls the values of all ranks where orch knows them, and otherwise reports them.",
    off="--no-integrations",
)
TRAINERS = ("transformers", "trl")  # outside of passes, they see one process and combine nothing
COVERS_ALL = (
    "{call} returns its argument, which already covers all {ranks} ranks. That is right for the sum of a total and for "
    "the mean of a mean, but otherwise wrong by a factor of {ranks}: if the weights depend on it, use `orch torchrun`"
)
OWN_OBJECTS = (
    "{call} leaves each rank its own objects, and orch can test the effect only for numbers: if the weights depend on "
    "the others, use `orch torchrun`"
)
NO_SENDER = "the main worker has died before {call}, so the others lack its value: continue with `orch resume`"


def adopt() -> None:
    """Patch Accelerate's gather, reduce and broadcast functions, including the references that `Accelerator` uses."""
    for name, wrapper in (("gather", _gather), ("gather_object", _gather_object), ("reduce", _reduce)):
        PATCH.wrap(accelerate.accelerator, name, wrapper)
        replace_function(PATCH, name, getattr(accelerate.accelerator, name))
    replace_function(PATCH, "broadcast", _broadcast)
    replace_function(PATCH, "broadcast_object_list", _broadcast_object_list)


class _Call:
    """One call of an Accelerate collective by the script or a library, with its source location for messages."""

    def __init__(self, name: str) -> None:
        self._session = adapter_session()
        self._collectives = current_collectives()
        self._ranks = ranks_of(current())
        for frame in calling_frames(sys._getframe()):
            package = _package_of(frame)
            if package == "accelerate":
                name = frame.f_code.co_name
            elif not package.startswith("orch_"):
                break
        self.place = call_at(name, frame)
        self.is_in_pass = self._collectives is not None and self._collectives.is_in_pass
        if self._collectives is not None and self.is_in_pass and package not in TRAINERS:
            self._collectives.has_seen_any = True
        self.is_of_trainer = package in TRAINERS
        is_handled = name == "check_trigger" or (self.is_of_trainer and not self.is_in_pass)
        self.needs_ranks = self._ranks > 1 and not is_handled

    def values_of_ranks(self, argument: Tensor) -> list[Tensor] | None:
        """Return what each rank would pass in place of `argument`, or None if that is not known."""
        if self._collectives is None:
            return None
        if self.is_in_pass:
            return self._collectives.in_pass(self.place, argument, self._ranks)
        return self._collectives.rank_values.of_ranks(argument) if self._session.is_in_step else None

    def has_all_samples(self, rows: int) -> bool:
        """Return whether a value with this many `rows` already covers all ranks' samples, and so needs no gather."""
        if self._collectives is not None and self._session.is_in_step and rows == self._collectives.rank_values.samples:
            return True
        loader = GradientState().active_dataloader
        return loader is not None and vars(loader).get("is_evaluated", False)

    def is_on_all_workers(self) -> bool:
        """Return whether every worker makes this call once, at a point of a hand-written loop where they can wait."""
        session = self._session
        if self.is_in_pass or is_alone() or sys.exception() is not None or not session.can_exchange:
            return False
        return not any(_package_of(frame) in TRAINERS for frame in calling_frames(sys._getframe()))

    def warn_of_factor(self) -> None:
        if self._session.is_main:
            self._session.warn(COVERS_ALL.format(call=self.place, ranks=self._ranks))


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _gather(original: Callable[..., Any], tensor: Any) -> Any:
    if torch.compiler.is_compiling() or not (call := _Call("gather")).needs_ranks:
        return original(tensor)

    def gather(own: Tensor) -> Tensor:
        if (values := call.values_of_ranks(own)) is not None:
            return torch.cat([torch.atleast_1d(value) for value in values])
        if not (call.is_in_pass or call.has_all_samples(len(torch.atleast_1d(own)))) and own.any():
            call.warn_of_factor()
        return own

    return recursively_apply(gather, tensor)


def _gather_object(original: Callable[..., Any], object: Any) -> Any:
    if (call := _Call("gather_object")).needs_ranks:
        if call.is_in_pass:
            return _objects_in_pass(call, [*object])
        if not call.has_all_samples(length_hint(object, 1)):
            call.warn_of_factor()
    return original(object)


def _objects_in_pass(call: _Call, own: list[Any]) -> list[Any]:
    """Return this rank's objects. While the call's effect is tested, add those of other ranks, with made-up numbers."""
    if not all(leaf is None or _is_numeric(leaf) for leaf in tree_leaves(own)):
        adapter_session().warn(OWN_OBJECTS.format(call=call.place))
    if (ranks := call.values_of_ranks(torch.zeros(()))) is None:
        return own

    def made_up(leaf: Any) -> Any:
        if not _is_numeric(leaf):
            return leaf
        values = call.values_of_ranks(leaf if isinstance(leaf, Tensor) else torch.from_numpy(np.array(leaf)))
        assert values is not None
        if isinstance(leaf, Tensor):
            return values[-1]
        return values[-1].numpy() if isinstance(leaf, np.ndarray) else type(leaf)(values[-1].item())

    return own + tree_map(made_up, own) * (len(ranks) - 1)


def _is_numeric(value: Any) -> bool:
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "bif"
    return isinstance(value, Tensor) or type(value) in (bool, int, float)


def _reduce(original: Callable[..., Any], tensor: Any, reduction: str = "mean", scale: float = 1.0) -> Any:
    if torch.compiler.is_compiling() or not (call := _Call("reduce")).needs_ranks:
        return original(tensor, reduction, scale)

    def reduce(own: Tensor) -> Tensor:
        if (values := call.values_of_ranks(own)) is not None:
            return reduced(values, reduction)
        if not call.is_in_pass and own.any():
            call.warn_of_factor()
        return own.clone()

    return recursively_apply(reduce, tensor, error_on_other_type=True)


def _broadcast(tensor: Any, from_process: int = 0) -> Any:
    """Copy the main worker's values into a tensor, or into nested tensors."""
    of_main = _receiver("broadcast", from_process)

    def receive(own: Tensor) -> Tensor:
        if (received := of_main(own)) is not own:
            own.detach().copy_(received)
        return own

    return recursively_apply(receive, tensor)


def _broadcast_object_list(object_list: list[Any], from_process: int = 0) -> list[Any]:
    """Replace a list's items, such as a run name, with the main worker's. They are pickled, as in PyTorch."""
    of_main = _receiver("broadcast_object_list", from_process)
    own = object_list if can_send(object_list, math.inf) else pickle.dumps(object_list)
    if (received := of_main(own)) is not own:
        object_list[:] = pickle.loads(received) if isinstance(received, bytes) else received
    return object_list


def _receiver(name: str, from_process: int) -> Callable[[Any], Any]:
    """Return a function that gives the main worker's value for this worker's, if the workers can wait for it now."""
    if adapter_session().is_in_setup and not from_process:
        return from_main
    call = _Call(name)
    if not from_process and call.is_on_all_workers():
        return partial(_from_main_in_training, call.place)
    session = adapter_session()
    collectives = current_collectives()
    may_differ = call.needs_ranks or (session.has_main_code and not call.is_of_trainer)

    def keep_own(own: Any) -> Any:
        may_be_known = call.needs_ranks and not call.is_in_pass and isinstance(own, Tensor)
        if may_be_known and (values := call.values_of_ranks(own)) is not None:
            return values[from_process]
        if may_differ and not is_alone():
            if collectives is not None and session.is_training:
                collectives.note_broadcast(call.place, own)
            elif call.needs_ranks:
                doubt_broadcast(session, call.place)
        return own

    return keep_own


def _from_main_in_training(place: str, own: Any) -> Any:
    session = adapter_session()
    offers = [sent for sent in current().gather([own] if session.is_main else None) if sent is not None]
    if not offers and session.has_main_code:  # the value may come from that code
        session.refuse(NO_SENDER.format(call=place))
    return offers[0][0] if offers and not session.is_main else own
