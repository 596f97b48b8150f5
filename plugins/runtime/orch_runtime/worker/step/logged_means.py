"""Weighted means of the values that passes log, over an epoch or an evaluation."""

import math
from collections.abc import Mapping

Rows = Mapping[str, tuple[float, float]]  # name -> (the weighted sum of its values, the sum of the weights)


class LoggedMeans:
    """A running weighted sum and total weight for each logged name."""

    def __init__(self, rows: Rows | None = None) -> None:
        self.rows: dict[str, tuple[float, float]] = dict(rows or {})

    def add(self, rows: Rows, scale: float = 1.0) -> None:
        """Add the sums and weights in `rows`, each multiplied by `scale`."""
        for name, (total, weight) in rows.items():
            before = self.rows.get(name, (0.0, 0.0))
            self.rows[name] = before[0] + scale * total, before[1] + scale * weight

    def log(self, values: Mapping[str, float], weight: float) -> None:
        """Add the values that one pass has logged, with the pass's `weight`."""
        self.add({name: (value * weight if weight else 0.0, weight) for name, value in values.items()})

    @property
    def means(self) -> dict[str, float]:
        return {name: total / weight if weight else math.nan for name, (total, weight) in sorted(self.rows.items())}
