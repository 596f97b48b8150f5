"""Containers for a test's own observations inside a training script."""

from typing import Any

from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

from orch_runtime.worker.trials.constant_randomness import ConstantRandomness


class Record(list[Any]):
    """A list that orch neither undoes, merges nor restores, because it takes the class for one of its own."""

    __module__ = "orch_tests"

    def append(self, item: Any) -> None:
        """Add `item`, unless the pass that observes it belongs to a trial."""
        if not any(isinstance(mode, ConstantRandomness) for mode in _get_current_dispatch_mode_stack()):
            super().append(item)


class Notes(dict[Any, Any]):
    """The same for a dictionary."""

    __module__ = "orch_tests"
