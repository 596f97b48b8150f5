"""The training script of the recorded jobs: a small network that sleeps where a large one would compute.

Files next to the script inject faults. While `slow` exists, the slot named by --slow takes twice as long. While `stuck`
exists, no pass ends. `evaluate` triggers one evaluation.
"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

parser = argparse.ArgumentParser()
parser.add_argument("--pass-s", type=float, default=0.1, help="how long a pass takes")
parser.add_argument("--slow", default="", help="a place, such as w1")
parser.add_argument("--evaluate-every", type=int, default=0, help="steps")
options, _ = parser.parse_known_args()

run = orch.init()
generator = torch.Generator().manual_seed(run.seed)
clean = torch.randn(10, 64, generator=generator)
labels = torch.randint(0, 10, (24_000,), generator=generator)
data = TensorDataset(clean[labels] + 2.5 * torch.randn(len(labels), 64, generator=generator), labels)
held_out = TensorDataset(*data[:12_000])
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)).to(run.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
run.prepare(model, optimizer)
is_slow = os.environ.get("ORCH_WORKER", "").split(".")[0] == options.slow


def compute() -> None:
    time.sleep(options.pass_s * (2 if is_slow and Path("slow").exists() else 1))
    while Path("stuck").exists():
        time.sleep(0.1)


for _ in run.epochs(1000):
    for batch in run.batches(data, batch_size=120):
        for x, y in batch:
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            compute()
            run.log(loss=loss)
        run.log(grad_norm=torch.nn.utils.clip_grad_norm_(model.parameters(), 10.0))
        optimizer.step()
        optimizer.zero_grad()
        if options.evaluate_every and run.step % options.evaluate_every == 0:
            for x, y in run.evaluate(held_out, batch_size=120):
                compute()
                run.log(accuracy=(model(x).argmax(1) == y).float().mean())
