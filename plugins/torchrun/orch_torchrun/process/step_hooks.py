"""Observation of a script's steps through torch's global optimizer hooks, which changes none of its values.

A *step* ends when an optimizer steps that has already done so in the previous step. So a script with two optimizers, or
with one that wraps another, makes one step per iteration.

All ranks of a synchronous job take equally long for a step. What shows a straggler is the time from the end of a step
to the first gradient of the next one, in which ranks rarely wait for each other.
"""

import contextlib
import inspect
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from orch_runtime.api.host import BACKWARD, BEGIN, FORWARD, JOURNAL_SIZE, OPTIMIZER, Journal, attach, share_with_agent
from orch_runtime.api.patches import Patch
from orch_runtime.api.process import end_setup
from orch_torchrun import step_counters as counters
from orch_torchrun.process.orders import RankOrder
from orch_torchrun.process.weight_samples import WeightSamples, optimizer_steps, trained

PATCH = Patch(
    "torch.optim.optimizer.register_optimizer_step_{pre,post}_hook", reason="Counts the steps under `orch torchrun`."
)
PASSES_KEPT = 8  # the reported time is the median of so many steps, computed once in so many
FIRST_PASSES = 3  # in the first of them, DistributedDataParallel waits for the other ranks to rebuild its buckets
FRAMES_SEARCHED = 12


def install(order: RankOrder, checks: Sequence[Callable[[], None]]) -> StepHooks | None:
    """Report this process's steps in the agent's shared memory, and return the hooks, or None without such memory.

    `checks` are called before the first step.
    """
    with contextlib.suppress(OSError):
        journal = None
        if order.journal:
            journal = Journal()
            journal.share(attach(order.journal, JOURNAL_SIZE))
            journal.open()
            share_with_agent(order.journal)
            journal.enter_view(order.generation, order.world_size)
        hooks = StepHooks(memoryview(attach(order.counters, counters.SIZE)).cast("d"), journal, order)
        hooks.checks = checks
        PATCH.hook(register_optimizer_step_pre_hook, hooks.before_step)
        PATCH.hook(register_optimizer_step_post_hook, hooks.after_step)
        return hooks
    return None


class StepHooks:
    """The hooks that write to the step counters, and to the journal from which the agent exports telemetry."""

    def __init__(self, shared: memoryview[Any], journal: Journal | None, order: RankOrder) -> None:
        self._shared = shared
        self._journal = journal
        self._order = order
        self.checks: Sequence[Callable[[], None]] = ()  # see `install`
        self.after_first_step: Callable[[], None] = lambda: None
        self._steps = 0
        self._is_in_single_step = False
        self._first: int | None = None  # the id of the first optimizer that has stepped
        self._stepped: set[int] = set()  # the ids of the optimizers in the newest step
        self._samples: WeightSamples | None = None
        self._ended_ns = self._gradient_ns = self._optimizer_ns = 0
        self._passes: deque[float] = deque(maxlen=PASSES_KEPT)

    def before_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or self._is_in_single_step:
            return
        self._optimizer_ns = time.perf_counter_ns()
        if self._first is None and not _is_preparation():
            self._first = id(optimizer)
            end_setup()
            for check in self.checks:
                check()
            with contextlib.suppress(Exception):  # an unusual optimizer or tensor must not fail the script
                self._examine(optimizer)
        self._fingerprint(optimizer)  # again, because a script may change its weights between two steps

    def after_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or self._is_in_single_step or self._first is None:
            return
        if id(optimizer) in self._stepped or not self._stepped or self._shared[counters.HAS_VOTED]:
            self._shared[counters.HAS_VOTED] = 0
            self._stepped.clear()
            self._end_step()
        self._stepped.add(id(optimizer))
        self._fingerprint(optimizer)

    @contextlib.contextmanager
    def single_step(self, optimizer: Optimizer) -> Iterator[None]:
        """Count a block as one step of `optimizer`, and ignore the optimizers that step within the block."""
        self.before_step(optimizer)
        self._is_in_single_step = True
        try:
            yield
        finally:
            self._is_in_single_step = False
        self.after_step(optimizer)

    def _on_gradient(self, _: torch.Tensor) -> None:
        if not torch.compiler.is_compiling() and not self._gradient_ns:
            self._gradient_ns = time.perf_counter_ns()

    def _examine(self, optimizer: Optimizer) -> None:
        """Record the evidence of where the script has resumed, and begin to watch for gradients."""
        if self._order.is_first_local:
            self._shared[counters.OPTIMIZER_STEPS] = optimizer_steps(optimizer) or -bool(optimizer.state)
            self._samples = WeightSamples(optimizer)
        group, index = trained(optimizer)[-1]
        optimizer.param_groups[group]["params"][index].register_post_accumulate_grad_hook(self._on_gradient)

    def _fingerprint(self, optimizer: Optimizer) -> None:
        if self._samples is None or id(optimizer) != self._first:
            return
        if (value := self._samples.fingerprint(optimizer, self._steps)) is None:
            self._samples = None
            return
        self._shared[counters.RING + self._steps % counters.RING_SIZE] = value
        self._shared[counters.FINGERPRINTS] = self._steps + 1
        if not self._steps:
            self._shared[counters.INITIAL_WEIGHTS] = value

    def _end_step(self) -> None:
        shared = self._shared
        now_ns = time.perf_counter_ns()
        if self._steps and self._gradient_ns:
            self._passes.append((self._gradient_ns - self._ended_ns) / 1e9)
            if self._steps % PASSES_KEPT == FIRST_PASSES:
                shared[counters.PASS_S] = sorted(self._passes)[len(self._passes) // 2]
        if self._journal is not None and self._steps and shared[counters.FIRST_STEP]:
            self._write_journal(self._journal, int(shared[counters.FIRST_STEP]) - 1 + self._steps, now_ns)
        shared[counters.LAST_STEP_AT] = time.time()
        if not self._steps:
            shared[counters.FIRST_STEP_AT] = shared[counters.LAST_STEP_AT]
        self._steps += 1
        shared[counters.STEPS] = self._steps
        self._ended_ns = now_ns
        self._gradient_ns = 0
        if self._steps == 1:
            self.after_first_step()

    def _write_journal(self, journal: Journal, step: int, now_ns: int) -> None:
        journal.mark(BEGIN, self._ended_ns, step)
        journal.mark(FORWARD, self._ended_ns)
        if self._gradient_ns:
            journal.mark(BACKWARD, self._gradient_ns)
        if self._optimizer_ns > self._gradient_ns:  # otherwise a closure has run the passes inside the optimizer
            journal.mark(OPTIMIZER, self._optimizer_ns)
        journal.end(now_ns, step, self._order.rank == 0, None, 0, 0, self._shared[counters.PASS_S])


def _is_preparation() -> bool:
    """Return whether ``torch.distributed.checkpoint`` is stepping the optimizer only to create its state."""
    frame = inspect.currentframe()
    for _ in range(FRAMES_SEARCHED):
        if frame is None or frame.f_code.co_name == "_init_optim_state":
            return frame is not None
        frame = frame.f_back
    return False
