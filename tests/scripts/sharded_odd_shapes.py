"""A sharded model with tied weights, uneven and empty local shards, a buffer and kept objects, for checkpoints.

It saves its whole state as `first.pt` before its first update, and as `last.pt` after its last one.
"""

import argparse
import os
import warnings
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it, slowly; here the fork server does that once for all workers
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import TensorDataset

import orch_core as orch

WORDS = 11


class Model(nn.Module):
    def __init__(self, width=5):
        super().__init__()
        self.embed, self.head = nn.Embedding(WORDS, width), nn.Linear(width, WORDS, bias=False)
        self.up, self.down, self.gate = nn.Linear(width, 14), nn.Linear(14, width), nn.Linear(width, 1)
        self.head.weight = self.embed.weight
        self.register_buffer("scale", torch.rand(width))

    def forward(self, words):
        x = self.embed(words) * self.scale
        return self.head(x + self.down(F.gelu(self.up(x))) * self.gate(x).sigmoid())


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument("--steps", type=int, default=100_000)
    parser.add_argument("--tp", type=int, default=1)
    parser.add_argument("--width", type=int, default=5)
    parser.add_argument("--whole", action="store_true", help="do not shard the model")
    parser.add_argument("--saves-in-main", action="store_true")
    args = parser.parse_args()
    warnings.filterwarnings("ignore", "FSDP2-wrapped")

    run = orch.init()
    words = torch.randint(WORDS, (96, 4))
    data, model = TensorDataset(words, (3 * words + 1) % WORDS), Model(args.width)
    if not args.whole:
        mesh = run.mesh(tp=args.tp)
        if args.tp > 1:
            parallelize_module(model, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        fully_shard(model, mesh=mesh["dp"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    average, noise = {name: value.detach().clone() for name, value in model.named_parameters()}, torch.Generator()
    run.prepare(model, optimizer, scheduler)
    run.keep(average=average, noise=noise)

    def save(name):
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"], "average": average}
        if run.is_main or not args.saves_in_main:
            run.save(args.out / name, {**state, "noise": noise.get_state(), "rate": scheduler.get_last_lr()})

    is_first = "SAVES_FIRST" in os.environ
    for _ in run.epochs(steps=args.steps):
        for x, y in run.loader(data, batch_size=24, shuffle=True):
            F.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
            if is_first:
                save("first.pt")
                is_first = False
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            weight = torch.rand((), generator=noise).item()
            for name, value in average.items():
                value.lerp_(model.get_parameter(name).detach(), weight)
    save("last.pt")


if __name__ == "__main__":
    main()
