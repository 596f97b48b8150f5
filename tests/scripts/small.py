"""A small model with everything that could make weights depend on the machines."""

import fnmatch
import itertools
import os
import signal
import threading
from dataclasses import replace

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_testing.gate import Gate


class Net(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = torch.nn.Embedding(int(os.environ.get("CLASSES", "32")), 16)
        self.norm = torch.nn.BatchNorm1d(16)
        self.body = torch.nn.Linear(16, 16)
        self.drop = torch.nn.Dropout(0.2)
        self.out = torch.nn.Linear(16, self.embed.num_embeddings)
        self.out.weight = self.embed.weight  # tied
        self.unused = torch.nn.Linear(16, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = self.norm(self.embed(x).mean(1))
        return self.out(self.drop(torch.relu(self.body(h))))


run = orch.init()
g = torch.Generator().manual_seed(5)
data = TensorDataset(torch.randint(0, 32, (240, 5), generator=g), torch.randint(0, 32, (240,), generator=g))
model = Net().to(run.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 200)
scaler = torch.amp.GradScaler("cpu", init_scale=256.0, enabled=os.environ.get("SCALER", "1") == "1")
run.prepare(model, optimizer, scheduler, scaler)
ballast = b"1" * ((int(os.environ.get("BALLAST_MEBIBYTES", "0"))) << 20)
epochs = int(os.environ.get("EPOCHS", "3"))
gate = Gate.from_environment(steps=5 * epochs)
if os.environ.get("ORCH_WORKER", "").split(".")[0] == os.environ.get("SLOW_PLACE", "nobody"):
    gate = replace(gate, pause_s=5 * gate.pause_s)
workers = int(os.environ.get("LOADERS", "0"))


def hang() -> None:
    """HANGS: "w1.1:5:deadlock,*:7:loop:3"; in the first pass of that step, or in that shard of it."""
    for entry in filter(None, os.environ.get("HANGS", "").split(",")):
        who, step, how, *shard = entry.split(":")
        here = run.step == int(step) and (not shard or run._session.loops.where[1] == int(shard[0]))
        if here and fnmatch.fnmatch(os.environ.get("ORCH_WORKER", ""), who):
            STUCK_IN[how]()


def deadlock() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def loop() -> None:
    while True:
        pass


def c_call() -> None:
    """One that holds the interpreter."""
    sum(itertools.repeat(1))


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


STUCK_IN = {"deadlock": deadlock, "loop": loop, "c_call": c_call, "die": die}

for epoch in run.epochs(epochs):
    for batch in run.batches(data, batch_size=48, num_workers=workers):
        for x, y in batch:
            hang()
            loss = F.cross_entropy(model(x), y)
            scaler.scale(loss).backward()
            run.log(loss=loss, samples=len(x))
            gate.wait(run.step)
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        optimizer.zero_grad()
if run.is_main:
    print("THE END", run.step, flush=True)
