"""Stands in for tensors: values are compared by how they were computed.

A contribution is (step, shard, the state it was computed from); a result is the set of contributions that were added;
State(s+1) is State(s) with the result of s. The same origin means the same bits, because a step is deterministic.
"""

from collections.abc import Collection, Sequence
from copy import replace
from dataclasses import dataclass
from typing import NamedTuple

from orch_core.contracts.cursor import NO_RESHARDING, ExchangeKind, Resharding
from orch_core.contracts.ids import Shard, Step, ViewNumber
from orch_runtime.protocol.worker.lineage import Stamp
from tests.simulator.course import STEP, Course
from tests.simulator.weights import BlockWeights, Digest, Weights

Losses = frozenset[tuple[Step, Shard]]  # for which steps a state was made without the strategy state of which shards


class Contribution(NamedTuple):
    step: Step
    shard: Shard
    state: Digest
    anew: bool = False  # made without the shard's strategy state, which was lost


class Sum(NamedTuple):
    """Of all contributions to a step."""

    digest: Digest
    anew: frozenset[Shard]  # not in the digest, so that a run can be compared with an undisturbed one


@dataclass(frozen=True, slots=True)
class Results:
    """What a step came to. `stop` does not belong to the bits."""

    step: Step
    digest: Digest | None  # of the sums; None: they are not kept
    stop: bool
    costs: tuple[int, ...] = ()  # by member
    anew: frozenset[Shard] = frozenset()
    cut: Resharding = NO_RESHARDING  # the newest order to cut batches anew that all members have heard
    ended_in: ViewNumber = ViewNumber(0)
    saves: int = 0  # the newest order to write a checkpoint that all members follow
    logged: tuple[Contribution, ...] = ()  # of an exchange without rounds: everything comes with the barrier
    values: tuple[Digest, ...] = ()  # of parameters with owners, after an update; only with the sums
    shards: int = 0  # the shard count, which real members send in their cursors
    stamps: tuple[Stamp, ...] = ()
    interrupts: bool = False  # with `stop`: the scripts end within their loops

    @property
    def decided(self) -> Results:
        """Without the sums."""
        return replace(self, digest=None, values=())


class Snapshot(NamedTuple):
    """A state on its way to another worker."""

    state: Digest
    decided: Results | None  # in the barrier of the step before, without the sums
    end_reason: str
    cut: Resharding  # by which batches are cut, and into how many shards
    stateful: bool  # shards have strategy state
    losses: Losses
    saves: int = 0  # the newest order to write a checkpoint that the members follow
    trip: int = STEP  # where the script is
    values: tuple[Digest, ...] = ()  # of parameters with owners
    kept: tuple[tuple[int, Digest], ...] = ()  # their optimizer state, by parameter: in checkpoints only
    replica: tuple[Stamp, int] = (Stamp(), 0)  # see `replicas.py`

    @property
    def ended_in(self) -> ViewNumber:
        return ViewNumber(0) if self.decided is None else self.decided.ended_in


class Bits:
    """Digests by origin, and the digests of an undisturbed run."""

    def __init__(self, shards: int, course: Course, parameters: int = 0, *, blocks: bool = False) -> None:
        """`parameters`: those with owners. With `blocks`, they are the blocks of a table."""
        self._weights_type = BlockWeights if blocks else Weights
        self.shards = shards
        self.course = course
        self._known: dict[tuple[object, ...], Digest] = {}
        self.first = self._digest(("state", 0))
        self._states = [self.first]
        self._weights = self.weights(parameters)
        self._kept: list[dict[int, Digest]] = [{}]  # with each of these states

    def weights(self, count: int) -> Weights:
        """Of so many parameters with owners, before the first step."""
        return self._weights_type(self._digest, count)

    def sum(self, contributions: Collection[Contribution]) -> Sum:
        """A shard that is added twice gives another digest than one that is added once."""
        origins = sorted((c.step, c.shard, c.state) for c in contributions)
        return Sum(self._digest(("result", tuple(origins))), frozenset(c.shard for c in contributions if c.anew))

    def sum_in_order(self, terms: Sequence[Contribution]) -> Digest:
        """Add from left to right, which gives the digest of :meth:`sum` only in the order of the shards."""
        return self._digest(("result", tuple((term.step, term.shard, term.state) for term in terms)))

    def next(self, state: Digest, result: Digest) -> Digest:
        return self._digest(("next", state, result))

    def undisturbed_result(self, step: int) -> Digest:
        return self.expected(step, self.undisturbed(step), self.shards)

    def expected(self, step: int, state: Digest, shards: int) -> Digest:
        """What a step comes to that begins with `state`."""
        return self.sum([Contribution(Step(step), Shard(v), state) for v in range(shards)]).digest

    def undisturbed(self, step: int) -> Digest:
        """State(step) of a run without faults."""
        while len(self._states) <= step:
            at, state = len(self._states) - 1, self._states[-1]
            trip = self.course.trip(at)
            if trip == STEP:
                result = self.undisturbed_result(at)
                self._weights.step(range(len(self._weights.values)), result)
                state = self.next(state, result)
            elif trip == ExchangeKind.UPDATE:
                state = self.next(state, self._weights.digest)
            self._states.append(state)
            self._kept.append(dict(self._weights.kept))
        return self._states[step]

    def undisturbed_kept(self, step: int) -> dict[int, Digest]:
        """The optimizer state of parameters with owners, in State(step)."""
        self.undisturbed(step)
        return self._kept[step]

    def _digest(self, origin: tuple[object, ...]) -> Digest:
        return self._known.setdefault(origin, len(self._known))
