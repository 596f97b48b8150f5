"""Checks that the trained weights do not depend on which worker computes which shard.

Such a dependence arises when a pass uses a value outside the training state, because a replacement worker lacks that
value. There are two checks:

* Tensor operations are traced, to find a pass that uses a tensor from an earlier pass, such as an RNN's hidden state.
  Every worker traces only steps 1 and 2, 10 and 11, 100 and 101, and so on. Tracing skips a process's first pass, and
  stops once `torch.compile` has been used.
* A joiner computes a shard that a member also computes. If their gradients differ, the joiner lacks some state. On an
  accelerator this check needs deterministic algorithms.

A member that finds a problem tells all other members at the end of the step. The job's summary then shows
`bit_exact: false` and the reason.
"""

import zlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.step.barrier import STATE_LOST
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.protocol.checkpoint.part_writers import News
from orch_runtime.protocol.worker.stepper import REHEARSAL_SHARD
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.diagnostics.cross_pass_gradients import LeftoverStorage, Provenance
from orch_runtime.worker.internals import torch_private
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.state.packing import tensors_in
from orch_runtime.worker.state.prepared import Prepared

LEFT_BEHIND = "gradients were computed from {}, which an earlier pass had left behind"
DIFFERENT = "a new worker got another gradient than the others from the same data"
OTHER_DATA = "the job has resumed within an epoch, and reads other data there than before"
REPEATED_EPOCH = "a resume has begun an epoch anew, so some samples were trained on twice"
CARRY = (
    "Another worker does not have it, so the weights depend on which worker computes what. Let run.carry() hold it: "
    "see Values that are carried over in docs/reference/training-api.md"
)
ADVICE = {
    DIFFERENT: (
        "It draws random numbers that orch does not seed, or lacks state that orch cannot see, such as that of a "
        "compiled library: see docs/reference/training-api.md"
    ),
    OTHER_DATA: (
        "So your script regenerates them in each epoch, from the model or from random numbers that orch does not seed. "
        "--resume-from resumes from another checkpoint, such as one from between two epochs"
    ),
}
CHECKSUM_ELEMENTS = 256  # elements of a gradient that its checksum covers
_WATCHED = frozenset(10**power + later for power in range(19) for later in (0, 1))


class Reproducibility:
    """One worker's checks of whether the weights are independent of which worker computes which shard."""

    def __init__(self, prepared: Prepared, news: Callable[[], News]) -> None:
        self.why = ""  # the reason, known to all members, why the weights are not reproducible, or ""
        self.found = ""  # such a reason found by this worker, to be sent in the next barrier
        self.lost = ""  # a message about the script's state that this worker has not received
        self.gradient_checksum = 0  # of shard 0 in the open step, if a joiner will compare it
        self._prepared = prepared
        self._news = news
        self._passes = 0
        self._watch: Provenance | None = None
        self._left: dict[int, LeftoverStorage] = {}  # left by the previous pass, if it was watched

    def begin_step(self) -> None:
        self.gradient_checksum = 0

    def watch(self, step: int, data: Any) -> AbstractContextManager[object]:
        """Return a context manager that detects whether the pass over `data` uses tensors from an earlier pass.

        It is active only in steps 1, 2, 10, 11, 100, 101 and so on.
        """
        self._passes += 1
        # Compiled kernels are invisible to a dispatch mode. And some PyTorch releases never compile a function that is
        # first called under one, so a process's first pass is never watched.
        if not is_watched(step) or self._knows_of_leftovers or self._passes == 1 or torch_private.has_used_compile():
            self._left = {}
            return nullcontext()
        trained = [parameter for parameter in self._prepared.parameters if parameter.requires_grad]
        self._watch = Provenance(self._left, [*tensors_in([data]), *trained], self._restored())
        return self._watch

    def end_pass(self, shard: Shard, gradients: Sequence[Tensor | None]) -> str:
        """End the checks of a pass. If it has used a tensor from an earlier pass, return a message that names it."""
        watch, self._watch = self._watch, None
        message = ""
        if watch is not None:
            self._left, used = watch.end(gradients, self._restored())
            if used:
                self.found = LEFT_BEHIND.format(" and ".join(dict.fromkeys(map(str, used))))
                message = f"{self.found}. {CARRY}"
        if shard == REHEARSAL_SHARD and self._news().awaits and accelerator.is_exact(self._prepared.parameters):
            self.gradient_checksum = gradient_checksum(gradients)
        return message

    def note_loss(self, text: str) -> None:
        """Warn that this worker lacks some of the script's state, which may or may not matter to the result."""
        self.lost = self.lost or text
        result_warnings.doubt(text)

    def compare(self, results: Decision) -> str:
        """Compare this joiner's gradient for a shard with the gradient that a member has computed for the same shard.

        `results` is the outcome of the step, and includes the checksum of the member's gradient. After a mismatch,
        return the message about the state that this worker lacks: it must not join then. If it lacks none, the cause is
        probably a generator without a seed, and the job only counts as not reproducible.
        """
        if not self.gradient_checksum or results.gradient_checksum in (0, self.gradient_checksum):
            return ""
        self.found = self.found or DIFFERENT
        return self.lost

    def apply(self, results: Decision, *, aloud: bool) -> None:
        """Take note if a member has reported that the job's weights are not reproducible.

        `results` is the outcome of a step, and includes the reported reason. If `aloud` is true, also warn the user.
        """
        if not results.inexact or self.why not in ("", STATE_LOST):
            return
        self.why = results.inexact
        self.found = ""
        if aloud and self.why != STATE_LOST:
            result_warnings.warn(f"{self.why}. {ADVICE.get(self.why, CARRY)}")

    @property
    def _knows_of_leftovers(self) -> bool:
        return bool(self.found) or self.why not in ("", STATE_LOST)

    def _restored(self) -> list[Tensor]:
        return [*self._prepared.parameters, *self._prepared.buffer_tensors()]


def is_watched(step: int) -> bool:
    """Return whether to check in `step` that no pass uses a tensor from an earlier pass.

    The check traces every tensor operation, so it runs only in steps 1, 2, 10, 11, 100, 101 and so on.
    """
    return step in _WATCHED


def gradient_checksum(gradients: Sequence[Tensor | None]) -> int:
    """Return a cheap, nonzero checksum of a model's gradients, or 0 if there is no dense gradient.

    Only the first few elements of the last dense gradient are read. That gradient is chosen because all earlier layers
    affect it.
    """
    last = next((g for g in reversed(gradients) if g is not None and g.layout == torch.strided and g.numel()), None)
    return 0 if last is None else zlib.crc32(bytes_of(last.detach().reshape(-1)[:CHECKSUM_ELEMENTS].cpu())) or 1
