"""Tests that a pass's values reach the other workers with their exact types."""

from collections import Counter

import numpy as np
import pytest
import torch

from orch_runtime.worker.loops.shard_message import ShardMessage
from orch_runtime.worker.trials.outcomes import Outcome

VALUES = [
    *(0.1, float("inf"), True, None, -(2**63), 2**70, "text", "gr\u00fc\u00df \udc80", b"bytes"),
    *((1, [2.0]), {"a": (1,), "b": {3: 4}}, {1, 2}, Counter("aab"), np.float64(0.5), [torch.arange(3.0)]),
]


@pytest.mark.parametrize("value", VALUES, ids=ascii)
def test_a_value_keeps_its_type(value):
    outcome = Outcome(None, {"result": value}, {("scope", "totals", (1,)): ("bind", value)}, {"samples": 3})
    message = ShardMessage([outcome], {"result": "float32"}, weighting=7)
    assert repr(ShardMessage.unpack(message.pack(), torch.device("cpu"))) == repr(message)


def test_a_pass_without_values_sends_nothing():
    assert ShardMessage().pack() == b""
