"""The contents of another run's checkpoint, unpacked for :mod:`orch_runtime.worker.resume.adapt_state`."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from orch_runtime.local.parameter_names import bare, true_names
from orch_runtime.worker.checkpoint.storage_format import Stored
from orch_runtime.worker.devices.accelerator import present
from orch_runtime.worker.sharded.local_shards import sharded_like
from orch_runtime.worker.state.capture import unpack_gradient
from orch_runtime.worker.state.packing import unpack
from orch_runtime.worker.state.prepared import EXTRA_STATE

Options = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Group:
    """An optimizer's parameter group: the names of its parameters, and its options."""

    members: Sequence[str]
    options: Options


@dataclass(frozen=True, slots=True)
class InitialOptions:
    """The settings that the script gave an optimizer when the checkpoint's run began, as JSON values."""

    kinds: Sequence[str]
    groups: Sequence[Group]
    schedules: Mapping[str, Any]  # the settings of each of its schedulers


@dataclass(frozen=True, slots=True)
class SavedOptimizer:
    """One optimizer's parameter groups and state, as stored in a checkpoint."""

    groups: Sequence[Group]
    state: Mapping[str, Any]  # by parameter name
    own: Options | None  # replaces `state` if the optimizer overrides state_dict(), which numbers parameters
    initial: InitialOptions | None  # None: written by an older version of orch, which did not record this

    @property
    def members(self) -> set[str]:
        """The names of the optimizer's parameters."""
        return {name for group in self.groups for name in group.members}


class SavedState:
    """The weights, optimizers and other objects of a checkpoint, in deserialized form.

    Prefixes that model wrappers add to names, such as the "_orig_mod." of `torch.compile`, are removed. `on_host` names
    the objects whose tensors must stay on the CPU.
    """

    def __init__(self, stored: Stored, on_host: Collection[str]) -> None:
        state = stored.snapshot.state
        self._tensors = list(state.tensors)
        for index, parameter in stored.like.items():
            if index >= len(stored.model):  # the weights stay plain, and on the CPU
                self._tensors[index] = sharded_like(self._tensors[index], parameter)
        self._true_names = true_names(stored.model)
        self.model: Mapping[str, Tensor] = {self._true_names[name]: tensor for name, tensor in stored.model.items()}
        in_state_dicts = {name for model in stored.manifest["models"] for name in model.values()}
        self.persistent = {self._true_names[name] for name in self._true_names if name in in_state_dicts}
        self.resting: list[str] = state.header.get("eval", [])  # older checkpoints lack it
        flags = zip(state.header["requires_grad"], state.header["grads"], strict=True)
        self.trained: Mapping[str, tuple[bool, Tensor | None]] = {
            name: (requires_grad, None if left is None else unpack_gradient(left, self._tensors))
            for name, (requires_grad, left) in zip(self.model, flags, strict=False)  # parameters come first
        }
        names = [*self.model]
        self.omitted_grads = {names[position] for position in state.header.get("omitted_grads", ())}
        self.habit: str = state.header.get("old_grads_are", "")
        arrived = self._tensors[state.header["others_from"] :]
        self.others = {
            _true_name(name): unpack(packed, arrived, there=None if name in on_host else present())
            for name, packed in state.header["others"].items()
        }
        # initial options; None in older checkpoints
        self.options: Mapping[str, Any] | None = stored.manifest.get("options")
        self.optimizers = [self._optimizer(index, packed) for index, packed in enumerate(state.header["optimizers"])]

    def _optimizer(self, index: int, packed: Mapping[str, Any]) -> SavedOptimizer:
        initial = None
        if self.options is not None:
            recorded = self.options["optimizers"][index]
            initial = InitialOptions(recorded["kinds"], self._groups(recorded["groups"]), recorded["schedules"])
        return SavedOptimizer(
            groups=self._groups([members, unpack(options, self._tensors)] for members, options in packed["groups"]),
            state={self._true_names[name]: unpack(held, self._tensors) for name, held in packed.get("state", ())},
            own=unpack(packed["own"], self._tensors) if "own" in packed else None,
            initial=initial,
        )

    def _groups(self, rows: Iterable[Any]) -> list[Group]:
        return [Group([self._true_names.get(name, name) for name in members], options) for members, options in rows]


def _true_name(other: str) -> str:
    """Return the name `other` of a saved object, without prefixes that wrappers such as `torch.compile` have added.

    This affects only the results of a module's `get_extra_state`, because only their names contain a module path.
    """
    path = other.removeprefix(EXTRA_STATE)
    return other if path == other else f"{EXTRA_STATE}{bare(f'{path}.').rstrip('.') or path}"
