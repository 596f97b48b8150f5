"""A loader that is built again when its seed changes, because a script may create it before it seeds."""

from collections.abc import Callable

from orch_runtime.worker.data.loader import Loader


class SeededLoader[L: Loader]:
    """The holder of a loader. `read_seed` returns the present seed, and `make` builds a loader for a seed."""

    def __init__(self, read_seed: Callable[[], int], make: Callable[[int], L]) -> None:
        self._read_seed = read_seed
        self._make = make
        self.seed = read_seed()
        self._loader = make(self.seed)

    def get(self) -> L:
        if (seed := self._read_seed()) != self.seed:
            self._loader = self._make(seed)
            self.seed = seed
        return self._loader
