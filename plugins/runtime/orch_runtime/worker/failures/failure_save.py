"""Saving of a last checkpoint after the script has raised an exception, before its worker exits.

A worker may consist of several processes, called ranks. Each rank finishes the checkpoints that it is already writing.
If the exception came from a pass, the rank also saves the state with which the step began. A separate thread does this,
because the storage may hang, and because the other ranks' scripts may be blocked in a collective.

The ranks coordinate with the messages Failing, Drained and Released::

    the failed rank    sends Failing to rank 0, then reports its error; the leader now waits for the checkpoint
    rank 0             claims the right to write the checkpoint, and sends Failing to all ranks
    every rank         waits until its script reaches the failed step, writes its files, and sends Drained to rank 0
    rank 0             tells the leader that the saving is over, and sends Released to all ranks

If several ranks fail, only the first Failing message counts. A failed rank exits when it gets Released, or after a time
limit. The agent then kills the other ranks.

Until then their scripts keep running. They cannot change the state that is being saved, because a step is applied only
after all ranks have finished its passes. If any rank fails to write its file, the checkpoint is never marked complete.

If other members hold parts of the state, all members write: see :mod:`orch_runtime.worker.checkpoint.joint_save`.
"""

import logging
import threading
from collections.abc import Callable
from dataclasses import replace

from orch_runtime.local import local_ranks
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.step.task_runner import POLL_S
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.local_rank_messages import Drained, Failing, Released

logger = logging.getLogger(__name__)


class FailureSave:
    """A thread that writes this process's files of a last checkpoint after the script has raised an exception.

    The process delays its exit by up to `limit_s` seconds for this.
    """

    def __init__(self, bridge: ControlBridge, steps: StepDriver, checkpoints: CheckpointWriter, limit_s: float) -> None:
        self._bridge = bridge
        self._steps = steps
        self._checkpoints = checkpoints
        self._limit_s = limit_s
        self._ranks = local_ranks.current()
        self._has_raised = threading.Event()
        work = self._follow if self._ranks.rank else self._lead
        self._thread = threading.Thread(target=work, name="orch-saves-before-failing", daemon=True)

    def start(self) -> None:
        """Start the thread that saves a checkpoint if the script fails in any process of this worker.

        Further calls do nothing.
        """
        if self._thread.ident is None:
            self._thread.start()

    def run(self, report: Callable[[], None]) -> None:
        """Try to save a checkpoint after this process's script has raised an exception.

        The callback `report` sends the exception to the leader. It is called before the save, so that a failing or
        hanging store cannot keep the exception from being reported. The leader ends the job once the state is saved.
        This method waits for the save for at most the `limit_s` seconds given to the constructor.
        """
        if self._ranks.has_lost_a_rank():  # no checkpoint can be completed
            report()
            return
        self._has_raised.set()
        steps = self._steps
        checkpoints = self._checkpoints
        writers = steps.lone_writer() if steps.data_position.is_in_pass or self._ranks.size == 1 else None
        send = self._ranks.post if self._ranks.rank else self._bridge.deliver_failing
        send(Failing(checkpoints.begun, steps.next_step, writers, checkpoints.lone.attempts + 1))
        report()
        self.start()
        self._thread.join(self._limit_s)
        self._bridge.tell_now(is_saving=False)

    def _lead(self) -> None:
        failing = self._receive(Failing)
        writers = failing.writers if self._catch_up(failing) else None
        if (opened := self._steps.open_step()) is not None and self._may_be_equal():
            self._checkpoints.joint.lead(opened)
        if writers is not None and not self._may_be_equal():
            writers = None
        if writers is None or not self._checkpoints.lone.claim(self._steps.global_step, writers.view):
            failing = replace(failing, writers=None)
        self._ranks.post(failing)
        self._write(failing)
        for _ in range(1, self._ranks.size):
            self._receive(Drained)
        self._bridge.tell_now(is_saving=False)
        self._ranks.post(Released())

    def _may_be_equal(self) -> bool:
        """Wait briefly for the members to compare their states, and return False only if those differ."""
        comparison = self._steps.failure_comparison
        return comparison is None or self._steps.members == 1 or comparison.allows_saving()

    def _follow(self) -> None:
        self._write(self._receive(Failing))
        self._ranks.post(Drained())
        self._receive(Released)

    def _write(self, failing: Failing) -> None:
        try:
            if self._catch_up(failing) and failing.writers is not None:
                self._checkpoints.lone.save(failing.writers, self._steps.snapshot, attempt=failing.attempt)
        except Exception as error:  # noqa: BLE001 - the script's objects may be in any state
            logger.warning("event=not-saved-before-failing why=%r", str(error) or type(error).__name__)
        self._checkpoints.close(self._limit_s)

    def _catch_up(self, failing: Failing) -> bool:
        """Wait until this process has reached the step in which a process of the same worker has failed.

        Returns False if this process's own script raises an exception before it gets there.
        """

        def is_level() -> bool:
            with self._bridge:  # the script may be applying the step before
                is_in_step = self._steps.next_step == failing.step and self._steps.lone_writer() is not None
            return self._checkpoints.begun >= failing.saves and (failing.writers is None or is_in_step)

        while not is_level():
            if self._has_raised.wait(POLL_S):
                return is_level()
        return True

    def _receive[T](self, kind: type[T]) -> T:
        while not isinstance(message := self._bridge.failing_messages.get(), kind):
            pass  # the Failing of another rank that has raised, too
        return message
