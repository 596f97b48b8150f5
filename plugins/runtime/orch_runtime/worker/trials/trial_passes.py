"""Extra forward and backward passes for trials, which test whether splitting a batch changes its results.

These passes leave gradients, buffers and the script's variables as they were.

Each needs as much memory as a training pass. Meanwhile the step's real gradient must be kept for the optimizer. If the
device has no room for both, that gradient is moved to host memory. Comparisons read only a few elements of each weight
and gradient tensor.
"""

import contextlib
import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.data.seeds import Generators
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.diagnostics.other_rounding import OtherRounding
from orch_runtime.worker.internals.torch_private import has_used_compile
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.trials.constant_randomness import EXACT, ConstantRandomness
from orch_runtime.worker.trials.outcomes import Outcome, Piece
from orch_runtime.worker.variables.object_changes import SENT_BYTES, UNSENDABLE, can_send, is_equal, set_aside

SKETCHED = 256  # roughly how many elements of each tensor are compared

#: Runs forward and backward for pieces one after the other, and then undoes what they have changed.
RunPieces = Callable[[Sequence[Piece]], list[Outcome]]
#: The samples of a run: for each of its pieces, the number of a micro-batch and positions in that micro-batch.
type Selection = tuple[tuple[int, range], ...]


class TrialHost(Protocol):
    """The operations of a worker that a trial's passes need. `AdapterSession` describes them."""

    prepared: Prepared

    def allow_extra_passes(self) -> None: ...
    def take_gradients(self) -> list[Tensor | None]: ...
    def put_gradients(self, gradients: Sequence[Tensor | None]) -> None: ...
    def seed_generators(self, seed: int) -> None: ...


@dataclass(frozen=True, slots=True)
class TrialRun:
    """The result of a forward and backward pass, kept to test whether splitting a batch changes its results.

    Attributes:
        gradient: Evenly spaced elements of the gradient.
        buffers: Evenly spaced elements of each of the model's buffers.
        tolerance: The relative rounding error to expect, given the floating-point precision that the pass has used.
        is_random: Whether the pass has called a random operation, such as dropout.
    """

    outcomes: list[Outcome]
    gradient: Tensor
    buffers: list[Tensor]
    tolerance: float
    is_random: bool

    @property
    def loss(self) -> float:
        return sum(outcome.loss or 0.0 for outcome in self.outcomes)

    def packed(self) -> list[Any] | None:
        """Serialize this pass's results for other workers, or return None if some of them cannot be sent."""
        rows = [
            (outcome.loss, dict(outcome.results), outcome.changes, dict(outcome.counts)) for outcome in self.outcomes
        ]
        return (
            [rows, self.gradient, self.buffers, self.tolerance, self.is_random] if can_send(rows, SENT_BYTES) else None
        )

    @classmethod
    def unpacked(cls, packed: Sequence[Any]) -> TrialRun:
        rows, *others = packed
        return cls([Outcome(*row) for row in rows], *others)


class StepPass(NamedTuple):
    """The inputs and results of a real training pass, kept so that a trial need not compute the same samples.

    A trial tests whether splitting a batch among workers changes the results.
    """

    inputs: list[Any]
    run: TrialRun

    @classmethod
    def of(cls, prepared: Prepared, pieces: Sequence[Piece], outcomes: list[Outcome]) -> StepPass | None:
        """Return a record of the inputs and results of the training pass that has just run.

        orch tests whether splitting a batch changes its results, and the record saves that test from computing the same
        samples again. Return None if the test's own pass might give different results, for example because training
        uses `torch.compile`.
        """
        is_complete = all(parameter.grad is not None for parameter in prepared.parameters if parameter.requires_grad)
        is_undone = all(operation != UNSENDABLE for outcome in outcomes for operation, _ in outcome.changes.values())
        if not (is_complete and is_undone) or has_used_compile() or any(piece.scale != 1 for piece in pieces):
            return None
        return cls([piece.inputs for piece in pieces], TrialRun(outcomes, *_results(prepared), EXACT, is_random=False))


class TrialPasses:
    """An object that runs extra forward and backward passes over some of a step's samples, without affecting training.

    Args:
        batches: A list of uncollated samples for each micro-batch that may be used.
        make_piece: A function that takes samples and their micro-batch's index, and returns the input for one pass.
    """

    def __init__(
        self,
        session: TrialHost,
        batches: Sequence[Sequence[Any]],
        make_piece: Callable[[Sequence[Any], int], Piece],
        run_pieces: RunPieces,
    ) -> None:
        self._session = session
        self._prepared = session.prepared
        self._batches = batches
        self._make_piece = make_piece
        self._run_pieces = run_pieces

    def has_samples(self, selection: Selection, step_pass: StepPass) -> bool:
        """Return whether collating the samples in `selection` reproduces the inputs of the training pass `step_pass`.

        With random data augmentation, for example, it does not.
        """
        generators = Generators.now()
        on_device = accelerator.generator_state()
        try:
            with sandbox(self._session):
                pairs = zip(step_pass.inputs, self._pieces(selection), strict=True)
                return all(is_equal(_plain(inputs), _plain(piece.inputs)) for inputs, piece in pairs)
        finally:
            generators.put_back()
            accelerator.set_generator_state(on_device)

    def _pieces(self, selection: Selection) -> list[Piece]:
        return [
            self._make_piece([self._batches[number][at] for at in positions], number) for number, positions in selection
        ]

    def run(self, selection: Selection, *, intercepts: bool = True, rounding: int | None = None) -> TrialRun:
        """Run forward and backward over the samples in `selection`, without affecting training.

        If `intercepts` is true, random numbers are replaced by constants.

        `rounding` is an optional random seed. It perturbs the rounding errors of operations such as matrix
        multiplications, so that the caller can measure their effect.

        Raises:
            ConfigurationError: A pass changes parameters, which cannot be undone.
            torch.OutOfMemoryError: The pass does not fit on the device, even with the training gradient moved to the
                host.
        """
        self._session.allow_extra_passes()
        with contextlib.suppress(torch.OutOfMemoryError):  # leaving this block frees the failed pass's tensors
            return self._run(selection, rounding, intercepts=intercepts, offloads=False)
        return self._run(selection, rounding, intercepts=intercepts, offloads=True)

    def _run(self, selection: Selection, rounding: int | None, *, intercepts: bool, offloads: bool) -> TrialRun:
        parameters = self._prepared.parameters
        weights = sketch(parameters)
        rounded = contextlib.nullcontext() if rounding is None else OtherRounding(rounding)
        with sandbox(self._session, intercepts=intercepts, offloads=offloads) as mode:
            pieces = self._pieces(selection)
            with rounded:
                outcomes = self._run_pieces(pieces)
            gradient, buffers = _results(self._prepared)
        if not torch.equal(weights.nan_to_num(), sketch(parameters).nan_to_num()):
            raise ConfigurationError(
                "the script changes parameters while it computes the loss, and orch may have to compute a loss twice: "
                "change them after the optimizer's step"
            )
        return TrialRun(outcomes, gradient, buffers, mode.tolerance, mode.is_random)


@contextlib.contextmanager
def sandbox(session: TrialHost, *, intercepts: bool = True, offloads: bool = False) -> Iterator[ConstantRandomness]:
    """Run the `with` block with empty gradients and with stdout silenced, then restore gradients and model buffers.

    Args:
        intercepts: Whether to replace random numbers by constants, which slows down every operation. The PyTorch
            dispatch mode that does this is yielded in either case.
        offloads: Whether to keep the existing gradients in host memory during the block, to free device memory.
    """
    prepared = session.prepared
    buffers = [*map(set_aside, prepared.buffer_tensors())]
    outside = session.take_gradients()
    if offloads:
        outside = [None if gradient is None else gradient.cpu() for gradient in outside]
    mode = ConstantRandomness()  # type: ignore[no-untyped-call]
    session.seed_generators(0)
    try:
        with contextlib.redirect_stdout(io.StringIO()), torch.compiler.set_stance("force_eager"):
            with mode if intercepts else contextlib.nullcontext():
                yield mode
    finally:
        session.take_gradients()
        pairs = zip(outside, prepared.parameters, strict=True)
        session.put_gradients(
            [None if gradient is None else gradient.to(parameter.device) for gradient, parameter in pairs]
        )
        for buffer, value in zip(prepared.buffers, buffers, strict=True):
            buffer.put(value)


def _results(prepared: Prepared) -> tuple[Tensor, list[Tensor]]:
    """Return evenly spaced elements of the current gradient and of each buffer, for comparisons."""
    trained = (parameter for parameter in prepared.parameters if parameter.requires_grad)
    gradient = sketch([param.new_zeros(()).expand_as(param) if param.grad is None else param.grad for param in trained])
    return gradient, [sketch([buffer]) for buffer in prepared.buffer_tensors()]


def _plain(inputs: Any) -> Any:
    return dict(inputs) if isinstance(inputs, Mapping) else inputs


def sketch(tensors: Sequence[Tensor]) -> Tensor:
    """Sample evenly spaced elements from each tensor, and return them concatenated on the CPU.

    Each tensor contributes fewer than ``2 * SKETCHED`` elements.
    """
    dense = (tensor.detach().cpu().to_dense() if tensor.is_sparse else tensor.detach() for tensor in tensors)
    flat = (torch.view_as_real(tensor) if tensor.is_complex() else tensor for tensor in dense)
    few = [
        tensor.reshape(-1)[:: (tensor.numel() // SKETCHED) | 1].to("cpu", torch.float64, copy=True) for tensor in flat
    ]
    return torch.cat(few) if few else torch.zeros(0)
