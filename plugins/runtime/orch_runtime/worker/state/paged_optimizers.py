"""Loading a state into a paged optimizer of bitsandbytes, so that it stays paged.

Such an optimizer keeps its large tensors in unified memory, which the driver moves to the host when the device is full.
Its `load_state_dict` replaces them with ordinary device tensors, for which a restored worker may have no room. Unified
memory is never freed, so a worker that loads several states must reuse it.
"""

import inspect
import warnings
from typing import Any

from torch import Tensor

CAST_WARNING = "Optimizer.load_state_dict currently casts"


def load_on_host(optimizer: Any, state: dict[str, Any]) -> None:
    """Call the optimizer's `load_state_dict`, but keep a paged optimizer from moving the tensors to the device.

    Paged optimizers come from bitsandbytes. Every other optimizer loads `state` as usual.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", CAST_WARNING, FutureWarning)  # orch restores the saved precision itself
        optimizer.load_state_dict(state, **({"move_to_device": False} if _is_paged(optimizer) else {}))


def load(optimizer: Any, state: dict[str, Any]) -> None:
    """Load `state` into `optimizer`, so that a paged optimizer of bitsandbytes stays paged.

    Such an optimizer gets each tensor in the kind of memory that it would have allocated for it, such as unified
    memory. Every other optimizer just has its `load_state_dict` called.
    """
    if not _is_paged(optimizer):
        load_on_host(optimizer, state)
        return
    before = dict(optimizer.state)
    load_on_host(optimizer, state)
    optimizer.check_overrides()  # as before its first step: they decide a state's dtype
    for number, group in enumerate(optimizer.param_groups):
        for index, parameter in enumerate(group["params"]):
            if not (loaded := optimizer.state.get(parameter)):
                continue
            allocated = optimizer.state[parameter] = before.get(parameter, {})
            if not allocated:
                optimizer.init_state(group, parameter, number, index)
            optimizer.state[parameter] = {
                key: _placed(value, allocated.get(key), parameter) for key, value in loaded.items()
            }


def _is_paged(optimizer: Any) -> bool:
    is_paged = getattr(optimizer, "is_paged", False)
    return is_paged and "move_to_device" in inspect.signature(optimizer.load_state_dict).parameters


def _placed(value: Any, own: Any, parameter: Tensor) -> Any:
    if not isinstance(value, Tensor):
        return value
    if getattr(own, "is_paged", False) and (own.dtype, own.shape) == (value.dtype, value.shape):
        return own.copy_(value)
    return value.to(parameter.device)
