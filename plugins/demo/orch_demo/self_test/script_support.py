"""The code that the self-test's scripts share: their set-up, a network, and the comparison with the CPU."""

import importlib
import json
import os
import sys
import time
from collections.abc import Container, Iterable
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from orch_check.api import LOW_PRECISION, TOLERANCE
from orch_core import failpoints
from orch_demo.self_test.settings import COMPARED_STEPS, KILL_NOTICE, KILL_REQUEST, RESULT, STEP_LOG, STEPS, Settings
from orch_testing.gate import Gate

FEATURES = 64
CLASSES = 16
AWAIT_KILL = "contributed:*:sleep:60000"  # a failpoint right after a shard's gradients have entered the exchange
LOG_EXCHANGE = "contributed:*:sleep:0"  # at the same place, but it only writes a line to the worker's log
VICTIM = "w0.1"
REPLACEMENT = "w0.2"  # the id of the worker that replaces the killed main worker


def set_up(*, deterministic: bool = True) -> Settings:
    """Read the script's settings, and import the modules that add its device to PyTorch."""
    settings = Settings.from_arguments()
    if settings.modules:
        sys.path.append(settings.module_folder)
    for module in settings.modules:
        importlib.import_module(module)
    if deterministic:
        torch.use_deterministic_algorithms(True)
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    return settings


def require_device(device: torch.device, settings: Settings) -> None:
    """Raise RuntimeError if the script is about to train on another kind of device than the one under test."""
    if device.type != settings.kind:
        raise RuntimeError(f"the script trains on {device.type} instead of {settings.kind}")


def has_bfloat16(kind: str) -> bool:
    """Return whether the device computes in bfloat16. PyTorch only emulates that on GPUs before Ampere."""
    return kind != "cuda" or torch.version.hip is not None or torch.cuda.get_device_capability() >= (8, 0)


def network(width: int) -> nn.Module:
    """Build a classifier with the same weights in every process. Its functions are smooth, so errors stay small."""
    torch.manual_seed(0)
    hidden = nn.Linear(FEATURES, width), nn.LayerNorm(width), nn.GELU(), nn.Linear(width, width), nn.GELU()
    return nn.Sequential(*hidden, nn.Linear(width, CLASSES))


def samples(count: int) -> TensorDataset:
    inputs = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs[:, :CLASSES].argmax(1))


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """Create the optimizer. With the default `eps`, Adam would magnify the rounding errors of tiny gradients."""
    return torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-2)


def train_on_cpu(width: int, dataset: TensorDataset, batch_size: int, skipped: Container[int] = ()) -> Tensor:
    """Return how the first steps change a network's weights under plain PyTorch in float64, without the `skipped`."""
    model = network(width).double()
    optimizer = adamw(model)
    initial = flatten(model.parameters())
    for step in range(COMPARED_STEPS):
        if step in skipped:
            continue
        x, y = (tensor[step * batch_size : (step + 1) * batch_size] for tensor in dataset.tensors)
        optimizer.zero_grad()
        F.cross_entropy(model(x.double()), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return flatten(model.parameters()) - initial


def flatten(tensors: Iterable[Tensor]) -> Tensor:
    """Copy tensors into one vector of float64 on the CPU."""
    return torch.cat([tensor.detach().cpu().double().flatten() for tensor in tensors])


def compare(found: Tensor, exact: Tensor, kind: str, *, has_16_bits: bool) -> dict[str, float]:
    """Return the relative error of a device's result, and the error that `orch check` allows for its precision."""
    has_tf32 = kind == "cuda" and torch.backends.cuda.matmul.allow_tf32  # NVIDIA's containers turn it on
    tolerance = LOW_PRECISION["16 bits"] if has_16_bits else LOW_PRECISION["tf32"] if has_tf32 else TOLERANCE
    return {"error": float((found - exact).norm() / exact.norm()), "tolerance": tolerance}


def write_result(**values: object) -> None:
    Path(RESULT).write_text(json.dumps(values))


def log_step(step: int) -> None:
    with open(STEP_LOG, "a") as file:
        file.write(f"{step} {time.monotonic()}\n")


def wait_for_the_test(step: int) -> None:
    """Slow the training down while the self-test disturbs it, and prepare for a kill that it announces.

    A replacement worker does not wait, or it would never catch up with the others.
    """
    worker = os.environ.get("ORCH_WORKER")
    if worker == VICTIM and Path(KILL_REQUEST).exists():
        # The other workers may have left this step already, but they cannot finish the next one without this worker.
        Path(KILL_REQUEST).rename(KILL_NOTICE.format(step + 1))
    if Path(KILL_NOTICE.format(step)).exists():
        failpoints.arm(AWAIT_KILL if worker == VICTIM else LOG_EXCHANGE)
    if worker != REPLACEMENT:
        Gate.from_environment(STEPS).wait(step)
