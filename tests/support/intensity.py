"""The intensity of the tests that repeat something, such as kills or random schedules.

``ORCH_TEST_INTENSITY=high`` raises the counts. It selects no tests: :mod:`tests.support.tiers` does that.
"""

import os

VARIABLE = "ORCH_TEST_INTENSITY"


def by_intensity(normal: int, *, high: int) -> int:
    """Return the number for the intensity of this test run."""
    match os.environ.get(VARIABLE, "normal"):
        case "normal":
            return normal
        case "high":
            return high
        case other:
            raise ValueError(f"{VARIABLE} is {other!r}: set it to normal or high")
