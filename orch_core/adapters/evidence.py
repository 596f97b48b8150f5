"""What trials have shown about a training loop, and the division of a batch that follows from it."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import accumulate, pairwise
from typing import NamedTuple

from orch_core.adapters.merging import COUNTS
from orch_core.protocol.sharding.sample_order import cut

FIRST_TRIALS = 3  # conclusive trials before a batch is divided. One is not enough: totals begin at zero
MAX_ATTEMPTS = 30  # trials without a usable gradient, after which the batch stays whole


class Division(Enum):
    """How the micro-batches of a step are divided among the shards."""

    NONE = "the first shard computes all of them, one after the other"
    WHOLE = "each shard computes whole micro-batches"
    SPLIT = "several shards compute parts of one micro-batch"
    RANKS = "each shard computes the micro-batches of one process under torchrun"


class Span(NamedTuple):
    """The samples of one piece: its positions in the batch, and the number and size of its micro-batch."""

    positions: range
    micro_batch: int
    micro_size: int


@dataclass
class Evidence:
    """The results of all trials so far. It is part of the job's state, and the same on every worker.

    Attributes:
        whole: The counts by which whole micro-batches can be weighted to give the gradient of a single process.
        split: The same for parts of micro-batches. An empty list rules that division out.
        part_rules: For each value that passes produce, the rules that merge the parts of a micro-batch.
        sequence_rules: The same for consecutive micro-batches.
        obstacle: Why a division was ruled out, for people.
    """

    trials: int = 0
    attempts: int = 0
    whole: list[str] = field(default_factory=lambda: [*COUNTS])
    split: list[str] = field(default_factory=lambda: [*COUNTS])
    part_rules: dict[str, list[str]] = field(default_factory=dict)
    sequence_rules: dict[str, list[str]] = field(default_factory=dict)
    obstacle: str = ""

    def wants_trial(self, step: int) -> bool:
        """Return whether this step has a trial: the first steps, then steps 10, 100, 1000 and so on."""
        if self.trials < FIRST_TRIALS:
            return self.attempts < MAX_ATTEMPTS
        return step >= 10 and str(step).rstrip("0") == "1"

    def division(self, micro_batches: int, shards: int) -> Division:
        """Return the division of a step that is known to give the result of a single process."""
        if shards == 1 or self.trials < FIRST_TRIALS or not self.whole:
            return Division.NONE
        if micro_batches < shards and self.split:
            return Division.SPLIT
        return Division.WHOLE if micro_batches > 1 else Division.NONE

    def can_divide(self, micro_batches: int) -> bool:
        """Return whether some division of a step with this many micro-batches is still possible."""
        return bool(self.whole and (self.split or micro_batches > 1))

    def uses_all(self, micro_batches: int, shards: int) -> bool:
        """Return whether a division is still possible that gives every shard something to compute."""
        return bool(self.whole and (self.split or micro_batches >= shards))

    def refutes(self, earlier: "Evidence", division: Division) -> str:
        """Return the name of something that `division` has computed wrongly by the `earlier` evidence, or ""."""
        if division is Division.NONE:
            return ""
        pairs = [(earlier.sequence_rules, self.sequence_rules)]
        pairs += [(earlier.part_rules, self.part_rules)] if division is Division.SPLIT else []
        for old, new in pairs:
            for name, rules in new.items():
                if not rules or old.get(name, rules)[0] not in rules:
                    return name
        counts = self.split if division is Division.SPLIT else self.whole
        return "" if earlier.count(division) in counts else "the gradient"

    def count(self, division: Division) -> str:
        """Return the count by which the shards' gradients are weighted."""
        return (self.split if division is Division.SPLIT else self.whole)[0]


def divide(sizes: Sequence[int], shards: int, division: Division) -> list[list[Span]]:
    """Return the pieces of each shard, for a step whose micro-batches have these sizes."""
    edges = [0, *accumulate(sizes)]
    spans = [Span(range(*edge), number, sizes[number]) for number, edge in enumerate(pairwise(edges))]
    if division is Division.NONE:
        return [spans, *([] for _ in range(shards - 1))]
    if division is not Division.SPLIT:
        groups = [spans[start:stop] for start, stop in pairwise(cut(len(spans), shards, 0))]
        if division is Division.RANKS:
            return [[span._replace(micro_batch=number) for number, span in enumerate(own)] for own in groups]
        return groups
    found: list[list[Span]] = []
    for span, (first, last) in zip(spans, pairwise(cut(shards, len(spans), 0)), strict=True):
        parts = (span.positions[a:b] for a, b in pairwise(cut(span.micro_size, last - first, max(sizes))))
        found += [[span._replace(positions=part)] if part else [] for part in parts]
    return found
