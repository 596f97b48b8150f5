"""The rule that applies each step exactly once to weights that are split among members, such as embedding tables.

The weights are divided into blocks. Each block is stored by a few members, its *holders*. The *version* of the weights
counts their updates, and is part of every worker's training state. Every step ends with a barrier among all members,
which also serves to commit the update:

1. **Pull.** A pass asks the holders for exactly the version that its worker is at. A holder answers or refuses at once,
   and never waits.
2. **Keep.** A worker keeps each shard's gradient until the step is applied. It never adds two shards together.
3. **Push.** Before the barrier, the worker sends those gradients to every holder. After a view change it resends them.
4. **Stage.** A holder adds the gradients in shard order and stores the sum. Only then does it enter the barrier. It
   keeps the sum across view changes, until a complete new sum replaces it.
5. **Commit.** The barrier ends the step. A holder that misses the barrier's result learns it in the next view, and can
   still apply its stored sum.
6. **Update.** Each holder updates its blocks in its own ``optimizer.step()``. It keeps the data needed to undo the
   update (an *undo record*), because other workers may still read the previous version.
7. **A second barrier** ensures that every holder has the new version. Without it, a failure could cause a deadlock: a
   worker would wait for a holder's new version, while that holder waits for the worker to send the first barrier's
   result.

`M` is the type of gradients and undo records, which this module never looks into.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice

from orch_core.contracts.ids import Shard

# Members need only the newest undo record. The others are for joiners, whose scripts run some steps later.
UNDO_RECORDS = 1024
UNDO_BYTES = 64 << 20


class BlockVersions[M]:
    """A record of which versions a member can serve of its blocks of weights, such as rows of an embedding table.

    Each update creates a new version. Recent versions stay readable, because the data to undo updates is kept.
    """

    def __init__(self, undo_bytes: int = UNDO_BYTES) -> None:
        self.version = 0
        self._since: dict[int, int] = {}  # by block: the version in which it has arrived here
        self._undo = deque[tuple[M, int]]()  # the newest updates' records and their sizes, newest first
        self._spare_bytes = undo_bytes

    @property
    def blocks(self) -> frozenset[int]:
        """The indices of the blocks of weights that are in this process's memory."""
        return frozenset(self._since)

    def add(self, block: int) -> None:
        """Record that this member has received a block of weights, which it can serve from the current version on."""
        self._since[block] = self.version

    def discard(self, block: int) -> None:
        self._since.pop(block, None)

    def advance(self, undo: M, size: int) -> None:
        """Record that this member has updated its blocks of weights to the next version.

        `undo` is the data that restores the previous version, and `size` is its size in bytes.
        """
        self.version += 1
        self._undo.appendleft((undo, size))
        self._spare_bytes -= size
        while len(self._undo) > 1 and (self._spare_bytes < 0 or len(self._undo) > UNDO_RECORDS):
            self._spare_bytes += self._undo.pop()[1]

    def readable(self, version: int, blocks: Iterable[int]) -> list[int]:
        """Return those of the weight `blocks` that this member can serve as they were after `version` updates."""
        if not 0 <= self.version - version <= len(self._undo):
            return []
        return [block for block in blocks if block in self._since and self._since[block] <= version]

    def undo_to(self, version: int) -> list[M]:
        """Return the data for undoing each update of the weights since `version`, newest first.

        The caller must first check with :meth:`readable` that this version is still available.
        """
        return [record for record, _ in islice(self._undo, self.version - version)]


class BlockStep[M]:
    """One member's gradients in one step for weights that are split among members, such as an embedding table."""

    def __init__(self) -> None:
        self._kept: dict[Shard, M] = {}
        self._staged_blocks = frozenset[int]()
        self.staged: M | None = None  # the sum over all shards; None if no shard has a gradient

    def keep(self, shard: Shard, gradient: M) -> None:
        self._kept[shard] = gradient

    def to_push(self, assigned: Iterable[Shard]) -> dict[Shard, M]:
        """Return the embedding table gradients that this member must send to the table's holders, keyed by shard.

        `assigned` lists this member's shards in the current view. Gradients of other shards are left out.
        """
        return {shard: self._kept[shard] for shard in assigned if shard in self._kept}

    def stage(self, blocks: Iterable[int], pushed: Mapping[Shard, M], add: Callable[[Sequence[M]], M]) -> None:
        """Add up the gradients for this member's `blocks` of weights, and store the sum until the step is applied.

        `pushed` maps shards to their gradients, and must include what all members sent. Any earlier sum is replaced.
        """
        self.staged = add([pushed[shard] for shard in sorted(pushed)]) if pushed else None
        self._staged_blocks = frozenset(blocks)

    def can_commit(self, blocks: Collection[int]) -> bool:
        """Return whether this member has the step's summed gradient for each of the embedding table's `blocks`.

        A worker that was not a member during the step has not received these gradients, and cannot get them later. It
        must exit, because its blocks would miss an update.
        """
        return self._staged_blocks.issuperset(blocks)


def push_routes(
    assignment: Sequence[Collection[Shard]], holders: Collection[int], me: int
) -> tuple[list[int], list[int]]:
    """Return the members to which `me` sends gradients of partitioned weights, and those from which it receives them.

    Every member with shards sends to all `holders`, the members that store part of those weights. Both lists may
    include `me`.
    """
    pushers = [member for member, shards in enumerate(assignment) if shards]
    return sorted(holders) if me in pushers else [], pushers if me in holders else []
