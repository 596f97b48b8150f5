"""Controls the random numbers of a run, so that runs can be compared."""

import random
import sys
from collections.abc import Callable
from typing import Any

from orch_check.probe.imports import IMPORTS, after_import
from orch_check.probe.recorder import Recorder
from orch_runtime.api import probe as runtime
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "torch.nn.functional.{dropout,dropout1d,dropout2d,dropout3d,alpha_dropout,feature_alpha_dropout}",
    "torch.nn.functional.scaled_dot_product_attention",
    "torch.jit._builtins._register_builtin",
    "torch.{nn.RNNBase,optim.Optimizer}.__init__",
    "torch.utils.data._utils.fetch.{_MapDatasetFetcher,_IterableDatasetFetcher}.fetch",
    "torch.utils.data.dataloader._MultiProcessingDataLoaderIter._next_data",
    "torch.optim.optimizer.register_optimizer_step_post_hook",
    reason="Under orch check, turns off dropout, and varies seeds and rounding to measure their effect.",
)

DROPOUTS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")


def disable_dropout(torch: Any) -> None:
    """Turn off torch's dropout functions, and the dropout within attention and recurrent layers."""
    from torch import Tensor

    def no_dropout(input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
        return input

    def attend(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if len(args) > 4:
            return original(*args[:4], 0.0, *args[5:], **kwargs)
        return original(*args, **{**kwargs, "dropout_p": 0.0})

    def make_rnn(original: Callable[..., None], module: Any, *args: Any, **kwargs: Any) -> None:
        original(module, *args, **kwargs)
        module.dropout = 0.0

    functional = torch.nn.functional
    for name in DROPOUTS:
        PATCH.set(functional, name, no_dropout)
    PATCH.wrap(functional, "scaled_dot_product_attention", attend)
    PATCH.wrap(torch.nn.RNNBase, "__init__", make_rnn)
    # TorchScript cannot compile a wrapper, so it gets the operator itself.
    PATCH.hook(
        torch.jit._builtins._register_builtin,
        functional.scaled_dot_product_attention,
        "aten::scaled_dot_product_attention",
    )


def seed_like_a_worker(seed: int) -> None:
    """Seed plain Python as orch seeds a worker, so that a script without a seed builds the same model in both."""
    seed %= 2**64
    random.seed(seed)
    after_import("numpy.random", lambda module: module.seed(seed >> 32))
    after_import("torch", lambda torch: torch.manual_seed(seed))
    after_import("torch", lambda _: runtime.disown_seeds(seed))


def vary(recorder: Recorder) -> None:
    """Make a plain Python run use different random numbers in the places where a two-worker job would.

    Comparing it with a normal run shows how much difference randomness alone causes.
    """
    runtime.vary_seeds(IMPORTS)
    after_import("torch", _Reseeder(recorder).attach)


def vary_rounding(torch: Any) -> None:
    """Make products round differently once the script has an optimizer, so that the initial weights stay the same."""

    def make_optimizer(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        runtime.vary_rounding()

    PATCH.wrap(torch.optim.Optimizer, "__init__", make_optimizer)


def scale_weights(scale: float, torch: Any) -> None:
    """Multiply parameters by `scale` when an optimizer is created for them."""

    def make_optimizer(original: Callable[..., None], optimizer: Any, *args: Any, **kwargs: Any) -> None:
        original(optimizer, *args, **kwargs)
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad:
                    parameter.data.mul_(scale)

    PATCH.wrap(torch.optim.Optimizer, "__init__", make_optimizer)


class _Reseeder:
    """Reseeds the global generators of a framework script once, after the first training batch has been chosen.

    It also records the first step that draws random numbers: earlier steps can be compared exactly.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._has_optimizer = False
        self._state: object = None  # of the generators, right after they were reseeded

    def attach(self, torch: Any) -> None:
        from torch.optim.optimizer import register_optimizer_step_post_hook
        from torch.utils.data import _utils, dataloader

        PATCH.wrap(torch.optim.Optimizer, "__init__", self._make_optimizer)
        PATCH.wrap(_utils.fetch._MapDatasetFetcher, "fetch", self._load)
        PATCH.wrap(_utils.fetch._IterableDatasetFetcher, "fetch", self._load)
        PATCH.wrap(dataloader._MultiProcessingDataLoaderIter, "_next_data", self._load)
        PATCH.hook(register_optimizer_step_post_hook, self._after_step)

    def _make_optimizer(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._has_optimizer = True
        original(*args, **kwargs)

    def _load(self, original: Callable[..., Any], *args: Any) -> Any:
        import torch

        trains = self._has_optimizer and torch.is_grad_enabled()
        if self._state is None and not runtime.has_run() and (trains or torch.utils.data.get_worker_info() is not None):
            seed = (torch.initial_seed() + 0x9E3779B9) % 2**32
            torch.manual_seed(seed)
            random.seed(seed)
            if "numpy.random" in sys.modules:
                sys.modules["numpy.random"].seed(seed)
            self._state = _generators()
        return original(*args)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if self._state is not None:
            self._recorder.note("reseeded")
            if self._state != _generators():
                self._recorder.note("draws")


def _generators() -> object:
    """Return the state of all global generators, in a form that can be compared."""
    import torch

    numpy = sys.modules.get("numpy.random")
    states = [torch.get_rng_state(), *([torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else [])]
    return random.getstate(), [state.tolist() for state in states], repr(numpy.get_state()) if numpy else None
