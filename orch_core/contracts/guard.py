"""The interface of guard plugins, which decide whether a training step is kept, reported, skipped or ends the job."""

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from orch_core.contracts.ids import GlobalStep, Shard, WorkerId

DEFAULT_GUARD = "default"

StepRanges = tuple[tuple[int, int], ...]  # the first and the last step of each range


@dataclass(slots=True)
class ShardReport:
    """The measurements of one shard (micro-batch) of a training step.

    Attributes:
        shard: The shard's index, counted from 0.
        weight: The shard's weight in the mean over the batch. The weights of a step add up to 1.
        loss: The shard's loss. None if no loss was logged, or after an overflow under a GradScaler.
        gradient_norm: The norm of the shard's unscaled gradient. None after an overflow under a GradScaler.
        values: The values that the script has logged for this shard, and the results of :meth:`Guard.measure`.
    """

    shard: Shard
    weight: float
    loss: float | None
    gradient_norm: float | None
    values: Mapping[str, float]

    @property
    def is_finite(self) -> bool:
        """Whether neither the loss nor the gradient norm is NaN or infinite."""
        return math.isfinite(self.loss or 0.0) and math.isfinite(self.gradient_norm or 0.0)

    @property
    def why_not_finite(self) -> str:
        """A text such as "the loss is nan", for a message about a shard whose :attr:`is_finite` is false."""
        is_loss = not math.isfinite(self.loss or 0.0)
        return f"the loss is {self.loss}" if is_loss else f"the gradient norm is {self.gradient_norm}"


@dataclass(slots=True)
class StepReport:
    """The measurements of a training step. They are equal on all workers, whichever worker computed a shard.

    Attributes:
        step: The number of the step.
        size: The number of samples in the global batch.
        shards: A report for each shard whose weight is not 0, in shard order.
    """

    step: GlobalStep
    size: int
    shards: Sequence[ShardReport]

    @property
    def loss(self) -> float | None:
        """The weighted mean of the shards' losses, or None if no shard has one."""
        return _mean([(one.loss, one.weight) for one in self.shards if one.loss is not None])

    @property
    def gradient_norm(self) -> float | None:
        """The weighted mean of the shards' gradient norms, or None if no shard has one."""
        return _mean([(one.gradient_norm, one.weight) for one in self.shards if one.gradient_norm is not None])


class Action(StrEnum):
    """What orch does with a training step that a guard has found suspicious.

    Attributes:
        REPORT: Apply the step, and add an event to the job's history.
        SKIP: Leave the weights, the optimizer state and the buffers unchanged, and add an event to the job's history.
        STOP: Fail the job before the step is applied.
    """

    REPORT = "report"
    SKIP = "skip"
    STOP = "stop"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A guard's decision about a suspicious training step.

    Attributes:
        action: Whether to report the step, skip the step or stop the job.
        reason: A text for the message to the user, such as "the loss is 31.2".
        shard: The index of the shard at fault, if known. The message then lists that shard's samples.
        remedy: The options of `orch run` that orch suggests for resuming after a stop. By default, `--skip-steps STEP`.
    """

    action: Action
    reason: str
    shard: int | None = None
    remedy: tuple[str, ...] = ()


class Guard(ABC):
    """The base class of guards, which check each training step before the optimizer applies it.

    Every worker calls its own instance, and all workers must reach the same verdict. So a guard must not change its
    attributes, or read a clock, a file or a random number. For an example, see docs/reference/guard.md.

    Attributes:
        max_skips: The number of consecutive steps that may be skipped. The job fails instead of skipping more.
        stops_on_non_finite_weights: Whether the job fails when its weights contain NaN or infinity. If True, a
            non-finite step also cannot change the sync strategy's state or make running averages non-finite.
        non_finite_remedy: The options of `orch run` that orch suggests after non-finite weights have stopped the job.
    """

    max_skips = 10
    stops_on_non_finite_weights = True
    non_finite_remedy: tuple[str, ...] = ()

    def measure(self, gradients: Mapping[str, Any]) -> Mapping[str, Any]:
        """Compute custom statistics of one shard's gradients. :meth:`judge` gets them in :attr:`ShardReport.values`.

        Args:
            gradients: The shard's gradients by parameter name, with any loss scale. Do not change or keep them. With
                ``--procs-per-worker`` they are this process's parts, and orch adds up the results of all processes.
                The gradient of a layer with ``sparse=True`` is a sparse tensor.

        Returns:
            Tensors with one element, by name. Leave them on the device, because orch reads them asynchronously.
        """
        return {}

    @abstractmethod
    def judge(self, report: StepReport, history: dict[str, Any]) -> Verdict | None:
        """Check a step before it is applied. Return a verdict if the step is suspicious, and otherwise None.

        Args:
            report: The step's measurements.
            history: The guard's memory, to be changed in place: numbers, strings, and lists and dicts of them. It is
                part of the training state, and empty at first. Keep it small, because every step copies it.
        """


@dataclass(frozen=True, slots=True)
class Finding:
    """A worker's report to the leader of a skipped step, or of an unusually large or non-finite loss or gradient."""

    kind: str  # SPIKE, NON_FINITE or SKIPPED of `EventKind`
    step: GlobalStep
    text: str
    shard: Shard | None = None
    samples: tuple[int, ...] = ()
    worker: WorkerId | None = None  # the worker that has computed the shard, if that is known


def parse_steps(text: str) -> StepRanges:
    """Parse steps such as ``7,248-300`` into sorted, disjoint ranges. Raises ValueError."""
    ranges = []
    for part in filter(None, map(str.strip, text.split(","))):
        found = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", part)
        if found is None or int(found[1]) > int(found[2] or found[1]):
            raise ValueError("give steps and ranges of steps, such as 7,248-300")
        ranges.append((int(found[1]), int(found[2] or found[1])))
    return merge_steps(ranges)


def merge_steps(ranges: Iterable[tuple[int, int]]) -> StepRanges:
    """Sort ranges of steps, and join those that overlap or touch."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(last, merged[-1][1])
        else:
            merged.append((first, last))
    return tuple(merged)


def format_steps(ranges: Iterable[Sequence[int]]) -> str:
    """Format ranges of steps as ``--skip-steps`` accepts them."""
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def _mean(weighted: Sequence[tuple[float, float]]) -> float | None:
    total = sum([weight for _, weight in weighted])
    return sum([value * weight for value, weight in weighted]) / total if total else None
