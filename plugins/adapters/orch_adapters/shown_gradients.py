"""Detection of whether a script reads or changes `.grad` during gradient accumulation.

A tensor's version counter misses writes through `.data`, so the values must be compared. To keep this cheap, `.grad`
holds a tensor subclass that reports its first use. Only then is a fingerprint taken for a later comparison.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Any, ClassVar

import torch
from torch import Tensor

from orch_runtime.api.training import is_in_compiler

Gradients = list[Tensor | None]  # by parameter


class Use(Enum):
    """The way in which the script has used `.grad` during gradient accumulation."""

    NONE = ""
    READ = "reads .grad"
    CLEARED = "clears .grad"
    CHANGED = "changes .grad"


class _Alias(Tensor):
    """A view of a gradient that notifies the active :class:`ShownGradients` whenever an operation uses it."""

    shown: ClassVar[ShownGradients | None] = None

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            if cls.shown is not None:
                cls.shown.note_use()
            return function(*args, **kwargs or {})


def _tracked(gradient: Tensor) -> Tensor:
    """Return `gradient` as an :class:`_Alias`. A sparse tensor has no views, so its own class changes instead."""
    if not gradient.is_sparse:
        return gradient.as_subclass(_Alias)
    gradient.__class__ = _Alias
    return gradient


class ShownGradients:
    """A monitor of the script's use of `.grad`, which holds tracked views of `gradients` until :meth:`end`."""

    def __init__(self, parameters: Sequence[Tensor], gradients: Gradients) -> None:
        self._parameters = parameters
        self._gradients = gradients
        self._before: str | None = None  # a summary of the values at their first use
        self._is_read = False
        self._aliases = [None if gradient is None else _tracked(gradient) for gradient in gradients]
        _Alias.shown = None
        for parameter, alias in zip(parameters, self._aliases, strict=True):
            parameter.grad = alias
        _Alias.shown = self

    def note_use(self) -> None:
        """Record that an operation is about to use a gradient.

        Each compilation by ``torch.compile`` reads the gradients' shapes, which is no use by the script. The values
        are still compared afterwards, because compiled code can change them without calling this method.
        """
        self._is_read = self._is_read or not is_in_compiler()
        self._before = self._before or self._summary()

    def end(self) -> Use:
        """Replace the tracked views in `.grad` with the plain gradients, and return how the script has used them."""
        _Alias.shown = None
        is_replaced = False
        for parameter, alias, gradient in zip(self._parameters, self._aliases, self._gradients, strict=True):
            if alias is not None and alias is gradient:
                alias.__class__ = Tensor
            if parameter.grad is alias:
                parameter.grad = gradient
            else:
                is_replaced = True
        if is_replaced:
            return Use.CLEARED if all(parameter.grad is None for parameter in self._parameters) else Use.CHANGED
        if self._before is not None and self._before != self._summary():
            return Use.CHANGED
        return Use.READ if self._is_read else Use.NONE

    def _summary(self) -> str:
        present = [gradient for gradient in self._gradients if gradient is not None]
        values = (gradient._values() if gradient.is_sparse else gradient for gradient in present)
        return repr(
            [
                (float(value.real.sum()), float(torch.linalg.vector_norm(value)), gradient._version)
                for gradient, value in zip(present, values, strict=True)
            ]
        )
