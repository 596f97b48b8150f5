"""The refusal of a script that loads, clears or edits the state of an optimizer which trains partitioned weights.

The optimizer state of such weights is on the members that hold them. The script's optimizer has only an entry for their
placeholder parameter (the *handle*), which no step uses. So a change to that optimizer's state cannot reach them.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.state.prepared import Prepared

NOT_APPLIED = (
    "the script has loaded or changed an optimizer's state, which does not reach the optimizer state of a table on the "
    "parameter servers: continue a job with --resume, change a learning rate in optimizer.param_groups, and give the "
    "layer its own initial_accumulator_value"
)


class OptimizerStateWatch:
    """A check that only the steps of `optimizer`, and orch's restores of `prepared`, change the optimizer's state.

    `handles` are the optimizer's placeholders for partitioned weights that have optimizer state.
    """

    def __init__(self, optimizer: Optimizer, handles: Sequence[Tensor], prepared: Prepared) -> None:
        self._optimizer = optimizer
        self._handles = handles
        self._prepared = prepared
        self._restores = prepared.restores
        self._expected: object = None  # the last accepted fingerprint; None after a call of load_state_dict

    def start(self) -> None:
        """Begin to watch for changes. Raises LoopError if the script's set-up has given the optimizer a state."""
        if not self._is_initial():
            raise LoopError(NOT_APPLIED)
        self._optimizer.register_load_state_dict_post_hook(self._note_load)
        self.accept()

    def check(self) -> None:
        """Raise LoopError if the script has changed the optimizer's state since the last call of :meth:`accept`."""
        if self._restores == self._prepared.restores and self._fingerprint() != self._expected:
            raise LoopError(NOT_APPLIED)

    def accept(self) -> None:
        """Take the optimizer's current state as the expected one."""
        self._restores = self._prepared.restores
        self._expected = self._fingerprint()

    def _note_load(self, _: Optimizer) -> None:
        self._expected = None

    def _fingerprint(self) -> object:
        """Return a value that changes if the state is replaced or cleared, or if a handle's entry is written."""
        state = self._optimizer.state
        values = [value for handle in self._handles for value in state.get(handle, {}).values()]
        return id(state), any(state.values()), [_identity(value) for value in values]

    def _is_initial(self) -> bool:
        """Return whether the state is that of a new optimizer. Only Adagrad has any state before its first step."""
        state = self._optimizer.state
        counts = (entry.get("step", 0) for entry in state.values() if isinstance(entry, dict))
        if any(torch.as_tensor(count).any() for count in counts):
            return False
        initial = self._optimizer.defaults.get("initial_accumulator_value", 0)
        sums = [state[handle]["sum"] for handle in self._handles if "sum" in state.get(handle, {})]
        return all(bool((total == initial).all()) for total in sums)


def _identity(value: Any) -> object:
    return (id(value), value._version) if isinstance(value, Tensor) else id(value)
