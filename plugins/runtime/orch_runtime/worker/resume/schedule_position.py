"""The step at which a learning rate schedule continues, if a resume has changed how many batches lie ahead.

A schedule normally continues at the step count in the checkpoint. That is wrong for a schedule that is stepped with the
batches in two cases, because it would no longer end when training ends:

* An epoch now has another number of batches, and the script has *rebuilt* the schedule for that number, as with
  ``T_max=epochs * len(loader)``. The schedule then continues at the same epoch and position within the epoch.
* The interrupted epoch starts again. The schedule then returns to the start of that epoch.

Both are known only when the script begins its loop over batches. All decisions here compare numbers from the checkpoint
with those of the resumed script, so every worker takes the same ones.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.resume.lr_schedules import ResumedSchedule, Schedule

#: How much two rates may differ and still count as the same point of a schedule. A warm-up with a fixed number of steps
#: shifts the rest of a rebuilt schedule a little.
RATE_TOLERANCE = 0.2


@dataclass(frozen=True, slots=True)
class Position:
    """A point in training, together with the dimensions of the script's loops at that point."""

    training: Training
    cursor: Cursor
    global_step: int

    @property
    def epoch_length(self) -> int:
        """The number of batches in an epoch, or 0 for a stream of unknown length."""
        return self.training.batches(self.training.samples)

    @property
    def total(self) -> int:
        """The number of batches in all epochs."""
        return self.training.epochs * self.epoch_length

    @property
    def batches(self) -> int:
        """The number of batches before this point, if all earlier epochs had the present length."""
        if self.training.regular:
            return self.global_step - self.training.extra
        return self.cursor.epoch * self.epoch_length

    @property
    def batches_in_epoch(self) -> int:
        """The number of batches of the current epoch before this point."""
        return self.batches - self.cursor.epoch * self.epoch_length if self.epoch_length else self.cursor.batch


@dataclass(frozen=True, slots=True)
class Choice:
    """The decision about one optimizer's schedule."""

    steps: Sequence[int]  # at which each of its schedulers continues
    remark: str = ""  # for the user, or "" if there is nothing to say


def choose_steps(resumed: ResumedSchedule, saved_group: Mapping[str, Any], saved: Position, now: Position) -> Choice:
    """Decide at which steps an optimizer's schedulers continue. The script's objects are left unchanged.

    `saved` is the checkpoint's position, and `now` is the one at which training continues. `saved_group` has the
    options of the optimizer's first parameter group in the checkpoint.
    """
    unchanged = Choice(resumed.steps)
    follows_batches = [_follows_batches(steps, saved) for steps in resumed.steps]
    has_step_limit = saved.training.limit is not None or now.training.limit is not None
    if has_step_limit or not any(follows_batches):  # with a limit, the count of steps decides when training ends
        return unchanged
    rates = _Rates(resumed, follows_batches, saved_group)
    name = type(resumed.schedule.schedulers[follows_batches.index(True)]).__name__
    step = resumed.steps[follows_batches.index(True)]
    lengths = f"an epoch now has {now.epoch_length} batches instead of {saved.epoch_length}"
    has_other_length = saved.epoch_length != now.epoch_length and bool(saved.epoch_length and now.epoch_length)
    is_repeated = now.cursor.is_epoch_start and not saved.cursor.is_epoch_start

    if has_other_length and _is_rebuilt(resumed, rates, saved, now):
        batches = now.batches
        why = f"{lengths}, and your script has built the schedule for that length"
    elif is_repeated and (resumed.is_new or rates.reproduces_checkpoint()):
        batches = saved.batches - saved.batches_in_epoch
        why = f"epoch {now.cursor.epoch} begins anew"
    elif is_repeated:
        return Choice(resumed.steps, f"{name} is not rewound with the epoch, because your script also sets the rate")
    elif has_other_length and (resumed.is_new or saved.training.batch_size != now.training.batch_size):
        return Choice(resumed.steps, f"{name} continues at its step {step}, although {lengths}")
    else:
        return unchanged

    steps = [
        _moved(count, saved.batches, batches) if follows else count
        for count, follows in zip(resumed.steps, follows_batches, strict=True)
    ]
    new_step = steps[follows_batches.index(True)]
    return Choice(steps, f"{name} continues at its step {new_step} instead of {step}, because {why}")


def check_fits(overrun: str, steps: Sequence[int]) -> None:
    """Raise ConfigurationError if a schedule could not be advanced to `steps`, for the reason `overrun`."""
    if overrun:
        raise ConfigurationError(
            f"the learning rate schedule that your script sets now ends before its step {max(steps)}, at which the job "
            f"continues ({overrun.rstrip('.')}): make the schedule as long as the whole training, including the "
            f"steps before the resume"
        )


def _follows_batches(steps: int, saved: Position) -> bool:
    """Return whether a scheduler that had made `steps` steps at the checkpoint is stepped in the loop over batches.

    That includes a scheduler that is stepped only every few batches, as with gradient accumulation.
    """
    if not saved.batches:
        return False
    if not saved.training.regular:  # the earlier epochs are known to have had one length only if the numbers agree
        return saved.cursor.is_epoch_start and steps == saved.batches
    return steps == saved.batches or steps > saved.cursor.epoch + 1


def _moved(steps: int, batches: int, new_batches: int) -> int:
    """Return a scheduler's step count after `new_batches` batches, if it has made `steps` steps in `batches`."""
    if abs(steps - batches) <= 1:  # the script may step it once more before training
        return max(0, new_batches + steps - batches)
    return steps * new_batches // batches


class _Rates:
    """A probe of the rates that the script's schedule gives, for comparison with the rate in the checkpoint.

    Rates are relative to the optimizer's initial rate, because the user may have changed that with the batch size.
    """

    def __init__(self, resumed: ResumedSchedule, follows_batches: Sequence[bool], saved: Mapping[str, Any]) -> None:
        self._resumed = resumed
        self._follows_batches = follows_batches
        self._saved = _relative_rate(saved)

    def distance(self, scale: float) -> float:
        """Return the relative difference from the checkpoint's rate, at the checkpoint's step counts times `scale`."""
        schedule = self._resumed.schedule
        counts = zip(self._resumed.steps, self._follows_batches, strict=True)
        present = Schedule.of(schedule.optimizer, schedule.schedulers)
        overrun = schedule.move_to([round(count * scale) if follows else count for count, follows in counts])
        rate = _relative_rate(schedule.optimizer.param_groups[0])
        present.restore()
        if overrun or math.isnan(rate - self._saved):
            return math.inf
        return abs(rate - self._saved) / (max(abs(rate), abs(self._saved)) or 1.0)

    def reproduces_checkpoint(self) -> bool:
        """Return whether the schedule alone explains the checkpoint's rate, so that earlier rates can be computed."""
        return self.distance(1.0) < 1e-6


def _relative_rate(group: Mapping[str, Any]) -> float:
    initial = float(group.get("initial_lr") or math.nan)
    return float(group.get("lr", math.nan)) / initial


def _is_rebuilt(resumed: ResumedSchedule, rates: _Rates, saved: Position, now: Position) -> bool:
    """Return whether the script has derived its schedule from the new number of batches, rather than edited it."""
    if len(resumed.saved_settings) != len(resumed.settings):
        return False
    pairs = [*_integer_pairs(resumed.saved_settings, resumed.settings)]
    if saved.total == now.total and (saved.total, saved.total) in pairs:
        return True  # more epochs have made up for fewer batches
    scales = (now.epoch_length / saved.epoch_length, now.total / saved.total)
    changed = [(old, new) for old, new in pairs if old != new]
    if changed:
        has_moved_with_end = any(new - old == now.total - saved.total for old, new in changed)  # total - warm-up
        is_scaled = any(abs(new - old * scale) <= 1 for old, new in changed for scale in scales)
        return has_moved_with_end or is_scaled
    # No setting shows the length, as when it is inside the function of a LambdaLR. So compare the rates.
    if not resumed.is_new:
        return False
    scaled_distance = min(map(rates.distance, scales))
    return scaled_distance <= RATE_TOLERANCE and scaled_distance < rates.distance(1.0)


def _integer_pairs(old: Any, new: Any) -> Iterator[tuple[int, int]]:
    """Yield the old and the new value of each integer in the settings of schedulers, such as `T_max`."""
    match old, new:
        case int(), int():
            yield old, new
        case list(), list():
            for old_item, new_item in zip(old, new, strict=False):
                yield from _integer_pairs(old_item, new_item)
        case dict(), dict() if all(key.isdigit() for key in (*old, *new)):  # the milestones of MultiStepLR
            yield from zip(sorted(map(int, old)), sorted(map(int, new)), strict=False)
        case {"total_size": float(old_size)}, {"total_size": float(new_size)}:  # the cycle of CyclicLR
            yield round(old_size), round(new_size)
        case dict(), dict():
            for key in old.keys() & new.keys():
                yield from _integer_pairs(old[key], new[key])
