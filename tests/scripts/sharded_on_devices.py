"""A sharded model with much of what behaves differently on an accelerator. With a FakeHost it uses the fake device."""

import argparse
import os
import warnings

import torch
import torch._dynamo  # optimizers import it, slowly; here the fork server does that once for all workers
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing import fake_host, fake_sharding

WORDS, WIDTH = 11, 6

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--tp", type=int, default=1)
parser.add_argument("--offload", action="store_true", help="keep the local shards on the CPU")
args = parser.parse_args()
warnings.filterwarnings("ignore", "FSDP2-wrapped")


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.norm = nn.Embedding(WORDS, WIDTH, padding_idx=7), nn.BatchNorm1d(4)
        self.block = nn.Sequential(nn.Linear(WIDTH, 14), nn.Dropout(0.2), nn.Linear(14, WIDTH))
        self.gate, self.head = nn.Linear(WIDTH, 1), nn.Linear(WIDTH, WORDS, bias=False)  # gate has empty local shards
        self.head.weight = self.embed.weight

    def forward(self, words):
        x = self.norm(self.embed(words))
        return self.head(x + self.block(x) * self.gate(x).sigmoid())


if fake_host.VARIABLE in os.environ:
    fake_sharding.install()
torch.use_deterministic_algorithms(True)
run = orch.init()
words = torch.randint(WORDS, (50, 4))
data, mesh = TensorDataset(words, (3 * words + 1) % WORDS), run.mesh(tp=args.tp)
dist.barrier()
with torch.device("meta"):
    model = Model()
if args.tp > 1:  # the dropout gets a DTensor
    parallelize_module(model.block, mesh["tp"], {"0": ColwiseParallel(use_local_output=False), "2": RowwiseParallel()})
for module in (model.block, model):
    fully_shard(module, mesh=mesh["dp"], offload_policy=CPUOffloadPolicy(False) if args.offload else OffloadPolicy())
model.to_empty(device="cpu" if args.offload else run.device)
for module in model.modules():
    if hasattr(module, "reset_parameters"):
        module.reset_parameters()
for name, buffer in model.norm.named_buffers():
    setattr(model.norm, name, buffer.to(run.device))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scaler = torch.amp.GradScaler(run.device.type, enabled=not args.offload)
average = {name: value.detach().clone() for name, value in model.named_parameters()}
run.prepare(model, optimizer, scaler)
on_host = {name: value.to("cpu", copy=True) for name, value in average.items()}
run.keep(average=average, on_host=on_host)

for _ in run.epochs(steps=args.steps):
    for x, y in run.loader(data, batch_size=24, shuffle=True):  # the third batch has empty slices
        run.weigh((y > 0).sum() + 1)
        with torch.autocast(run.device.type, torch.bfloat16):
            loss = F.cross_entropy(model(x).float().flatten(0, 1), y.flatten())
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        if args.tp == 1:  # PyTorch cannot clip gradients on two meshes at once
            run.log(norm=nn.utils.clip_grad_norm_(model.parameters(), 0.5), gate=model.gate.weight.grad.norm().item())
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        for name, value in average.items():
            value.lerp_(model.get_parameter(name).detach(), 0.1)
            on_host[name].lerp_(value.cpu(), 0.1)
    model.eval()
    with torch.no_grad():
        for x, y in run.evaluate(data, batch_size=16):
            run.log(accuracy=(model(x).argmax(-1) == y).float().mean())
    model.train()
run.save("last.pt", [dict(model.named_parameters()), optimizer.state_dict()["state"], average, on_host])
