"""A small language model that PyTorch shards between the processes of each worker. It runs with any number of them."""

import argparse
import os
import resource
import warnings

import torch
import torch._dynamo  # optimizers import it, slowly; here the fork server does that once for all workers
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint
from torch.utils.data import IterableDataset, TensorDataset, get_worker_info

import orch_core as orch
from orch_testing import fake_sharding

WORDS = 101  # not a multiple of the number of processes

parser = argparse.ArgumentParser()
parser.add_argument("--width", type=int, default=32)
parser.add_argument("--layers", type=int, default=1)
parser.add_argument("--steps", type=int, default=40, help="an epoch has 5, the last one with 3 samples")
parser.add_argument("--tp", type=int, default=1)
parser.add_argument("--dropout", type=float, default=0.1)
parser.add_argument("--raises", type=int, default=-1, help="the step in which local rank 1 raises an exception")
parser.add_argument("--stops", type=int, default=-1, help="the step in which local rank 1 calls run.stop()")
parser.add_argument("--whole", action="store_true", help="do not shard the model")
parser.add_argument("--no-clipping", action="store_true", help="implied by --tp")
parser.add_argument("--explicit", action="store_true", help="loop over run.batches()")
parser.add_argument("--stream", action="store_true")
parser.add_argument("--bf16", action="store_true")
parser.add_argument("--meta", action="store_true", help="build the model on the meta device")
parser.add_argument("--weigh", action="store_true", help="average the loss over some of the words")
parser.add_argument("--recompute", action="store_true", help="use activation checkpointing")
parser.add_argument("--average", action="store_true", help="keep a moving average of the weights")
parser.add_argument("--frozen", action="store_true", help="train only biases and norms")
parser.add_argument("--save", help="the file for the final state dict")
args = parser.parse_args()
warnings.filterwarnings("ignore", "FSDP2-wrapped")


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def change(self, x):
        return F.dropout(self.down(F.gelu(self.up(self.norm(x)))), args.dropout, self.training)

    def forward(self, x):
        return x + (checkpoint(self.change, x, use_reentrant=False) if args.recompute else self.change(x))


class Stream(IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        return (data[index] for index in (range(99) if info is None else range(info.id, 99, info.num_workers)))


def peak_mb():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024


if "ORCH_FAKE_DEVICES" in os.environ:
    fake_sharding.install()
if torch.accelerator.is_available():
    torch.use_deterministic_algorithms(True)
run = orch.init()
before_mb = peak_mb()
words = torch.randint(WORDS, (99, 8))
data = TensorDataset(words, (3 * words + 1) % WORDS)

with torch.device("meta" if args.meta else "cpu"):
    blocks = [Block(args.width) for _ in range(args.layers)]
    model = nn.Sequential(nn.Embedding(WORDS, args.width), *blocks, nn.Linear(args.width, WORDS))
for parameter in model.parameters():
    parameter.requires_grad_(not args.frozen or parameter.dim() == 1)
if not args.whole:
    mesh, precision = run.mesh(tp=args.tp), MixedPrecisionPolicy(torch.bfloat16 if args.bf16 else None, torch.float32)
    for block in blocks:
        if args.tp > 1:
            parallelize_module(block, mesh["tp"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
        fully_shard(block, mesh=mesh["dp"], mp_policy=precision)
    fully_shard(model, mesh=mesh["dp"], mp_policy=precision)
if args.meta:
    model.to_empty(device=run.device)
    for module in model.modules():
        if hasattr(module, "reset_parameters"):
            module.reset_parameters()
model.to(run.device)
local_rank = 0 if args.whole else dist.get_rank()

optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3 if args.width < 100 else 1e-5)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.995)
run.prepare(model, optimizer, scheduler)
average = {name: value.detach().clone() for name, value in model.named_parameters() if args.average}
if average:
    run.keep(average=average)


def loss_of(x, y):
    if args.weigh:
        y = y.masked_fill((x % 3 == 0) & (torch.arange(8, device=x.device) > 0), -100)
        run.weigh((y >= 0).sum())
    return F.cross_entropy(model(x).float().flatten(0, 1), y.flatten())


def update():
    if args.tp == 1 and not args.no_clipping:  # PyTorch cannot clip gradients on two meshes at once
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
    for name, value in average.items():
        value.lerp_(model.get_parameter(name).detach(), 0.1)
    if local_rank == 1 and run.step == args.raises:
        raise ValueError("a mistake that only local rank 1 makes")
    if local_rank == 1 and run.step == args.stops:
        run.stop()


source = Stream() if args.stream else data
for _ in run.epochs(steps=args.steps):
    if args.explicit:
        for batch in run.batches(source, batch_size=24):
            batch.backward(loss_of)
            update()
    else:
        for x, y in run.loader(source, batch_size=24, shuffle=not args.stream):
            loss_of(x, y).backward()
            update()
    model.eval()
    with torch.no_grad():
        for x, y in run.evaluate(data, batch_size=16):
            run.log(accuracy=(model(x).argmax(-1) == y).float().mean())
    model.train()

if args.save:
    run.save(args.save, model.state_dict())
size = sum(parameter.numel() for parameter in model.parameters())
print(f"memory local_rank={local_rank} parameters={size} before_mb={before_mb} peak_mb={peak_mb()}")
