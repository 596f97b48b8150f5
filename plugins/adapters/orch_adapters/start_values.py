"""Detection of script variables that are valid only in one process, such as its start time or process id.

`orch torchrun --autosave` saves the script's variables and restores them after a restart. It must skip these variables,
because their old values would be wrong in the new process.
"""

import os
import time
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from orch_runtime.api.variables import Path

HORIZON_S = 30 * 86_400  # how far from now a time or a deadline may be
_LOADED_AT = time.monotonic()  # when the script imported its framework


def describes_process(value: Any) -> bool:
    """Return whether a value that the script set at start-up may be specific to this process.

    This is assumed of the process id, and of any string, which could be a host name. Other numbers and tensors do not
    count. They may be measurements of the untrained model, which a resume cannot repeat and so must restore.
    """
    return isinstance(value, str) or (type(value) is int and value == os.getpid())


def is_clock_reading(value: Any, *, is_set_at_start: bool) -> bool:
    """Return whether `value` looks like a recent timestamp or a deadline, on the wall clock or the monotonic clock.

    Monotonic times are small, so ordinary numbers could be mistaken for them. A number therefore does not count as one
    if it has at most three decimals, like a typical constant, or fits float32 exactly, like a tensor's element.
    """
    if type(value) not in (int, float):
        return False
    if any((time.time() - HORIZON_S) * unit < value < (time.time() + HORIZON_S) * unit for unit in (1, 1e3, 1e9)):
        return True
    is_near = _LOADED_AT <= value <= time.monotonic() + HORIZON_S * is_set_at_start
    return bool(is_near and value not in (round(value, 3), float(np.float32(value))))


def reasons_to_stop(saved: Mapping[Path, Any], with_tensors: Collection[Path], stoppers: Collection[Path]) -> set[Path]:
    """Return the paths of the saved variables that could stop a paused training again if they were restored.

    These are the script's booleans, such as a flag that a signal handler has set. They also include the attributes of
    the objects that requested the pause, whose paths are in `stoppers`. A framework's own resume does not restore such
    values either.

    `with_tensors` lists the paths that hold tensors. Nothing is returned from a variable or attribute that contains a
    tensor, so that it is restored completely.
    """
    variables = {path[:2] for path in with_tensors}
    paths = {path for path, value in saved.items() if type(value) is bool and path[0] and path[:2] not in variables}
    for stopper in stoppers:
        attributes = {path: path[: len(stopper) + 1] for path in saved if path[:-1][: len(stopper)] == stopper}
        restored = {attribute for path, attribute in attributes.items() if path in with_tensors}
        paths |= {path for path, attribute in attributes.items() if attribute not in restored}
    return paths
