"""The initial values of a table's rows, which any process can compute for any row without having the others."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from numbers import Integral, Real
from typing import Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_sync_paramserver.row_optimizers import Rows

type Ids = NDArray[np.int64]
type Init = float | Callable[[Tensor], Tensor]  # a standard deviation, or the script's own function
type Edit = Callable[[InitialRows, Ids, Rows], Rows]  # returns new values for these rows, and leaves the old ones

DEFAULT_DEVIATION = 1.0
NORMAL_TERMS = 12
PROBED_ROWS = 8  # of each function, to find out whether it always returns the same rows


@dataclass(frozen=True, slots=True)
class RowRange:
    """Consecutive rows of a table that have ids of their own, from 0 on. `init` is None if the script gave none."""

    length: int
    init: Init | None
    padding_idx: int | None

    @classmethod
    def checked(cls, length: object, init: Init | None, padding_idx: int | None) -> Self:
        """Create a range from a script's arguments. Raises ConfigurationError."""
        rows = _checked_size(length)
        if padding_idx is not None and not -rows <= padding_idx < rows:
            raise ConfigurationError(f"padding_idx must be one of the table's {rows} rows, not {padding_idx}")
        if not (init is None or _is_deviation(init) or callable(init)):
            raise ConfigurationError("a table's init must be a standard deviation, or a function from ids to rows")
        return cls(rows, init, None if padding_idx is None else padding_idx % rows)


class InitialRows:
    """The function from the sorted ids of a table with the given `ranges` to their initial values.

    Raises ConfigurationError if `width` or a function of the script is invalid.
    """

    def __init__(self, ranges: Sequence[RowRange], width: int, seed: int) -> None:
        self.width = _checked_size(width)
        self._ranges = ranges
        self._seed = seed
        self._starts = [0, *accumulate(rows.length for rows in ranges)]
        self.length = self._starts[-1]
        self._edits: list[Edit] = []
        self._probed = self._probe()
        for later, first in zip(self._probe(skipped=1), self._probed, strict=True):
            if not np.array_equal(later, first[1:], equal_nan=True):  # holders and readers would see different values
                raise ConfigurationError(
                    "a table's init function has returned different rows for the same ids: compute each row only from "
                    "its id, or give a standard deviation for random rows"
                )

    def __call__(self, ids: Ids) -> Rows:
        parts = np.split(ids, np.searchsorted(ids, self._starts[1:-1]))
        found = [self._of_range(index, part) for index, part in enumerate(parts) if len(part)]
        rows = found[0] if len(found) == 1 else np.concatenate([np.empty((0, self.width), np.float32), *found])
        for edit in self._edits:
            rows = edit(self, ids, rows)
        return rows

    def add(self, edit: Edit) -> None:
        """Apply `edit` to all rows that are computed from now on."""
        self._edits.append(edit)

    def normal(self, ids: Ids) -> Rows:
        """Return rows with the mean 0 and the deviation 1, as sums of uniform values (the Irwin-Hall distribution)."""
        total = np.zeros((len(ids), self.width), np.float32)
        for draw in range(NORMAL_TERMS):
            total += self.uniform(ids + draw * self.length, bound=math.sqrt(3 / NORMAL_TERMS))
        return total

    def have_changed(self) -> bool:
        """Return whether a function of the script now returns other rows than when the table was created."""
        pairs = zip(self._probe(), self._probed, strict=True)
        return not all(np.array_equal(now, before, equal_nan=True) for now, before in pairs)

    def _probe(self, skipped: int = 0) -> list[Rows]:
        return [
            self._of_user(rows.init, np.linspace(0, rows.length - 1, PROBED_ROWS, dtype=np.int64)[skipped:]).copy()
            for rows in self._ranges
            if callable(rows.init)
        ]

    def _of_range(self, index: int, ids: Ids) -> Rows:
        init = self._ranges[index].init
        own_ids = ids - self._starts[index]
        if callable(init):
            return self._of_user(init, own_ids)
        rows = self.uniform(ids, bound=(DEFAULT_DEVIATION if init is None else init) * math.sqrt(3))
        if (padding_idx := self._ranges[index].padding_idx) is not None:
            rows[own_ids == padding_idx] = 0
        return rows

    def _of_user(self, init: Callable[[Tensor], Tensor], ids: Ids) -> Rows:
        rows = torch.as_tensor(init(torch.from_numpy(ids)))
        if rows.shape != (len(ids), self.width):
            raise ConfigurationError(
                f"a table's init function has returned the shape {tuple(rows.shape)} for {len(ids)} ids: return one "
                f"row of {self.width} values for each id"
            )
        return rows.detach().to("cpu", torch.float32).contiguous().numpy()

    def uniform(self, ids: Ids, bound: float) -> Rows:
        """Return values between `-bound` and `bound` from SplitMix64 (Steele et al., 2014), two for each output.

        An exactly normal distribution would need functions whose last bits differ between processors.
        """
        pairs = (self.width + 1) // 2
        bits: NDArray[np.uint64] = (ids[:, None] * pairs + np.arange(pairs)).view(np.uint64)
        bits *= np.uint64(0x9E3779B97F4A7C15)
        bits += np.uint64(self._seed)
        for shift, multiplier in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            bits ^= bits >> np.uint64(shift)
            bits *= np.uint64(multiplier)
        bits ^= bits >> np.uint64(31)
        rows: Rows = bits.view(np.int32)[:, : self.width].astype(np.float32)
        rows *= np.float32(bound / 2**31)
        return rows


def _is_deviation(init: object) -> bool:
    return isinstance(init, Real) and 0 <= float(init) < math.inf


def _checked_size(size: object) -> int:
    if not (isinstance(size, Integral) and int(size) > 0):
        raise ConfigurationError(f"a table's sizes must be positive integers, not {size!r}")
    return int(size)
