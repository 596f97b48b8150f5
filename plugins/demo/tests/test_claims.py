"""A claim holds or fails by its bound, and is shown so that people can judge it themselves."""

import pytest

from orch_demo.claims import Claim, shown
from orch_demo.report import table, verdict


@pytest.mark.parametrize(
    ("claim", "holds"),
    [
        (Claim.at_most("", 1.0, 1.0), True),
        (Claim.at_most("", 1.01, 1.0), False),
        (Claim.at_least("", 1.0, 1.0), True),
        (Claim.at_least("", 0.99, 1.0), False),
        (Claim.equal("", "a", "a"), True),
        (Claim.equal("", "a", "b"), False),
        (Claim.at_most("", float("nan"), 1.0), False),
        (Claim.broken(""), False),
    ],
)
def test_a_claim_holds_within_its_bound_only(claim: Claim, holds: bool):
    assert claim.holds is holds


@pytest.mark.parametrize(
    ("value", "unit", "text"),
    [
        (0.0634, "s", "63.4 ms"),
        (2.286, "s", "2.29 s"),
        (0, "steps", "0 steps"),
        (69.23, "%", "69.2%"),
        (12345.6, "", "12,346"),
        ("f" * 64, "", "ffffffffffff..."),
    ],
)
def test_values_are_short(value: float | str, unit: str, text: str):
    assert shown(value, unit) == text


def test_different_hashes_fail_even_where_they_look_alike():
    claim = Claim.equal("the weights are the same", "a" * 63 + "b", "a" * 64)
    assert claim.found == claim.expected
    assert not claim.holds


def test_the_table_and_the_verdict_name_what_has_failed():
    claims = [Claim.at_most("it is fast", 2.0, 1.0, "s"), Claim.equal("it is right", 1, 1)]
    assert verdict(claims) == "1 of 2 claims failed"
    _, failed, fine = table(claims).splitlines()
    assert failed.split() == ["FAILED", "it", "is", "fast", "2", "s", "at", "most", "1", "s"]
    assert fine.startswith("holds")
