"""The checks for state in an Accelerate loop that a new or resumed worker cannot restore."""

import ast
from itertools import takewhile
from typing import Any

from orch_adapters import READS_ITERATOR, Training, count_of, idle_iterators, is_output, iterators_read_in, listed
from orch_integration_transformers.training_loop_detection import (
    Loop,
    Reader,
    names_in,
    reaches_backward,
    training_statements,
)

RESTARTED_ITERATOR = (
    "the loss reads the iterator {names}, which would begin anew in a new or resumed worker. Choose its items by the "
    "step's number instead. Or create it once before the loops, and call next() on its variable in a loop of the form "
    "`for batch in loader:`"
)
ZIPPED = (
    "the items of {items} (line {line}) would begin anew in a new or resumed worker: loop over the range alone, and "
    "choose the other items by its number"
)
MISPLACED = (
    "a new or resumed worker cannot find its place in the loop at line {line}, and would train on other batches than "
    "the script's own: read one loader, at one place in the loop"
)
LONGEST_ITERATION = 64  # batches for which joins, stops and checkpoints wait

type CallPlace = tuple[tuple[str, int], ...]  # files and lines, from the innermost call


class UnrestoredState:
    """A record of the iterators and loop positions in an Accelerate script that orch cannot restore.

    Attributes:
        taken: The number of batches that the script's present iteration has already taken, and that a new worker would
            take again, because it begins at the top of the loop. It is part of the job's state.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self._latest: tuple[str, CallPlace | None] = "", None  # the arguments of `note_request`
        self._iterators: list[tuple[Any, ...]] = []
        self.taken = 0

    def note_request(self, loop: str, place: CallPlace | None) -> None:
        """Record that the script asks for a batch at `place`, in the outermost loop named `loop`.

        `place` is None for a `for` statement. An iteration begins where the script has gone back to an earlier line,
        which a new worker sees like all others. The job's state is not taken in between. The script may never go back,
        as after a warm-up, so that wait is limited.
        """
        earlier_loop, earlier = self._latest
        self._latest = loop, place
        if place is None or earlier is None or loop != earlier_loop or place[::-1] < earlier[::-1]:
            self.taken = 0
        elif self.taken or place != earlier:
            self.taken += 1
        if self._training.ranks <= 1:  # otherwise the accumulation of gradients decides
            self._training.session.accumulation.is_open = 0 < self.taken <= LONGEST_ITERATION

    def survey(self, reader: Reader) -> None:
        """Find the loop's other iterators. Call this while the script asks for a batch."""
        assert reader.loop is not None
        names = names_in(reader.loop)
        table = self._training.objects.table()
        opaque = {path: entry.value for path, entry in table.entries.items() if entry.kind == "opaque"}
        state = self._training.state
        counters = {
            path for path, value in opaque.items() if count_of(value) is not None and state.is_original(path, value)
        }
        self._iterators = [
            path for path in idle_iterators(table) if path not in counters and names & {*path[1:]} - {"self"}
        ]

    @property
    def has_new_iterators(self) -> bool:
        """Whether the training loop has created another iterator, so that workers can join only between epochs."""
        return not all(map(self._training.state.existed, self._iterators))

    def check(self, reader: Reader, *, is_within_pass: bool) -> None:
        """End the job if training depends on an iterator or a position that the newly loaded state does not restore."""
        assert reader.loop is not None
        state = self._training.state
        counted = self._training.iterators.wrapped
        iterators = [
            path for path in self._iterators if path[-1] not in counted and (is_within_pass or state.existed(path))
        ]
        read_by_loss = self._training.iterators.read_by_loss | iterators_read_in(training_statements(reader.loop))
        if needed := [path for path in iterators if path[-1] in read_by_loss]:
            self._training.session.refuse(RESTARTED_ITERATOR.format(names=listed(needed)))
        if iterators and self._training.trials.evidence.obstacle.startswith(READS_ITERATOR):
            self._training.session.refuse(RESTARTED_ITERATOR.format(names=listed(iterators)))
        if iterators:
            self._training.session.note_loss(
                f"the iterator {listed(iterators)} begins anew in a new or resumed worker, so what the script computes "
                f"from it may differ: orch restores only the iterators that the loss reads"
            )
        for loop in (outer for outer in reader.around if reads_through(outer, "zip")):
            self._training.session.refuse(ZIPPED.format(items=ast.unparse(loop.iter), line=loop.lineno))
        if self.taken > LONGEST_ITERATION:  # the first place may belong to a warm-up, which no worker repeats
            self._training.session.doubt(
                f"a new or resumed worker may have missed its place in the loop at line {reader.loop.lineno}, so its "
                f"batches may differ from the script's own: take every batch at one place in the loop"
            )
        elif self.taken:
            self._training.session.refuse(MISPLACED.format(line=reader.loop.lineno))


def reads_through(loop: ast.AST | None, function: str) -> bool:
    """Return whether the header of a `for` loop calls this function."""
    return isinstance(loop, ast.For) and f"{function}(" in ast.unparse(loop.iter)


def calls_before_batches(loop: Loop, variables: set[str]) -> list[str]:
    """Return the source of the calls in `loop` that come before its inner training loop and use any of `variables`."""
    lines = takewhile(lambda line: not any(map(_trains, ast.walk(line))), loop.body)
    calls = (node for line in lines if not is_output(line) for node in ast.walk(line) if isinstance(node, ast.Call))
    return [
        ast.unparse(call)
        for call in calls
        if any(getattr(node, "id", "") in variables for arg in (*call.args, *call.keywords) for node in ast.walk(arg))
    ]


def _trains(node: ast.AST) -> bool:
    return isinstance(node, ast.For) and reaches_backward(node)
