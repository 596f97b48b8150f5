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


@dataclass(frozen=True, slots=True)
class ShardReport:
    """The measurements of one shard of a training step."""

    shard: Shard
    weight: float  # its fraction of the batch's mean; the weights of a step add up to 1
    loss: float | None  # None if the pass has logged none, or if it has overflowed under a GradScaler
    gradient_norm: float | None  # without the loss scale; None after such an overflow
    values: Mapping[str, float]  # what the pass has logged, and the results of `Guard.measure`

    @property
    def is_finite(self) -> bool:
        """Whether neither the loss nor the gradient norm is NaN or infinite."""
        return math.isfinite(self.loss or 0.0) and math.isfinite(self.gradient_norm or 0.0)

    @property
    def why_not_finite(self) -> str:
        """A clause that names the value which is not finite, for a message."""
        is_loss = not math.isfinite(self.loss or 0.0)
        return f"the loss is {self.loss}" if is_loss else f"the gradient norm is {self.gradient_norm}"


@dataclass(frozen=True, slots=True)
class StepReport:
    """The measurements of a training step. They are equal on all workers, whichever worker computed a shard."""

    step: GlobalStep
    size: int  # the number of samples in the batch
    shards: Sequence[ShardReport]  # in ascending order, without those of weight 0

    @property
    def loss(self) -> float | None:
        """The weighted mean of the shards' losses, or None if no shard has one."""
        return _mean([(one.loss, one.weight) for one in self.shards if one.loss is not None])

    @property
    def gradient_norm(self) -> float | None:
        """The weighted mean of the shards' gradient norms, or None if no shard has one."""
        return _mean([(one.gradient_norm, one.weight) for one in self.shards if one.gradient_norm is not None])


class Action(StrEnum):
    """The treatment of a step to which a guard objects."""

    REPORT = "report"  # apply the step, and add an event
    SKIP = "skip"  # leave weights, optimizer state and buffers unchanged, and add an event
    STOP = "stop"  # fail the job before the step is applied


@dataclass(frozen=True, slots=True)
class Verdict:
    """A guard's objection to a step."""

    action: Action
    reason: str  # a clause such as "the loss is 31.2"
    shard: int | None = None  # the shard whose samples the message names
    remedy: tuple[str, ...] = ()  # options of `orch run` that get past a stop; by default `--skip-steps STEP`


class Guard(ABC):
    """A rule against bad training steps, which a plugin returns from the hook ``orch_make_guard``.

    Every worker calls its own instance, and all must reach the same verdict. So a guard keeps nothing in its
    attributes that changes, and reads no clock, file or random number.
    """

    max_skips = 10  # the job stops instead of skipping more steps than this in a row
    #: Whether the job stops once its weights are not finite. If so, a non-finite step that is not skipped also changes
    #: neither the sync strategy's state nor, if they would become non-finite, the model's running averages.
    stops_on_non_finite_weights = True
    non_finite_remedy: tuple[str, ...] = ()  # as `Verdict.remedy`, for that stop

    def measure(self, gradients: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return further values for :attr:`ShardReport.values`, after the backward pass over one shard.

        Args:
            gradients: The shard's gradients by parameter name, with any loss scale. Do not change or keep them. With
                ``--procs-per-worker`` they are one process's local shards, and the results of all processes are added.

        Returns:
            Tensors with one element, by name. Leave them on the device: orch reads them without waiting for it.
        """
        return {}

    @abstractmethod
    def judge(self, report: StepReport, history: dict[str, Any]) -> Verdict | None:
        """Return an objection to a step that is about to be applied, or None if there is none.

        Args:
            report: The step's measurements.
            history: The guard's memory, to be changed in place: numbers, strings, and lists and dicts of them. It is
                part of the training state, and empty at first. Keep it small, because every step copies it.
        """


@dataclass(frozen=True, slots=True)
class Finding:
    """A worker's report of a spike, a non-finite step or a skipped step, from which the leader makes an event."""

    kind: str  # SPIKE, NON_FINITE or SKIPPED of `EventKind`
    step: GlobalStep
    text: str
    shard: Shard | None = None
    samples: tuple[int, ...] = ()
    worker: WorkerId | None = None  # which has computed the shard, if that is known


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
    total = sum(weight for _, weight in weighted)
    return sum(value * weight for value, weight in weighted) / total if total else None
