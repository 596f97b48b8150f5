"""A DistributedDataParallel script with a snapshot, written for torchrun, that can be told to fail.

A fault is KIND:RANK:STEP:ATTEMPT, and happens before that step. ATTEMPT is a restart count, or * for all.
If the variable LOCAL_DISK names a folder, each step writes to it.
"""

import argparse
import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=30)
parser.add_argument("--every", type=int, default=10, help="steps between snapshots; 0: none")
parser.add_argument("--adam", action="store_true")
parser.add_argument("--fault", action="append", default=[])
parser.add_argument("--until", help="train slowly, until this file exists")
parser.add_argument("--pause", type=float, default=0.0, help="seconds that the faults `compute` and `sleep` take")
parser.add_argument("--on-term", action="store_true", help="on SIGTERM, clean up for a second and exit with code 0")
parser.add_argument("--interface", help="the network interface for gloo")
parser.add_argument("--slow", type=int, help="the rank whose passes take 0.2 s longer")
parser.add_argument("--broken", help="the ORCH_MACHINE on which each step raises a device error")
args = parser.parse_args()


def on_term(*_):
    time.sleep(1)
    Path(f"terminated-{os.environ['RANK']}").touch()
    os._exit(0)


def faults(step):
    attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
    return {
        f.split(":")[0] for f in args.fault if f.split(":", 1)[1] in (f"{rank}:{step}:{attempt}", f"{rank}:{step}:*")
    }


def suffer(kinds):
    if args.broken and args.broken == os.environ.get("ORCH_MACHINE"):
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    if "LOCAL_DISK" in os.environ:
        with Path(os.environ["LOCAL_DISK"], "cache").open("ab") as cache:
            cache.write(bytes(4096))
    if "kill" in kinds:
        os.kill(os.getpid(), signal.SIGKILL)
    if "stop" in kinds:
        os.kill(os.getpid(), signal.SIGSTOP)
    if "raise" in kinds:
        raise ValueError("a bad batch")
    if "exit" in kinds:
        sys.exit(0)
    if "sleep" in kinds:
        time.sleep(args.pause)
    until = time.monotonic() + args.pause
    while "compute" in kinds and time.monotonic() < until:
        torch.ones(100, 100).sum()


def train():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model.parameters()) if args.adam else torch.optim.SGD(model.parameters(), lr=0.05)
    step = 0
    if os.path.exists("snapshot.pt"):
        saved = torch.load("snapshot.pt")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    parallel, side = DistributedDataParallel(model), dist.new_group()
    print(f"rank {rank} of {dist.get_world_size()} begins at step {step}")
    while args.until or step < args.steps:
        kinds = faults(step)
        suffer(kinds)
        ends = torch.tensor(int(bool(args.until) and os.path.exists(args.until)))
        if "skip" not in kinds:
            dist.all_reduce(ends, group=side)
        if ends:
            break
        x = torch.randn(4, 8, generator=torch.Generator().manual_seed(1000 * step + rank))
        time.sleep(0.2 if rank == args.slow else 0)
        optimizer.zero_grad()
        (parallel(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        step += 1
        if args.every and step % args.every == 0:
            if rank == 0:
                torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "new.pt")
                os.replace("new.pt", "snapshot.pt")
            dist.barrier()
        time.sleep(0.02 if args.until else 0)
    if rank == 0:
        data = b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())
        Path("weights.txt").write_text(hashlib.sha256(data).hexdigest())
    dist.barrier()
    sys.stdout.flush()
    os._exit(0)  # on a busy machine, freeing the model and its gloo process group can deadlock with gloo's threads


if args.interface:
    os.environ["GLOO_SOCKET_IFNAME"] = args.interface
if args.on_term:
    signal.signal(signal.SIGTERM, on_term)
dist.init_process_group("gloo")
rank = dist.get_rank()
try:
    train()
finally:
    dist.destroy_process_group()
