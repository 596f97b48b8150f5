"""What a script has set before its loops begin: learning rates, weight decay, schedules, frozen layers.

Every checkpoint has it, as JSON. So when a job is resumed, a value that the script sets otherwise now can be told from
one that training has changed: see :mod:`orch_core.worker.resume.adapt_state`.
"""

import zlib
from collections.abc import Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from orch_core.worker.resume.lr_schedules import counts_steps, made_with, plain, schedulers_of
from orch_core.worker.state.capture import without_params
from orch_core.worker.state.digests import raw
from orch_core.worker.state.prepared import Prepared

MOST_KEYS = 1000


def options_of(prepared: Prepared) -> dict[str, Any]:
    """Of objects that have not been trained yet."""
    return {
        "optimizers": [
            {
                "kinds": kinds_of(optimizer),
                "groups": [
                    [[prepared.name_of[id(parameter)] for parameter in group["params"]], plain(without_params(group))]
                    for group in optimizer.param_groups
                ],
                "schedules": {name: made_with(s) for name, s in schedulers_of(prepared, optimizer).items()},
            }
            for optimizer in prepared.optimizers
        ],
        "others": {n: plain(other.state_dict()) for n, other in prepared.named_others().items() if is_adaptive(other)},
        "frozen": [name for name, p in zip(prepared.names, prepared.parameters, strict=True) if not p.requires_grad],
        "buffers": {buffer.name: zlib.crc32(raw(buffer.tensor)) for buffer in prepared.buffers},
        "kept": {name: keys_of(obj) for name, obj in prepared.kept.items()},
    }


def is_adaptive(other: Any) -> bool:
    """Whether it is PyTorch's, and its state has options and what it has seen side by side."""
    return isinstance(other, LRScheduler | torch.amp.GradScaler) and not counts_steps(other)


def kinds_of(optimizer: torch.optim.Optimizer) -> list[str]:
    """Its class, and those that it is made from: they understand each other's state."""
    found = [kind.__name__ for kind in type(optimizer).__mro__ if issubclass(kind, torch.optim.Optimizer)][:-1]
    return [*found, "Adam"] if "AdamW" in found and "Adam" not in found else found  # so it is before torch 2.7


def changed(own: Mapping[str, Any], begun: Mapping[str, Any]) -> dict[str, Any]:
    """What a script sets otherwise than when the checkpoint's job began. `begun`: as JSON."""
    return {key: value for key, value in own.items() if key in begun and plain(value) != begun[key]}


def goes_on(who: str, key: str, value: Any, before: Any, why: str = "") -> str:
    """The sentence about an option that is not the checkpoint's."""
    now, then = (f"{one:.6g}" if type(one) is float else one for one in (plain(value), plain(before)))
    return f"{who} goes on with {key} {now}, {why or 'as your script sets it now'}; the checkpoint has {then}"


def keys_of(kept: Any) -> list[str] | None:
    """What is in a kept object. None: so much that it is data."""
    keys = kept if isinstance(kept, dict) else getattr(kept, "__dict__", ())
    return [str(key) for key in keys] if len(keys) <= MOST_KEYS else None
