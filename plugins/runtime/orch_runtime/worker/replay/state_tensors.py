"""The weights, buffers and optimizer state in a training state, under names that do not depend on who has stored it."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from orch_core import plugins
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.checkpoint.storage_format import load
from orch_runtime.worker.state.packing import unpack


def stored_tensors(url: str, name: str) -> dict[str, Tensor]:
    """Read the checkpoint `name` from the store at `url`, and return its tensors. Raises as `load` does."""
    stored = load(plugins.installed().make_checkpoint_store(url), name)
    return named_tensors([*stored.model], stored.snapshot.state)


def named_tensors(names: Sequence[str], state: Blob) -> dict[str, Tensor]:
    """Return the tensors of the models, which have the `names`, and those of the optimizers in a captured state."""
    tensors = list(state.tensors)
    found = dict(zip(names, tensors, strict=False))
    for number, packed in enumerate(state.header["optimizers"]):
        for name, values in packed["state"] if "state" in packed else [("state", packed["own"])]:
            found |= _flattened(f"optimizer {number}: {name}", unpack(values, tensors))
    return found


def _flattened(name: str, value: Any) -> dict[str, Tensor]:
    if isinstance(value, Tensor):
        return {name: value}
    items = value.items() if isinstance(value, Mapping) else enumerate(value) if isinstance(value, list | tuple) else ()
    return {inner: tensor for key, item in items for inner, tensor in _flattened(f"{name} {key}", item).items()}
