"""A trial: computes real samples whole and in parts, to find out how a batch may be divided.

A trial runs after the passes of a step and before its optimizer. It leaves gradients, buffers and the script's objects
as they were. It compares gradients and not only losses, because at the start of training all samples have nearly the
same loss, so that any weighting of them looks right.
"""

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from orch_core.adapters import batch_part_merge_rules, partial_batch_results
from orch_core.adapters.allowed_batch_splits import FIRST_TRIALS, Evidence
from orch_core.adapters.batch_part_merge_rules import LAST, PART_RULES, SAMPLES, SEQUENCE_RULES, Parts
from orch_core.adapters.disable_randomness import EXACT, ConstantRandomness
from orch_core.adapters.object_changes import BIND, OVERWRITE, SENT_BYTES, UNSENDABLE, Snapshot, can_send
from orch_core.adapters.partial_batch_results import Outcome, Piece
from orch_core.adapters.script_variables import shown
from orch_core.contracts.errors import ConfigurationError
from orch_core.worker.seeds import seed_all
from orch_core.worker.session import Session

SKETCHED = 256  # roughly how many elements of each tensor are compared
LOSS_OBSTACLE = (
    "the loss of a batch is not the mean of the losses of its parts (in-batch negatives, class weights, a sum, or a "
    "mean over tokens)"
)

#: Runs forward and backward for pieces one after the other, and then undoes what they have changed.
RunPieces = Callable[[Sequence[Piece]], list[Outcome]]
Comparison = tuple[Parts, Any, Sequence[str]]  # the parts' values, the value of the whole, and the rules to try
Compare = Callable[[Sequence[Outcome]], Iterator[Comparison]]


@dataclass(frozen=True, slots=True)
class _Run:
    """The result of running forward and backward over some samples in a trial."""

    outcomes: list[Outcome]
    gradient: Tensor  # a sample of the elements: see `_sketch`
    buffers: list[Tensor]
    share: float = 1.0  # of its micro-batch

    @property
    def loss(self) -> float:
        return sum(outcome.loss or 0.0 for outcome in self.outcomes)


class Sandbox:
    """Runs the script's passes outside of a step, without random numbers and without lasting effects."""

    def __init__(self, session: Session) -> None:
        self._session, self._gradients, self._prepared = session, session.steps.gradients, session.prepared
        self._buffers = [buffer.detach().clone() for buffer in self._prepared.buffer_tensors()]
        self.tolerance = EXACT

    @contextlib.contextmanager
    def __call__(self) -> Iterator[None]:
        """Run the block with empty gradients, constant random numbers and no stdout, then restore gradients and
        buffers.
        """
        mode, outside = ConstantRandomness(), self._gradients.take()  # type: ignore[no-untyped-call]
        stance = getattr(torch.compiler, "set_stance", lambda name: contextlib.nullcontext())
        seed_all(0, self._session.generator)
        try:
            with contextlib.redirect_stdout(io.StringIO()), stance("force_eager"), mode:
                yield
        finally:
            self.tolerance = max(self.tolerance, mode.tolerance)
            self._gradients.put(outside)
            for buffer, value in zip(self._prepared.buffers, self._buffers, strict=True):
                buffer.put(value)


class Trial:
    """An experiment that computes samples both whole and in parts, to find out how a batch may be divided.

    Args:
        start: The script's objects before the step's passes.
        make_piece: Collates samples into a piece of the micro-batch with the given number.
        needs_all_values: Whether a value that cannot be sent to other workers rules a division out.
    """

    def __init__(
        self,
        session: Session,
        start: Snapshot,
        make_piece: Callable[[Sequence[Any], int], Piece],
        run_pieces: RunPieces,
        *,
        needs_all_values: bool,
    ) -> None:
        self._session, self._prepared, self._start = session, session.prepared, start
        self._make_piece, self._run_pieces, self._needs_all_values = make_piece, run_pieces, needs_all_values
        self._sandbox = Sandbox(session)

    def run(self, evidence: Evidence, batches: Sequence[Sequence[Any]], smallest_part: int) -> Evidence:
        """Run the trial on a step's first one or two micro-batches, and return an updated copy of `evidence`.

        Raises:
            ConfigurationError: A pass changes parameters, which cannot be undone.
        """
        self._session.steps.gradients.stop_watching()
        found = replace(evidence, attempts=evidence.attempts + 1, is_due=False)
        weights = _sketch(self._prepared.parameters)
        reference = self._run(batches)
        if not torch.equal(weights.nan_to_num(), _sketch(self._prepared.parameters).nan_to_num()):
            raise ConfigurationError(
                "the script changes parameters while it computes the loss, and orch may have to compute a loss twice: "
                "change them after the optimizer's step"
            )
        if not (reference.gradient.isfinite().all() and reference.gradient.any()):
            return found
        found.trials += 1
        singles = [self._run([batch], number) for number, batch in enumerate(batches)] if batches[1:] else [reference]
        if batches[1:] and found.whole:
            found.whole = self._counts(found, found.whole, reference, singles)
            compare = _in_sequence(self._start, singles)
            found.sequence_rules, fits = self._rules(found, found.sequence_rules, compare, reference, batches)
            found.whole = found.whole if fits else []
        if len(batches[0]) > 1:
            self._try_parts(found, batches[0], smallest_part, reference, singles)
        elif found.trials <= FIRST_TRIALS:
            found.split = []
        return found

    def _try_parts(
        self, found: Evidence, samples: Sequence[Any], smallest: int, reference: _Run, singles: Sequence[_Run]
    ) -> None:
        """Compute a micro-batch in two parts, and drop from `found` the weightings and merge rules that miss the whole.

        The parts have unequal sizes where possible, so that a wrong weighting shows.
        """
        edge = min(max(1, min(smallest, 2), len(samples) // 3), len(samples) // 2)
        try:
            parts = [
                replace(self._run([own]), share=len(own) / len(samples)) for own in (samples[:edge], samples[edge:])
            ]
        except Exception as error:  # noqa: BLE001 - plain Python never computes these parts, so they may fail
            found.split, found.obstacle = [], found.obstacle or f"a part of a batch raises {error!r}"
            return
        if found.split:
            found.split = self._counts(found, found.split, reference, [*parts, *singles[1:]])
        compare = _in_parts(self._start, parts)
        found.part_rules, fits = self._rules(found, found.part_rules, compare, singles[0], [samples])
        found.split = found.split if fits else []

    def _run(self, batches: Sequence[Sequence[Any]], first: int = 0) -> _Run:
        with self._sandbox():
            found = self._run_pieces([self._make_piece(batch, first + at) for at, batch in enumerate(batches)])
            parameters = [parameter for parameter in self._prepared.parameters if parameter.requires_grad]
            gradient = _sketch(
                [one.grad if one.grad is not None else one.new_zeros(()).expand_as(one) for one in parameters]
            )
            return _Run(found, gradient, [_sketch([buffer]) for buffer in self._prepared.buffer_tensors()])

    def _counts(self, found: Evidence, candidates: Sequence[str], whole: _Run, parts: Sequence[_Run]) -> list[str]:
        """Return the `candidates` (such as "samples" or "tokens") that weight the parts to give the whole's gradient
        and loss.

        If there is none, the reason is recorded in `found.obstacle`.
        """
        tolerance = self._sandbox.tolerance
        for number, buffer in enumerate(self._prepared.buffers):
            if not all(_is_near(part.buffers[number], whole.buffers[number], tolerance) for part in parts):
                found.obstacle = found.obstacle or f"buffer {buffer.name} depends on the whole batch, as in BatchNorm"
                return []
        errors = {}
        for count in candidates:
            if (weights := _weights(count, parts)) is not None:
                weighted = [(weight, part) for weight, part in zip(weights, parts, strict=True) if weight]
                gradient = sum(weight * part.gradient for weight, part in weighted)
                length = sum(weight * float(part.gradient.norm()) for weight, part in weighted)
                loss = sum(weight * part.loss for weight, part in weighted)
                size = sum(weight * abs(part.loss) for weight, part in weighted)
                if length and abs(loss - whole.loss) <= tolerance * size + 1e-7:
                    errors[count] = float((gradient - whole.gradient).norm()) / length
        allowed = min(tolerance, 3 * min(errors.values(), default=0.0) + 1e-6)
        if not (fitting := [count for count, error in errors.items() if error <= allowed]):
            found.obstacle = found.obstacle or LOSS_OBSTACLE
        return fitting

    def _rules(
        self,
        found: Evidence,
        known: dict[str, list[str]],
        compare: Compare,
        whole: _Run,
        batches: Sequence[Sequence[Any]],
    ) -> tuple[dict[str, list[str]], bool]:
        """Narrow the `known` merge rules of each value to those that reproduce the value in the run `whole`.

        Returns:
            The remaining rules by name, and whether every value can be merged. If not, `found.obstacle` has a reason.
        """
        rules, tolerance = dict(known), self._sandbox.tolerance
        for parts, value, candidates in compare(whole.outcomes):
            for name, fitting in batch_part_merge_rules.matching(parts, value, candidates, tolerance):
                if len(parts.values) > 1 or not fitting:
                    rules[name] = [rule for rule in rules.get(name, fitting) if rule in fitting]
        if not all(rules.values()):  # a value that differs between equal runs, such as a time, may come from any part
            again = _in_sequence(self._start, [self._run(batches)])
            for parts, value, _ in again(whole.outcomes):
                rules |= {
                    name: [LAST]
                    for name, same in batch_part_merge_rules.matching(parts, value, [LAST], tolerance)
                    if not same
                }
        obstacles = [f"{name} cannot be made out of parts of a batch" for name, own in rules.items() if not own]
        if self._needs_all_values:
            last = whole.outcomes[-1]
            names = [shown(path) for path, (operation, _) in last.changes.items() if operation == UNSENDABLE]
            names += [name for name, value in last.results.items() if not can_send(value, SENT_BYTES)]
            obstacles += [f"{name} is too large or of a type that cannot be sent to other workers" for name in names]
        found.obstacle = found.obstacle or next(iter(obstacles), "")
        return rules, not obstacles


def _in_parts(start: Snapshot, runs: Sequence[_Run]) -> Compare:
    """Return a function that pairs each value of a micro-batch's outcome with those of its parts."""
    parts = [run.outcomes[0] for run in runs]

    def compare(reference: Sequence[Outcome]) -> Iterator[Comparison]:
        (whole,) = reference
        for values in partial_batch_results.result_parts(parts):
            yield values, whole.results.get(values.name), PART_RULES
        for path, operation, values in partial_batch_results.changed_parts(parts, start):
            if not partial_batch_results.is_derived(start.table, path):
                yield values, partial_batch_results.value_in(whole, path, operation, start.before(path)), PART_RULES
        yield from _missing(whole, parts)

    return compare


def _in_sequence(start: Snapshot, runs: Sequence[_Run]) -> Compare:
    """Return a function that pairs each value after a sequence of micro-batches with those of separate runs."""
    singles = [run.outcomes[-1] for run in runs]

    def compare(reference: Sequence[Outcome]) -> Iterator[Comparison]:
        last = reference[-1]
        for values in partial_batch_results.result_parts(singles[-1:]):
            yield values, last.results.get(values.name), [LAST]
        for path, (operation, value) in singles[-1].changes.items():
            before, own, changer = start.before(path), [value], last
            if operation in (BIND, OVERWRITE):
                own = [one.changes[path][1] for one in singles if path in one.changes]
                changer = next((one for one in reversed(reference) if path in one.changes), last)
            whole = partial_batch_results.value_in(changer, path, operation, before)
            yield Parts(shown(path), own, before, ()), whole, SEQUENCE_RULES
        yield from _missing(last, singles[-1:])

    return compare


def _missing(whole: Outcome, parts: Sequence[Outcome]) -> Iterator[Comparison]:
    """Yield a comparison that no merge rule satisfies for each value that `whole` has and no part has."""
    names = [name for name in whole.results if not any(name in part.results for part in parts)]
    names += [shown(path) for path in whole.changes if not any(path in part.changes for part in parts)]
    return ((Parts(name, [None], None, ()), None, ()) for name in names)


def _weights(count: str, parts: Sequence[_Run]) -> list[float] | None:
    """Return the factors of the parts' gradients if they are weighted by `count`, or None if it was not counted."""
    if count == SAMPLES:
        return [part.share for part in parts]
    counts = [part.outcomes[0].counts.get(count) for part in parts]
    total = sum(filter(None, counts))
    return None if None in counts or not total else [(own or 0.0) / total for own in counts]


def _sketch(tensors: Sequence[Tensor]) -> Tensor:
    """Return evenly spaced elements of each tensor, fewer than twice SKETCHED of each, in one tensor on the CPU."""
    flat = (torch.view_as_real(one.detach()) if one.is_complex() else one.detach() for one in tensors)
    few = [one.reshape(-1)[:: (one.numel() // SKETCHED) | 1].to("cpu", torch.float64, copy=True) for one in flat]
    return torch.cat(few) if few else torch.zeros(0)


def _is_near(one: Tensor, other: Tensor, tolerance: float) -> bool:
    return batch_part_merge_rules.is_close(one, other, tolerance * 0.01 * batch_part_merge_rules.magnitude(other))
