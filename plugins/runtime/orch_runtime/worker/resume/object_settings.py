"""The settings inside the objects that a script keeps or prepares, such as the patience beside an early stop's counter.

A value that training has never changed is a setting, and a resumed job takes it from the script. A checkpoint records
only digests of the initial values, because a setting may be a secret.
"""

import hashlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from orch_runtime.worker.resume.lr_schedules import plain

MOST_SETTINGS = 1000  # of one object; more are data
LONGEST_LIST = 64


def digests_of(state: Any) -> dict[str, str]:
    """Return a digest of each number, string and short list in an object's `state`, by its path."""
    return {path: _digest(value) for path, value in islice(_settings(state, ""), MOST_SETTINGS)}


def with_edits(name: str, own: Any, saved: Any, initial: Mapping[str, str], messages: list[str], path: str = "") -> Any:
    """Return the `saved` state of the object `name`, but with the script's `own` values where training changed nothing.

    `initial` is the result of :func:`digests_of` at the start of the checkpoint's run. Edits are added to `messages`.
    """
    if isinstance(own, dict) and isinstance(saved, dict):
        shared = [key for key in saved if key in own] if len(own) <= MOST_SETTINGS else []
        values = {key: with_edits(name, own[key], saved[key], initial, messages, f"{path}.{key}") for key in shared}
        if all(value is saved[key] for key, value in values.items()):
            return saved
        edited = saved.copy()
        edited.update(values)
        return edited
    is_setting = _is_simple(saved) and initial.get(path) == _digest(saved)
    if not (is_setting and _is_simple(own)) or _digest(own) == initial[path]:
        return saved
    shown = f"{path[1:]} {own}" if isinstance(own, int | float) else f"another {path[1:] or 'value'}"
    messages.append(f"{name} goes on with {shown}, as your script sets it now")
    return own


def _settings(state: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(state, dict) and len(state) <= MOST_SETTINGS:
        for key, value in state.items():
            yield from _settings(value, f"{path}.{key}")
    elif _is_simple(state):
        yield path, state


def _is_simple(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return len(value) <= LONGEST_LIST and all(map(_is_simple, value))
    return value is None or isinstance(value, int | float | str)


def _digest(value: Any) -> str:
    return hashlib.sha256(repr(plain(value)).encode(errors="replace")).hexdigest()[:16]
