"""The state of a script for orch's own API, which is found by comparing and need not be declared.

:class:`RebuiltState` finds what training has changed. This module adds what a script's own loops need:

* Variables that are assigned before their next use, such as the last batch, are left out.
* A worker that starts within an epoch still runs the top of that epoch, which must see the numbers that it saw on the
  other workers.
"""

import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import CodeType, FrameType
from typing import Any

import numpy as np
from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.state.packing import copied
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.user_code.script_code import script_frames
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.object_changes import BIND, OVERWRITE
from orch_runtime.worker.variables.rebuilt_state import RebuiltState
from orch_runtime.worker.variables.script_variables import ScriptObjects, scope_name, scopes_of
from orch_runtime.worker.variables.variable_liveness import unread_variables
from orch_runtime.worker.variables.variable_table import SCALARS, Entry, Path


class FoundState(RebuiltState):
    """The changes that training has made to the variables of the script whose loop over epochs runs in `frame`.

    Attributes:
        before_passes: Returns a context in which the variables are as before the present step's passes, and which
            yields whether they differ outside of it.
        is_behind_main: Whether the main worker has run code of its own since these values last were the same as its.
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
        self.is_behind_main = False
        self._at_epoch_start: dict[Path, Any] = {}
        self.begin_with(prepared)
        self._settings = _settings_checksum(frame, self._small)

    # ---------------------------------------------------------------- as the script advances

    def stand_at(self, frame: FrameType) -> None:
        """Follow the script to a loop over epochs or batches, whose next item `frame` is fetching."""
        self.objects.scopes = self._outer_scopes | scopes_of(frame)
        self.objects.unread = {
            (scope_name(caller), name)
            for caller in script_frames(frame)
            for name in unread_variables(caller.f_code, caller.f_lasti)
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
        if error := self.take_error():
            raise LoopError(error)

    # ---------------------------------------------------------------- saving

    def state_dict(self) -> dict[str, Any]:
        with self.before_passes() as is_temporary:
            state = super().state_dict() | {"epoch start": self._at_epoch_start, "settings": self._settings}
            state |= {"is behind main": self.is_behind_main}
            return dict(copied(state)) if is_temporary else state

    def _is_left_out(self, path: Path, entry: Entry) -> bool:
        """Return whether `entry` is an activation, such as the attention weights that a layer keeps for inspection."""
        return isinstance(entry.value, Tensor) and entry.value.grad_fn is not None and entry.value.numel() > 1

    def _is_rebuilt(self, path: Path) -> bool:
        return True  # the variables that are not read any more are left out already

    def _limit(self, path: Path) -> float:
        return float("inf")

    # ---------------------------------------------------------------- loading

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["settings"] == self._settings:
            # The top of the epoch has computed these from a later state than on the other workers.
            state = {**state, "defaults": [path for path in state["defaults"] if not _is_computed(state, path)]}
        self._at_epoch_start = dict(state["epoch start"])
        self.is_behind_main = state.get("is behind main", False)
        super().load_state_dict(state)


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
