"""Tests of the fingerprints by which the adapters notice that a script's variable has changed."""

import itertools

import numpy as np
import torch

from orch_adapters.main_worker.variables import _differing, _mark
from orch_runtime.api.variables import Entry, Kind

VALUES = (np.float64(0.5), np.float32(2), np.int64(3), torch.zeros(2), np.zeros(3), [np.float64(1)], [[1, 2]], None)


def test_a_variable_may_change_from_any_kind_of_value_to_any_other():
    for before, now in itertools.product(VALUES, repeat=2):
        marks = ({"x": _mark(Entry(Kind.VALUE, value))} for value in (before, now))
        assert _differing(*marks) == ([] if before is now else ["x"])
