"""Follows what the tensors of a pass are computed from, to find out whether its gradients depend on an earlier pass.

What a pass computes from its data, from trained parameters or from random numbers is its own: a worker that has not run
this pass does not have it. What is still there of it when the next pass begins is *left behind*. Constants are not: a
mask or a table that the first pass makes for all later ones is the same everywhere.

The script's operations run as they are, with the same bits. A dispatch mode sees each of them below autograd, so those
of backward, too. Notes are kept on memory, not on tensors, so views and `detach` need no rules of their own. They keep
nothing alive.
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
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from orch_core.worker.internals.frames import callers
from orch_core.worker.state.packing import tensors_in

OWN = 1  # the bit of what the pass has computed; each other one stands for something that was left behind
LARGE_BYTES = 64 << 20  # where a pass overwrites parts of more memory than this, all of it counts as overwritten
MOST_ITEMS = 100  # of a list, in which a name is looked for
REPLACING = ("copy_", "zero_", "fill_")  # they write without reading what was there

Observer: TypeAlias = Callable[[Any, Sequence[Any], Mapping[str, Any], Any], None]

logger = logging.getLogger(__name__)

_LIBRARIES = (f"{Path(torch.__file__).parent}/", f"{Path(__file__).parents[2]}/")  # torch and orch_core


@dataclass(frozen=True, slots=True)
class Leftover:
    """What an earlier pass has left behind and a later one has used, for people."""

    name: str  # of the variable or attribute; "" if none was found
    kind: str  # "float32 tensor of shape (10, 16)"
    where: str  # "line 17 of train.py"

    def __str__(self) -> str:
        return f"{self.name or f'a {self.kind}'} ({self.where})"


class Note(NamedTuple):
    """On some memory that a pass has written."""

    storage: StorageWeakRef
    tensor: "weakref.ref[Tensor]"  # one of those that use it
    bits: int  # what it was computed from


@dataclass(slots=True)
class Left:
    """Memory that an earlier pass has written."""

    note: Note
    version: int | None  # of the note's tensor, when that pass had ended: nobody has written there since
    replaced: Tensor | None = None  # by the present pass: a flag for each byte
    bit: int = 0  # once the present pass has read it


class Provenance(TorchDispatchMode):
    """Watches one pass. `left`: by the pass before, as :meth:`end` returned it.

    `own`: the pass's data and the parameters that are trained. `restored`: what every worker has when a pass begins:
    parameters and buffers. `observe` is called with each operation, its arguments, its keywords and its result.
    """

    supports_higher_order_operators = True

    def __init__(
        self, left: Mapping[int, Left], own: Iterable[Tensor], restored: Iterable[Tensor], observe: Observer | None
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._observe = observe
        self._lost = False  # something was computed that could not be followed
        self._notes: dict[int, Note] = {}  # by address
        self._used: list[Leftover] = []
        self._left = {at: one for at, one in left.items() if _version(one.note) in (None, one.version)}
        for tensor in restored:
            self._left.pop(_address(tensor), None)
        self._borrowed: set[int] = set()  # memory of which the pass's data are only a part: a data set's
        for tensor in own:
            self._left.pop(_address(tensor), None)
            self._note(tensor, OWN)
            if not _fills_its_memory(tensor):
                self._borrowed.add(_address(tensor))

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """What `torch.compile` has made runs as it is."""
        return True

    def end(
        self, gradients: Iterable[Tensor | None], restored: Iterable[Tensor]
    ) -> tuple[dict[int, Left], list[Leftover]]:
        """What the pass leaves behind, and what of an earlier one its gradients were computed from."""
        if self._lost:
            return {}, []
        bits = 0
        for gradient in gradients:
            if gradient is not None:
                bits |= self._bits(gradient)
                self._notes.pop(_address(gradient), None)
        for at in (*map(_address, restored), *self._borrowed):
            self._notes.pop(at, None)
        left = {at: Left(note, _version(note)) for at, note in self._notes.items() if not note.storage.expired()}
        return left, [used for index, used in enumerate(self._used, 1) if bits >> index & 1]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        operation = _operation(func)
        if operation.computes and not self._lost:
            try:
                self._follow(operation, args, kwargs, result)
            except Exception as error:  # noqa: BLE001 - there are many kinds of tensors, and watching ends no script
                logger.warning("event=not-followed operation=%s why=%r", func, str(error) or type(error).__name__)
                self._lost = True
        if self._observe is not None and not operation.is_view:
            self._observe(func, args, kwargs, result)
        return result

    def _follow(self, operation: "_Operation", args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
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
        """What the tensor was computed from."""
        at = _address(tensor)
        note, left = self._notes.get(at), self._left.get(at)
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
        """The operation has written into memory that was there before."""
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
    """As its schema has it."""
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
    """Of the memory in which it is, with all its views. 0: it has none of its own."""
    try:
        return tensor.untyped_storage().data_ptr()
    except (NotImplementedError, RuntimeError):  # a sparse tensor, or a wrapper around others
        return 0


def _fills_its_memory(tensor: Tensor) -> bool:
    return _address(tensor) != 0 and tensor.nbytes == tensor.untyped_storage().nbytes()


def _version(note: Note) -> int | None:
    """It grows when somebody writes into the memory in place. None: only other tensors use it now."""
    tensor = note.tensor()
    return None if tensor is None or tensor.is_inference() else tensor._version


def _part(flags: Tensor, tensor: Tensor) -> Tensor:
    """Of the flags of its whole memory those of a tensor's bytes."""
    width = tensor.itemsize
    strides = (*(stride * width for stride in tensor.stride()), 1)
    return flags.as_strided((*tensor.shape, width), strides, tensor.storage_offset() * width)


def _replace(left: Left, tensor: Tensor) -> None:
    size = tensor.untyped_storage().nbytes()
    if left.replaced is None:
        left.replaced = torch.zeros(size if size <= LARGE_BYTES else 0, dtype=torch.bool, device="cpu")
    if len(left.replaced):
        _part(left.replaced, tensor).fill_(True)


def _is_replaced(left: Left, tensor: Tensor) -> bool:
    return left.replaced is not None and (not len(left.replaced) or bool(_part(left.replaced, tensor).all()))


# ---------------------------------------------------------------- for people


def _describe(tensor: Tensor, address: int) -> Leftover:
    """Call it where the tensor is read: the script's frames are below."""
    name = next((found for frame in script_frames() if (found := _name_of(address, frame.f_locals))), "")
    kind = f"{str(tensor.dtype).removeprefix('torch.')} tensor of shape {tuple(tensor.shape)}"
    return Leftover(name, kind, script_line())


def script_line() -> str:
    """Return the line that the script is executing, such as "line 17 of train.py"."""
    return next((f"line {one.f_lineno} of {Path(one.f_code.co_filename).name}" for one in script_frames()), "")


def script_frames() -> Iterator[FrameType]:
    """Yield the calling frames that belong neither to torch nor to orch, the innermost one first."""
    return (frame for frame in callers(sys._getframe(1)) if not frame.f_code.co_filename.startswith(_LIBRARIES))


def _name_of(address: int, variables: Mapping[str, Any]) -> str:
    """The variable that has this memory, or an attribute of one: `hidden`, `model.state`."""
    named = list(variables.items())
    objects = [(name, vars(value)) for name, value in named if hasattr(value, "__dict__")]
    attributes = [(f"{name}.{key}", value) for name, inner in objects for key, value in list(inner.items())]
    return next((name for name, value in [*named, *attributes] if _has(value, address)), "")


def _has(value: Any, address: int) -> bool:
    if isinstance(value, dict):
        value = value.values()
    items = [value] if isinstance(value, Tensor) else value if isinstance(value, list | tuple | ValuesView) else ()
    return any(isinstance(item, Tensor) and _address(item) == address for item in islice(items, MOST_ITEMS))
