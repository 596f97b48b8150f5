"""The one audit hook of a worker, which passes Python's audit events on to their listeners.

Python calls every hook for every event, and even ``id()`` raises one. An optimizer's step calls that for each
parameter, so a second hook would slow training down.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any

from orch_runtime.patch_registry import Patch

type Listener = Callable[[str, tuple[Any, ...]], None]

_listeners: dict[str, list[Listener]] = {}


def listen(patch: Patch, events: Iterable[str], listener: Listener) -> None:
    """Call `listener` with the name and the arguments of each of the `events`. `patch` must declare the hook."""
    if not _listeners:
        patch.hook(sys.addaudithook, _dispatch)
    for event in events:
        _listeners.setdefault(event, []).append(listener)


def _dispatch(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _listeners:
        for listener in _listeners[event]:
            listener(event, arguments)
