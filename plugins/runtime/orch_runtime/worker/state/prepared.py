"""The registry of the objects that a script passes to ``run.prepare`` and ``run.keep``, which survive failures.

The script's own objects are read and written; nothing is wrapped. A parameter or buffer has the same name as in its
model (:mod:`orch_runtime.local.parameter_names`). With several models, the name is prefixed with the model's
index in the order of ``run.prepare``, as in ``1:weight``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.partitioned import PartitionedState, omitting_blocks
from orch_runtime.dataplane.tensors.dtypes import why_not
from orch_runtime.local.parameter_names import COMPILED, bare, true_names
from orch_runtime.worker.sharded import fsdp_state, local_shards
from orch_runtime.worker.state.carried_values import CarriedValues
from orch_runtime.worker.state.leftover_gradients import LeftoverGradients
from orch_runtime.worker.state.quantization_scales import QuantizationScales

PLAIN_KEPT = (dict, list, Tensor, torch.Generator)
PARALLEL = (nn.DataParallel, nn.parallel.DistributedDataParallel)
EXTRA_STATE = "extra state of "  # the name prefix of a module's extra state


@dataclass(frozen=True, slots=True)
class NamedBuffer:
    """A reference to a module's buffer that looks the tensor up on each use, because the module may replace it."""

    name: str
    owner: nn.Module
    key: str
    lengths: tuple[tuple[str, int, int], ...]  # attributes that began equal to a dimension: name, dimension, value

    @classmethod
    def of(cls, name: str, owner: nn.Module, key: str) -> NamedBuffer:
        numbers = [(attribute, value) for attribute, value in vars(owner).items() if type(value) is int]
        sizes = enumerate(getattr(owner._buffers[key], "shape", ()))
        lengths = ((attribute, dim, size) for dim, size in sizes for attribute, value in numbers if value == size)
        return cls(name, owner, key, tuple(lengths))

    @property
    def tensor(self) -> Tensor:
        found = self.owner._buffers.get(self.key)
        if found is None:
            raise LoopError(
                f"buffer {self.name} was removed after prepare(): a buffer may change, but must stay a tensor"
            )
        return found

    def put(self, value: Tensor) -> None:
        """Set the buffer to `value`, in place if shape and dtype match."""
        present = self.owner._buffers.get(self.key)
        with torch.no_grad():
            if present is not None and present.shape == value.shape and present.dtype == value.dtype:
                present.copy_(value)
            else:
                device = value.device if present is None else present.device
                self.owner._buffers[self.key] = value.detach().clone().to(device)

    def check_lengths(self, new: torch.Size) -> None:
        """Raise LoopError if giving the buffer the shape `new` would leave an outdated length in its module.

        Some modules store a buffer's length in an ordinary attribute, which orch cannot keep equal on all workers.
        """
        old = self.tensor.shape
        for attribute, dim, initial in self.lengths:
            if dim < len(old) == len(new) and initial != old[dim] == getattr(self.owner, attribute, None) != new[dim]:
                raise LoopError(
                    f"buffer {self.name} changes its shape, and its module keeps the length in self.{attribute}, which "
                    f"orch cannot keep equal on all workers: use self.{self.key}.shape[{dim}] instead, or create the "
                    f"buffer in its largest shape"
                )


@dataclass(frozen=True, slots=True)
class ExtraState:
    """An adapter that exposes a module's ``get_extra_state`` and ``set_extra_state`` as a `state_dict` object."""

    name: str
    module: nn.Module

    def state_dict(self) -> Any:
        return self.module.get_extra_state()

    def load_state_dict(self, value: Any) -> None:
        self.module.set_extra_state(value)


class EarlierPart:
    """The base class of a reader for a part of the state that only earlier releases have stored under `name`."""

    name: str

    def state_dict(self) -> dict[str, Any]:
        return {}


_NAMED = ExtraState | CarriedValues | EarlierPart | QuantizationScales


class Prepared:
    """The models, optimizers and other objects that make up a script's training state.

    Register objects with :meth:`add` and :meth:`keep`. Then call :meth:`close`, which lists and names their tensors.
    """

    def __init__(self) -> None:
        self.models: list[nn.Module] = []
        self.optimizers: list[torch.optim.Optimizer] = []
        self.others: list[Any] = []  # schedulers, a GradScaler, whatever has state_dict and load_state_dict
        self.kept: dict[str, Any] = {}
        self.internal: set[str] = set()  # names, as in a state, of orch's own objects that a checkpoint may lack
        self.are_the_scripts = False  # the script has registered the objects, and not a framework's adapter
        self.loose: list[nn.Parameter] = []  # parameters that belong to no model
        self.closed = False
        self.names: list[str] = []
        self.parameters: list[nn.Parameter] = []
        self.leftovers = LeftoverGradients(self.parameters)
        self.buffers: list[NamedBuffer] = []
        self.name_of: dict[int, str] = {}  # id of a parameter -> its name
        self.modules: list[tuple[str, nn.Module]] = []
        self.partitioned: dict[str, PartitionedState[Tensor]] = {}  # by the name that their weights would have
        self.long_lists: Mapping[str, Any] = {}  # as the latest snapshot of the kept objects has found them
        self.restores = 0  # how often orch has loaded a state into these objects
        self.fsdp_modules: list[Any] = []  # those to which `fully_shard` has been applied
        self.scales = QuantizationScales({})
        self._by_sharding: dict[object, str] = {}  # the name of the first parameter that is sharded in each way
        self._shaped: list[nn.Module] = []
        self._shape: list[list[object]] = []  # the parameters and submodules of each of those modules
        self._all_members: list[object] = []
        self._optimized: list[Tensor] = []  # the optimizers' parameters at the last check

    # ---- registration by the script

    def add(self, obj: Any) -> None:
        """Register an argument of ``run.prepare``.

        Raise ConfigurationError if its state cannot be read and restored.
        """
        if any(obj is known for known in (*self, *self.loose)):
            return
        if isinstance(obj, nn.Parameter):
            self.loose.append(obj)
        elif isinstance(obj, nn.Module):
            self.models.append(obj)
        elif isinstance(obj, torch.optim.Optimizer):
            self.optimizers.append(obj)
        elif callable(getattr(obj, "state_dict", None)) and callable(getattr(obj, "load_state_dict", None)):
            self.others.append(obj)
        else:
            raise ConfigurationError(
                f"prepare() was given a {type(obj).__name__}: it takes models, parameters, optimizers, schedulers and "
                f"other objects with state_dict and load_state_dict; for your own values there is run.keep(name=...)"
            )

    def keep(self, name: str, obj: Any) -> None:
        """Register an argument of ``run.keep``. Raise ConfigurationError if it is immutable or the name is taken."""
        known = self.kept.get(name)
        if known is not None and known is not obj:
            raise ConfigurationError(
                f"keep({name}=...) was called twice with different objects: give each its own name"
            )
        has_state = callable(getattr(obj, "state_dict", None)) and callable(getattr(obj, "load_state_dict", None))
        if not (isinstance(obj, PLAIN_KEPT) or has_state or hasattr(obj, "__dict__")):
            raise ConfigurationError(
                f"keep({name}=...) was given a {type(obj).__name__}, which cannot be changed in place: keep a dict or "
                f"a list that holds it"
            )
        self.kept[name] = obj

    def keep_internal(self, objects: Mapping[str, Any]) -> None:
        """Register objects of orch's own, which a checkpoint may lack. A script cannot use names with spaces."""
        for name, obj in objects.items():
            self.keep(name, obj)
            self.internal.add(f"keep({name})")

    def __iter__(self) -> Iterator[Any]:
        yield from self.models
        yield from self.optimizers
        yield from self.others

    # ---- from the start of the loop over epochs on

    def close(self) -> None:
        """End the registration of the script's objects, and list their parameters and buffers with their names.

        The order of these lists is the same on every worker.
        """
        if self.closed:
            return
        if self.loose:
            self.models.append(nn.ParameterList(self.loose))
        if not self.models:
            raise ConfigurationError("nothing to train: call run.prepare(model, optimizer) before run.epochs()")
        self.closed = True
        self.fsdp_modules = fsdp_state.managed(module for model in self.models for module in model.modules())
        self.reshard()
        seen: set[int] = set()
        called = self._true_names()
        for prefix, model in self._numbered():
            for name, parameter in model.named_parameters():
                _check_parameter(called[f"{prefix}{name}"], parameter)
                if id(parameter) not in seen:
                    seen.add(id(parameter))
                    self.names.append(called[f"{prefix}{name}"])
                    self.parameters.append(parameter)
                    self.name_of[id(parameter)] = called[f"{prefix}{name}"]
            for name, buffer in model.named_buffers():
                if id(buffer) not in seen:
                    if why := why_not(buffer):
                        raise ConfigurationError(f"buffer {called[f'{prefix}{name}']} {why}")
                    seen.add(id(buffer))
                    owner, _, key = name.rpartition(".")
                    self.buffers.append(NamedBuffer.of(called[f"{prefix}{name}"], model.get_submodule(owner), key))
            for path, module in model.named_modules():
                if type(module).get_extra_state is not nn.Module.get_extra_state:
                    inside = bare(f"{path}.").rstrip(".") or type(module).__name__
                    self.others.append(ExtraState(f"{EXTRA_STATE}{prefix}{inside}", module))
                self.modules.append((f"{prefix}{bare(f'{path}.').rstrip('.')}", module))
        self._shaped = [module for _, module in self.modules]
        self._find_partitioned()
        self.scales = QuantizationScales.of(self._shaped, self.name_of)
        if self.scales.layers:
            self.others.append(self.scales)
            self.internal.add(self.scales.name)
        self._shape = [_members([module]) for module in self._shaped]
        self._all_members = _members(self._shaped)
        for name, parameter in zip(self.names, self.parameters, strict=True):
            if local_shards.is_sharded(parameter):
                self._by_sharding.setdefault(local_shards.sharding(parameter), name)
        self.check()

    def _find_partitioned(self) -> None:
        for module in self._shaped:
            if isinstance(state := vars(module).get("partitioned_state"), PartitionedState):
                handle_key = next(key for key, parameter in module._parameters.items() if parameter is state.handle)
                name = self.name_of[id(state.handle)]
                prefix = name.removesuffix(handle_key)
                # In states, the handle's name does not depend on the one under which its layer registers it.
                self.names[self.names.index(name)] = self.name_of[id(state.handle)] = f"{prefix}handle"
                self.partitioned[prefix + state.layout.names[0]] = state

    @property
    def is_sharded(self) -> bool:
        """Whether any parameter is a DTensor."""
        return bool(self._by_sharding)

    @property
    def has_batch_norm(self) -> bool:
        return any(buffer.name.endswith("running_mean") for buffer in self.buffers)

    @property
    def scaler(self) -> torch.amp.GradScaler | None:
        """The script's GradScaler, if it has one that is enabled."""
        for obj in self.others:
            if isinstance(obj, torch.amp.GradScaler) and obj.is_enabled():
                return obj
        return None

    @property
    def loss_scale(self) -> float:
        """The factor by which the script's GradScaler multiplies losses, or 1.0 without an enabled scaler."""
        return 1.0 if (scaler := self.scaler) is None else scaler.get_scale()

    def sharded_like(self, tensor: Tensor) -> str | None:
        """Return the name of a parameter that is sharded like the DTensor `tensor`, or None if there is none."""
        return self._by_sharding.get(local_shards.sharding(tensor))

    def reshard(self) -> None:
        """Make FSDP drop the whole weights that it has gathered. This is not a collective.

        After a forward pass without a backward pass FSDP keeps them in place of the parameters, and would still use
        them after the next update.
        """
        if self.fsdp_modules:
            fsdp_state.reshard(self.fsdp_modules)

    def _numbered(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield each model with the prefix for the names of its tensors."""
        for index, model in enumerate(self.models):
            yield (f"{index}:" if len(self.models) > 1 else ""), model

    def _true_names(self) -> dict[str, str]:
        tensors = ((prefix, chain(m.named_parameters(), m.named_buffers())) for prefix, m in self._numbered())
        return true_names(f"{prefix}{name}" for prefix, named in tensors for name, _ in named)

    def check(self) -> None:
        """Raise LoopError if the script has added, removed or replaced a parameter or module since training began.

        Also raise it if an optimizer has a parameter that the script has not registered with orch.
        """
        self.reshard()
        if not _are_same(_members(self._shaped), self._all_members):
            pairs = zip(self._shaped, self._shape, strict=True)
            changed = next(module for module, members in pairs if not _are_same(_members([module]), members))
            raise LoopError(self._what_changed(changed))
        optimized = [
            *chain.from_iterable(group["params"] for optimizer in self.optimizers for group in optimizer.param_groups)
        ]
        if not _are_same(optimized, self._optimized):
            self._check_optimizers()
            self._optimized = optimized

    def _check_optimizers(self) -> None:
        known = self.name_of
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    if id(parameter) not in known:
                        raise LoopError(
                            f"{type(optimizer).__name__} has a parameter of shape {tuple(parameter.shape)} that "
                            f"is not prepared: before run.epochs(), pass run.prepare() the nn.Module that has it, or a "
                            f"bare nn.Parameter itself"
                        )

    def _what_changed(self, module: nn.Module) -> str:
        called = self._true_names()
        present = {
            called[f"{prefix}{name}"]: parameter
            for prefix, model in self._numbered()
            for name, parameter in model.named_parameters()
        }
        by_name = dict(zip(self.names, self.parameters, strict=True))
        advice = "build the whole model before run.prepare() and change values in place afterwards"
        for name, parameter in by_name.items():
            if name not in present and not any(parameter is other for other in present.values()):
                return f"parameter {name} was removed after prepare(): {advice}"
            if name in present and present[name] is not parameter:
                return f"parameter {name} was replaced by another tensor after prepare(): {advice}"
        for name, parameter in present.items():
            if name not in by_name and id(parameter) not in self.name_of:
                return f"parameter {name} was added after prepare(): {advice}"
        return f"a {type(module).__name__} got or lost modules or parameters after prepare(): {advice}"

    def describe(self) -> tuple[str, ...]:
        """Return one line per tensor and object, which workers compare to detect that their models differ."""
        lines = [_line(name, parameter) for name, parameter in zip(self.names, self.parameters, strict=True)]
        lines += [_line(buffer.name, buffer.tensor) for buffer in self.buffers]
        lines += [f"{name} {state.layout}" for name, state in self.partitioned.items()]
        lines += [f"optimizer {type(optimizer).__name__}" for optimizer in self.optimizers]
        lines += [f"object {type(other).__name__}" for other in self.others]
        return (*lines, *(f"kept {name}" for name in sorted(self.kept)))

    @property
    def model(self) -> dict[str, Tensor]:
        """The models' parameters and buffers by name, which are the first tensors in a captured training state.

        A parameter that is a DTensor is represented by this process's piece of it.
        """
        named = zip(self.names, self.parameters, strict=True)
        tensors = {name: local_shards.local(parameter).detach() for name, parameter in named}
        return tensors | {buffer.name: buffer.tensor for buffer in self.buffers}

    def layout(self) -> list[dict[str, str]]:
        """Return, for each model, a map from its `state_dict()` keys to the names used in a captured training state.

        Wrappers such as `DataParallel` are removed first. Several keys map to the same name if weights are tied.
        Non-persistent buffers do not appear. A key maps to "" if its value is never captured, for example because a
        hook computes it.
        """
        name_of = self.name_of | {id(buffer.tensor): buffer.name for buffer in self.buffers}
        extra = {id(other.module): other.name for other in self.others if isinstance(other, ExtraState)}
        partitioned = {id(state): name for name, state in self.partitioned.items()}
        layouts = []
        for model in map(_unwrapped, self.models):
            with omitting_blocks():
                state = model.state_dict(keep_vars=True)
            names = {name: name_of.get(id(value), "") for name, value in state.items()}
            names |= self.scales.layout(names)
            for path, module in model.named_modules(remove_duplicate=False):
                if id(module) in extra:
                    names[f"{path}._extra_state" if path else "_extra_state"] = extra[id(module)]
                if name := partitioned.get(id(vars(module).get("partitioned_state"))):
                    key = self.partitioned[name].layout.names[0]
                    names[f"{path}.{key}" if path else key] = name
            layouts.append(names)
        return layouts

    def named_others(self) -> dict[str, Any]:
        """Return the script's schedulers, scalers and similar objects, which are neither models nor optimizers.

        The keys are their names in the training state, such as "GradScaler 1".
        """
        return {
            other.name if isinstance(other, _NAMED) else f"{type(other).__name__} {index}": other
            for index, other in enumerate(self.others)
        }

    def buffer_tensors(self) -> list[Tensor]:
        """Return the current tensor of every buffer of the models.

        This is faster than reading each buffer's `tensor` property, which matters because it runs four times per step.
        """
        return [
            buffer.tensor if (tensor := buffer.owner._buffers.get(buffer.key)) is None else tensor
            for buffer in self.buffers
        ]

    def put_buffer(self, position: int, value: Tensor) -> None:
        """Set the model's buffer number `position` to `value`, on which all workers agree.

        The shape of `value` may differ from the buffer's current shape.
        """
        self.buffers[position].check_lengths(value.shape)
        self.buffers[position].put(value)


def state_dicts(models: Sequence[nn.Module]) -> Iterator[tuple[str, Tensor]]:
    """Yield the (name, tensor) pairs of the models' state dicts, sorted by name, for hashing the weights.

    Prefixes that wrappers such as `torch.compile` add to the names are removed first.
    """
    entries: list[tuple[str, int, Tensor]] = []
    for index, model in enumerate(models):
        with omitting_blocks():
            state: Mapping[str, Any] = model.state_dict()
        entries += [(bare(name), index, value) for name, value in state.items() if isinstance(value, Tensor)]
    for name, _, value in sorted(entries, key=lambda entry: entry[:2]):
        yield name, value


def _unwrapped(model: nn.Module) -> nn.Module:
    while isinstance(model, PARALLEL) or COMPILED in model._modules:
        (model,) = model.children()
    return model


def _members(modules: Sequence[nn.Module]) -> list[object]:
    """Return the parameters and submodules of `modules`."""
    found: list[object] = []
    for module in modules:
        if parameters := module._parameters:
            found += parameters.values()
        if children := module._modules:
            found += children.values()
    return found


def _are_same(now: Sequence[object], before: Sequence[object]) -> bool:
    return len(now) == len(before) and all(map(is_, now, before))  # each `id()` would call the audit hooks


def _line(name: str, tensor: Tensor) -> str:
    return f"{name} {str(tensor.dtype).removeprefix('torch.')} {tuple(tensor.shape)}"


def _check_parameter(name: str, parameter: nn.Parameter) -> None:
    if isinstance(parameter, nn.parameter.UninitializedParameter):
        raise ConfigurationError(
            f"parameter {name} has no shape yet: run one forward through the lazy modules before run.prepare()"
        )
    if parameter.layout != torch.strided:
        raise ConfigurationError(f"parameter {name} is sparse, which orch cannot train yet: make it dense")
