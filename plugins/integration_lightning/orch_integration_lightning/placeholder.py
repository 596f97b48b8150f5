"""The stand-in that the Trainer's loop and its hooks receive instead of a training batch.

The hooks run once per batch on every worker, but each worker loads only its own samples, and only when it computes
them. A script whose hooks are seen to use their batch gets no stand-ins (:mod:`.batch_hooks`). Any other use of one is
refused.
"""

import sys
from dataclasses import dataclass
from types import FrameType
from typing import Any, NoReturn

from orch_adapters import calling_frames
from orch_core.contracts.errors import NeedsTorchrun

LIGHTNING = ("lightning", "lightning_fabric", "lightning_utilities", "pytorch_lightning")
LOOPS = ("lightning.pytorch.loops.", "pytorch_lightning.loops.")
REMEDY = "move that code into on_after_batch_transfer() or training_step()"


@dataclass(slots=True)
class MicroBatch:
    """The place of one of the loader's batches in an optimizer step.

    A step in the middle of an epoch has `accumulate_grad_batches` of them, by which the Trainer's loop knows when to
    call the optimizer.

    Attributes:
        step: The batch of the whole optimizer step.
        number: The index within the step.
        size: The number of samples. It is 0 for the padding beyond the end of a short step.
        refused_user: The function whose use of the placeholder was refused, if any.
    """

    step: Any
    number: int
    size: int
    refused_user: str = ""


class Placeholder:
    """A stand-in without data for a batch, which raises NeedsTorchrun when the user's code uses it.

    Its only attribute has a name that no real batch has, unlike `size` or `batch`.
    """

    __slots__ = ("orch_micro_batch",)
    orch_micro_batch: MicroBatch

    def __init__(self, micro_batch: MicroBatch) -> None:
        object.__setattr__(self, "orch_micro_batch", micro_batch)

    def _refuse(self, *_: Any) -> NoReturn:
        user = _user_of(sys._getframe(1)) or "a hook"
        self.orch_micro_batch.refused_user = user
        raise NeedsTorchrun(
            f"{user} uses the batch, but on_train_batch_start() and on_train_batch_end() get no samples on orch, "
            f"because each worker has others: {REMEDY}"
        )

    __getitem__ = __setitem__ = __delitem__ = __iter__ = __len__ = __contains__ = __setattr__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __radd__ = __rsub__ = __rmul__ = __rtruediv__ = _refuse

    def __getattr__(self, name: str) -> NoReturn:
        if _user_of(sys._getframe(1)):
            self._refuse()
        raise AttributeError(name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Refuse the user's type tests: `isinstance` reads this attribute before it returns False."""
        if _user_of(sys._getframe(1)):
            self._refuse()
        return Placeholder


def _user_of(frame: FrameType) -> str:
    """Return the name of the function for which `frame` uses a placeholder, or "" if Lightning or orch itself does.

    A hook may use its batch through a helper, such as `torch.is_tensor` or Lightning's `apply_to_collection`.
    """
    for caller in calling_frames(frame):
        module = str(caller.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if module == __name__:
            continue
        if package.startswith("orch_") or module.startswith(LOOPS):
            break
        if package not in (*LIGHTNING, "torch") and package not in sys.stdlib_module_names:
            return f"{caller.f_code.co_qualname}()"
    return ""
