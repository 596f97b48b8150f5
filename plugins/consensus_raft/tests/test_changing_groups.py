"""Raft's safety and liveness under seeded faults while the group changes, and the mutants that this catches.

ORCH_SIM_SEEDS sets how many seeds run (default 100). The other mutants are caught by the schedules in test_membership.
"""

import os
from collections import Counter

import pytest

import membership_mutants as mutants
from changing_groups import run_seed
from orch_consensus_raft.node import Node
from simulation import LOSSES, InvariantBroken

SEEDS = int(os.environ.get("ORCH_SIM_SEEDS", "100"))
MUTANT_SEEDS = 2000  # within which each mutant must be caught
UNSAFE, STUCK = "Safety|Completeness|after its removal|durable on", "0 replicas lead|did not reach"


@pytest.mark.slow
def test_the_invariants_hold_while_the_group_changes_and_it_recovers_after_the_faults() -> None:
    totals = sum((run_seed(seed).tally() for seed in range(SEEDS)), Counter())
    assert totals["changes"] > 5 * SEEDS
    assert totals["runs that had to recover"] > 0.7 * SEEDS
    assert totals["runs that outlived their founders"] > 0.05 * SEEDS


def test_the_invariants_hold_if_a_changing_group_loses_disks_again_and_again() -> None:
    for seed in range(SEEDS // 2):
        run_seed(seed, faults=LOSSES)


def test_a_seed_gives_the_same_run_again() -> None:
    assert run_seed(7).tally() == run_seed(7).tally()


@pytest.mark.parametrize(
    ("mutant", "violation", "likely"),
    [
        (mutants.ChangesTwoAtOnce, UNSAFE, 110),
        (mutants.ChangesBeforeItsFirstCommit, UNSAFE, 31),
        (mutants.CountsVotesOfLearners, UNSAFE, 6),
        (mutants.CountsLearnersForCommits, UNSAFE, 0),
        (mutants.CampaignsAsLearner, UNSAFE, 2),
        (mutants.KeepsATruncatedChange, UNSAFE, 0),
        (mutants.WithholdsVotesAsLearner, STUCK, 18),
        (mutants.IgnoresUnknownReplicas, STUCK, 498),
    ],
)
def test_a_broken_rule_is_caught(mutant: type[Node], violation: str, likely: int) -> None:
    """The seed `likely` is tried first only to save time."""
    with pytest.raises(InvariantBroken, match=violation):
        for seed in (likely, *range(MUTANT_SEEDS)):
            run_seed(seed, mutant)
