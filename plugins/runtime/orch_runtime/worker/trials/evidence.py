"""The accumulated results of trials, which test whether a batch can be split into shards without changing results."""

import zlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import accumulate, pairwise
from typing import NamedTuple

from torch import Tensor

from orch_runtime.protocol.sharding.sample_order import cut
from orch_runtime.worker.trials.merge_rules import COUNTS

FIRST_TRIALS = 3  # conclusive trials before a batch is divided. One is not enough: totals begin at zero
FIRST_GAP = 10  # steps before the next trial. The gaps then double, up to `GAP_PER_SHARD` steps for each shard
GAP_PER_SHARD = 640  # one worker computes a trial's samples a few times, so this keeps trials under 1 % of a job
BEFORE_END = 4  # steps, so that a difference in the last trial can still be confirmed
FURTHER_TRIALS = 20  # of values that the scheduled trials have not settled, in each loop
MAX_ATTEMPTS = 30  # trials without a usable gradient, after which the batch stays whole
MAX_OVERFLOWS = 1024  # trials that do not count: a GradScaler may need 16 optimizer steps of 64 micro-batches
MAX_GRAPHS = 16  # distinct loss graphs that trigger a trial. A model that skips layers at random has many
GRAPH_NODES = 64  # of the autograd graph, nearest to the loss, that identify it

NO_MEAN = "the loss of a batch is not the mean of the losses of its parts"  # checkpoints hold these words
LOSS_OBSTACLE = f"{NO_MEAN} (in-batch negatives, class weights, a sum, a mean over tokens, or mixup in `collate_fn`)"


class Division(Enum):
    """How the micro-batches of a step are divided among the shards."""

    NONE = "the first shard computes all of them, one after the other"
    WHOLE = "each shard computes whole micro-batches"
    SPLIT = "several shards compute parts of one micro-batch"
    RANKS = "each shard computes the micro-batches of one process under torchrun"


class Span(NamedTuple):
    """A range of samples in a step's batch that covers one micro-batch, or a part of one.

    `positions` count from the start of the batch. `micro_batch` and `micro_size` are the micro-batch's index and size.
    """

    positions: range
    micro_batch: int
    micro_size: int

    def within(self, sizes: Sequence[int]) -> tuple[int, range]:
        """Return the index of the span's micro-batch, and the span's sample positions relative to that micro-batch.

        `sizes` are the sizes of the step's micro-batches.
        """
        first = sum(sizes[: self.micro_batch])
        return self.micro_batch, range(self.positions.start - first, self.positions.stop - first)


@dataclass
class Evidence:
    """The findings so far on whether batches can be split into shards without changing the results.

    They come from trials, which compute a batch both whole and in parts. They are saved with the job's state, and are
    the same on every worker.

    Attributes:
        whole: The quantities, such as "samples" or "tokens", that correctly weight the gradients of whole
            micro-batches.
        split: The quantities that correctly weight parts of a micro-batch. If there are none, it must not be split.
        part_rules: For each value that passes produce, the rules (such as sum) that merge a micro-batch's parts.
        sequence_rules: For each such value, the rules that merge consecutive micro-batches.
        obstacle: The reason why a way of splitting was ruled out, for messages.
        graphs: The checksums of the autograd graphs that the loss has had.
        is_due: Whether the loss has had a new graph since the last trial.
        is_shared: Whether the passes of a trial may be distributed among the workers.
        is_random: Whether a trial has seen the script draw random numbers.
        overflows: The trials whose loss was finite but whose gradient was not, as is normal while a GradScaler
            searches for its scale.
        further_trials: The number of steps that have had a trial because of a value without a rule.
        passed_at: The step of the latest trial that has confirmed the way in which batches are divided.
    """

    trials: int = 0
    attempts: int = 0
    whole: list[str] = field(default_factory=lambda: [*COUNTS])
    split: list[str] = field(default_factory=lambda: [*COUNTS])
    part_rules: dict[str, list[str]] = field(default_factory=dict)
    sequence_rules: dict[str, list[str]] = field(default_factory=dict)
    obstacle: str = ""
    graphs: list[int] = field(default_factory=list)
    is_due: bool = False
    is_shared: bool = True
    is_random: bool = False
    overflows: int = 0
    further_trials: int = 0
    passed_at: int = 0

    def add_graphs(self, graphs: Collection[int]) -> None:
        """Record the checksums of the autograd graphs of a step's losses.

        A new graph means that orch must test again whether batches can be split. One appears, for example, when the
        loss gains a term after a warm-up.
        """
        if (new := sorted(set(graphs).difference(self.graphs))) and len(self.graphs) < MAX_GRAPHS:
            self.graphs = [*self.graphs, *new]
            self.is_due = True

    def rule_out(self, obstacle: str) -> None:
        """Record that batches must never be split among workers. `obstacle` is a text that gives the reason.

        From now on, orch no longer tests whether splitting is safe.
        """
        self.whole = []
        self.split = []
        self.obstacle = obstacle
        self.trials = max(self.trials, FIRST_TRIALS)
        self.attempts = self.attempts + 1

    @property
    def has_given_up(self) -> bool:
        """Whether so many tests have had no usable gradient that orch stops testing, and leaves batches whole."""
        return self.trials < FIRST_TRIALS and self.attempts - min(self.overflows, MAX_OVERFLOWS) >= MAX_ATTEMPTS

    def wants_trial(self, step: int, shards: int, planned_steps: int | None) -> bool:
        """Return whether `step` should test that splitting a batch leaves the results unchanged.

        The test runs in the first steps, in steps 10, 20, 40 and so on, then at a constant interval, and shortly before
        the last of the `planned_steps`. It also runs after the loss's autograd graph changes.
        """
        if self.trials < FIRST_TRIALS:
            return not self.has_given_up
        if self.is_due or step + BEFORE_END == planned_steps:
            return True
        if step % FIRST_GAP or not step:
            return False
        longest_gap = GAP_PER_SHARD * shards
        return (step // FIRST_GAP).bit_count() == 1 if step < longest_gap else step % longest_gap == 0

    def division(self, micro_batches: int, shards: int) -> Division:
        """Choose how to split a step, given its numbers of micro-batches and shards.

        Shards can get whole micro-batches or parts of them. If tests have shown neither way to give the results of a
        single process, return `Division.NONE`, which leaves the batch unsplit.
        """
        if shards == 1 or self.trials < FIRST_TRIALS or not self.whole:
            return Division.NONE
        if micro_batches < shards and self.split:
            return Division.SPLIT
        return Division.WHOLE if micro_batches > 1 else Division.NONE

    def can_divide(self, micro_batches: int) -> bool:
        """Return whether the tests so far leave any way to split a step of this many micro-batches among workers."""
        return bool(self.whole and (self.split or micro_batches > 1))

    def uses_all(self, micro_batches: int, shards: int) -> bool:
        """Return whether the tests so far leave a way to split a step such that every shard gets some samples."""
        return bool(self.whole and (self.split or micro_batches >= shards))

    def refutes(self, earlier: Evidence, division: Division) -> str:
        """Return the name of a value that past steps turn out to have merged wrongly across shards, or "" if none.

        `earlier` holds the test findings from which those steps chose their gradient weights and their merge rules,
        such as sum or mean. `division` says how they split their batches. A value counts only if none of its earlier
        rules remains, because the steps have used a rule only where all of them agreed.
        """
        if division is Division.NONE:
            return ""
        counts = self.split if division is Division.SPLIT else self.whole
        if earlier.count(division) not in counts and (counts or self.obstacle.startswith(NO_MEAN)):
            return "the gradient"
        pairs = [(earlier.sequence_rules, self.sequence_rules)]
        pairs += [(earlier.part_rules, self.part_rules)] if division is Division.SPLIT else []
        return next((name for old, new in pairs for name, rules in old.items() if rules and not new.get(name)), "")

    def count(self, division: Division) -> str:
        """Return the name of the quantity, such as "samples" or "tokens", that weights each shard's gradient.

        `division` says whether shards get whole micro-batches or parts of them. The result is the first quantity that
        has reproduced the unsplit batch's gradient in all tests of that kind of split.
        """
        return (self.split if division is Division.SPLIT else self.whole)[0]


def doubtful_steps(passed_at: int, last: int) -> str:
    """Return the sentence that names the steps after the last trial that has passed, up to the step `last`."""
    return (
        f"The trial of step {passed_at} has passed, so steps {passed_at + 1} to {last} may be wrong: start again, or "
        f"give --resume-from a checkpoint from before them"
    )


def graph_checksum(loss: Tensor) -> int:
    """Return a checksum of the last operations that have computed a loss."""
    nodes = [] if loss.grad_fn is None else [loss.grad_fn]
    for node in nodes:  # breadth first
        if len(nodes) < GRAPH_NODES:
            nodes += [child for child, _ in node.next_functions if child is not None]
    return zlib.crc32(" ".join(node.name() for node in nodes).encode())


def divide(sizes: Sequence[int], shards: int, division: Division) -> list[list[Span]]:
    """Return, for each shard, the sample ranges that it computes in a step whose micro-batches have `sizes`."""
    edges = [0, *accumulate(sizes)]
    spans = [Span(range(*edge), number, sizes[number]) for number, edge in enumerate(pairwise(edges))]
    if division is Division.NONE:
        return [spans, *([] for _ in range(shards - 1))]
    if division is not Division.SPLIT:
        groups = [spans[start:stop] for start, stop in pairwise(cut(len(spans), shards, 0))]
        if division is Division.RANKS:
            return [[span._replace(micro_batch=number) for number, span in enumerate(group)] for group in groups]
        return groups
    shard_spans: list[list[Span]] = []
    for span, (first, last) in zip(spans, pairwise(cut(shards, len(spans), 0)), strict=True):
        parts = (span.positions[a:b] for a, b in pairwise(cut(span.micro_size, last - first, max(sizes))))
        shard_spans += [[span._replace(positions=part)] if part else [] for part in parts]
    return shard_spans
