"""Access to this worker's accelerator, whether it is CUDA, ROCm, XPU or an out-of-tree backend.

PyTorch has a module for each kind (``torch.cuda``, ``torch.xpu``), with the same functions in each.
"""

import functools
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from orch_runtime.worker.internals import torch_private


def own(slot: int) -> torch.device:
    """Select and return the device of the worker with local index `slot`, or the CPU if there is no accelerator."""
    name = kind()
    if name is None or not (module := getattr(torch, name)).is_available():
        return torch.device("cpu")
    device = torch.device(name, slot % module.device_count())
    if device.index:
        module.set_device(device)
    return device


def present() -> torch.device:
    """Return the default accelerator device, without an index, or the CPU if there is no accelerator."""
    name = kind()
    return torch.device("cpu" if name is None or not getattr(torch, name).is_available() else name)


# ---------------------------------------------------------------- random numbers


def seed(value: int, *, early: bool = False) -> None:
    """Seed the accelerator's random generators with `value`.

    By default this does nothing unless PyTorch has already initialized the accelerator. If `early` is true, an
    uninitialized accelerator is seeded too, at the time when PyTorch initializes it.
    """
    if (module := _module(early=early)) is not None:
        module.manual_seed_all(value)


def generator_state() -> Tensor | None:
    module = _module()
    state: Tensor | None = None if module is None else module.get_rng_state()
    return state


def set_generator_state(state: Tensor | None) -> None:
    if state is not None and (module := _module()) is not None:
        module.set_rng_state(state)


# ---------------------------------------------------------------- streams


class Streams:
    """A record of the device streams in which the script has run its backward passes.

    A script may run backward in a stream of its own. A stream that reads the gradients must wait for that stream, or it
    may read them before they are written.
    """

    def __init__(self, devices: Iterable[torch.device]) -> None:
        """Track streams on `devices`, the devices of the model's parameters."""
        self._devices = [device for device in devices if device.type != "cpu"]
        self._follows = False
        self._used: list[tuple[torch.device, Any]] = []

    def follow(self) -> None:
        """Arrange to record which device streams the script has used for the running backward pass.

        Call this from an autograd hook. The streams are recorded when the backward pass ends.
        """
        if self._devices and not self._follows:
            self._follows = True
            torch_private.call_after_backward(self._remember)

    def _remember(self) -> None:
        """Record the current stream of each device, so that code which reads the gradients can wait for it.

        Autograd calls this at the end of a backward pass. At that time, the current streams are the same as when the
        script called ``backward()``.
        """
        self._follows = False
        self._used += [(device, getattr(torch, device.type).current_stream(device)) for device in self._devices]

    def join(self) -> None:
        """Make each device's current stream wait for the streams in which the script has run backward passes.

        The gradients can then be read safely.
        """
        used = self._used
        self._used = []
        self._follows = False
        for device, stream in used:
            if (current := getattr(torch, device.type).current_stream(device)) != stream:
                current.wait_stream(stream)


# ---------------------------------------------------------------- exactness


def is_exact(parameters: Iterable[Tensor]) -> bool:
    """Return whether a model with these `parameters` computes bit-identical gradients on every worker.

    This is always true on the CPU. On an accelerator, ``torch.use_deterministic_algorithms`` must be on. Its
    `warn_only` option must be off, because that leaves fused attention nondeterministic. cuDNN's benchmark mode must be
    off too, because it lets each process choose different convolution algorithms.
    """
    if all(parameter.is_cpu for parameter in parameters):
        return True
    warns_only = torch.is_deterministic_algorithms_warn_only_enabled()
    return torch.are_deterministic_algorithms_enabled() and not (warns_only or torch.backends.cudnn.benchmark)


def model(device: torch.device) -> str:
    """Return the accelerator's product name, or "" for the CPU and for a backend that reports no names."""
    name_of = None if device.type == "cpu" else getattr(getattr(torch, device.type), "get_device_name", None)
    return "" if name_of is None else str(name_of(device)).replace(",", "")


def kernels(device: torch.device) -> list[str]:
    """Describe the software and settings that affect how `device` rounds its results.

    For a CUDA or ROCm device, the list has the platform's version, the cuDNN version and the float32 precision. For
    another accelerator it has only the device type. For the CPU it is empty.
    """
    if device.type != "cuda":
        return [] if device.type == "cpu" else [device.type]
    platform = f"cuda {torch.version.cuda}" if torch.version.hip is None else f"hip {torch.version.hip}"
    return [platform, f"cudnn {torch.backends.cudnn.version()}", _precision()]


def _precision() -> str:
    """Describe the precision that float32 matrix products and convolutions use."""
    try:
        return f"float32 {torch.get_float32_matmul_precision()} {'tf32' if torch.backends.cudnn.allow_tf32 else 'ieee'}"
    except RuntimeError:  # the old settings cannot be read once the script has used PyTorch's newer ones
        return "float32 as set"


def kind() -> str | None:
    """Return the accelerator type that PyTorch was built for, even if this machine has no such device."""
    device = torch.accelerator.current_accelerator()
    return None if device is None else _type_of(device)


@functools.cache
def _type_of(device: torch.device) -> str:
    """Return the type of `device`. PyTorch formats it anew on each read, and every step asks twice."""
    return device.type


def _module(*, early: bool = False) -> Any:
    """Return PyTorch's module for the accelerator, such as ``torch.cuda``, or None if there is none.

    An accelerator that has not been initialized yet counts as absent, unless `early` is true.
    """
    name = kind()
    module = None if name is None else getattr(torch, name)
    return module if module is not None and (early or module.is_initialized()) else None
