"""The stand-in for a value that covers only one shard, and that orch cannot turn into the value of the whole batch.

The script may never read such a value, so it is not refused at once. Any use of the stand-in ends the job, except
asking for a tensor's shape.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

_OPERATORS = ["add", "and", "floordiv", "matmul", "mod", "mul", "or", "pow", "sub", "truediv", "xor"]
_UNARY = ["abs", "invert", "neg", "round"]
_COMPARISONS = ["eq", "ge", "gt", "le", "lt", "ne"]
_CONVERSIONS = ["array", "bool", "float", "format", "index", "int", "reduce_ex", "str"]
_ACCESSES = ["call", "contains", "getitem", "iter", "setitem"]
_USES = (*_OPERATORS, *(f"r{name}" for name in _OPERATORS), *_UNARY, *_COMPARISONS, *_CONVERSIONS, *_ACCESSES)


class Unmerged:
    """A stand-in that raises the result of `refuse` when it is used. `shape` is that of the batch's tensor."""

    def __init__(self, refuse: Callable[[], Exception], shape: Sequence[int] | None = None, **attributes: Any) -> None:
        self._refuse = refuse
        if shape is not None:
            vars(self).update(attributes, shape=torch.Size(shape), ndim=len(shape))

    def _fail(self, *_: object, **__: object) -> NoReturn:
        raise self._refuse()

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Python and libraries look for optional methods
            raise AttributeError(name)
        self._fail()

    def size(self, dim: int | None = None) -> Any:
        return self.shape if dim is None else self.shape[dim]

    def dim(self) -> int:
        return len(self.shape)

    def numel(self) -> int:
        return math.prod(self.shape)

    def __len__(self) -> int:
        return int(self.shape[0])

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> NoReturn:
        leaves = torch.utils._pytree.tree_leaves((args, kwargs))
        raise next(leaf for leaf in leaves if isinstance(leaf, cls))._refuse()


for _use in _USES:
    setattr(Unmerged, f"__{_use}__", Unmerged._fail)
