"""A check of whether the script's loss is a plain mean over its samples.

orch averages the gradients of the shards. That gives the gradient of the whole batch only for such a loss.

The check observes the tensor operations of a pass without changing them, and follows the axis that indexes the samples.
A sum or mean along that axis is called an *aggregate*. A valid loss may only scale aggregates or add them to each
other.

If the check loses track of the axis in a tensor, it draws no conclusions from that tensor, because a missed warning is
better than a false one. Its findings are kept per storage, so tensor views need no special handling.
"""

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from orch_runtime.worker.diagnostics.cross_pass_gradients import script_line
from orch_runtime.worker.internals import torch_private
from orch_runtime.worker.state.packing import tensors_in

# values of the `reduction` argument of torch's losses
_MEAN = 1
_SUM = 2
_TOTALS = {"sum", "nansum", "mean", "nanmean"}
_STATISTICS = {"_softmax", "_log_softmax", "logsumexp", "logcumsumexp", "cumsum", "linalg_vector_norm"}
_STATISTICS |= {"var", "std", "var_mean", "std_mean"}
_SELECTIONS = {"max", "min", "amax", "amin", "argmax", "argmin", "any", "all", "prod", "sort", "topk", "median"}
_PRODUCTS = {"mm", "addmm", "bmm", "baddbmm"}
_DISTANCES = {"_cdist_forward", "_euclidean_dist", "_pdist_forward"}
_BAGS = {"_embedding_bag", "_embedding_bag_forward_only", "embedding_bag"}
_REARRANGING = {"repeat", "index_select", "index_add", "index_put", "scatter_add", "nonzero", "diag_embed"}
_LINEAR = {"add", "sub", "rsub", "neg", "clone", "_to_copy", "copy", "stack", "cat", "nan_to_num", "where", *_TOTALS}
_LINEAR |= {"clamp", "clamp_min"}  # usually guards against a division by zero

logger = logging.getLogger(__name__)


class Flaw(Enum):
    """The ways in which a loss differs from a plain mean over samples."""

    SUMMED = auto()
    UNEVEN = auto()  # a mean whose denominator depends on the data
    COUPLED = auto()


@dataclass(frozen=True, slots=True)
class _Note:
    """A description of how a tensor in the forward pass relates to the samples of the batch.

    It says which dimension is the batch dimension, or whether the tensor is already a sum or mean over the samples.
    """

    axis: int | None = None  # the dimension with the samples. None: it is lost, or reduced
    run: int = 1  # consecutive positions on that axis that belong to one sample, as after flatten(0, 1)
    is_aggregate: bool = False
    is_divided: bool = False  # divided by the number of samples, or by something that may be that number
    is_picked: bool = False  # selected by a mask, so samples have different numbers of elements
    flaws: Mapping[Flaw, str] = field(default_factory=dict)  # each with its line in the script

    def having(self, flaw: Flaw) -> _Note:
        return self if flaw in self.flaws else replace(self, flaws={**self.flaws, flaw: script_line()})

    def divided(self) -> _Note:
        flaws = dict(self.flaws)
        flaws.pop(Flaw.SUMMED, None)
        return replace(self, is_divided=True, flaws=flaws)


_Input = tuple[Tensor, _Note]


class Reductions:
    """A tracker of one pass's tensor operations, which detects a loss that is not a plain mean over the samples.

    `data` is the input of the pass, and `samples` is the number of samples in it. `batch_size` is the number of samples
    in the whole batch.
    """

    def __init__(self, data: Any, samples: int, batch_size: int) -> None:
        self.found: dict[Flaw, str] = {}  # in the losses on which backward() was called
        self._data = tensors_in([data])
        self._samples = samples
        self._batch_size = batch_size
        self._notes: dict[StorageWeakRef, tuple[_Note, int]] = {}  # with the stride between two samples
        self._is_lost = False

    def observe(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
        """Record what the tensor operation `func`, which has just run, did with the batch dimension of its inputs.

        Following this dimension up to the loss shows whether the loss is a plain mean over the samples.
        """
        if self._is_lost or not hasattr(func, "_schema") or torch_private.is_in_backward():
            return
        try:
            while self._data:
                tensor = self._data.pop()
                sizes = [*tensor.shape[:2]]  # sequences may have time first
                self._write(tensor, _Note(sizes.index(self._samples) if self._samples in sizes else None))
            self._follow(func, args, kwargs, result)
        except Exception as error:  # noqa: BLE001 - tensors vary widely, and a diagnostic must not end the script
            logger.info("event=loss-not-followed operation=%s why=%r", func, str(error) or type(error).__name__)
            self._is_lost = True

    def _follow(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
        tensors = tensors_in((*args, *kwargs.values()))
        inputs = [(tensor, note) for tensor in tensors if (note := self._read(tensor)) is not None]
        outputs = tensors_in([result])
        name = func._schema.name.partition("::")[2].removesuffix("_")
        if not inputs or not outputs or name == "_unsafe_view":
            return
        if name.endswith("_like") or name.startswith("new_"):
            if name == "ones_like" and torch_private.is_starting_backward():
                flaws = inputs[0][1].flaws
                self.found |= {Flaw.COUPLED: flaws[Flaw.COUPLED]} if Flaw.COUPLED in flaws else flaws
            return
        named = {argument.name: argument.default_value for argument in func._schema.arguments}
        named |= {**dict(zip(named, args, strict=False)), **kwargs}
        note = self._result(name, named, inputs, outputs[0], is_pointwise=torch.Tag.pointwise in func.tags)
        for output in outputs:
            fits = note.axis is None or output.shape[: note.axis + 1] == outputs[0].shape[: note.axis + 1]
            self._write(output, note if fits else replace(note, axis=None))

    # ---------------------------------------------------------------- notes

    def _write(self, tensor: Tensor, note: _Note) -> None:
        if tensor.layout == torch.strided:
            distance = 0 if note.axis is None else tensor.stride(note.axis) * note.run
            self._notes[StorageWeakRef(tensor.untyped_storage())] = note, distance

    def _read(self, tensor: Tensor) -> _Note | None:
        """Look up how `tensor` depends on the pass's samples. Return None if no dependence is known.

        Tensors that share a storage share one entry, but may be transposed or reshaped. So the axis that indexes the
        samples is worked out from the strides of `tensor`.
        """
        known = self._notes.get(StorageWeakRef(tensor.untyped_storage())) if tensor.layout == torch.strided else None
        if known is None:
            return None
        note, distance = known
        for axis, (size, stride) in enumerate(zip(tensor.shape, tensor.stride(), strict=True)):
            if distance and stride and distance % stride == 0 and size * stride % (distance * self._samples) == 0:
                return replace(note, axis=axis, run=distance // stride)
        return replace(note, axis=None)

    # ---------------------------------------------------------------- operations

    def _result(
        self, name: str, named: Mapping[str, Any], inputs: Sequence[_Input], output: Tensor, *, is_pointwise: bool
    ) -> _Note:
        """Work out how the output of a tensor operation depends on the pass's samples.

        `named` has all arguments of the operation by name. `inputs` lists the tensor arguments that were computed from
        the samples, each with a description of that dependence.
        """
        if name in _BAGS:
            return self._of_bags(named, inputs, output)
        notes = [note for _, note in inputs]
        note = _with_flaws_of(notes)
        if any(operand.is_aggregate for operand in notes):
            return self._of_aggregates(name, named, notes, note)
        note = replace(note, is_picked=any(operand.is_picked for operand in notes))
        if name in _TOTALS or name in _STATISTICS or name in _SELECTIONS or name == "dot":
            return self._reduced(name, named, inputs[0], note, output)
        if named.get("reduction") in (_MEAN, _SUM):
            return self._loss(named, notes, note)
        placed = [(tensor, operand) for tensor, operand in inputs if operand.axis is not None]
        if name in ("index", "masked_select") and self._picks(named, inputs, output):
            return replace(note, is_picked=True)
        if name in _DISTANCES and all(operand.axis == tensor.dim() - 2 for tensor, operand in inputs):
            is_among_samples = len(inputs) == 2 or name == "_pdist_forward"
            note = note.having(Flaw.COUPLED) if is_among_samples else note
        if name in _PRODUCTS:
            return self._product(named, note, output)
        if name in ("mul", "div", *_LINEAR):
            note = replace(note, is_divided=any(operand.is_divided for operand in notes) or self._divides(name, named))
        if not placed or name in _REARRANGING:
            return note
        return _placed(name, named, placed, note, output, is_pointwise=is_pointwise)

    def _of_bags(self, named: Mapping[str, Any], inputs: Sequence[_Input], output: Tensor) -> _Note:
        """Describe the output of an embedding bag, which has one row for each bag however many ids the bag has.

        The offsets only delimit the bags, so the cumulative sum from which they come does not couple the samples.
        """
        note = _with_flaws_of([operand for tensor, operand in inputs if tensor is not named["offsets"]])
        return replace(note, axis=0 if len(output) == self._samples else None)

    def _of_aggregates(self, name: str, named: Mapping[str, Any], notes: Sequence[_Note], note: _Note) -> _Note:
        """Analyze an operation that has a sum or mean over the samples as an input, and describe its output.

        Scaling such values or adding them to each other is harmless. Most other operations are marked as flaws, because
        a loss that uses them is no longer a plain mean over the samples.
        """
        is_pure = all(operand.is_aggregate for operand in notes)
        note = replace(note, is_aggregate=is_pure)
        if is_pure and name in _LINEAR:
            return note
        divisor = named.get("other") if name == "div" else None
        if (
            isinstance(divisor, Tensor)
            and (denominator := self._read(divisor)) is not None
            and denominator.is_aggregate
        ):
            if divisor.requires_grad or divisor.numel() > 1 or Flaw.SUMMED not in denominator.flaws:
                return note.divided().having(Flaw.COUPLED)
            is_even = float(divisor) % self._samples == 0  # as far as this pass shows
            return note.divided() if is_even else note.divided().having(Flaw.UNEVEN)
        if name in ("mul", "div") and len(notes) == 1:
            return note.divided() if self._divides(name, named) else note
        if not is_pure and all(operand.axis is None for operand in notes):  # the other operand may be an aggregate, too
            return note if name in _LINEAR else note.divided()
        if name in ("gt", "ge", "lt", "le", "eq", "ne", "isnan", "isinf"):
            return _Note()  # a guard, as against an empty mask
        return note.having(Flaw.COUPLED)

    def _divides(self, name: str, named: Mapping[str, Any]) -> bool:
        """Return whether a tensor operation may turn a sum over the samples into a mean, by dividing by their number.

        A constant factor whose purpose is unclear counts as such a division, to avoid a false warning.
        """
        if name not in ("mul", "div"):
            return False
        constants = [
            operand
            for operand in (named["self"], named["other"])
            if not (isinstance(operand, Tensor) and self._read(operand))
        ]
        if not constants:
            return False
        if isinstance(constants[0], Tensor) and constants[0].numel() > 1:
            return True
        constant = abs(float(constants[0].detach() if isinstance(constants[0], Tensor) else constants[0]))
        if not 0 < constant < math.inf:
            return True
        factor = (constant if name == "mul" else 1 / constant) * self._samples
        if math.isclose(factor, self._batch_size) or math.isclose(1 / factor, round(1 / factor), rel_tol=1e-6):
            return True
        return not (constant.is_integer() or math.isclose(constant, float(f"{constant:.0e}"), rel_tol=1e-6))

    def _reduced(self, name: str, named: Mapping[str, Any], first: _Input, note: _Note, output: Tensor) -> _Note:
        """Work out how the output of a reduction, such as `sum` or `max`, depends on the samples."""
        tensor, before = first
        given = named.get("dim")
        dims = [given] if isinstance(given, int) else given or range(tensor.dim())
        dims = {dim % max(1, tensor.dim()) for dim in dims}
        if before.axis is not None and before.axis not in dims:
            dropped = 0 if output.dim() == tensor.dim() else sum(dim < before.axis for dim in dims)
            return replace(note, axis=before.axis - dropped, run=before.run, is_divided=before.is_divided)
        if name in _SELECTIONS or (before.axis is None and not (before.is_picked and 0 in dims)):
            return note
        if name in _STATISTICS:
            return note.having(Flaw.COUPLED)
        is_sum = "mean" not in name
        return _aggregate(note, is_sum=is_sum and not before.is_divided, is_uneven=before.is_picked and not is_sum)

    def _loss(self, named: Mapping[str, Any], notes: Sequence[_Note], note: _Note) -> _Note:
        """Work out whether a torch loss returns a sum, a plain mean or an unevenly weighted mean of samples."""
        if not note.is_picked and all(operand.axis is None for operand in notes):
            return note
        is_mean = named["reduction"] == _MEAN
        is_uneven = note.is_picked
        if "ignore_index" in named:  # nll_loss divides by the sum of its targets' weights
            weight = named["weight"]
            counted = int((named["target"] != named["ignore_index"]).sum())
            is_uneven |= counted % self._samples != 0 or (weight is not None and bool((weight != weight[0]).any()))
        return _aggregate(note, is_sum=not is_mean, is_uneven=is_mean and is_uneven)

    def _picks(self, named: Mapping[str, Any], inputs: Sequence[_Input], output: Tensor) -> bool:
        """Return whether indexing with a boolean mask has provably kept more elements of some samples than others.

        This is certain when the number of kept elements is not a multiple of the number of samples. A mean over those
        elements would weight the samples unequally.
        """
        masks = [mask for tensor, mask in inputs if tensor.dtype == torch.bool and tensor is not named["self"]]
        return any(mask.axis == 0 for mask in masks) and len(output) % self._samples != 0

    def _product(self, named: Mapping[str, Any], note: _Note, output: Tensor) -> _Note:
        """Work out whether a matrix product keeps the samples separate, sums over them, or mixes them."""
        left, right = (self._read(operand) or _Note() for operand in tensors_in(named.values())[-2:])
        rows = output.dim() - 2
        columns = output.dim() - 1
        if (left.axis, right.axis) == (rows, columns):
            return note.having(Flaw.COUPLED)
        if (left.axis, right.axis) == (columns, rows):
            return _aggregate(note, is_sum=True, is_uneven=False)
        for operand, contracted in ((left, columns), (right, rows)):
            if operand.axis not in (None, contracted):
                return replace(note, axis=operand.axis, run=operand.run)
        return note


def _with_flaws_of(notes: Sequence[_Note]) -> _Note:
    return _Note(flaws={flaw: where for operand in reversed(notes) for flaw, where in operand.flaws.items()})


def _aggregate(note: _Note, *, is_sum: bool, is_uneven: bool) -> _Note:
    note = _Note(is_aggregate=True, flaws=note.flaws)
    return note.having(Flaw.SUMMED) if is_sum else note.having(Flaw.UNEVEN) if is_uneven else note


def _placed(
    name: str, named: Mapping[str, Any], placed: Sequence[_Input], note: _Note, output: Tensor, *, is_pointwise: bool
) -> _Note:
    """Find the axis of an operation's `output` that indexes the samples.

    `placed` lists the inputs whose sample axis is known. `note` describes how the output depends on the samples.
    Returns that description, with the axis filled in if it could be found.
    """
    tensor, first = placed[0]
    axis = first.axis
    assert axis is not None
    if is_pointwise:
        axes = {(operand.axis or 0) + output.dim() - other.dim() for other, operand in placed}
        return replace(note, axis=axes.pop(), run=first.run) if len(axes) == 1 else note.having(Flaw.COUPLED)
    if name == "stack":
        return replace(note, axis=axis + (named["dim"] % output.dim() <= axis), run=first.run)
    is_extended = name == "cat" and all(other.shape == tensor.shape for other in named["tensors"])
    if is_extended or output.shape[: axis + 1] == tensor.shape[: axis + 1]:
        return replace(note, axis=axis, run=first.run)
    return note
