"""Serving this worker's share of the optimizer state to other workers that call ``optimizer.state_dict()``.

Every exchange between all members counts as a step here, including the exchange after each ``optimizer.step()``. A
reader whose next step is `s` needs the state that results from all updates before `s`. This worker has that state once
it has begun step `s - 1`. It overwrites the state when it begins an update in step `s` or later, and from then on
refuses the request.

A script may also edit the optimizer state directly, for example to reset it. Such an edit would race with another
worker's read. So it is an error to both read and edit the state between two consecutive updates, in either order.
"""

import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.view.script_ends import HAS_ENDED

READ = "optimizer-state"
ANSWER_BYTES = 32 << 20  # an answer is a copy, which ends with the parameter that exceeds this size

type Stamp = list[tuple[torch.device, int, int]]  # each tensor's device, identity and version


class Refusal(StrEnum):
    """The reason why a worker refuses another worker's request for its share of the optimizer state."""

    UPDATING = "updating"  # the reader's script is just before the optimizer step that the holder has begun
    PASSED = "passed"  # the reader is further behind
    EDITED = "edited"


MISTAKES = {
    Refusal.UPDATING: (
        "is read between backward() and optimizer.step(), when those processes may already be updating it: save it "
        "after optimizer.step()"
    ),
    Refusal.PASSED: (
        "is read after a later optimizer.step(), which has overwritten it: save it at once, or keep a copy.deepcopy()"
    ),
    Refusal.EDITED: (
        "is read, and also changed or loaded by the script, without an optimizer.step() in between: leave out one of "
        "the two, or get the state from `orch checkpoint export`"
    ),
}


def mistake(refusal: Refusal) -> ConfigurationError:
    """Return the error for a script that reads the optimizer's state when other workers cannot provide their parts.

    For example, they may be updating the state at that moment. `refusal` is the reason, and selects the message.
    """
    return ConfigurationError(
        f"optimizer.state_dict(): with this --sync other processes hold the state, and it {MISTAKES[refusal]}"
    )


class Unit(NamedTuple):
    """A parameter and its optimizer, in a job where only some workers hold that parameter's optimizer state."""

    optimizer: Optimizer
    parameter: Tensor

    def stamp(self) -> Stamp:
        """Return a value that changes when a tensor of the parameter's optimizer state is replaced or written to."""
        values = [*self.optimizer.state.get(self.parameter, {}).values()]
        return [(value.device, id(value), value._version) for value in values if isinstance(value, Tensor)]

    def is_edited_since(self, stamp: Stamp) -> bool:
        """Return whether the parameter's optimizer state has changed since :meth:`stamp` returned `stamp`.

        A move to another device does not count as a change. Lightning makes such a move at the end of `fit`.
        """
        current = self.stamp()
        if len(current) != len(stamp):
            return True
        return any(new != old and new[0] == old[0] for new, old in zip(current, stamp, strict=True))


@dataclass(slots=True)
class _Period:
    """A record of when an optimizer's last update began, and of whether its state was read or loaded since then."""

    updated_in: int = -1
    read_in: int | None = None
    was_loaded: bool = False


class StateServer:
    """The server that answers other workers' requests for this worker's share of the optimizer state.

    `units` lists the parameters whose optimizer state is spread over the members. `export` serializes the state of one
    of them, given its index. `opened` returns the newest step that the script has begun, or None if the script has not
    loaded the job's training state yet.

    Any thread may call :meth:`answer`. Only the script's thread may call the other methods.
    """

    def __init__(self, units: Sequence[Unit], export: Callable[[int], Blob], opened: Callable[[], int | None]) -> None:
        self.units = units
        self.held = frozenset(range(len(units)))  # the units whose state is in the script's optimizers
        self.has_ended = False  # the script has ended
        self._export = export
        self._opened = opened
        self._lock = threading.Lock()
        self._periods = {unit.optimizer: _Period() for unit in units}
        self._stamps: dict[int, Stamp] = {}  # of the held units, after their newest update
        self._first_step = 0  # this worker knows nothing about earlier updates
        self._reached = -1

    def restart(self, step: int) -> None:
        """Reset the record of optimizer updates and reads, because the worker has received the state for `step`."""
        with self._lock:
            self._periods = {optimizer: _Period() for optimizer in self._periods}
            self._stamps = {}
            self._first_step = step
            self._reached = -1

    def hold(self, units: frozenset[int]) -> None:
        """Set the indices of the parameters whose optimizer state this worker serves to other workers.

        Add an index only after that state is installed, and remove it before that state is deleted.
        """
        if units is not self.held:
            with self._lock:
                self.held = units
                self._stamps = {index: stamp for index, stamp in self._stamps.items() if index in units}

    def watch_new_units(self) -> None:
        """Start to track newly received optimizer state, so that edits to it by the script can be detected.

        This covers the state that has come from another member or a checkpoint since the optimizer's last update.
        """
        if len(self._stamps) < len(self.held):
            with self._lock:
                self._stamps |= {index: self.units[index].stamp() for index in self.held - self._stamps.keys()}

    def reach(self, step: int) -> None:
        """Record that the script has finished all steps before `step`, so its optimizer state is up to date.

        Other workers may then read that state. Normally, the server infers this from the steps that the script begins.
        But a script may start to wait for other workers before it has begun any step.
        """
        if self._opened() is not None:
            self._reached = step

    def updated_in(self, optimizer: Optimizer) -> int:
        return self._periods[optimizer].updated_in

    def begin_update(self, optimizer: Optimizer, step: int) -> None:
        """Record that `optimizer` begins an update in `step`, so that requests for its old state are refused.

        Raises ConfigurationError if a read of the old state could have raced with this update, or with an edit by the
        script.
        """
        with self._lock:
            if self._periods[optimizer].read_in == step:
                raise mistake(Refusal.UPDATING)
            self._check_unedited(optimizer)
            self._periods[optimizer] = _Period(step)

    def end_update(self, optimizer: Optimizer) -> None:
        with self._lock:
            self._stamps |= {index: self.units[index].stamp() for index in self._held_of(optimizer)}

    def note_load(self, optimizer: Optimizer, *_: Any) -> None:
        """Record that the script is calling the optimizer's `load_state_dict`."""
        with self._lock:
            self._periods[optimizer].was_loaded = self._opened() is not None

    def note_read(self, optimizer: Optimizer, step: int) -> None:
        """Record that this worker's own script reads the optimizer's state before `step`.

        Raises ConfigurationError if the script has edited that state since the optimizer's last update. All workers run
        the same script, so one worker's edit could race with another worker's read.
        """
        with self._lock:
            self._periods[optimizer].read_in = step
            self._check_unedited(optimizer)

    def check_reads(self) -> None:
        """Raise ConfigurationError if an optimizer's state was both read and edited since its last update.

        One worker's edit could race with another worker's read.
        """
        with self._lock:
            for optimizer in self._periods:
                self._check_unedited(optimizer)

    def answer(self, request: Blob) -> Blob:
        """Answer another worker's request for the optimizer state of some parameters of one optimizer.

        The answer has copies of the states that this worker can send now, which may be fewer than requested. It is a
        refusal if the wanted state was already overwritten by an update, or edited by the script.
        """
        if request.header["question"] == HAS_ENDED:
            return Blob(self.has_ended)
        step = request.header["step"]
        wanted = request.header["units"]
        with self._lock:
            period = self._periods[self.units[wanted[0]].optimizer]
            if period.updated_in >= step:
                return Blob({"refusal": Refusal.UPDATING if period.updated_in == step else Refusal.PASSED})
            copies = self._copies(wanted) if self._has_reached(step) else {}
            if copies:
                if period.was_loaded or self._is_edited(copies):  # after copying, because an edit takes no lock
                    return Blob({"refusal": Refusal.EDITED})
                period.read_in = max(step, period.read_in or 0)
        joined = Blob.joined([*copies.values()])
        return Blob({"units": [*copies], "states": joined.header}, joined.tensors)

    def _has_reached(self, step: int) -> bool:
        opened = self._opened()
        if opened is None or step < self._first_step:
            return False
        return self._reached >= step or opened >= max(step - 1, self._first_step)

    def _copies(self, wanted: Sequence[int]) -> dict[int, Blob]:
        copies = {}
        size = 0
        for index in wanted:
            if index in self.held and size < ANSWER_BYTES:
                state = self._export(index)
                copies[index] = Blob(state.header, [tensor.to("cpu", copy=True) for tensor in state.tensors])
                size += sum(tensor.nbytes for tensor in state.tensors)
        return copies

    def _held_of(self, optimizer: Optimizer) -> list[int]:
        return [index for index in self.held if self.units[index].optimizer is optimizer]

    def _is_edited(self, units: Collection[int]) -> bool:
        return any(self.units[index].is_edited_since(self._stamps[index]) for index in units if index in self._stamps)

    def _check_unedited(self, optimizer: Optimizer) -> None:
        period = self._periods[optimizer]
        if period.read_in is not None and (period.was_loaded or self._is_edited(self._held_of(optimizer))):
            raise mistake(Refusal.EDITED)
