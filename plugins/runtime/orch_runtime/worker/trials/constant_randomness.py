"""A PyTorch dispatch mode that replaces random numbers with constants.

orch tests whether computing a batch in parts gives the same result as computing it whole. Random operations such as
dropout would otherwise make the two results differ.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from orch_runtime.patch_registry import Patch
from orch_runtime.worker.diagnostics.other_rounding import PRODUCTS

PATCH = Patch(
    "numpy.random.{beta,binomial,normal,rand,randint,randn,random,standard_normal,uniform}",
    reason="Gives all samples the same random numbers, only during a trial in a script's own loop.",
)

_NORMAL = {"normal", "normal_", "randn", "randn_like"}
_UNIFORM = {"rand", "rand_like"}
_INTEGERS = {"randint", "randint_like"}
_DROPOUT_ARGUMENTS = {"dropout_p", "dropout"}  # of fused attention and RNN kernels

# The relative errors that count as rounding without a measurement of the noise.
EXACT = 1e-4
TF32 = 3e-3
HALF = 3e-2


@contextmanager
def constant_arrays() -> Iterator[None]:
    """Return a context in which NumPy's global generator fills each array with one number, whatever its size."""

    def constant(draw: Callable[..., Any], seed: int) -> Callable[..., Any]:
        def draw_one(*arguments: Any, **options: Any) -> Any:
            np.random.seed(seed)
            drawn = draw(*arguments, **options)
            return np.full_like(drawn, drawn.flat[0]) if isinstance(drawn, np.ndarray) and drawn.size else drawn

        return draw_one

    with ExitStack() as patches:
        for seed, target in enumerate(PATCH.targets):
            name = target.rpartition(".")[2]
            patches.enter_context(PATCH.temporarily(np.random, name, constant(getattr(np.random, name), seed)))
        yield


class ConstantRandomness(TorchDispatchMode):
    """A PyTorch dispatch mode that replaces random numbers by constants, for comparing a batch with its parts.

    Unsupported operations, such as `randperm`, stay random. The comparison then fails, which is safe: an adapter
    leaves the batch unsplit, and any other script is refused.

    :attr:`is_random` tells whether any random operation has run. :attr:`tolerance` is the rounding error to expect,
    given the precision of operations such as matrix multiplications that have run.
    """

    supports_higher_order_operators = True
    tolerance = EXACT
    is_random = False

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        given = kwargs or {}
        (name, is_seeded) = _classify(func)
        if not is_seeded:
            result = func(*args, **given)
            if name in PRODUCTS:
                self.tolerance = max(self.tolerance, HALF if result.itemsize < 4 else EXACT if result.is_cpu else TF32)
            return result
        names = [argument.name for argument in func._schema.arguments]
        values = {**dict(zip(names, args, strict=False)), **given}
        dropout = _DROPOUT_ARGUMENTS.intersection(names)
        self.is_random |= not dropout or any(map(values.get, dropout))
        if name == "native_dropout":
            return func(args[0], 0.0, False)
        if dropout := dropout & values.keys():
            values |= dict.fromkeys(dropout, 0.0)
            return func(*[*values.values()][: len(args)], **{key: values[key] for key in given})
        constant = _constant(name, values)
        is_overwritten = constant is not None and name.endswith("_")  # drawing dropout's masks is slow on a CPU
        result = args[0] if is_overwritten else func(*args, **given)
        if constant is not None:
            result.copy_(constant) if isinstance(constant, Tensor) else result.fill_(constant)
        return result


@functools.cache
def _classify(operation: Any) -> tuple[str, bool]:
    """Return the name of an operation, and whether it may draw random numbers.

    The backward kernels of flash attention and of cuDNN's RNNs apply dropout, but lack PyTorch's tag for that.
    """
    arguments = getattr(getattr(operation, "_schema", None), "arguments", ())
    has_dropout = any(argument.name in _DROPOUT_ARGUMENTS and str(argument.type) == "float" for argument in arguments)
    is_tagged = torch.Tag.nondeterministic_seeded in getattr(operation, "tags", ())
    name = getattr(operation, "_opname", "")
    return name, (has_dropout or is_tagged) and name != "_cudnn_init_dropout_state"  # which refuses a rate of 0


def _constant(name: str, arguments: Mapping[str, Any]) -> Any:
    """Return a fixed value to use instead of the random numbers that the PyTorch operation `name` would draw.

    Return None if the operation is not supported.
    """
    if name in _NORMAL:
        return arguments.get("mean", 0.0) + 0.5 * arguments.get("std", 1.0)
    if name in _UNIFORM:
        return 0.4
    if name == "exponential_":
        return 1 / arguments.get("lambd", 1.0)
    if name == "multinomial":  # the likeliest category, in every draw
        return arguments["self"].argmax(-1, keepdim=True)
    if name == "uniform_":
        return 0.6 * arguments.get("from", 0.0) + 0.4 * arguments.get("to", 1.0)
    if name in _INTEGERS:
        return (arguments.get("low", 0) + arguments["high"]) // 2
    if name in ("bernoulli", "bernoulli_"):
        return arguments.get("p", arguments["self"] if name == "bernoulli" else 0.5) > 0
    return None
