"""The warning about a logged value that differs between workers, although orch shows one of them as the job's.

Values that a pass logs are averaged over the batch. All other values are taken from one worker, which is right for a
learning rate, but not for a score on each worker's own random samples. So each member adds those values to the report
that it sends at the end of the next step anyway, and the members compare them.
"""

import math
from collections.abc import Iterable, Mapping

#: For each name, how often the script has logged it since the last comparison, and the newest value.
LoggedValues = Mapping[str, tuple[int, float]]

TOLERANCE = 1e-4  # relative; different hardware may round an evaluation differently
WARNING = (
    "the workers give run.log() different values for {name!r}, and the curves and the summary show only one worker's. "
    "Compute the value from the same samples everywhere, or log it in a loop over run.evaluate(). If one worker's "
    "value is enough, as for a duration, log it under `if run.is_main:`"
)


class DifferingLogs:
    """One worker's record of the values that its script has logged outside of passes, and their comparison."""

    def __init__(self) -> None:
        self.uncompared: dict[str, tuple[int, float]] = {}
        self._differing: set[str] = set()

    def add(self, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            if name not in self._differing:
                count, _ = self.uncompared.get(name, (0, value))
                self.uncompared[name] = count + 1, value

    def compare(self, reports: Iterable[LoggedValues]) -> list[str]:
        """Compare the `uncompared` values of all members, and return a warning for each name that newly differs.

        Members are compared only if they have logged a name equally often. The main worker may have logged it once
        more, at another place in the script.
        """
        self.uncompared = {}
        first: dict[tuple[str, int], float] = {}
        names = []
        for report in reports:
            for name, (count, value) in report.items():
                if not are_equal(first.setdefault((name, count), value), value) and name not in self._differing:
                    self._differing.add(name)
                    names.append(name)
        return [WARNING.format(name=name) for name in names]


def are_equal(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=TOLERANCE) or (math.isnan(first) and math.isnan(second))
