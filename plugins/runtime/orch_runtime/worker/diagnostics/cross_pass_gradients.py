"""Tracking of tensor operations, to detect gradients that depend on a tensor from an earlier pass.

An example is an RNN's hidden state that the script keeps in a variable. A worker that has not run the earlier pass
lacks that tensor, and would compute a different gradient.

This module calls a tensor a pass's *own* if the pass computes it from its data, from trained parameters or from random
numbers. Such a tensor is *left behind* if it still exists when the next pass begins. A constant, such as a mask that
the first pass builds for later use, is ignored because it is the same on every worker.

A PyTorch dispatch mode observes the operations without changing their results. It works below autograd, so it also sees
the backward pass. Dependencies are recorded per storage, so tensor views and `detach` need no special handling. The
tracking keeps no tensor alive.
"""

import logging
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, ValuesView
from dataclasses import dataclass
from functools import cache
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from orch_runtime.local.own_code import is_orch_file
from orch_runtime.worker.internals.frame_variables import callers
from orch_runtime.worker.state.packing import tensors_in

OWN = 1  # the bit for the pass's own values; each higher bit stands for one leftover
LARGE_BYTES = 64 << 20  # in larger storages a partial overwrite counts as a complete one
MOST_ITEMS = 100  # items of a container that are searched for a tensor's name
REPLACING = ("copy_", "zero_", "fill_")  # operations that overwrite without reading

type Observer = Callable[[Any, Sequence[Any], Mapping[str, Any], Any], None]

logger = logging.getLogger(__name__)

_TORCH = f"{Path(torch.__file__).parent}/"


@dataclass(frozen=True, slots=True)
class Leftover:
    """A description of a tensor that one pass computed and a later pass used, such as an RNN's hidden state.

    It appears in a warning, because a worker that has not run the earlier pass lacks that tensor.
    """

    name: str  # of the variable or attribute; "" if none was found
    kind: str  # "float32 tensor of shape (10, 16)"
    where: str  # "line 17 of train.py"

    def __str__(self) -> str:
        return f"{self.name or f'a {self.kind}'} ({self.where})"


class Note(NamedTuple):
    """A record of where the values in one tensor's memory come from.

    They may depend on the current pass's own inputs, on tensors that earlier passes have left behind, or on both.
    """

    storage: StorageWeakRef
    tensor: weakref.ref[Tensor]  # one of the tensors that use the storage
    bits: int  # the sources of the contents: OWN and the bits of leftovers


@dataclass(slots=True)
class LeftoverStorage:
    """The memory of a tensor that has outlived the pass that computed it, such as an RNN's hidden state.

    It is tracked in order to detect whether a later pass reads it.
    """

    note: Note
    version: int | None  # the tensor's version at the end of that pass, to detect later writes
    replaced: Tensor | None = None  # for each byte, whether the current pass has overwritten it
    bit: int = 0  # assigned when the current pass first reads the storage


class Provenance(TorchDispatchMode):
    """A PyTorch dispatch mode that tracks the sources from which each tensor in one pass is computed.

    Args:
        left: The tensor storages that the previous pass has written and that still exist, by address.
        own: The input data of this pass and the trained parameters.
        restored: The tensors that every worker has when a pass begins: parameters and buffers.
        observe: A callback that receives each operator, its arguments, its keyword arguments and its result.
            Operators that only create a tensor view are skipped.
    """

    supports_higher_order_operators = True

    def __init__(
        self,
        left: Mapping[int, LeftoverStorage],
        own: Iterable[Tensor],
        restored: Iterable[Tensor],
        observe: Observer | None,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._observe = observe
        self._lost = False  # an operation could not be tracked
        self._notes: dict[int, Note] = {}  # by address
        self._used: list[Leftover] = []
        self._left = {
            at: leftover for at, leftover in left.items() if _version(leftover.note) in (None, leftover.version)
        }
        for tensor in restored:
            self._left.pop(_address(tensor), None)
        self._borrowed: set[int] = set()  # storages that the pass's data only view, such as a data set's
        for tensor in own:
            self._left.pop(_address(tensor), None)
            self._note(tensor, OWN)
            if not _fills_its_memory(tensor):
                self._borrowed.add(_address(tensor))

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let code generated by `torch.compile` run without this dispatch mode."""
        return True

    def end(
        self, gradients: Iterable[Tensor | None], restored: Iterable[Tensor]
    ) -> tuple[dict[int, LeftoverStorage], list[Leftover]]:
        """Finish tracking the pass, and report which tensors carry values from one pass to another.

        Returns a pair. The first item holds the storages that this pass has written and that still exist, by address.
        The second item describes the tensors from the previous pass that have influenced `gradients`.

        `restored` lists the parameters and buffers. They are left out of the first item, because every worker has them.
        """
        if self._lost:
            return {}, []
        bits = 0
        for gradient in gradients:
            if gradient is not None:
                bits |= self._bits(gradient)
                self._notes.pop(_address(gradient), None)
        for at in (*map(_address, restored), *self._borrowed):
            self._notes.pop(at, None)
        left = {
            at: LeftoverStorage(note, _version(note)) for at, note in self._notes.items() if not note.storage.expired()
        }
        return left, [used for index, used in enumerate(self._used, 1) if bits >> index & 1]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        operation = _operation(func)
        if operation.computes and not self._lost:
            try:
                self._follow(operation, args, kwargs, result)
            except Exception as error:  # noqa: BLE001 - tensors vary widely, and a diagnostic must not end the script
                logger.warning("event=not-followed operation=%s why=%r", func, str(error) or type(error).__name__)
                self._lost = True
        if self._observe is not None and not operation.is_view:
            self._observe(func, args, kwargs, result)
        return result

    def _follow(self, operation: _Operation, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
        written = [tensor for at in operation.written for tensor in tensors_in([_argument(at, args, kwargs)])]
        bits = OWN if operation.draws else 0
        for tensor in tensors_in((*args, *kwargs.values())):
            if not (operation.replaces and _is_among(tensor, written)):
                bits |= self._bits(tensor)
        for tensor in written:
            self._write(tensor, bits, replaces=operation.replaces)
        for tensor in tensors_in([result]):
            if not _is_among(tensor, written):
                self._note(tensor, bits)

    # ---------------------------------------------------------------- notes

    def _bits(self, tensor: Tensor) -> int:
        """Return a bit mask of the sources from which `tensor` was computed.

        The lowest bit, `OWN`, stands for the inputs of the current pass. Each higher bit stands for one tensor that the
        previous pass has computed.
        """
        at = _address(tensor)
        note = self._notes.get(at)
        left = self._left.get(at)
        bits = 0 if note is None or note.storage.expired() else note.bits
        if left is not None and not left.note.storage.expired() and not _is_replaced(left, tensor):
            if not left.bit:
                self._used.append(_describe(tensor, at))
                left.bit = 1 << len(self._used)
            bits |= left.bit
        return bits

    def _note(self, tensor: Tensor, bits: int) -> None:
        at = _address(tensor)
        if bits and at:
            self._notes[at] = Note(StorageWeakRef(tensor.untyped_storage()), weakref.ref(tensor), bits)
        else:
            self._notes.pop(at, None)

    def _write(self, tensor: Tensor, bits: int, *, replaces: bool) -> None:
        """Update the record of what the values of `tensor` depend on, after an in-place write to it.

        `bits` is a bit mask with one bit for each source of the new values, such as a tensor from an earlier pass.
        `replaces` is true if the write discards the old values, as `copy_` does.
        """
        at = _address(tensor)
        if replaces and _fills_its_memory(tensor):
            self._left.pop(at, None)
            self._note(tensor, bits)
            return
        if replaces and (left := self._left.get(at)) is not None:
            _replace(left, tensor)
        note = self._notes.get(at)
        self._note(tensor, bits if note is None or note.storage.expired() else bits | note.bits)


# ---------------------------------------------------------------- operations


@dataclass(frozen=True, slots=True)
class _Operation:
    computes: bool  # False: its results are views, or depend on nothing but shapes
    written: tuple[int | str, ...] = ()  # arguments, by position or name
    replaces: bool = False  # it does not read what it overwrites
    draws: bool = False  # random numbers
    is_view: bool = False


@cache
def _operation(func: Any) -> _Operation:
    """Describe the PyTorch operator `func`: which arguments it modifies, and whether it is random or makes a view."""
    schema = getattr(func, "_schema", None)
    if schema is None:
        return _Operation(computes=True)  # an operator of higher order, such as flex_attention
    name = schema.name.partition("::")[2].removeprefix("_foreach_")
    aliased = [(at, argument) for at, argument in enumerate(schema.arguments) if argument.alias_info is not None]
    written = tuple(a.name if a.kwarg_only else at for at, a in aliased if a.alias_info.is_write)
    draws = torch.Tag.nondeterministic_seeded in func.tags
    is_of_shapes = name.startswith("new_") or name.endswith("_like")
    return _Operation(
        computes=bool(written) or draws or not (aliased or is_of_shapes),
        written=written,
        replaces=name in REPLACING or draws or any(isinstance(at, str) for at in written),
        draws=draws,
        is_view=bool(aliased) and not written,
    )


def _argument(at: int | str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    if isinstance(at, str):
        return kwargs.get(at)
    return args[at] if at < len(args) else None


def _is_among(tensor: Tensor, others: Sequence[Tensor]) -> bool:
    return any(tensor is other for other in others)


# ---------------------------------------------------------------- memory


def _address(tensor: Tensor) -> int:
    """Return the address of the tensor's storage, which all its views share, or 0 if it has no storage."""
    try:
        return tensor.untyped_storage().data_ptr()
    except NotImplementedError, RuntimeError:  # a sparse tensor, or a wrapper around others
        return 0


def _fills_its_memory(tensor: Tensor) -> bool:
    return _address(tensor) != 0 and tensor.nbytes == tensor.untyped_storage().nbytes()


def _version(note: Note) -> int | None:
    """Return the version counter of a tracked tensor, or None if the tensor is freed or is an inference tensor."""
    tensor = note.tensor()
    return None if tensor is None or tensor.is_inference() else tensor._version


def _part(flags: Tensor, tensor: Tensor) -> Tensor:
    """Return the entries of `flags` for the bytes that `tensor` occupies. There is one flag per byte of its storage."""
    width = tensor.itemsize
    strides = (*(stride * width for stride in tensor.stride()), 1)
    return flags.as_strided((*tensor.shape, width), strides, tensor.storage_offset() * width)


def _replace(left: LeftoverStorage, tensor: Tensor) -> None:
    size = tensor.untyped_storage().nbytes()
    if left.replaced is None:
        left.replaced = torch.zeros(size if size <= LARGE_BYTES else 0, dtype=torch.bool, device="cpu")
    if len(left.replaced):
        _part(left.replaced, tensor).fill_(True)


def _is_replaced(left: LeftoverStorage, tensor: Tensor) -> bool:
    return left.replaced is not None and (not len(left.replaced) or bool(_part(left.replaced, tensor).all()))


# ---------------------------------------------------------------- descriptions for warnings


def _describe(tensor: Tensor, address: int) -> Leftover:
    """Return the variable name, shape and script line of a tensor from an earlier pass, for a warning.

    Call this while the tensor is being read, when the script's frames are on the stack.
    """
    name = next((found for frame in script_frames() if (found := _name_of(address, frame.f_locals))), "")
    kind = f"{str(tensor.dtype).removeprefix('torch.')} tensor of shape {tuple(tensor.shape)}"
    return Leftover(name, kind, script_line())


def script_line() -> str:
    """Return the line that the script is executing, such as "line 17 of train.py"."""
    return next((f"line {frame.f_lineno} of {Path(frame.f_code.co_filename).name}" for frame in script_frames()), "")


def script_frames() -> Iterator[FrameType]:
    """Yield the calling frames that belong neither to torch nor to orch, the innermost one first."""
    files = ((frame, frame.f_code.co_filename) for frame in callers(sys._getframe(1)))
    return (frame for frame, file in files if not (file.startswith(_TORCH) or is_orch_file(file)))


def _name_of(address: int, variables: Mapping[str, Any]) -> str:
    """Return the variable or attribute (`hidden`, `model.state`) that holds the storage at `address`, or ""."""
    named = list(variables.items())
    objects = [(name, vars(value)) for name, value in named if hasattr(value, "__dict__")]
    attributes = [(f"{name}.{key}", value) for name, inner in objects for key, value in list(inner.items())]
    return next((name for name, value in [*named, *attributes] if _has(value, address)), "")


def _has(value: Any, address: int) -> bool:
    if isinstance(value, dict):
        value = value.values()
    items = [value] if isinstance(value, Tensor) else value if isinstance(value, list | tuple | ValuesView) else ()
    return any(isinstance(item, Tensor) and _address(item) == address for item in islice(items, MOST_ITEMS))
