"""A perceptron that trains without end. Its options make one part of a step expensive; see ../insights.py."""

import argparse
import os
import time

import torch
from torch import nn
from torch.utils.data import Dataset

import orch_core as orch

parser = argparse.ArgumentParser()
parser.add_argument("--width", type=int, default=512)
parser.add_argument("--batch", type=int, default=64)
parser.add_argument("--rows", type=int, default=1, help="rows of one sample")
parser.add_argument("--read-ms", type=float, default=0.0, help="latency of reading one sample")
parser.add_argument("--loaders", type=int, default=0)
parser.add_argument("--optimizer", choices=("sgd", "adam", "fused"), default="sgd")
parser.add_argument("--slow", default="", help="a worker that needs several times as long for a pass")
parser.add_argument("--state-mib", type=int, default=0, help="size of extra state, which only checkpoints copy")
args = parser.parse_args()


class Samples(Dataset[torch.Tensor]):
    def __init__(self) -> None:
        self.stored = torch.randn(64, args.rows, args.width)

    def __len__(self) -> int:
        return 1_000_000

    def __getitem__(self, index: int) -> torch.Tensor:
        if args.read_ms:
            time.sleep(args.read_ms / 1000)
        return self.stored[index % len(self.stored)]


run = orch.init()
model = nn.Sequential(nn.Linear(args.width, args.width), nn.Tanh(), nn.Linear(args.width, args.width))
optimizer: torch.optim.Optimizer
if args.optimizer == "sgd":
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, amsgrad=True, fused=args.optimizer == "fused")
if args.state_mib:
    optimizer.state[next(model.parameters())]["extra"] = torch.ones(args.state_mib << 18)
run.prepare(model, optimizer)
samples = Samples()
for _ in run.epochs(1000):
    for inputs in run.loader(samples, batch_size=args.batch, num_workers=args.loaders):
        optimizer.zero_grad()
        if os.environ.get("ORCH_WORKER") == args.slow:
            for _ in range(6):
                model(inputs)
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
