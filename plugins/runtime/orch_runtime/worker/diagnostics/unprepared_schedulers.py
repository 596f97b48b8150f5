"""The warning about a learning rate scheduler that steps a prepared optimizer, but is not prepared itself.

On a new worker or in a resumed job, such a scheduler counts from 0 again, and so changes the rate at the wrong time.
"""

import gc
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from orch_runtime.worker.diagnostics.unprepared_optimizers import DEPTH, contents
from orch_runtime.worker.state.prepared import Prepared

WARNING = (
    "the script steps a learning rate scheduler for {kind}, but has not given it to run.prepare(), so it starts over "
    "on a new worker or after a resume: call run.prepare(model, optimizer, scheduler) before run.epochs()"
)
LOST_POSITION = "the job has resumed without the position of a scheduler that is not prepared"

Attributes = dict[str, Any]


class UnpreparedSchedulers:
    """A check of the schedulers that exist when this object is created. One that is never stepped does no harm.

    `warn` gives a warning, and `note_lost_position` is called after it.
    """

    def __init__(self, prepared: Prepared, warn: Callable[[str], None], note_lost_position: Callable[[], None]) -> None:
        self._warn = warn
        self._note_lost_position = note_lost_position
        held = (*prepared.optimizers, *prepared.others, *prepared.kept.values())
        saved = {id(vars(item)) for owner in held for item in contents(owner, DEPTH) if isinstance(item, LRScheduler)}
        saved |= {id(getattr(owner, "__dict__", None)) for owner in held}
        self._unsaved = [(found, found["last_epoch"]) for found in _schedulers_of(prepared) if id(found) not in saved]

    def before_step(self, _: Optimizer) -> None:
        for scheduler, first_position in self._unsaved:
            if scheduler["last_epoch"] != first_position:
                self._unsaved = []
                self._warn(WARNING.format(kind=type(scheduler["optimizer"]).__name__))
                self._note_lost_position()
                return


def _schedulers_of(prepared: Prepared) -> list[Attributes]:
    """Return the attributes of each scheduler of a prepared optimizer.

    An optimizer does not know its schedulers, so the garbage collector is asked what refers to it. The answer is the
    scheduler or its `__dict__`, depending on how Python currently stores the attributes.
    """
    referrers = gc.get_referrers(*prepared.optimizers) if prepared.optimizers else ()
    found = (vars(referrer) if issubclass(type(referrer), LRScheduler) else referrer for referrer in referrers)
    return [item for item in found if type(item) is dict and {"optimizer", "last_epoch", "_last_lr"} <= item.keys()]
