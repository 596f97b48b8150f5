"""DiLoCo: workers train local copies of the model and average their updates once every 8 steps.

    Three workers:                       orch run --workers 3 examples/diloco/train.py
    One process, and the same weights:   ORCH_SHARDS=3 python examples/diloco/train.py

See Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models" (2023). No special sync
strategy is needed: each pass trains a copy and stores the difference in weights as its gradient, and an outer optimizer
steps with the mean of these differences.
"""

import argparse
import copy

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import orch_core as orch

BATCH = 480  # images between two exchanges, whatever the number of workers
TEST = 360  # images that are kept for the test


def main() -> None:
    options = arguments()
    run = orch.init()
    train, test = data(run.seed)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)).to(run.device)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    run.prepare(model, outer)

    for _ in run.epochs(options.epochs):
        for batch in run.batches(train, batch_size=BATCH):
            for images, labels in batch:  # this worker's shards of the batch
                local, loss = train_copy(model, images, labels, options.local_steps, options.lr)
                for parameter, moved in zip(model.parameters(), local.parameters(), strict=True):
                    parameter.grad = parameter.detach() - moved.detach()
                run.log(loss=loss)
            outer.step()  # here .grad is the mean of all copies' differences, the same bits on every worker
            outer.zero_grad()

    run.save(options.out, model.state_dict())
    if run.is_main:
        right = accuracy(model, test, run.device)
        print(f"test accuracy {right:.2%} after {run.step} exchanges; model in {options.out}")


def train_copy(model: nn.Module, images: Tensor, labels: Tensor, steps: int, lr: float) -> tuple[nn.Module, Tensor]:
    """Train a copy of the model for `steps` steps, each on a part of the images, and return it with its mean loss.

    The optimizer is new each time: a pass may run on any worker, so it cannot keep state for the next pass.
    """
    local = copy.deepcopy(model)
    inner = torch.optim.AdamW(local.parameters(), lr=lr)
    losses = []
    for part, truth in zip(images.tensor_split(steps), labels.tensor_split(steps), strict=True):
        loss = F.cross_entropy(local(part), truth)
        inner.zero_grad()
        loss.backward()
        inner.step()
        losses.append(loss.detach())
    return local, torch.stack(losses).mean()


def data(seed: int) -> tuple[TensorDataset, TensorDataset]:
    """Return a seeded random split of the digits into training and test sets, with pixels in [0, 1]."""
    digits = load_digits()
    images = torch.tensor(digits.images, dtype=torch.float32) / 16
    labels = torch.tensor(digits.target, dtype=torch.int64)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    train, test = order[TEST:], order[:TEST]
    return TensorDataset(images[train], labels[train]), TensorDataset(images[test], labels[test])


@torch.no_grad()
def accuracy(model: nn.Module, test: TensorDataset, device: torch.device) -> float:
    images, labels = (tensor.to(device) for tensor in test.tensors)
    return float((model(images).argmax(1) == labels).float().mean())


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train copies of a small network that are averaged now and then.")
    parser.add_argument("--epochs", type=int, default=40)
    parser.add_argument("--local-steps", type=int, default=8, help="that each copy makes between two exchanges")
    parser.add_argument("--lr", type=float, default=1e-3, help="of these steps")
    parser.add_argument("--out", default="diloco.pt", help="where the model is saved")
    return parser.parse_args()


if __name__ == "__main__":
    main()
