"""The factor by which tests lengthen the timeouts that only detect failures.

On a slow or busy machine, a healthy process may miss a timeout that suits real jobs, and a test then sees a failure
that it did not inject. So the test suite starts jobs with ``ORCH_TIMEOUT_FACTOR=3``, and such timeouts are declared as
``SILENCE_S = scaled(2.0)``. Intervals, delays and limits that users set are never scaled.

The variable is read once, when this module is imported, so a timeout is constant within a process. A longer timeout
only delays the reaction to a failure, which is why the processes of a job need not agree on the factor.
"""

import math
import os
from collections.abc import Mapping

from orch_core.contracts.errors import ConfigurationError

VARIABLE = "ORCH_TIMEOUT_FACTOR"


def factor_in(environment: Mapping[str, str]) -> float:
    """Return the value of ORCH_TIMEOUT_FACTOR in `environment`, or 1 if the variable is not set.

    Raises ConfigurationError unless the value is a finite number of at least 1.
    """
    text = environment.get(VARIABLE) or "1"
    try:
        factor = float(text)
    except ValueError:
        factor = math.nan
    if not 1 <= factor < math.inf:
        raise ConfigurationError(f"{VARIABLE} is {text!r}: set it to a number of at least 1, or unset it")
    return factor


FACTOR = factor_in(os.environ)


def scaled(timeout_s: float) -> float:
    """Multiply a failure detection timeout by ORCH_TIMEOUT_FACTOR, which tests set on slow machines."""
    return FACTOR * timeout_s
