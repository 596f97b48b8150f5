"""A loop over two embedding layers with sparse gradients: one under Adagrad, and one under SGD with momentum.

Deterministic algorithms are off during the optimizers' steps, because orch itself must keep the workers equal there.
Under plain Python, the script also compares its first steps with whole batches on the CPU in float64, without orch.
"""

import os
import sys
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_demo.self_test import script_support as support
from orch_demo.self_test.settings import COMPARED_STEPS, STEPS

ROWS = 200  # so few that most steps use rows which are already in the momentum
WIDTH = 32
SHARD_SIZE = 8
IDS_PER_SAMPLE = 4
STEPS_PER_EPOCH = 20


class Model(nn.Module):
    """A classifier of a user and a bag of items, with the same weights in every process."""

    def __init__(self) -> None:
        super().__init__()
        self.head = support.network(WIDTH)
        self.users = nn.Embedding(ROWS, support.FEATURES, sparse=True)
        self.items = nn.EmbeddingBag(ROWS, support.FEATURES, sparse=True)

    def forward(self, ids: Tensor) -> Tensor:
        scores = self.head(self.users(ids[:, 0]) + self.items(ids[:, 1:]))
        return F.cross_entropy(scores, ids[:, 0] % support.CLASSES)

    def make_optimizers(self) -> Sequence[Optimizer]:
        """Create the optimizers. Adagrad has one group with both sparse and dense gradients."""
        adagrad = torch.optim.Adagrad([*self.users.parameters(), *self.head.parameters()], lr=0.01, eps=1e-2)
        return adagrad, torch.optim.SGD(self.items.parameters(), lr=0.5, momentum=0.9)


def main() -> None:
    settings = support.set_up()
    is_reference = "ORCH_WORKER" not in os.environ
    if is_reference and (why := why_not(settings.kind)):
        support.write_result(skip=why)
        sys.exit(0)
    batch_size = SHARD_SIZE * settings.shards
    shape = STEPS_PER_EPOCH * batch_size, IDS_PER_SAMPLE
    samples = torch.randint(ROWS, shape, generator=torch.Generator().manual_seed(0))
    exact = train_on_cpu(samples.split(batch_size)[:COMPARED_STEPS]) if is_reference else None

    run = orch.init()
    support.require_device(run.device, settings)
    model = Model().to(run.device)
    optimizers = model.make_optimizers()
    run.prepare(model, *optimizers)
    initial = support.flatten(model.parameters())

    for _ in run.epochs(STEPS // STEPS_PER_EPOCH):
        for (ids,) in run.loader(TensorDataset(samples), batch_size=batch_size):
            model.zero_grad()
            step = run.step
            model(ids).backward()
            torch.use_deterministic_algorithms(False)
            for optimizer in optimizers:
                optimizer.step()
            torch.use_deterministic_algorithms(True)
            if exact is not None and step == COMPARED_STEPS - 1:
                change = support.flatten(model.parameters()) - initial
                support.write_result(**support.compare(change, exact, settings.kind, has_16_bits=False))
            support.wait_for_the_test(step)


def train_on_cpu(batches: Sequence[Tensor]) -> Tensor:
    """Return how `batches` change the model's weights under plain PyTorch in float64."""
    model = Model().double()
    optimizers = model.make_optimizers()
    initial = support.flatten(model.parameters())
    for ids in batches:
        model.zero_grad()
        model(ids).backward()
        for optimizer in optimizers:
            optimizer.step()
    return support.flatten(model.parameters()) - initial


def why_not(kind: str) -> str:
    """Return why PyTorch itself has no sparse gradients on this kind of device, or "" if it has them."""
    ids = torch.zeros(1, dtype=torch.int64, device=kind)
    gradient = torch.ones(1, 2, device=kind)
    try:
        # Not through `backward()`: on a device that is implemented in Python, an error there aborts the process.
        torch.ops.aten.embedding_backward(
            gradient, ids, num_weights=2, padding_idx=-1, scale_grad_by_freq=False, sparse=True
        )
    except NotImplementedError:
        return f"PyTorch has no sparse gradients on {kind} devices"
    return ""


if __name__ == "__main__":
    main()
