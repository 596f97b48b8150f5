"""Export of a checkpoint to PyTorch's formats: a `torch.save` file, or a distributed checkpoint folder.

Both contain `{"step": ..., "model": ..., "optimizer": ..., "others": ...}`. If the job does not have exactly one model,
a list `models` replaces `model`, and the same goes for optimizers. `others` has the script's other saved objects,
except for values that `torch.load(weights_only=True)` would refuse. Secrets stay references.

A table whose rows were divided among the workers is exported as an ordinary weight of its model. Its optimizer state is
under the additional key `tables`, and also in the state of its optimizer if that is of the table's kind.

The tensors are memory-mapped from an unnamed temporary file next to the export, so the state need not fit into memory.
"""

import mmap
import os
import shutil
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed import checkpoint as dcp

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import copy_permissions, write_atomically
from orch_runtime.checkpoints import block_index, tensors
from orch_runtime.checkpoints.manifests import SCALES, WEIGHTS, global_step
from orch_runtime.checkpoints.verified_reads import OnProgress
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.local import known_secrets
from orch_runtime.local.parameter_names import exported
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.worker.state import stored_secrets
from orch_runtime.worker.state.owned_optimizer_state import merge_optimizer_state
from orch_runtime.worker.state.packing import unpack
from orch_runtime.worker.state.tensorfile import meant

ALIGNED = 64  # bytes


def write_file(store: CheckpointStore, manifest: Manifest, path: Path, on_progress: OnProgress) -> None:
    """Export a checkpoint to a file for `torch.load(path, weights_only=True)`. Raises MalformedMessage, OSError."""
    with _mapped(store, manifest, path.absolute().parent, on_progress) as mapped:
        state = state_of(manifest, mapped)
        write_atomically(path, lambda file: torch.save(state, file))


def write_folder(store: CheckpointStore, manifest: Manifest, folder: Path, on_progress: OnProgress) -> None:
    """Export a checkpoint to a folder for `torch.distributed.checkpoint.load`.

    Optimizer state is keyed by parameter name, as in that package's `get_state_dict`. Raises ConfigurationError,
    MalformedMessage and OSError.
    """
    if folder.exists() and any(folder.iterdir()):
        raise ConfigurationError(f"{folder} is not empty: name another folder")
    folder.absolute().parent.mkdir(parents=True, exist_ok=True)
    scratch = folder.with_name(f".{folder.name}.{os.getpid()}.tmp")
    try:
        with _mapped(store, manifest, folder.absolute().parent, on_progress) as mapped:
            state = state_of(manifest, mapped, by_name=True)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch warns that there is no process group, as intended
                dcp.save(state, storage_writer=dcp.FileSystemWriter(scratch), no_dist=True)
        copy_permissions(folder, scratch)
        os.replace(scratch, folder)
    except dcp.CheckpointException as error:  # a BaseException that wraps the actual error
        [(cause, _), *_] = error.failures.values()
        if isinstance(cause, OSError):
            raise cause from error
        raise ConfigurationError(f"torch cannot write this state into {folder} ({cause}): use a .pt file") from error
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def state_of(manifest: Manifest, found: Mapping[str, Tensor], *, by_name: bool = False) -> dict[str, Any]:
    """Convert a checkpoint to a dictionary of its step, model states and optimizer states, for PyTorch to save.

    `found` has the checkpoint's tensors by key. If `by_name` is true, the optimizer states refer to parameters by name
    instead of by index.
    """
    tensor_count = manifest["header"]["own"]
    state_tensors = [found[key] for key in manifest["tensors"][:tensor_count]]
    header = stored_secrets.in_state(manifest["header"]["state"], known_secrets.current().redact)
    whole = merge_optimizer_state(Blob(header, state_tensors), manifest, found)
    state = whole.header
    state_tensors = list(whole.tensors)
    labels = _labels(manifest) if by_name else None
    tables = _table_states(manifest, found)
    optimizers = [_optimizer(raw, state_tensors, labels, tables) for raw in state["optimizers"]]
    others = {name: unpack(raw, state_tensors[state["others_from"] :]) for name, raw in state["others"].items()}
    entries = others.pop(SCALES, {}) | others
    models = [
        {
            exported(name): found.get(f"{WEIGHTS}{stored}", entries.get(stored))
            for name, stored in model.items()
            if stored
        }
        for model in manifest["models"]
    ]
    return {
        "step": global_step(manifest),
        **({"trust": manifest["trust"]} if "trust" in manifest else {}),
        **_one_or_all("model", models),
        **_one_or_all("optimizer", optimizers),
        **({"tables": {_labels(manifest)[handle]: table for handle, table in tables.items()}} if tables else {}),
        "others": {name: value for name, value in others.items() if _is_plain(value)},
    }


def _table_states(manifest: Manifest, found: Mapping[str, Tensor]) -> dict[str, dict[str, Any]]:
    """Return the optimizer state and step count of each partitioned table, by the stored name of its handle."""
    states = {}
    for name, layout in block_index.layouts(manifest).items():
        keys = block_index.whole_keys(name, layout)
        moments = {state: found[key] for state, key in zip(layout.names[1:], keys[1:], strict=True)}
        states[manifest["partitioned"][name]["handle"]] = {"step": manifest["header"]["versions"][name], **moments}
    return states


def _state_in_group(table: Mapping[str, Any], group: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a table's state as the optimizer with the parameter `group` keeps it, or None if that is of another kind.

    Checkpoints do not record an optimizer's class, but the options of PyTorch's classes identify them.
    """
    is_adagrad = "sum" in table and "lr_decay" in group
    is_adam = "exp_avg_sq" in table and "amsgrad" in group and not group["amsgrad"]
    if is_adagrad or is_adam:
        return {**table, "step": torch.tensor(float(table["step"]))}
    is_sparse_adam = "exp_avg_sq" in table and "betas" in group and "weight_decay" not in group
    return dict(table) if is_sparse_adam else None


def _one_or_all(name: str, found: Sequence[Any]) -> dict[str, Any]:
    return {name: found[0]} if len(found) == 1 else {f"{name}s": list(found)}


def _labels(manifest: Manifest) -> dict[str, str]:
    """Return a map from each parameter's name in the checkpoint to its name in the exported models."""
    models = manifest["models"]
    labels: dict[str, str] = {}
    for index, model in enumerate(models):
        for name, stored in model.items():
            labels.setdefault(stored, f"{index}:{exported(name)}" if len(models) > 1 else exported(name))
    return labels | {row["handle"]: labels[name] for name, row in manifest.get("partitioned", {}).items()}


def _optimizer(
    raw: Mapping[str, Any],
    inside: list[Tensor],
    labels: Mapping[str, str] | None,
    tables: Mapping[str, Mapping[str, Any]],
) -> dict[str, Any]:
    """Convert an optimizer's state from the checkpoint's format to that of `Optimizer.state_dict()`.

    `raw` describes the state, and refers to the tensors in `inside`. Parameters are numbered in the order of the
    parameter groups. To identify them by name instead, pass `labels`, a map from stored names to exported names.
    `tables` has the states that replace those of the tables' handles.
    """
    names = list(dict.fromkeys(name for members, _ in raw["groups"] for name in members))
    label: Mapping[str, Any] = {name: i if labels is None else labels.get(name, name) for i, name in enumerate(names)}
    groups = [{**unpack(options, inside), "params": [label[n] for n in members]} for members, options in raw["groups"]]
    if "own" not in raw:
        by_name = {name: unpack(values, inside) for name, values in raw["state"] if name not in tables}
        for (members, _), group in zip(raw["groups"], groups, strict=True):
            of_tables = {name: _state_in_group(tables[name], group) for name in members if name in tables}
            by_name |= {name: values for name, values in of_tables.items() if values is not None}
        return {"state": {label[name]: values for name, values in by_name.items()}, "param_groups": groups}
    state = dict(unpack(raw["own"], inside))  # the optimizer overrides state_dict()
    if labels is not None:
        held = state.get("state", {}).items()
        state["state"] = {label[names[key]] if isinstance(key, int) else key: value for key, value in held}
    return {**state, "param_groups": groups}


def _is_plain(value: Any) -> bool:
    """Return whether `torch.load(weights_only=True)` accepts `value` without any allow-listed class."""
    match value:
        case None | bool() | int() | float() | str() | bytes() | Tensor() | torch.dtype() | torch.device():
            return type(value).__module__ != "numpy"
        case dict():
            return all(_is_plain(key) and _is_plain(item) for key, item in value.items())
        case list() | tuple():
            return all(_is_plain(item) for item in value)
    return False


@contextmanager
def _mapped(
    store: CheckpointStore, manifest: Manifest, folder: Path, on_progress: OnProgress
) -> Iterator[dict[str, Tensor]]:
    """Copy all tensors of a checkpoint into an unnamed file in `folder`, and yield them memory-mapped, by key.

    The kernel keeps as much of the file in memory as fits. A full disk raises an error here, not later when a page is
    touched.
    """
    parts = tensors.parts(store, manifest)
    entries = tensors.contents(parts)
    offsets = dict[str, int]()
    end = 0
    for key, tensor in entries.items():
        offsets[key] = end
        end += -(-tensor.size // ALIGNED) * ALIGNED
    with tempfile.TemporaryFile(dir=folder) as file:
        for tensor, at, piece in tensors.read(store, parts, offsets.__contains__, on_progress):
            file.seek(offsets[tensor.key] + at)
            file.write(piece)
        file.truncate(max(end, 1))
        file.flush()
        # Linux refuses a private mapping that exceeds the memory, as tables may. Some file systems lack shared ones.
        access = mmap.ACCESS_WRITE if "partitioned" in manifest else mmap.ACCESS_COPY
        memory = mmap.mmap(file.fileno(), 0, access=access)
        yield {key: _tensor(memory, offsets[key], tensor) for key, tensor in entries.items()}


def _tensor(memory: mmap.mmap, begin: int, about: tensors.Stored) -> Tensor:
    dtype, shape = meant(about.stored, about.dims, about.missing)
    if not about.size:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(memory, dtype=torch.uint8, count=about.size, offset=begin).view(dtype).reshape(shape)
