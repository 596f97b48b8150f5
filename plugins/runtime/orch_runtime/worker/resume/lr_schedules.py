"""Detection of edited learning rate schedules on resume, and fast-forwarding of the new schedule.

A scheduler's `state_dict()` mixes its constructor arguments with its progress, and its rates depend on all earlier
steps. So after the script has changed, the only way to find the state of a schedule is to step through it again.
"""

import inspect
import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeGuard

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.resume.saved_state import InitialOptions, Options
from orch_runtime.worker.state.packing import copied
from orch_runtime.worker.state.prepared import Prepared

SCHEDULED = ("lr", "momentum", "betas")  # the options of a parameter group that PyTorch's schedulers change
_PROGRESS = ("last_epoch", "_step_count", "_last_lr", "_is_initial", "_get_lr_called_within_step", "T_cur", "T_i")


def schedulers_of(prepared: Prepared, optimizer: torch.optim.Optimizer) -> dict[str, LRScheduler]:
    """Return the learning rate schedulers of `optimizer`, keyed by their names in the training state.

    Schedulers whose `step()` needs an argument, such as `ReduceLROnPlateau`, are left out.
    """
    others = prepared.named_others().items()
    return {name: other for name, other in others if counts_steps(other) and other.optimizer is optimizer}


def counts_steps(other: Any) -> TypeGuard[LRScheduler]:
    """Return whether `other` is a scheduler whose `step()` needs no argument, unlike that of `ReduceLROnPlateau`."""
    if not isinstance(other, LRScheduler):
        return False
    arguments = inspect.signature(other.step).parameters.values()
    starred = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return all(argument.default is not inspect.Parameter.empty or argument.kind in starred for argument in arguments)


def plain(value: Any) -> Any:
    """Convert `value` to what a JSON round trip would give, for comparison. Other objects become their class name."""
    match value:
        case None | bool() | int() | str():
            return value
        case float():
            return value if math.isfinite(value) else repr(value)
        case Tensor() if value.numel() == 1:
            return plain(value.item())
        case np.generic():
            return plain(value.item())
        case Mapping():
            return {str(key): plain(item) for key, item in value.items()}
        case list() | tuple():
            return [plain(item) for item in value]
    return type(value).__name__


def settings_of(scheduler: LRScheduler) -> Any:
    """Return a scheduler's class name and settings as JSON, so that a resumed job can detect edits to them.

    Progress, such as the step count, is left out. So is the code of functions, such as the lambda of a `LambdaLR`.
    """
    settings = {key: plain(value) for key, value in scheduler.state_dict().items() if key not in _PROGRESS}
    settings["kind"] = type(scheduler).__name__
    if "_schedulers" in settings:
        settings["_schedulers"] = [settings_of(inner) for inner in getattr(scheduler, "_schedulers", ())]
    return settings


@dataclass(frozen=True, slots=True)
class Schedule:
    """The schedulers of one optimizer as the script has built them, from which any later state can be computed."""

    optimizer: torch.optim.Optimizer
    schedulers: Sequence[LRScheduler]
    states: Sequence[Options]  # of the schedulers, before training
    options: Sequence[Options]  # the scheduled options of each parameter group, before training

    @classmethod
    def of(cls, optimizer: torch.optim.Optimizer, schedulers: Sequence[LRScheduler]) -> Schedule:
        """Record the present state of `schedulers` and of the options that they control."""
        states = [copied(scheduler.state_dict()) for scheduler in schedulers]
        return cls(optimizer, schedulers, states, [copied(_scheduled(group)) for group in optimizer.param_groups])

    @property
    def steps(self) -> list[int]:
        """How often each scheduler had been stepped in the recorded state."""
        return [max(0, _steps_of(state)) for state in self.states]

    def restore(self) -> None:
        """Return the script's schedulers and optimizer options to the recorded state."""
        for scheduler, state in zip(self.schedulers, self.states, strict=True):
            scheduler.load_state_dict(copied(state))
        for group, options in zip(self.optimizer.param_groups, self.options, strict=False):
            group.update(copied(options))

    def move_to(self, steps: Sequence[int]) -> str:
        """Put the script's schedulers and optimizer into the state in which each scheduler has made its `steps`.

        Return "", or the error of a scheduler that has reached its end before that, as `OneCycleLR` may.
        """
        self.restore()
        remaining = [wanted - done for wanted, done in zip(steps, self.steps, strict=True)]
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns that the optimizer is not stepped, as intended
            try:
                for step in range(max(remaining, default=0)):
                    for scheduler, count in zip(self.schedulers, remaining, strict=True):
                        if step < count:
                            scheduler.step()
            except ValueError as error:
                return str(error)
        return ""


@dataclass(frozen=True, slots=True)
class ResumedSchedule:
    """The script's schedule for one optimizer, together with what the checkpoint says about its predecessor."""

    schedule: Schedule
    steps: Sequence[int]  # how often each scheduler had been stepped at the checkpoint
    settings: Sequence[Any]  # of each scheduler now; see `settings_of`
    saved_settings: Sequence[Any]  # in the checkpoint's run; empty if they are unknown
    is_new: bool  # the script's schedule differs from the checkpoint's
    overrun: str = ""  # the error of a new schedule that ends before `steps`


@dataclass(frozen=True, slots=True)
class ScheduleState:
    """The state in which an optimizer's learning rate schedulers resume."""

    states: Mapping[str, Options]  # scheduler states, by their names in the current script
    options: Sequence[Options] = ()  # the scheduled options of each parameter group; (): use the checkpoint's
    where: str = ""  # the schedule's position, as a phrase for messages
    resumed: ResumedSchedule | None = None  # None if the optimizer has no scheduler, or starts anew


def resume_schedules(
    prepared: Prepared, optimizer: torch.optim.Optimizer, saved: Sequence[Options], initial: InitialOptions | None
) -> ScheduleState:
    """Return the state in which the optimizer's schedulers resume, given their `saved` states.

    If the script has changed the schedule, the new one is advanced to the saved step, as if it had always been used.
    `schedule_position.py` may choose another step later.

    Raises:
        ConfigurationError: The script has already stepped the new schedule past the saved step before training.
    """
    schedulers = schedulers_of(prepared, optimizer)
    schedule = Schedule.of(optimizer, [*schedulers.values()])
    steps = [*map(_steps_of, saved), *(0 for _ in schedulers)][: len(schedulers)]
    resumed = ResumedSchedule(
        schedule,
        steps,
        settings=[*map(settings_of, schedule.schedulers)],
        saved_settings=[] if initial is None else [*initial.schedules.values()],
        is_new=_is_new(schedule.schedulers, optimizer, saved, initial),
    )
    if not resumed.is_new:
        return ScheduleState(dict(zip(schedulers, saved, strict=True)), resumed=resumed if schedulers else None)
    if any(wanted < done for wanted, done in zip(steps[: len(saved)], schedule.steps, strict=False)):
        raise ConfigurationError(
            f"its set-up advances the learning rate schedule to step {max(schedule.steps)}, but the checkpoint is from "
            f"step {max(steps)} of the schedule; leave out the script's own resume, or start a new job with it"
        )
    # A schedule that is too short is not refused yet, because it may fit once the length of an epoch is known.
    resumed = replace(resumed, overrun=schedule.move_to(steps))
    reached = Schedule.of(optimizer, schedule.schedulers)
    schedule.restore()
    where = f"which the schedule that your script sets now has after {max(steps)} steps" if steps else ""
    states = dict(zip(schedulers, reached.states, strict=True))
    return ScheduleState(states, reached.options, where, resumed if schedulers else None)


def _is_new(
    schedulers: Sequence[LRScheduler],
    optimizer: torch.optim.Optimizer,
    saved: Sequence[Options],
    initial: InitialOptions | None,
) -> bool:
    """Return whether the script's schedule for `optimizer` differs from the one in the checkpoint."""
    if len(schedulers) != len(saved):
        return True
    if initial is None:
        return any(len(state["_last_lr"]) != len(optimizer.param_groups) for state in saved)
    if not schedulers:
        return False
    now = [plain(_scheduled(group)) for group in optimizer.param_groups]
    then = [_scheduled(group.options) for group in initial.groups]
    if now != then or _differ([*map(settings_of, schedulers)], [*initial.schedules.values()]):
        return True
    return any(map(_returns_another_rate, schedulers, saved))


def _returns_another_rate(scheduler: Any, saved: Options) -> bool:
    """Return whether the function of a `LambdaLR` scheduler now gives another rate than the checkpoint recorded.

    The scheduler's `saved` state does not contain the function, but does contain the last learning rate. So an edit is
    detected by calling the function for the saved step. A callable object is skipped: a call could change it, and its
    attributes are in the saved state anyway.
    """
    if any(map(_returns_another_rate, getattr(scheduler, "_schedulers", ()), saved.get("_schedulers", ()))):
        return True
    step = saved.get("last_epoch", 0)
    if not isinstance(scheduler, LambdaLR) or step < 1:
        return False
    rows = zip(scheduler.lr_lambdas, saved["lr_lambdas"], saved["base_lrs"], saved["_last_lr"], strict=True)
    return any(plain(base * function(step)) != plain(rate) for function, held, base, rate in rows if not held)


def _scheduled(group: Mapping[str, Any]) -> Options:
    return {key: group[key] for key in SCHEDULED if key in group}


def _differ(first: Any, second: Any) -> bool:
    """Return whether the settings of two learning rate schedulers differ. Both come from :func:`settings_of`.

    Attributes that only one of them has are ignored, because they vary between PyTorch versions.
    """
    match first, second:
        case dict(), dict() if all(key.isdigit() for key in (*first, *second)):  # the milestones of MultiStepLR
            return first != second
        case dict(), dict():
            return any(_differ(first[key], second[key]) for key in first.keys() & second.keys())
        case list(), list():
            return len(first) != len(second) or any(map(_differ, first, second))
    return bool(first != second)


def _steps_of(state: Mapping[str, Any]) -> int:
    """Return how often a scheduler was stepped, given its `state_dict()`."""
    inner: Iterable[Mapping[str, Any]] = state.get("_schedulers", ())
    return int(state["last_epoch"]) if "last_epoch" in state else max(map(_steps_of, inner), default=0)
