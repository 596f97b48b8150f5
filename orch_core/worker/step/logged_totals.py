"""Means over many samples of what their passes have logged: of an epoch, or of an evaluation."""

import math
from collections.abc import Mapping

Rows = Mapping[str, tuple[float, float]]  # name -> the sum of its values, each times its weight; the sum of the weights


class Totals:
    """Equal on all members, because everything that is added is."""

    def __init__(self, rows: Rows | None = None) -> None:
        self.rows: dict[str, tuple[float, float]] = dict(rows or {})

    def add(self, rows: Rows, scale: float = 1.0) -> None:
        """`scale`: what a weight of 1 in `rows` counts here."""
        for name, (total, weight) in rows.items():
            before = self.rows.get(name, (0.0, 0.0))
            self.rows[name] = before[0] + scale * total, before[1] + scale * weight

    def log(self, values: Mapping[str, float], weight: float) -> None:
        """What one pass has logged."""
        self.add({name: (value * weight if weight else 0.0, weight) for name, value in values.items()})

    @property
    def means(self) -> dict[str, float]:
        return {name: total / weight if weight else math.nan for name, (total, weight) in sorted(self.rows.items())}
