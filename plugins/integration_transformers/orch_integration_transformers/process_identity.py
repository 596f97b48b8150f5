"""A worker's identity in Accelerate: it has its own index, but seeds and divides data as process 0 of 1.

orch does the work of a process group. Accelerate would start one if it found LOCAL_RANK, so that is hidden from it.
The index stays, because frameworks and scripts choose by it who writes files.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from typing import Any

import accelerate.utils.random
from accelerate.state import AcceleratorState, PartialState, do_nothing

from orch_core.adapters import main_first

HIDDEN = "LOCAL_RANK"
INDICES = ("process_index", "local_process_index")
DECORATORS = ("on_main_process", "on_local_main_process", "on_last_process", "on_process", "on_local_process")

runs_for_main = False  # a function that only the main process calls is running


def stand_alone() -> None:
    """Patch Accelerate's `PartialState` and `set_seed` so that this worker acts as a single process.

    The worker keeps its own process index, and starts no process group.
    """
    plain = PartialState.__init__

    @functools.wraps(plain)
    def make(self: Any, *args: Any, **options: Any) -> None:
        is_new, rank = not PartialState._shared_state, os.environ.pop(HIDDEN, None)
        try:
            plain(self, *args, **options)
        finally:
            if rank is not None:
                os.environ[HIDDEN] = rank
        if is_new:
            number = int(os.environ.get("RANK", "0"))
            PartialState._shared_state.update(dict.fromkeys(INDICES, number))

    PartialState.__init__ = make
    PartialState.main_process_first = PartialState.local_main_process_first = lambda self: main_first()
    for name in DECORATORS:
        setattr(PartialState, name, _for_main(getattr(PartialState, name)))
    accelerate.utils.set_seed = accelerate.utils.random.set_seed = _same_everywhere(accelerate.utils.set_seed)


def _for_main(decorator: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a decorator such as `on_main_process` so that the decorated function runs only on the main worker.

    Accelerate sees a single process, and would otherwise run the function on every worker.
    """

    @functools.wraps(decorator)
    def decorate(self: Any, function: Any = None, *args: Any, **options: Any) -> Any:
        found = decorator(self, function, *args, **options)
        if function is None:
            return found
        return _marked(found) if self.is_main_process else do_nothing

    return decorate


def _marked(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **options: Any) -> Any:
        global runs_for_main
        before, runs_for_main = runs_for_main, True
        try:
            return function(*args, **options)
        finally:
            runs_for_main = before

    return call


def _same_everywhere(set_seed: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(set_seed)
    def seed(seed: int, device_specific: bool = False, *args: Any, **options: Any) -> None:
        set_seed(seed, False, *args, **options)

    return seed


@contextlib.contextmanager
def as_main() -> Iterator[None]:
    """Make Accelerate treat this worker as process 0 within the context, so that it writes the main process's files."""
    states = [state for state in (PartialState._shared_state, AcceleratorState._shared_state) if INDICES[0] in state]
    before = {name: states[0][name] for name in INDICES}
    for state in states:
        state.update(dict.fromkeys(INDICES, 0))
    try:
        yield
    finally:
        for state in states:
            state.update(before)
