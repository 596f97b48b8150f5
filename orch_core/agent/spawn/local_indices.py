"""Per-host worker indices, which each worker uses to select its own GPU."""

import itertools
from collections.abc import Collection

from orch_core.contracts.ids import WorkerId


class LocalIndices:
    def __init__(self) -> None:
        self._taken: dict[WorkerId, int] = {}

    def give(self, worker: WorkerId, living: Collection[WorkerId]) -> int:
        """Assign `worker` the lowest index that no other worker in `living` has, and return it."""
        self._taken = {other: index for other, index in self._taken.items() if other in living and other != worker}
        free = next(index for index in itertools.count() if index not in self._taken.values())
        self._taken[worker] = free
        return free
