"""Warnings about the parts of an Accelerate loop that a new or resumed worker cannot put where they were."""

import ast
import gc
import itertools
from collections.abc import Callable, Hashable, Iterator
from types import GeneratorType
from typing import Any

import torch

from orch_adapters import Training, listed
from orch_integration_transformers.training_loop_detection import Reader, names_in

BUILT_IN = ("builtins", "itertools")


class UnrestoredState:
    """Observations of how the script asks for its batches.

    Attributes:
        is_within_iteration: Whether the script's present iteration has already taken a batch that a new worker, which
            begins at the top of the loop, would take again. It is part of the job's state.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self._first_places: dict[str, Hashable] = {}
        self._iterators: list[tuple[Any, ...]] = []
        self._optimizers: list[tuple[Any, ...]] = []
        self.is_within_iteration = False

    def note_request(self, loop: str, place: Hashable) -> None:
        """Record that the script asks for a batch at `place`, in the outermost loop named `loop`."""
        self.is_within_iteration = self._first_places.setdefault(loop, place) != place

    def survey(self, reader: Reader) -> None:
        """Find the loop's other iterators and unprepared optimizers. Call this while the script asks for a batch."""
        assert reader.loop is not None
        names, entries = names_in(reader.loop), self._training.objects.table().entries
        opaque = {path: entry.value for path, entry in entries.items() if entry.kind == "opaque"}
        self._iterators = [path for path, one in opaque.items() if names & {*path[-2:]} and _is_idle_iterator(one)]
        self._optimizers = [path for path, one in opaque.items() if isinstance(one, torch.optim.Optimizer)]

    @property
    def has_new_iterators(self) -> bool:
        """Whether the loops have created another iterator, which a worker can only follow from an epoch's start."""
        return not all(map(self._training.state.existed, self._iterators))

    def report(self, reader: Reader, warn: Callable[[str], None], *, is_within_pass: bool) -> None:
        """Name what this worker, which has just received a state, cannot continue."""
        assert reader.loop is not None
        state = self._training.state
        if iterators := [path for path in self._iterators if is_within_pass or state.existed(path)]:
            warn(
                f"the iterator {listed(iterators)} begins anew in a new or resumed worker, so what the script computes "
                f"from it may differ: orch restores only the position of the loader that it trains on"
            )
        if self._optimizers:
            warn(f"{listed(self._optimizers)} begins anew in a new or resumed worker: give it to accelerator.prepare()")
        for loop in (one for one in reader.around if reads_through(one, "zip")):
            warn(f"the items of {ast.unparse(loop.iter)} (line {loop.lineno}) differ in a new or resumed worker")
        if self.is_within_iteration:
            warn(misplaced(reader))


def misplaced(reader: Reader) -> str:
    assert reader.loop is not None
    return (
        f"a new or resumed worker could not find its exact place in the loop at line {reader.loop.lineno}, so its "
        f"batches and the weights may differ from the script's own: read one loader, at one place in the loop"
    )


def reads_through(loop: ast.AST | None, function: str) -> bool:
    """Return whether the header of a `for` loop calls this function."""
    return isinstance(loop, ast.For) and f"{function}(" in ast.unparse(loop.iter)


def _is_idle_iterator(value: Any) -> bool:
    """Return whether `value` is an unfinished iterator that takes no part in the present request for a batch."""
    if isinstance(value, GeneratorType):
        return not value.gi_running and value.gi_frame is not None
    if not isinstance(value, Iterator) or isinstance(value, itertools.repeat):
        return False
    inner = (
        gc.get_referents(value) if type(value).__module__ in BUILT_IN else [*getattr(value, "__dict__", {}).values()]
    )
    return not any(isinstance(one, GeneratorType) and one.gi_running for one in inner)
