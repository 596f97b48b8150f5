"""The options that a script sets before its loops begin: learning rates, weight decay, schedules, frozen layers.

Every checkpoint records them as JSON. A resumed job can therefore distinguish a value that was edited in the script
from one that training has changed: see :mod:`orch_runtime.worker.resume.adapt_state`.
"""

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from orch_runtime.worker.resume.loaded_options import as_before_loading
from orch_runtime.worker.resume.lr_schedules import counts_steps, plain, schedulers_of, settings_of
from orch_runtime.worker.resume.object_settings import digests_of
from orch_runtime.worker.state.capture import value_of
from orch_runtime.worker.state.carried_values import CarriedValues
from orch_runtime.worker.state.digests import raw
from orch_runtime.worker.state.prepared import Prepared

MOST_KEYS = 1000


def options_of(prepared: Prepared) -> dict[str, Any]:
    """Return the initial settings of the script's optimizers and other objects as JSON. Call this before training."""
    return {
        "optimizers": [
            {
                "kinds": kinds_of(optimizer),
                "groups": [
                    [[prepared.name_of[id(parameter)] for parameter in group["params"]], options]
                    for group, options in zip(optimizer.param_groups, as_before_loading(optimizer), strict=True)
                ],
                "schedules": {name: settings_of(s) for name, s in schedulers_of(prepared, optimizer).items()},
            }
            for optimizer in prepared.optimizers
        ],
        "others": {
            n: as_before_loading(other)[0]
            for n, other in prepared.named_others().items()
            if has_options_in_state(other)
        },
        "frozen": [name for name, p in zip(prepared.names, prepared.parameters, strict=True) if not p.requires_grad],
        "eval": [name for name, module in prepared.modules if not module.training],
        "buffers": {buffer.name: zlib.crc32(raw(buffer.tensor)) for buffer in prepared.buffers},
        "kept": {name: keys_of(obj) for name, obj in prepared.kept.items()},
        "settings": {name: digests_of(value_of(obj)) for name, obj in _with_settings(prepared)},
    }


def _with_settings(prepared: Prepared) -> Iterator[tuple[str, Any]]:
    """Yield the script's objects whose settings no other rule covers, with their names in a state."""
    kept = {f"keep({name})": obj for name, obj in prepared.kept.items()}
    for name, obj in (prepared.named_others() | kept).items() if prepared.are_the_scripts else ():
        is_covered = isinstance(obj, LRScheduler | torch.amp.GradScaler | torch.nn.Module | CarriedValues)
        if not (is_covered or name in prepared.internal):
            yield name, obj


def has_options_in_state(other: Any) -> bool:
    """Return whether `other` is a GradScaler, or a scheduler that reacts to a metric, like `ReduceLROnPlateau`.

    The `state_dict()` of such an object contains both its constructor's options and values that training changes.
    """
    return isinstance(other, LRScheduler | torch.amp.GradScaler) and not counts_steps(other)


def kinds_of(optimizer: torch.optim.Optimizer) -> list[str]:
    """Return the names of the optimizer's class and its base classes, such as ["AdamW", "Adam"].

    On resume, these names decide whether a saved state is compatible with an optimizer. `Optimizer` itself is left out.
    """
    return [kind.__name__ for kind in type(optimizer).__mro__ if issubclass(kind, torch.optim.Optimizer)][:-1]


def changed(own: Mapping[str, Any], initial: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the user has edited in the script since a checkpoint's run, with their new values.

    `own` has the options that the script sets now. `initial` has those that it set in that run, as JSON values.
    """
    return {key: value for key, value in own.items() if key in initial and plain(value) != initial[key]}


def describe_change(who: str, key: str, value: Any, before: Any, why: str = "") -> str:
    """Return a message that the option `key` resumes with `value`, although the checkpoint has the value `before`.

    `who` names the object that has the option, such as an optimizer.
    """
    now, then = (f"{item:.6g}" if type(item) is float else item for item in (plain(value), plain(before)))
    return f"{who} goes on with {key} {now}, {why or 'as your script sets it now'}; the checkpoint has {then}"


def keys_of(kept: Any) -> list[str] | None:
    """Return the keys or attribute names of an object that the script passed to ``run.keep``.

    Return None if there are more than `MOST_KEYS`. So many keys are taken to come from data, not from the script's
    code.
    """
    keys = kept if isinstance(kept, dict) else getattr(kept, "__dict__", ())
    return [str(key) for key in keys] if len(keys) <= MOST_KEYS else None
