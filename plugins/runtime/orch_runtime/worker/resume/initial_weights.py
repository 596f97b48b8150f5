"""The check for a resumed script that runs its model before the training loop, where it has its initial weights.

orch loads a checkpoint only inside the loop over epochs. Loading it earlier would change scripts that copy the initial
model before the loop, or compute a baseline or a teacher's outputs with it. But a script that evaluates its model there
only when it is resumed expects the checkpoint's weights, and would report the score of untrained ones.

So each checkpoint records whether its run has used the model before the loop. If it has, the resumed script repeats its
set-up, and gets a warning. If it has not, the job ends before the model computes anything.
"""

import warnings
import weakref
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.checkpoints import manifests
from orch_runtime.patch_registry import Patch
from orch_runtime.protocol.checkpoint.manifest_types import DecisionEntries, Manifest
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.view.decisions import Decisions

PATCH = Patch(
    "torch.nn.modules.module.register_module_forward_pre_hook",
    reason="Before the training loop, notices that the script runs a model with its initial weights.",
)

USED = "the script has run its initial model"  # the name of a decision
SAMPLED = 16  # numbers of a parameter

EXPORT = "To use the saved weights, write them to a file with `orch checkpoint export`, and load that file"
WARNING = (
    "the script runs its model before run.epochs(), where it still has its initial weights: orch loads the checkpoint "
    f"of step {{step}} only inside that loop. Results from before the loop, such as a best score, are those of the "
    f"untrained model. {EXPORT}"
)
ONLY_IN_RESUME = (
    "the resumed script runs its model before run.epochs(), which it did not do before, and would get the results of "
    "the initial weights: orch loads the checkpoint of step {step} only inside that loop. Evaluate after the loop, or "
    "write the weights to a file with `orch checkpoint export` and load that file. If you want the initial weights, "
    "run a copy.deepcopy(model)"
)
NO_LOOP = (
    "the script has ended without a loop over run.epochs(), so its model has kept its initial weights: orch loads the "
    f"checkpoint of step {{step}} only inside that loop. {EXPORT}"
)


class InitialWeights:
    """An observer of the script's forward passes between ``orch.init()`` and the training loop.

    It uses a global hook, because a hook on the model would stay in the copies that the script makes of it.

    `read_origin` returns the manifest of the checkpoint that this worker will restore, or None.
    """

    def __init__(self, prepared: Prepared, decisions: Decisions, read_origin: Callable[[], Manifest | None]) -> None:
        self._prepared = prepared
        self._decisions = decisions
        self._read_origin = read_origin
        self._is_resumed = False
        self._warns = False
        self._checksum = ""  # of the weights at the end of the set-up
        self._handle: RemovableHandle | None = None
        self._called: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()  # by id
        self._trained: set[int] = set()  # the ids of the prepared modules that contain trainable parameters

    def start(self, *, is_resumed: bool, warns: bool) -> None:
        """Begin to observe. Every worker may end the job, but only one `warns`."""
        self._warns = warns
        self._is_resumed = is_resumed
        warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")
        self._handle = PATCH.hook(register_module_forward_pre_hook, self._before_forward)

    def end_setup(self) -> None:
        """Take note of the weights with which the script reaches its training loop."""
        self._checksum = _checksum(self._prepared.models)

    def for_manifest(self) -> DecisionEntries:
        """Return the manifest field that tells a resumed job that this run has not used its initial weights."""
        is_unused = self._checksum and not self._decisions.is_recorded(USED)
        return {"unused_initial_weights": self._checksum} if is_unused else {}

    def note_prepared(self) -> None:
        """Take note of the models that the script has just given to ``run.prepare``, and check if it has run one.

        Earlier calls of a model's parts do not count, because constructors make such calls to find a layer's size.
        """
        if self._handle is None:
            return
        modules = (module for model in self._prepared.models for module in model.modules())
        self._trained = {id(module) for module in modules if _is_trainable(module)}
        if any(id(model) in self._called and id(model) in self._trained for model in self._prepared.models):
            self._note_use()

    def stop(self) -> None:
        """Stop observing. May be called more than once."""
        if self._handle is not None:
            self._handle.remove()
            self._handle = None

    def _before_forward(self, module: nn.Module, _: Any) -> None:
        if torch.compiler.is_compiling() or self._handle is None:
            return
        module = getattr(module, "_orig_mod", module) if id(module) not in self._trained else module  # if compiled
        self._called[id(module)] = module
        if id(module) in self._trained:
            self._note_use()

    def _note_use(self) -> None:
        self.stop()
        self._decisions.record(USED, True)
        if not self._is_resumed or (origin := self._read_origin()) is None:
            return
        step = manifests.global_step(origin)
        if origin.get("unused_initial_weights") == _checksum(self._prepared.models):  # the script has loaded no others
            raise ConfigurationError(ONLY_IN_RESUME.format(step=step))
        if self._warns:
            result_warnings.warn(WARNING.format(step=step), is_lasting=False)


def _checksum(models: Sequence[nn.Module]) -> str:
    """Return a checksum of a few numbers from the first and the last trainable parameter, which is cheap on a GPU."""
    parameters = [each for model in models for each in model.parameters() if each.requires_grad]
    plain = [each for each in parameters if type(each) is nn.Parameter and each.layout == torch.strided]
    samples = [each.detach().flatten()[:SAMPLED].tolist() for each in (*plain[:1], *plain[-1:]) if not each.is_meta]
    return f"{zlib.crc32(repr(samples).encode()):08x}"


def _is_trainable(module: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in module.parameters())
