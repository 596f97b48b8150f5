"""The warning about an optimizer that updates prepared parameters, but was not given to ``run.prepare`` itself.

Training works until a worker is replaced or the job is resumed. The optimizer then starts again without its state, such
as Adam's moments.
"""

import weakref
from collections.abc import Callable, Iterator
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from orch_runtime.worker.state.prepared import Prepared

WARNING = (
    "{kind} updates {name}, but the script has not given that optimizer to run.prepare(), so checkpoints and new "
    "workers lack its state and its learning rate: call run.prepare(model, optimizer) before run.epochs()"
)
LOST_STATE = "the job has resumed without the state of an optimizer that is not prepared"
DEPTH = 3  # of attributes and containers between a wrapper and its optimizer
ITEMS_SEARCHED = 64  # in each container; larger ones hold data


class UnpreparedOptimizers:
    """A check of each optimizer's first step in the training loop.

    `warn` gives a warning. `note_lost_state` is called before each step of an unprepared optimizer that has state.
    """

    def __init__(self, prepared: Prepared, warn: Callable[[str], None], note_lost_state: Callable[[], None]) -> None:
        self._prepared = prepared
        self._warn = warn
        self._note_lost_state = note_lost_state
        self._is_unprepared: weakref.WeakKeyDictionary[Optimizer, bool] = weakref.WeakKeyDictionary()

    def before_step(self, optimizer: Optimizer) -> None:
        if optimizer not in self._is_unprepared:
            name = "" if self._is_saved(optimizer) else self._first_prepared_parameter(optimizer)
            self._is_unprepared[optimizer] = bool(name)
            if name:
                self._warn(WARNING.format(kind=type(optimizer).__name__, name=name))
        if self._is_unprepared[optimizer] and any(optimizer.state.values()):
            self._note_lost_state()

    def _first_prepared_parameter(self, optimizer: Optimizer) -> str:
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        return next(filter(None, (self._prepared.name_of.get(id(parameter)) for parameter in parameters)), "")

    def _is_saved(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` is part of the training state, either itself or inside a wrapper."""
        if any(optimizer is held for wrapper in self._prepared.optimizers for held in contents(wrapper, DEPTH)):
            return True
        others = (*self._prepared.others, *self._prepared.kept.values())
        return any(_saves(other, optimizer) for other in others)


def _saves(other: Any, optimizer: Optimizer) -> bool:
    """Return whether the object `other` holds `optimizer`, and has an optimizer's state in its own `state_dict()`.

    A scheduler holds its optimizer too, but does not save it.
    """
    if isinstance(other, LRScheduler) or not any(held is optimizer for held in contents(other, DEPTH)):
        return False
    if not callable(getattr(other, "state_dict", None)):
        return False
    return any(isinstance(item, dict) and "param_groups" in item for item in contents(other.state_dict(), DEPTH))


def contents(value: Any, depth: int) -> Iterator[Any]:
    """Yield `value`, and what its attributes or items lead to within `depth` references."""
    yield value
    items = value if isinstance(value, list | tuple | dict) else dict(getattr(value, "__dict__", {}))
    if depth and len(items) <= ITEMS_SEARCHED:
        for item in items.values() if isinstance(items, dict) else items:
            yield from contents(item, depth - 1)
