"""The detection of whether a script uses the gradients that the previous step has left in ``.grad``.

Most loops begin with ``zero_grad()``, so the old gradients rarely affect training. Keeping them would cost an extra
copy of the gradients in every step, and would make every checkpoint a third larger.

From the start of a batch until its first backward pass, each old gradient has a tensor subclass that notices any use.
The first use restores the original class. If the script clears all old gradients without using any, the step does not
keep them. The members tell each other the outcome at the end of the step.

As long as no member has ever used old gradients, they are left out of checkpoints and of the state sent to joiners.
This is a prediction, because a state is captured before the script has run its code for that step.

A worker that starts from such a state gets placeholders in ``.grad``. Its script may use them after all. In that case a
joiner is replaced by one that gets the real gradients, and a resumed job stops before that step counts. A
placeholder becomes zeros when its use is noticed. Until then it holds NaN, because a few constructors such as
``torch.tensor`` read a tensor unnoticed, and must not get plausible numbers.

Sparse gradients are small, so they are always kept and need no watching.
"""

import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from orch_runtime.patch_registry import Patch
from orch_runtime.worker.process import result_warnings

PATCH = Patch(
    "torch.Tensor.grad.__class__",
    reason="Notices whether the script uses the previous step's gradients, which are otherwise not saved.",
)

# in this order of precedence
CLEARED = "cleared"
USED = "used"
MISSED = "the script has used gradients of an earlier step that were left out of the state from which it continued"


class LeftoverGradients:
    """A tracker of whether the script uses or clears the gradients that the previous step left in `.grad`."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.habit = ""  # known to all members: USED if any has ever used them, else CLEARED if any has cleared them
        self.report = ""  # like `habit`, but for this worker since the last barrier
        self.has_missed = False  # the script has used the stand-ins for omitted gradients
        self._parameters = parameters
        self._watched: list[tuple[int, Tensor]] = []
        self._is_used = False
        self._classes: dict[tuple[type, bool], type[Tensor]] = {}

    @property
    def omitted(self) -> list[int]:
        """The indices of the parameters whose `.grad` need not be saved in a checkpoint or sent to a joiner.

        These gradients are left over from the previous step. They are omitted only if the script has so far always
        cleared such gradients without using them. Otherwise the list is empty.
        """
        return [position for position, _ in self._watched] if self.habit == CLEARED else []

    def watch(self, *, are_stand_ins: bool = False) -> None:
        """Start to detect whether the script uses the gradients that a finished step has left in `.grad`.

        Gradients that it never uses need not be saved. Call this when the script has finished a step's loop body.
        """
        self._watched = [
            (position, grad)
            for position, parameter in enumerate(self._parameters)
            if (grad := parameter.grad) is not None and (issubclass(type(grad), _Watched) or not grad.is_sparse)
        ]
        for kind in {type(grad) for _, grad in self._watched}:
            if not issubclass(kind, _Watched):
                watched = self._classes.get((kind, are_stand_ins)) or self._subclass(kind, are_stand_ins)
                PATCH.set_each([grad for _, grad in self._watched if type(grad) is kind], "__class__", watched)

    def adopt(self, habit: str, *, are_stand_ins: bool) -> None:
        """Restart the tracking of the previous step's gradients, after a training state was installed.

        `habit` is that state's record of whether the script uses or clears such gradients. `are_stand_ins` is true if
        the state omitted them, so that `.grad` holds placeholders.
        """
        self.habit = habit
        self.report = ""
        self._watched = []
        self._is_used = self.has_missed = False
        if are_stand_ins:
            self.watch(are_stand_ins=True)

    def keep(self) -> None:
        """Record that the script needs the gradients that the previous step has left in `.grad`.

        They are then saved with the training state. Gradients that the script has already cleared do not count.
        """
        if left := [grad for position, grad in self._watched if self._parameters[position].grad is grad]:
            self._use(left)

    def settle(self, kept: list[Tensor | None]) -> list[int]:
        """Stop watching the previous step's gradients, because a backward pass is about to run.

        Return the indices of the parameters whose old gradients the script has cleared without using them.

        `kept` is the list of orch's own references to the old gradients. The cleared ones are set to None in it, which
        frees their memory. A gradient to which the script still has a reference counts as used, and stays in the list.
        """
        self.keep()  # the backward pass will accumulate into any gradients that are still there
        watched = [] if self._is_used else [(position, weakref.ref(grad)) for position, grad in self._watched]
        self._watched = []
        cleared = []
        for position, reference in watched:
            kept[position] = None
            if (held := reference()) is None:
                cleared.append(position)
            else:
                kept[position] = held
                self._use([held])
        self._is_used = False
        self.report = max(self.report, CLEARED if cleared else "")
        return cleared

    def apply(self, reports: Iterable[str]) -> None:
        """Update the job-wide record of whether the script uses the gradients that a previous step left in `.grad`.

        `reports` has what each member observed in the step that has just ended.
        """
        self.habit = max(self.habit, *reports)
        self.report = ""
        self.has_missed = False

    def _use(self, values: Iterable[Any]) -> None:
        self._is_used = True
        self.report = USED
        for value in values:
            if isinstance(value, _Watched):
                is_stand_in = type(value)._are_stand_ins
                value.__class__ = type(value).__bases__[1]
                if is_stand_in:
                    self._miss(value)

    def _miss(self, stand_in: Any) -> None:
        stand_in.zero_()
        if not self.has_missed:
            result_warnings.warn(f"{MISSED}; they read as zeros, so no step is trained with them")
        self.has_missed = True

    def _subclass(self, original: type[Tensor], are_stand_ins: bool) -> type[Tensor]:
        members = {"__slots__": (), "_are_stand_ins": are_stand_ins, "_on_use": staticmethod(self._use)}
        self._classes[original, are_stand_ins] = type(original.__name__, (_Watched, original), members)
        return self._classes[original, are_stand_ins]


class _Watched:
    """A tensor mixin that detects whether the script uses a gradient left over from the previous step.

    Passing the tensor to a torch function counts as a use, and so does reading one of its attributes.
    """

    __slots__ = ()
    _are_stand_ins: bool
    _on_use: Callable[[Iterable[Any]], None]

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        cls._on_use(tree_leaves((args, kwargs)))
        return function(*args, **kwargs or {})

    def __getattribute__(self, name: str) -> Any:
        if not name.startswith("__"):
            type(self)._on_use([self])
        return object.__getattribute__(self, name)


def unwatched(gradient: Tensor) -> Tensor:
    """Return an alias of `gradient` that orch can read without the read counting as a use by the script."""
    if not isinstance(gradient, _Watched):
        return gradient
    watched = type(gradient)
    gradient.__class__ = watched.__bases__[1]
    alias = gradient.detach()
    gradient.__class__ = watched
    return alias
