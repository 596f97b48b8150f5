"""The rule for which checkpoints of a run a rollback has abandoned.

Workers from before a rollback may write checkpoints at any later time, for example behind a network partition. So the
abandoned ones are described instead of listed: they have a later step than the rollback's checkpoint, and were written
in a view from before the rollback.
"""

import re
from collections.abc import Iterable

from orch_core.contracts.ids import GlobalStep
from orch_core.contracts.rollback import Rollback

_STEP_AND_VIEW = re.compile(r"(\d+)-(\d+)$")


def step_and_view(name: str) -> tuple[GlobalStep, int]:
    """Return the global step and the view with which a checkpoint's name ends, or zeros for any other name."""
    found = _STEP_AND_VIEW.search(name)
    return (GlobalStep(0), 0) if found is None else (GlobalStep(int(found[1])), int(found[2]))


def is_beyond(name: str, step: int, last_view: int) -> bool:
    """Return whether the checkpoint `name` has more than `step` global steps, and is of `last_view` or before."""
    own_step, own_view = step_and_view(name)
    return own_step > step and own_view <= last_view


def is_abandoned(name: str, rollbacks: Iterable[Rollback]) -> bool:
    """Return whether one of a run's `rollbacks` has gone back before `name`, which is a checkpoint of that run."""
    return any(is_beyond(name, rollback.step, rollback.view) for rollback in rollbacks)
