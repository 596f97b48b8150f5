"""Capturing, restoring and comparing the training state.

The state of step s, written State(s), is the content of the script's registered objects (models, optimizers and so on)
at the moment when ``batches()`` yields step s.

Capturing does not copy parameters or optimizer state, because they do not change until all passes of the step have
ended. Passes do change buffers and ``.grad``, so the caller supplies the values that these had when the step began.

A state is restored in place into the same objects, so tied weights stay tied and schedulers keep their optimizers.
"""

import hashlib
import json
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_runtime.checkpoints.manifests import SCALES
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.devices.accelerator import present
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state import paged_optimizers
from orch_runtime.worker.state.digests import digests_of, raw
from orch_runtime.worker.state.frozen import NOTHING_FROZEN, Frozen
from orch_runtime.worker.state.leftover_gradients import unwatched
from orch_runtime.worker.state.packing import Packer, copied, sharded_in, shifted, tensors_in, unpack
from orch_runtime.worker.state.prepared import Prepared, state_dicts
from orch_runtime.worker.state.scaler_copies import scaler_copies

VERSION = 1
FOUND = "keep(found "  # begins the names of what orch finds in a script's own loop
ALWAYS_HASHED_BYTES = 64 << 20  # a smaller model has its `weights_sha256` however busy the machine is
OPTIONS = "an optimizer's options, such as a learning rate"  # the entry for whatever has no digest of its own


@dataclass(frozen=True, slots=True)
class Captured:
    """A captured training state, as a JSON header and a list of tensors. `names` labels the tensors for messages.

    A DTensor is represented by this process's local piece of it. `like` maps the index of each such piece to the name
    of a parameter that is split over the processes in the same way. All other tensors and the header are equal in all
    processes of a worker.
    """

    header: dict[str, Any]
    tensors: list[Tensor]
    names: list[str]
    like: dict[int, str] = field(default_factory=dict)

    def blob(self) -> Blob:
        return Blob(self.header, self.tensors)

    @property
    def _others(self) -> dict[str, Any]:
        """The serialized schedulers and other objects that are neither models nor optimizers, by name.

        They are used to compare the members' states, so objects that may differ between members are left out.
        """
        may_differ = self.header.get("mine", ())  # older checkpoints have none
        others = {name: value for name, value in sorted(self.header["others"].items()) if name not in may_differ}
        return _without_positions(others) if self._declared_own else others

    @property
    def _declared_own(self) -> list[str]:
        """The objects that may differ between members, without the found ones, which not every job needs."""
        return [name for name in self.header.get("mine", ()) if not name.startswith(FOUND)]

    @property
    def shared_indices(self) -> list[int]:
        """The indices of the tensors that must be equal on all members."""
        may_differ = tuple(self.header.get("mine", ()))
        return [
            index
            for index, name in enumerate(self.names or [""] * len(self.tensors))
            if not name.startswith(may_differ)
        ]

    @property
    def _shared(self) -> list[tuple[str, Tensor]]:
        """A (name, tensor) pair for each tensor of the training state that must be equal on all members."""
        return [(self.names[index] if self.names else "", self.tensors[index]) for index in self.shared_indices]

    @property
    def _compared(self) -> dict[str, Any]:
        """The non-tensor values of the training state that must be equal on all members.

        Eval mode is excluded: a member that evaluates alone may leave its model in eval mode until the next epoch.
        """
        compared = {name: value for name, value in self.header.items() if name != "eval"} | {"others": self._others}
        return compared | {"mine": self._declared_own} if "mine" in compared else compared

    def digests(self) -> list[int]:
        """Return a list of checksums with which the members compare their training states.

        There is one for each tensor and each object, such as a scheduler, that must be equal on all members. The last
        checksum covers the remaining values, which are mostly optimizer options.
        """
        values = [*self._others.values(), {**self._compared, "others": None}]
        digests = (zlib.crc32(_compared_text(value)) for value in values)
        return [*digests_of([tensor for _, tensor in self._shared]), *digests]

    def tensor_digest(self) -> int:
        """Return one checksum over all tensors of the training state that must be equal on all members."""
        return zlib.crc32(str(digests_of([tensor for _, tensor in self._shared])).encode())

    def header_digest(self) -> int:
        """Return one checksum of all non-tensor state that must be equal on all members."""
        return zlib.crc32(_compared_text(self._compared))

    def entries(self) -> list[str]:
        """Return the name of the tensor or object behind each checksum of :meth:`digests`, to report which differs."""
        return [*(name for name, _ in self._shared), *self._others, OPTIONS]

    def sha256(self) -> str:
        digest = hashlib.sha256(_compared_text(self._compared))
        for _, tensor in self._shared:
            digest.update(raw(tensor))
        return digest.hexdigest()


def _compared_text(packed: Any) -> bytes:
    """Encode the serialized values `packed` as JSON bytes, for a comparison between members.

    The tensors' devices are left out. They may differ between members, because `load_state_dict` can move a tensor.
    """
    return json.dumps(packed, sort_keys=True).replace(', "there": true}', "}").encode()  # a string escapes its quotes


def _without_positions(packed: Any) -> Any:
    """Return the serialized values `packed` with None in place of each tensor, so that members can compare them.

    A serialized tensor is an index into the list of all tensors of the training state. The same tensor can have another
    index on another member, because the list also covers objects that may differ between members.
    """
    if isinstance(packed, list):
        return [*map(_without_positions, packed)]
    if isinstance(packed, dict):
        is_tensor = type(packed.get("tensor", packed.get("array"))) is int
        return None if is_tensor else {key: _without_positions(value) for key, value in packed.items()}
    return packed


class Start(msgspec.Struct, frozen=True):
    """A record of the values that passes may change, such as buffers and gradients, taken when a batch begins."""

    buffers: Sequence[Tensor]  # copies: passes change them
    grads: list[Tensor | None]
    requires_grad: Sequence[bool]
    resting: Sequence[str]  # modules that were in eval mode
    options: Sequence[Sequence[Mapping[str, Any]]]  # per optimizer and group
    others: Frozen  # all other prepared and kept objects, except those that are read late
    omitted: Collection[int] = ()  # the positions of the `grads` that a state leaves out: see `leftover_gradients.py`
    habit: str = ""  # what the script does with `grads`
    scalers: Mapping[str, torch.amp.GradScaler] = {}  # copies of those that `others` lacks

    @classmethod
    def of(cls, prepared: Prepared, buffers: Sequence[Tensor] | None = None) -> Start:
        """Record the buffers, gradients and other values that a pass may change, as they are at the start of a batch.

        A caller that has already copied the models' buffers can give those copies as `buffers`, to avoid a second copy.
        """
        scalers = scaler_copies(prepared)
        return cls(
            [buffer.detach().clone() for buffer in prepared.buffer_tensors()] if buffers is None else buffers,
            [parameter.grad for parameter in prepared.parameters],
            [parameter.requires_grad for parameter in prepared.parameters],
            [name for name, module in prepared.modules if not module.training],
            [[*map(without_params, optimizer.param_groups)] for optimizer in prepared.optimizers],
            _frozen(prepared, late=False, known=scalers),
            prepared.leftovers.omitted,
            prepared.leftovers.habit,
            scalers,
        )


def _frozen(prepared: Prepared, *, late: bool, known: Collection[str] = ()) -> Frozen:
    """Serialize the objects given to ``run.keep`` and ``run.prepare``, other than models and optimizers.

    If `late` is true, only the objects that declare that passes never change them are serialized. If it is false, only
    the remaining objects are serialized. Objects whose names are in `known` are always skipped.
    """
    if not late and all(map(_is_read_late, chain(prepared.others, prepared.kept.values()))):  # as in most steps
        return NOTHING_FROZEN
    others = ((name, obj, obj.state_dict) for name, obj in prepared.named_others().items())
    kept = ((f"keep({name})", obj, partial(value_of, obj)) for name, obj in sorted(prepared.kept.items()))
    wanted = [(n, read) for n, obj, read in chain(others, kept) if _is_read_late(obj) == late and n not in known]
    wanted.sort(key=lambda item: item[0].startswith(FOUND))  # so that the other tensors' positions are the same
    values = ((name, read()) for name, read in wanted)
    if late:
        return Frozen.of(values, prepared.sharded_like)
    frozen = Frozen.of(values, prepared.sharded_like, prepared.long_lists)
    prepared.long_lists = frozen.lists
    return frozen


def _is_read_late(obj: Any) -> bool:
    """Return whether `obj` declares that no forward or backward pass changes it.

    Other objects are copied at the start of every step. Such an object is read only when its state is needed.
    """
    return getattr(obj, "changes_in_passes", None) is False


def capture(prepared: Prepared, start: Start, apart: Collection[str] = (), *, with_found: bool = True) -> Captured:
    """Return the training state as it was when the current step began.

    `start` has the original values of everything that passes may have changed since then. `apart` names the parameters
    whose optimizer state is left out, because only some members hold it. `with_found` may leave out what orch finds
    in a script's variables, which is slow to read. Raises ConfigurationError for a value that cannot be serialized.
    """
    packer = Packer(lambda tensor: prepared.name_of.get(id(tensor)), prepared.sharded_like, accepts_sparse=True)
    for name, parameter in zip(prepared.names, prepared.parameters, strict=True):
        packer.add(parameter, name)
    for buffer, value in zip(prepared.buffers, start.buffers, strict=True):
        packer.add(value, buffer.name)
    omitted = {*start.omitted}
    left = [
        None if grad is None or position in omitted else _pack_gradient(packer, unwatched(grad), f"{name}.grad")
        for position, (name, grad) in enumerate(zip(prepared.names, start.grads, strict=True))
    ]
    others = start.others.whole(prepared.sharded_like)
    found = (kept for name in prepared.kept if (kept := f"keep({name})").startswith(FOUND))
    late = _frozen(prepared, late=True, known={*others.values, *(() if with_found else found)})
    scalers = Frozen.of((name, scaler.state_dict()) for name, scaler in start.scalers.items())  # without tensors
    header = {
        "version": VERSION,
        "grads": left,
        "omitted_grads": sorted(omitted),
        "old_grads_are": start.habit,
        "requires_grad": list(start.requires_grad),
        "eval": list(start.resting),
        "optimizers": [
            _capture_optimizer(prepared, optimizer, options, packer, apart)
            for optimizer, options in zip(prepared.optimizers, start.options, strict=True)
        ],
        "others": {**others.values, **scalers.values, **shifted(late.values, len(others.tensors))},
        "others_from": len(packer.tensors),
        "mine": [f"keep({name})" for name, obj in sorted(prepared.kept.items()) if getattr(obj, "may_differ", False)],
    }
    tensors = [*others.tensors, *late.tensors]
    names = [*others.names, *late.names]
    like = packer.like | {len(packer.tensors) + index: name for index, name in others.like.items()}
    like |= {len(packer.tensors) + len(others.tensors) + index: name for index, name in late.like.items()}
    return Captured(header, [*packer.tensors, *tensors], [*packer.names, *names], like)


def _pack_gradient(packer: Packer, gradient: Tensor, name: str) -> Any:
    """Return a gradient's entry in a state's header: a tensor index, or a packed value if the gradient is sparse."""
    return packer.pack(gradient, name) if gradient.is_sparse else packer.add(gradient, name)


def unpack_gradient(entry: Any, tensors: list[Tensor]) -> Tensor:
    """Return the gradient that an `entry` of "grads" in a state's header describes, without copying it."""
    return tensors[entry] if isinstance(entry, int) else unpack(entry, tensors)


def install(prepared: Prepared, blob: Blob) -> None:
    """Load a captured training state in place into the script's models, optimizers and other registered objects.

    For a parameter that is a DTensor, the state may contain either the whole tensor or just this process's piece. The
    same holds for its gradient and its optimizer state.

    Raises MalformedMessage if the state cannot be parsed, and ConfigurationError if it does not fit the objects.
    """
    header = blob.header
    tensors = list(blob.tensors)
    count = len(prepared.parameters)
    first = len(prepared.parameters) + len(prepared.buffers)
    try:
        if header["version"] != VERSION:
            raise MalformedMessage(f"a state has version {header['version']}; this program speaks version {VERSION}")
        prepared.scales.cast_biases(zip(prepared.parameters, tensors, strict=False))
        _check_shapes(prepared, tensors)
        if prepared.is_sharded:
            _restore_sharding(prepared, header, tensors)
        with torch.no_grad():
            for parameter, value in zip(prepared.parameters, tensors[:count], strict=True):
                parameter.copy_(local_shards.sharded_like(value, parameter))
        for buffer, value in zip(prepared.buffers, tensors[count:first], strict=True):
            buffer.put(value)
        for parameter, requires, left in zip(
            prepared.parameters, header["requires_grad"], header["grads"], strict=True
        ):
            if parameter.requires_grad != requires:
                parameter.requires_grad_(requires)
            parameter.grad = (
                None if left is None else _copy_like(unpack_gradient(left, tensors), parameter, parameter.dtype)
            )
        omitted = [prepared.parameters[position] for position in header.get("omitted_grads", ())]
        for parameter in omitted:
            parameter.grad = torch.full_like(parameter, torch.nan, requires_grad=False)
        prepared.leftovers.adopt(header.get("old_grads_are", ""), are_stand_ins=bool(omitted))
        if "eval" in header:  # older checkpoints lack it
            in_eval_mode = {*header["eval"]}
            for name, module in prepared.modules:
                module.training = name not in in_eval_mode
        for optimizer, saved in zip(prepared.optimizers, header["optimizers"], strict=True):
            _install_optimizer(prepared, optimizer, saved, tensors)
        names = sorted([*prepared.named_others(), *_kept(prepared)])
        if {*header["others"]} not in ({*names}, {*names} - {SCALES}):  # older checkpoints have no scales
            raise ConfigurationError(
                f"this worker has prepared and keeps {names}, the others {sorted(header['others'])}: "
                f"call run.prepare() and run.keep() in the same way on every worker, before run.epochs()"
            )
        _install_others(prepared, header["others"], tensors[header["others_from"] :])
        _note_restore(prepared)
    except (KeyError, IndexError, TypeError) as error:
        raise MalformedMessage(f"a state cannot be read: {error!r}") from error
    except ValueError as error:
        raise ConfigurationError(
            f"the state of the other workers does not fit this worker's objects ({error}): prepare the same ones "
            f"everywhere"
        ) from error


def reload(prepared: Prepared, header: Mapping[str, Any], tensors: list[Tensor], changed: Collection[str]) -> None:
    """Finish loading another member's training state, after its tensors were copied into this member's tensors.

    That copy has already restored the parameters and the tensors of ordinary optimizers. Unlike :func:`install`, this
    function does not copy them again. It loads only the rest: buffers, options and other objects.

    `header` is the header of the other member's state, and `tensors` are the tensors to which it refers. `changed` has
    the labels (see :meth:`Captured.entries`) of the parts in which the two states differed.
    """
    for buffer, value in zip(prepared.buffers, tensors[len(prepared.parameters) :], strict=False):
        if buffer.name in changed:
            buffer.put(value)
    _note_restore(prepared)
    others = {name: packed_object for name, packed_object in header["others"].items() if _has_entry(changed, name)}
    if prepared.is_sharded:
        _restore_sharding(prepared, {**header, "others": others}, tensors)
    by_name = dict(zip(prepared.names, prepared.parameters, strict=True))
    for optimizer, packed_optimizer in zip(prepared.optimizers, header["optimizers"], strict=True):
        if "own" in packed_optimizer and (OPTIONS in changed or _has_entry(changed, type(optimizer).__name__)):
            _install_optimizer(
                prepared, optimizer, packed_optimizer, tensors
            )  # its state_dict() may have returned copies
        elif OPTIONS in changed:
            groups = zip(optimizer.param_groups, (options for _, options in packed_optimizer["groups"]), strict=True)
            for target, packed in (
                *groups,
                *((optimizer.state[by_name[name]], packed_state) for name, packed_state in packed_optimizer["state"]),
            ):
                target.update({key: item for key, item in unpack(packed, tensors).items() if not tensors_in([item])})
    _install_others(prepared, others, tensors[header["others_from"] :])


def _has_entry(entries: Collection[str], name: str) -> bool:
    return any(entry == name or entry.startswith(f"{name}.") for entry in entries)


def _kept(prepared: Prepared) -> dict[str, Any]:
    return {f"keep({name})": obj for name, obj in prepared.kept.items()}


def restored_from_host(prepared: Prepared) -> set[str]:
    """Return the names of the script's objects whose saved state can be loaded directly from CPU tensors.

    Their state need not be moved to the device first, which saves device memory.
    """
    return {SCALES, *(name for name, obj in _kept(prepared).items() if _copies_in_place(obj))}


def _note_restore(prepared: Prepared) -> None:
    """Keep the checks of partitioned weights from taking orch's writes for the script's."""
    prepared.restores += 1
    for state in prepared.partitioned.values():
        state.accept_handle()


def _install_others(prepared: Prepared, packed: Mapping[str, Any], tensors: list[Tensor]) -> None:
    """Restore the objects in `packed`, which are neither models nor optimizers."""
    prepared_objects = prepared.named_others()
    kept = _kept(prepared)
    in_place = restored_from_host(prepared)
    others = {name: unpack(raw, tensors, there=None if name in in_place else present()) for name, raw in packed.items()}
    for name, value in others.items():
        try:
            if name in prepared_objects:
                _load(prepared_objects[name], value)
            elif name in in_place and isinstance(kept[name], nn.Module):
                kept[name].load_state_dict(value)
            else:
                _put_back(kept[name], value)
        except Exception as error:  # whatever the script's own load_state_dict raises
            raise ConfigurationError(f"{name} does not take the state that it had: {error!r}") from error


def weights_sha256(models: Sequence[nn.Module], is_too_late: Callable[[], bool] = lambda: False) -> str:
    """Return the SHA-256 of the models' state dicts: each tensor's name, dtype, shape and bytes, in name order.

    All local ranks must call this, because tensors that are split among them are gathered, one at a time.

    For a large model, `is_too_late()` is called before each tensor. If it returns True, hashing stops and the result is
    "".
    """
    digest = hashlib.sha256()
    entries = [*state_dicts(models)]
    is_large = sum(value.numel() * value.itemsize for _, value in entries) > ALWAYS_HASHED_BYTES
    for name, value in entries:
        if is_large and is_too_late():
            return ""
        digest.update(f"{name} {str(value.dtype).removeprefix('torch.')} {list(value.shape)}\n".encode())
        digest.update(raw(local_shards.whole(value)))
    return digest.hexdigest()


def _restore_sharding(prepared: Prepared, header: Mapping[str, Any], tensors: list[Tensor]) -> None:
    """Turn the entries of `tensors` that were captured from DTensors back into DTensors, modifying the list.

    This covers the state of optimizers and other registered objects, but not the models' tensors.
    """
    prepared.reshard()
    by_name = dict(zip(prepared.names, prepared.parameters, strict=True))
    for part, first in ((header["optimizers"], 0), (header["others"], header["others_from"])):
        for index, name in sharded_in(part).items():
            tensors[first + index] = local_shards.sharded_like(tensors[first + index], by_name[name])


def _copy_like(value: Tensor, parameter: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a copy of `value` with the device, memory format and sharding of `parameter`."""
    if value.is_sparse:
        return value.to(parameter.device, dtype).clone()
    result = torch.empty_like(parameter, dtype=dtype, requires_grad=False)
    return result.copy_(local_shards.sharded_like(value, parameter)).detach()


def _check_shapes(prepared: Prepared, tensors: Sequence[Tensor]) -> None:
    for name, parameter, value in zip(prepared.names, prepared.parameters, tensors, strict=False):
        if not local_shards.fits(value, parameter) or parameter.dtype != value.dtype:
            raise ConfigurationError(
                f"parameter {name} is {parameter.dtype} {tuple(parameter.shape)} here and {value.dtype} "
                f"{tuple(value.shape)} on the other workers: build the same model everywhere"
            )


# ---- optimizers


def without_params(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of an optimizer's parameter group, that is, every entry but "params"."""
    options = dict(group)
    options.pop("params", None)
    return options


def _capture_optimizer(
    prepared: Prepared,
    optimizer: torch.optim.Optimizer,
    options: Sequence[Mapping[str, Any]],
    packer: Packer,
    apart: Collection[str],
) -> dict[str, Any]:
    kind = type(optimizer).__name__
    groups = []
    for index, (group, values) in enumerate(zip(optimizer.param_groups, options, strict=False)):
        members = [prepared.name_of[id(parameter)] for parameter in group["params"]]
        groups.append([members, packer.pack(values, f"{kind} group {index}")])
    if type(optimizer).state_dict is not torch.optim.Optimizer.state_dict:  # it has more state than a plain one
        state = {key: value for key, value in optimizer.state_dict().items() if key != "param_groups"}
        return {"groups": groups, "own": packer.pack(state, kind)}
    order = {name: index for index, name in enumerate(prepared.names)}
    held: dict[str, Any] = {}
    for parameter, values in optimizer.state.items():
        name = prepared.name_of.get(id(parameter))
        if name is None:
            raise ConfigurationError(
                f"{kind} keeps state for something that is not a prepared parameter, so it cannot recover"
            )
        if name not in apart:
            held[name] = values
    # Sort in the parameters' order, not the optimizer's: a restored state must give the same digest.
    by_name = [[name, packer.pack(held[name], f"{kind} {name}")] for name in sorted(held, key=order.__getitem__)]
    return {"groups": groups, "state": by_name}


def _install_optimizer(
    prepared: Prepared, optimizer: torch.optim.Optimizer, raw: Mapping[str, Any], tensors: list[Tensor]
) -> None:
    by_name = dict(zip(prepared.names, prepared.parameters, strict=True))
    groups = optimizer.param_groups
    del groups[len(raw["groups"]) :]
    while len(groups) < len(raw["groups"]):
        groups.append({})
    script_options = raw.get(
        "mine", [()] * len(groups)
    )  # in a resumed job: the options that stay as the script has set them
    for group, (members, options), kept_keys in zip(groups, raw["groups"], script_options, strict=True):
        fresh = unpack(options, tensors) | {key: group[key] for key in kept_keys}
        for key in [key for key in group if key not in fresh and key != "params"]:
            del group[key]
        group["params"] = [by_name[name] for name in members]
        for key, value in fresh.items():
            group[key] = value.clone() if isinstance(value, Tensor) else value
    if "own" in raw:
        state = unpack(raw["own"], tensors)
        plain = torch.optim.Optimizer.state_dict(optimizer)
        paged_optimizers.load(optimizer, {**state, "param_groups": plain["param_groups"]})
        return
    on_device = {
        name
        for group, (members, _) in zip(groups, raw["groups"], strict=True)
        if group.get("fused") or group.get("capturable")
        for name in members
    }
    optimizer.state.clear()
    for name, values in raw["state"]:
        parameter = by_name[name]
        optimizer.state[parameter] = place_like_parameter(
            unpack(values, tensors, there=parameter.device), parameter, counts_there=name in on_device
        )


def place_like_parameter(values: Any, parameter: Tensor, *, counts_there: bool) -> Any:
    """Return a copy of `values`, the optimizer state of `parameter`, with each tensor where the optimizer expects it.

    A non-scalar tensor with the parameter's shape gets the parameter's device and memory format.

    The remaining tensors, such as the counter `step`, follow the first rule that applies:

    * If `counts_there` is true, they move to the parameter's device. `fused` and `capturable` optimizers need this.
    * If the whole state is on the CPU, all except `step` move to the parameter's device, as in `load_state_dict`.
    * Otherwise they stay where they are.
    """
    has_device_tensor = any(not tensor.is_cpu for tensor in tensors_in([values]))

    def placed(value: Any, key: Any = None) -> Any:
        match value:
            case Tensor() if local_shards.fits(value, parameter) and value.dim() > 0:
                return _copy_like(value, parameter, value.dtype)
            case Tensor() if counts_there or not (has_device_tensor or key == "step"):
                return value.to(parameter.device, copy=True)
            case Tensor():
                return value.clone()
            case dict():
                return type(value)((key, placed(item, key)) for key, item in value.items())
            case list():
                return [placed(item) for item in value]
        return value

    return placed(values)


# ---- everything else


def value_of(obj: Any) -> Any:
    """Return the value that represents an object passed to ``run.keep`` in the training state."""
    if isinstance(obj, torch.Generator):
        return obj.get_state()
    if isinstance(obj, Tensor | dict | list):
        return obj
    if callable(getattr(obj, "state_dict", None)):
        return obj.state_dict()
    return vars(obj)


def _copies_in_place(obj: Any) -> bool:
    """Return whether loading a state into `obj` only copies values into tensors that it already has.

    If so, the state can be loaded directly from the CPU. Any other object might keep the tensors that it is given, so
    they must be moved to the device first. For a large object, such as a teacher model, that extra copy may not fit.
    """
    if not isinstance(obj, nn.Module):
        return isinstance(obj, Tensor)
    methods = ("load_state_dict", "_load_from_state_dict", "set_extra_state")
    return not any(
        module._load_state_dict_pre_hooks
        or any(not getattr(type(module), name).__module__.startswith("torch.nn.modules.") for name in methods)
        for module in obj.modules()
    )


def _put_back(obj: Any, value: Any) -> None:
    match obj:
        case torch.Generator():
            obj.set_state(value)
        case Tensor():
            with torch.no_grad():
                obj.copy_(local_shards.sharded_like(value, obj))
        case dict():
            obj.clear()
            obj.update(copied(value))
        case list():
            obj[:] = copied(value)
        case _ if callable(getattr(obj, "load_state_dict", None)):
            _load(obj, value)
        case _:
            vars(obj).clear()
            vars(obj).update(copied(value))


def _load(obj: Any, value: Any) -> None:
    if value or obj.state_dict() != {}:  # a disabled GradScaler refuses its own empty state
        obj.load_state_dict(copied(value))
