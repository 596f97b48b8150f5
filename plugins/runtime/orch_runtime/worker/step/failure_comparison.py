"""The check that the members' states are equal, before a worker whose script has failed saves a checkpoint.

Members normally exchange hashes of their states at the end of a step, but the failed worker never gets there. So each
member sends its hash to the leader, which announces the result together with the job's failure
(`differences.compare_at_failure`). A background thread computes the hash while the script waits in the failed step.

The hash covers only parameters and optimizer state, because a pass may change the rest. It leaves out state that only
some members hold. So a checkpoint with tables does not count as compared.

The check is skipped if workers have several processes or mixed hardware. The checkpoint then counts as not compared.
"""

import logging
import threading
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from orch_core.contracts.cluster_state import Failure
from orch_runtime.protocol.leader.differences import REPORTS_S
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.state.digests import digests_of
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge

LEADER_S = 1.0  # how long to wait for the leader to fail the job; it may blame the host instead
PATIENCE_S = 3.0  # how long to wait for the comparison, which leaves less time for saving
POLL_S = 0.02

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class FailureComparison:
    """The check that all members have equal states before a failed worker saves its state.

    The callback `is_waiting` returns whether the state can be hashed now. That is so while the script waits inside a
    step, and the state is still the one with which the step began.
    """

    _bridge: ControlBridge
    _stepper: Stepper
    _prepared: Prepared
    _state: TrainingState
    _checkpoints: CheckpointWriter
    _is_waiting: Callable[[], bool]

    def __post_init__(self) -> None:
        self._failure_received = threading.Event()
        self._is_decided = threading.Event()
        self._has_raised = self._are_equal = False

    def on_failure(self, failure: Failure) -> None:
        """Handle the leader's announcement that the job has failed, by checking that the members' states are equal.

        The first call starts the comparison in a background thread. This method is also called for later announcements,
        in which the leader may report the outcome of the comparison.
        """
        if failure.states_equal is not None:
            self._are_equal = failure.states_equal
            self._is_decided.set()
        if not self._failure_received.is_set():
            self._failure_received.set()
            threading.Thread(target=self._take_part, name="orch-compares-at-failure", daemon=True).start()

    def allows_saving(self) -> bool:
        """Return whether a worker whose pass has failed may save a checkpoint.

        This waits briefly for the members to compare their states, and returns False only if they differ.
        """
        state = self._state
        self._has_raised = True
        if self._checkpoints.comparisons.compared_at == state.global_step:
            return True
        if not (self._failure_received.wait(LEADER_S) and self._is_decided.wait(PATIENCE_S)):
            return True
        if not self._are_equal:
            self._put_in_doubt()
        elif state.blocks is None:
            self._checkpoints.comparisons.note_equal(state.global_step)
        return self._are_equal

    def _take_part(self) -> None:
        self._report()
        if self._is_decided.wait(REPORTS_S) and not self._are_equal:  # the failed worker may have saved meanwhile
            self._put_in_doubt()

    def _put_in_doubt(self) -> None:
        comparisons = self._state.comparison_log.current
        plan = self._stepper.plan
        if plan is not None:
            self._checkpoints.put_in_doubt(comparisons.agreed_at or comparisons.began_at, plan.view.number)

    def _report(self) -> None:
        """Hash the training state while the script waits inside a step, and report the hash to the leader.

        This worker may at first be one step behind the worker that has failed. So a new hash is reported if the script
        moves on to another step. The method returns when the leader announces the result, or after a timeout.
        """
        until = time.monotonic() + PATIENCE_S
        reported = None
        while not self._is_decided.wait(POLL_S) and time.monotonic() < until:
            if (step := self._open_step()) is None or step == reported:
                continue
            try:
                digest = self._digest()
            except RuntimeError as error:  # the device may be what has failed
                logger.warning("event=state-not-compared why=%r", str(error))
                return
            if self._open_step() == step:
                reported = step
                self._state.comparison_log.note(open_step=(step, digest))
                self._bridge.wake()

    def _open_step(self) -> int | None:
        with self._bridge:
            return self._stepper.loop.next_step if self._has_raised or self._is_waiting() else None

    def _digest(self) -> int:
        parameters = self._prepared.parameters
        owned = self._state.owners.names  # not every member has their optimizer state
        common = [parameter for parameter in parameters if self._prepared.name_of[id(parameter)] not in owned]
        states = (optimizer.state.get(parameter, {}) for optimizer in self._prepared.optimizers for parameter in common)
        moments = [state[key] for state in states for key in sorted(state, key=str) if isinstance(state[key], Tensor)]
        return zlib.crc32(str(digests_of([tensor.detach() for tensor in (*parameters, *moments)])).encode())
