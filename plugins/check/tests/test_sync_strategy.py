"""Tests of what the check learns from a sync strategy's own declarations."""

import pytest

from orch_check.command import may_compress
from orch_sync_allreduce.strategy import AllReduce


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        (None, [], False),
        (None, ["dtype=bfloat16"], True),
        ("allreduce", ["dtype=float32"], False),
        ("paramserver", ["copies=1"], False),
        ("quantized", [], True),
        ("topk", ["ratio=0.5"], True),
        ("missing", [], True),
    ],
)
def test_only_a_mean_in_full_precision_counts_as_uncompressed(name, options, expected):
    assert may_compress(name, options) is expected


def test_the_strategys_declaration_decides_and_not_its_name(monkeypatch):
    monkeypatch.setattr(AllReduce, "is_mean", False)
    assert may_compress("allreduce", [])
