"""The values that belong to one start of a script, and that a resume under `orch torchrun --autosave` leaves alone."""

import os
import time
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from orch_adapters.script_variables import Path

HORIZON_S = 30 * 86_400  # of a deadline
_LOADED_AT = time.monotonic()  # when the script imported its framework


def describes_process(value: Any) -> bool:
    """Return whether a value that is set at each start is a name, such as a host's or a log's, or the process's id.

    Other numbers and tensors may be measurements of the model, which only the first start can take.
    """
    return isinstance(value, str) or (type(value) is int and value == os.getpid())


def is_clock_reading(value: Any, *, is_set_at_start: bool) -> bool:
    """Return whether a value is a recent time or a deadline.

    The monotonic clock gives small numbers, which have more digits than a script's constants and a tensor's items.
    """
    if type(value) not in (int, float):
        return False
    if any((time.time() - HORIZON_S) * unit < value < (time.time() + HORIZON_S) * unit for unit in (1, 1e3, 1e9)):
        return True
    is_near = _LOADED_AT <= value <= time.monotonic() + HORIZON_S * is_set_at_start
    return bool(is_near and value not in (round(value, 3), float(np.float32(value))))


def reasons_to_stop(saved: Mapping[Path, Any], with_tensors: Collection[Path], stoppers: Collection[Path]) -> set[Path]:
    """Return the saved values that would stop a paused training again at once. A framework's resume lacks them, too.

    These are the script's flags, such as one that a signal handler has set, and the attributes of the objects at the
    paths `stoppers`. A variable or an attribute that also holds tensors is restored as a whole.
    """
    variables = {path[:2] for path in with_tensors}
    found = {path for path, value in saved.items() if type(value) is bool and path[0] and path[:2] not in variables}
    for stopper in stoppers:
        attributes = {path: path[: len(stopper) + 1] for path in saved if path[:-1][: len(stopper)] == stopper}
        restored = {attribute for path, attribute in attributes.items() if path in with_tensors}
        found |= {path for path, attribute in attributes.items() if attribute not in restored}
    return found
