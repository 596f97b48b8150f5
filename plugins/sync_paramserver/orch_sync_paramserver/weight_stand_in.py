"""The tensor that `layer.weight` returns for a table, through which a script initializes the rows as usual.

No process has all rows, so the tensor has only a shape. An initialization such as ``nn.init.normal_(layer.weight)`` is
recorded, and applied to each row when that row is first needed. Whatever cannot be recorded is refused.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_sync_paramserver.initial_rows import Edit, Ids, InitialRows
from orch_sync_paramserver.row_optimizers import Rows
from orch_sync_paramserver.table import Table

NO_VALUES = (
    "the script uses the weight of an orch_sync_paramserver table in {operation}, but no process has all of its rows: "
    "call the layer to get some rows. To initialize them, use a constant, normal_(), uniform_(), copy_() or the "
    "layer's init="
)

aten = torch.ops.aten
_ARITHMETIC = {aten.mul_: np.multiply, aten.div_: np.divide, aten.add_: np.add, aten.sub_: np.subtract}


class WeightStandIn(Tensor):
    """The weight of `table`, or the one `row` of it."""

    _table: Table
    _row: int | None

    def __new__(cls, table: Table, row: int | None = None) -> Self:
        shape = table.layout.shape if row is None else table.layout.shape[1:]
        weight: Self = Tensor._make_wrapper_subclass(cls, shape, dtype=torch.float32, device=table.handle.device)
        weight._table = table
        weight._row = row
        return weight

    def __repr__(self) -> str:  # type: ignore[override]
        return f"<the weight of a table, of the shape {tuple(self.shape)}>"

    @property
    def data(self) -> Tensor:
        return self

    @data.setter
    def data(self, value: Tensor) -> None:
        self.copy_(value)

    @property
    def requires_grad(self) -> bool:
        return self._table.handle.requires_grad

    @requires_grad.setter
    def requires_grad(self, value: bool) -> None:
        self._table.handle.requires_grad = value

    def requires_grad_(self, mode: bool = True) -> Self:
        """Freeze the table if `mode` is false, and train it otherwise."""
        self.requires_grad = mode
        return self

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, function: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Tensor:
        weight, *others = args
        operation = function.overloadpacket
        if isinstance(weight, cls) and not any(isinstance(other, cls) for other in others):
            if operation in (aten.detach, aten.alias):
                return cls(weight._table, weight._row)
            if operation is aten.select and weight._row is None and others[0] == 0:
                return cls(weight._table, range(len(weight))[others[1]])
            is_plain = not (kwargs or {}).keys() - {"generator"}
            if is_plain and (edit := _edit_for(operation, others, weight.shape)) is not None:
                weight._table.edit_initial_rows(edit if weight._row is None else _in_row(edit, weight._row))
                return weight
        raise ConfigurationError(NO_VALUES.format(operation=f"{operation.__name__}()"))


def _edit_for(operation: Any, arguments: Sequence[Any], shape: torch.Size) -> Edit | None:
    """Return the edit that the in-place `operation` makes to a tensor of `shape`, or None if it has none."""
    if operation is aten.copy_:
        return _copy_of(arguments[0].detach().to("cpu", torch.float32).expand(shape))
    has_one_value = all(not isinstance(argument, Tensor) or argument.numel() == 1 for argument in arguments)
    if operation not in (*_ARITHMETIC, aten.zero_, aten.fill_, aten.normal_, aten.uniform_) or not has_one_value:
        return None
    numbers = [np.float32(float(argument)) for argument in arguments if argument is not None]
    if operation in (aten.zero_, aten.fill_):
        return lambda _, ids, rows: np.full_like(rows, numbers[0] if numbers else 0)
    if operation in _ARITHMETIC:
        apply: Callable[..., Rows] = _ARITHMETIC[operation]
        return lambda _, ids, rows: apply(rows, numbers[0])
    first, second = [*numbers, *np.arange(2, dtype=np.float32)[len(numbers) :]][:2]  # both draws default to 0 and 1
    if operation is aten.normal_:
        return lambda initial, ids, _: initial.normal(ids) * second + first
    return lambda initial, ids, _: initial.uniform(ids, bound=float(second - first) / 2) + (first + second) / 2


def _copy_of(source: Tensor) -> Edit:
    """Return the edit that copies `source`. It keeps no second copy, so it checks that the script leaves the first."""
    version = source._version

    def copy(_: InitialRows, ids: Ids, rows: Rows) -> Rows:
        if source._version != version:
            raise ConfigurationError("the script has changed a tensor that it had copied to a table: copy its clone()")
        selected = source[torch.from_numpy(ids)] if source.ndim > 1 else source.expand(rows.shape)
        return selected.numpy().copy()

    return copy


def _in_row(edit: Edit, row: int) -> Edit:
    def edit_row(initial: InitialRows, ids: Ids, rows: Rows) -> Rows:
        is_chosen = ids == row
        if is_chosen.any():
            rows = rows.copy()
            rows[is_chosen] = edit(initial, ids[is_chosen], rows[is_chosen])
        return rows

    return edit_row
