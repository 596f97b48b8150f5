"""The progress of the random generators that belong to a loader, as in ``DataLoader(generator=...)``.

A new worker draws the order of all earlier epochs again. That would go wrong with such a generator, because the script
can use it too: a validation loader may share it, and the job's state may already have set it to its present position.
So the job's state has the generator's position before the newest epoch was drawn, and repeated draws leave its present
position unchanged.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from orch_runtime.api.variables import GeneratorState

States = dict[str, Any]


class OwnGenerators:
    """The generators of one loader's samplers, by name. Create this object while they have their initial states."""

    def __init__(self, generators: Mapping[str, Any]) -> None:
        self.generators = generators
        self._initial = self._read()
        self._repeated = self._initial  # the states after this process's newest draw
        self._epoch = -1  # the newest one that the job has drawn
        self._before = self._initial  # the states before that draw

    @contextmanager
    def drawing(self, epoch: int) -> Iterator[None]:
        """Return a context in which the loader draws the order of `epoch`, for the first time in this process."""
        present = self._read()
        is_repeated = epoch <= self._epoch
        if is_repeated:
            self._write(self._before if epoch == self._epoch else self._repeated)
        else:
            self._epoch = epoch
            self._before = present
        yield
        self._repeated = self._read()
        if is_repeated:
            self._write(present)

    def state(self) -> dict[str, Any]:
        return {"initial": self._initial, "epoch": self._epoch, "before": self._before, "present": self._read()}

    def load(self, state: Mapping[str, Any]) -> None:
        """Adopt the job's progress, unless the script has other generators or seeds now, or has drawn further."""
        if state["initial"] == self._initial and state["epoch"] >= self._epoch:
            self._epoch = state["epoch"]
            self._before = state["before"]
            self._write(state["present"])

    def _read(self) -> States:
        return {name: dict(GeneratorState(one).items())["state"] for name, one in self.generators.items()}

    def _write(self, states: States) -> None:
        for name, generator in self.generators.items():
            GeneratorState(generator)["state"] = states[name]


class KeptGenerators:
    """The part of the training state that has the progress of each loader's own generators."""

    changes_in_passes = False
    may_differ = True  # only the main worker may read a loader

    def __init__(self, loaders: Sequence[OwnGenerators]) -> None:
        self._loaders = loaders

    def state_dict(self) -> dict[str, Any]:
        return {"loaders": [generators.state() for generators in self._loaders]}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        for generators, state in zip(self._loaders, saved["loaders"], strict=False):
            generators.load(state)
