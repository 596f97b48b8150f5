"""Tests of Raft's safety under seeded faults, and of mutants that each break one safety rule.

ORCH_SIM_SEEDS sets how many seeds run (default 100). Two mutants need schedules that no random run produces. The mutant
for section 5.4.2 is in test_node (figure 8), and the mutant for thesis 4.1 is in test_lost_disks.
"""

import dataclasses
import os
from typing import Any

import pytest

from orch_consensus_raft.bootstrap import Bootstrap
from orch_consensus_raft.events import Effect, Event, Lead, Persist
from orch_consensus_raft.messages import NO_DISK, Append, Configuration, Disks, VoteRequest
from orch_consensus_raft.node import Node, Role
from orch_core.contracts.ids import CoordinatorId, Term
from simulation import ELECTIONS, LOSSES, Faults, InvariantBroken, run_seed

SEEDS = int(os.environ.get("ORCH_SIM_SEEDS", "100"))
MUTANT_SEEDS = 400  # within which each mutant must be caught; most need fewer than ten
TRIED_FIRST = {"ForgetsVotes": 129, "KeepsLeading": 19}  # these seeds are tried first only to save 6 s


@pytest.mark.slow
@pytest.mark.always
def test_the_invariants_hold_under_seeded_faults_and_the_group_recovers_afterwards() -> None:
    for seed in range(SEEDS):
        run_seed(seed)


@pytest.mark.slow
@pytest.mark.always
def test_the_invariants_hold_if_all_disks_but_one_are_lost_again_and_again() -> None:
    for seed in range(SEEDS):
        run_seed(seed, faults=LOSSES)


def test_a_seed_gives_the_same_run_again() -> None:
    first, second = run_seed(7), run_seed(7)
    assert (first.events, first.history.committed) == (second.events, second.history.committed)


# ---- mutants ---------------------------------------------------------------------------------------------------------


class ForgetsVotes(Node):
    """A mutant that never persists its vote (5.2)."""

    def handle(self, event: Event, now: float) -> tuple[Effect, ...]:
        return tuple(
            dataclasses.replace(effect, state=dataclasses.replace(effect.state, vote=None))
            if isinstance(effect, Persist)
            else effect
            for effect in super().handle(event, now)
        )


class VotesForAnyLog(Node):
    """A mutant that votes for candidates with outdated logs (5.4.1)."""

    def _is_up_to_date(self, request: VoteRequest) -> bool:
        return True


class VotesTwice(Node):
    """A mutant that votes for two candidates in one term (5.2)."""

    def _can_vote_for(self, candidate: CoordinatorId) -> bool:
        return True


class RepliesBeforeSync(Node):
    """A mutant that sends the messages of a Persist before the write."""

    def handle(self, event: Event, now: float) -> tuple[Effect, ...]:
        effects: list[Effect] = []
        for effect in super().handle(event, now):
            if isinstance(effect, Persist):
                effects += [*effect.then, dataclasses.replace(effect, then=())]
            else:
                effects.append(effect)
        return tuple(effects)


class CountsItselfBeforeSync(Node):
    """A mutant leader that counts its own entry as durable as soon as it is appended."""

    def _append(self, document: bytes | None, configuration: Configuration | None = None) -> int:
        index = super()._append(document, configuration)
        self._durable = (index, self.term)
        return index


class HalfIsEnough(Node):
    """A mutant that takes half of an even number of replicas for a majority."""

    def _majority(self) -> int:
        return (len(self.others) + 2) // 2


class CountsAnyDisk(Node):
    """A mutant that counts the votes and acknowledgements of a replica that has lost its disk (6)."""

    def _has_voting_disk(self, peer: CoordinatorId) -> bool:
        return self._progress[peer].disk is not None


class FoundsWithAMajority(Node):
    """A mutant that bootstraps without the last replicas, which may be the only ones that remember a lost disk."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._bootstrap = _MajorityBootstrap(self.id, self.disk, self.others)


class _MajorityBootstrap(Bootstrap):
    def next_voters(self, persisted: Disks) -> Disks | None:
        introduced = {peer: disk for peer, (disk, known) in self._introductions.items() if not known.get(self._me)}
        enough = 2 * (len(introduced) + 1) > len(self._others) + 1
        return (
            {**dict.fromkeys(self._others, NO_DISK), **introduced, self._me: self._disk}
            if enough and not persisted
            else None
        )


class KeepsLeading(Node):
    """A mutant leader that enters a higher term without stepping down (5.1)."""

    def _enter_term(self, term: Term, reason: str) -> None:
        if self.role is Role.LEADER:
            self.term, self.vote, self._state_changed = term, None, True
        else:
            super()._enter_term(term, reason)


class LeadsBeforeItsFirstCommit(Node):
    """A mutant leader that accepts proposals before its first entry is committed (8)."""

    def _become_leader(self) -> None:
        super()._become_leader()
        self._accepts_proposals = True
        self._effects.append(Lead(self.term, self.log.base.document))


class SkipsTheBarrier(Node):
    """A mutant whose replies do not wait for an earlier, unfinished Persist."""

    def handle(self, event: Event, now: float) -> tuple[Effect, ...]:
        effects: list[Effect] = []
        for effect in super().handle(event, now):
            if isinstance(effect, Persist) and not effect.writes:
                effects += [*effect.then, dataclasses.replace(effect, then=())]
            else:
                effects.append(effect)
        return tuple(effects)


class TrustsAnyPredecessor(Node):
    """A mutant that accepts entries without checking the term of the preceding one (5.3)."""

    def _on_append(self, leader: CoordinatorId, append: Append) -> None:
        own = self.log.term_at(append.prev_index)
        if own is not None and append.term >= self.term:
            append = dataclasses.replace(append, prev_term=own)
        super()._on_append(leader, append)


MUTANTS: tuple[tuple[type[Node], tuple[int, ...], Faults | None], ...] = (
    (ForgetsVotes, (3,), ELECTIONS),
    (VotesForAnyLog, (3, 5), None),
    (VotesTwice, (3,), ELECTIONS),
    (RepliesBeforeSync, (3, 5), None),
    (CountsItselfBeforeSync, (1, 3), None),
    (HalfIsEnough, (4,), None),
    (CountsAnyDisk, (3, 5), LOSSES),
    (FoundsWithAMajority, (3, 5), LOSSES),
    (KeepsLeading, (3, 5), None),
    (LeadsBeforeItsFirstCommit, (3, 5), None),
    (SkipsTheBarrier, (3, 5), None),
    (TrustsAnyPredecessor, (3, 5), None),
)


@pytest.mark.slow
@pytest.mark.always
@pytest.mark.parametrize(("mutant", "replicas", "faults"), MUTANTS, ids=[mutant[0].__name__ for mutant in MUTANTS])
def test_a_broken_rule_is_caught(mutant: type[Node], replicas: tuple[int, ...], faults: Faults | None) -> None:
    first = TRIED_FIRST.get(mutant.__name__, 0)
    with pytest.raises(InvariantBroken):
        for seed in (first, *range(MUTANT_SEEDS)):
            run_seed(seed, mutant, replicas, faults)
