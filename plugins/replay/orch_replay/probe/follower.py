"""The observer that follows the script through a leg, reports what it computes, and ends the process."""

import os
import sys
from collections.abc import Callable, Mapping
from typing import NoReturn

import torch

from orch_core import plugins
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError
from orch_replay.messages import Began, Ended, Message, Orders, StepSamples, StepValues, StoredState
from orch_replay.probe import device_choice
from orch_replay.probe.debugger import Debugger
from orch_replay.probe.inspector import Inspector
from orch_replay.probe.state_comparison import StateComparison
from orch_runtime.api.replay import OpenBatch, ReplaySession, Save, accelerator_kind
from orch_runtime.api.training import IndexedLoader


class Follower:
    """The `ReplayObserver` that carries out the orders of one leg. `send` passes a message to the command."""

    def __init__(self, orders: Orders, send: Callable[[Message], None]) -> None:
        self._orders = orders
        self._send = send
        self._kind: str | None = None  # of the selected device
        self.select_device(forks=True)
        start = None if orders.start is None else (orders.start.url, orders.start.name)
        self.session = ReplaySession(orders.spec, orders.started_at, start, self)
        if orders.ignores_script_seeds:
            self.session.follow_earlier_release()
        self._debugger = None if orders.debugger is None else Debugger(*orders.debugger, lambda: self.end(Ended()))
        self._inspector: Inspector | None = None
        self._unvisited = dict(orders.compared)
        self._comparison: StateComparison | None = None  # with a checkpoint that no state has equalled yet
        self._handed_over: StoredState | None = None
        self._has_begun = False
        self._is_last_step_over = False  # an exchange in its post-backward code offers the state too early

    def select_device(self, *, forks: bool = False) -> None:
        if (kind := accelerator_kind()) is None or kind == self._kind:
            return
        orders = self._orders
        self._kind = kind
        try:
            device_choice.show_one(kind, orders.device, job_is_running=orders.job_is_running, forks=forks)
        except ConfigurationError as error:
            self.end(Ended(str(error)))

    def step_begins(self, batch: OpenBatch) -> Inspector | None:
        orders = self._orders
        self._conclude_comparison()
        if not self._has_begun:
            self._begin(batch)
        if batch.step >= orders.stop:
            self._end_leg()
        if orders.lists_from is not None and batch.step >= orders.lists_from:
            samples = tuple(batch.samples())
            self._send(StepSamples(batch.step, self.session.cursor.epoch, samples, batch.in_stream(samples)))
        if orders.inspects and batch.step == orders.stop - 1:
            self._inspector = Inspector(self.session, self._send, self._debugger)
        return self._inspector

    def _begin(self, batch: OpenBatch) -> None:
        orders = self._orders
        self._has_begun = True
        if batch.step != orders.first:
            self.end(Ended(f"the script begins with step {batch.step} instead of {orders.first}"))
        self._send(Began(str(torch.__version__), self.session.is_exact))
        if orders.witness:
            assert orders.lists_from is not None
            wanted = range(orders.lists_from, orders.stop)
            fits = _predict_samples(batch, self.session.cursor, wanted, Cursor.of(orders.witness), self._send)
            self.end(Ended("" if fits else "the order of the samples cannot be predicted"))

    def step_ended(self, step: int, values: Mapping[str, float]) -> None:
        orders = self._orders
        self._send(StepValues(step, dict(values), is_traced=self._inspector is not None))
        if self._inspector is not None:
            self._inspector.update_ended()
        self._is_last_step_over = step == orders.stop - 1
        if self._is_last_step_over and not orders.hand_over and orders.stop not in orders.compared:
            self._end_leg()

    def may_save(self, step: int, save: Save | None) -> None:
        """Compare the state with the checkpoint of `step`, if there is one, and save it at the end of the leg.

        The script passes several such places between two steps, and the job may have saved its state at any of them.
        """
        orders = self._orders
        if (stored := self._unvisited.pop(step, None)) is not None:
            self._comparison = StateComparison(self.session, stored)
        if self._comparison is not None and self._comparison.is_settled():
            self._conclude_comparison()
        if not self._is_last_step_over:
            return
        if orders.hand_over and save is not None and self._handed_over is None:
            name = save(plugins.installed().make_checkpoint_store(orders.hand_over))
            self._handed_over = StoredState(orders.hand_over, name, step)
        if self._comparison is None and (self._handed_over or not orders.hand_over):
            self._end_leg()

    def _conclude_comparison(self) -> None:
        comparison, self._comparison = self._comparison, None
        if comparison is not None:
            self._send(comparison.closest)

    def script_ended(self) -> None:
        """End the leg if the script has made all of its steps."""
        self._conclude_comparison()
        if self._has_begun and self.session.steps_applied >= self._orders.stop:
            self._end_leg()

    def script_failed(self, error: BaseException) -> NoReturn:
        """Report an exception of the script, after showing it in the debugger if there is one."""
        self._conclude_comparison()
        step, shard = self.session.step_and_shard
        place = f"in step {step}" if shard is None else f"in step {step}, shard {shard}"
        text = f"the script has raised {type(error).__name__} {place if self._has_begun else 'before its first step'}"
        if self._debugger is not None:
            self._debugger.post_mortem(f"{text}: {error}", error)
        self.end(Ended(f"{text}: {error}"))

    def _end_leg(self) -> NoReturn:
        orders = self._orders
        if orders.hand_over and self._handed_over is None:
            self.end(Ended(f"the state after {orders.stop} steps cannot be saved, because the epochs are irregular"))
        self.end(Ended(handed_over=self._handed_over))

    def end(self, message: Ended) -> NoReturn:
        """Send the last message and exit without unwinding the script, which could catch an exception."""
        sys.stdout.flush()
        sys.stderr.flush()
        self._send(message)
        os._exit(0)


def _predict_samples(
    batch: OpenBatch, at: Cursor, steps: range, witness: Cursor, send: Callable[[StepSamples], None]
) -> bool:
    """Send the samples of `steps` as they are if each epoch is one loop over the loader of `batch`, which is at `at`.

    Returns whether the prediction arrives at `witness`, the position that the job has recorded after those steps.
    Otherwise it is wrong. A correct prediction saves computing the steps.
    """
    loader = batch.loader
    if not isinstance(loader, IndexedLoader) or not loader.is_foreseeable or at.offset != batch.start or at.trip:
        return False
    epoch = at.epoch
    start = batch.start
    read = at.samples
    order = loader.order
    for step in range(batch.step, steps.stop):
        if not order.batch(start):
            epoch += 1
            start = 0
            order = loader.order_of(epoch, 0)
        positions = order.batch(start)
        if step in steps:
            samples = order.samples[positions.start : positions.stop]
            send(StepSamples(step, epoch, tuple(samples.tolist() if hasattr(samples, "tolist") else samples)))
        start = positions.stop
        read += len(positions)
    if (witness.epoch, witness.offset) == (epoch + 1, 0) and not order.batch(start):
        is_same_order = witness.reads == order.checksum or witness.reads == loader.order_of(epoch + 1, 0).checksum
        return is_same_order and witness.samples == read
    return (witness.epoch, witness.offset, witness.samples, witness.reads) == (epoch, start, read, order.checksum)
