"""A job's curves as one table, with a row for each step and a column for each logged name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import reduce
from typing import TYPE_CHECKING, Final

import numpy as np
from numpy.typing import NDArray

from orch_core.curves.reader import Curve, Curves

if TYPE_CHECKING:
    import pandas as pd

EVALUATED: Final = "eval/"  # the prefix of the columns of evaluations
RESERVED: Final = ("job", "step", "time")
ROWS_AT_ONCE = 20_000


def columns(recorded: Curves) -> dict[str, Curve]:
    """Return the curves by column name, losses first. A logged name that is taken gets the prefix ``logged_``."""
    found = {EVALUATED + name: curve for name, curve in recorded.evaluations.items()}
    for name, curve in recorded.steps.items():
        column = name
        while column in found or column in RESERVED or (column != name and column in recorded.steps):
            column = f"logged_{column}"
        found[column] = curve
    return {name: found[name] for name in sorted(found, key=order)}


def order(column: str) -> tuple[bool, bool, str]:
    """Return the sort key of a column: the loss, then evaluations, then the rest."""
    return column != "loss", not column.startswith(EVALUATED), column


@dataclass(frozen=True, slots=True)
class Table:
    """Curves that are aligned by step. A row's time is that of its training step, if it has one."""

    step: NDArray[np.int64]
    time: NDArray[np.datetime64]  # UTC
    curves: Mapping[str, Curve]

    @classmethod
    def of(cls, curves: Mapping[str, Curve]) -> Table:
        step = reduce(np.union1d, (curve.step for curve in curves.values()), np.empty(0, np.int64))
        time = np.zeros(len(step))
        for name in sorted(curves, key=lambda name: not name.startswith(EVALUATED)):
            time[np.searchsorted(step, curves[name].step)] = curves[name].time
        return cls(step, np.round(time * 1e6).astype("datetime64[us]"), curves)

    def rows(self) -> Iterator[list[tuple[int, str, dict[str, float]]]]:
        """Yield the rows in batches. Each has its step, its time in ISO 8601, and the values that it has."""
        for first in range(0, len(self.step), ROWS_AT_ONCE):
            steps = self.step[first : first + ROWS_AT_ONCE].tolist()
            values: dict[int, dict[str, float]] = {step: {} for step in steps}
            for name, curve in self.curves.items():
                part = curve[slice(*np.searchsorted(curve.step, [steps[0], steps[-1] + 1]))]
                for step, value in zip(part.step.tolist(), part.value.tolist(), strict=True):
                    values[step][name] = value
            times = np.datetime_as_string(self.time[first : first + ROWS_AT_ONCE], timezone="UTC").tolist()
            yield [*zip(steps, times, values.values(), strict=True)]

    def frame(self) -> pd.DataFrame:
        import pandas as pd  # takes longer than the rest of `orch jobs`

        index = pd.Index(self.step, name="step")
        values = {name: pd.Series(curve.value, curve.step).reindex(index) for name, curve in self.curves.items()}
        return pd.DataFrame({"time": pd.Series(pd.to_datetime(self.time, utc=True), index), **values}, index)
