"""A script that reads a table under `no_grad`, and whose new processes always fall too far behind for such a read.

READS says where it reads: "pass" inside its passes, "between" between two steps, and "top" at the top of an ordinary
loop. The last two keep the result, so that a wrong value changes the weights. STEPS is the number of steps, and PAUSE
the seconds that a pass takes.
"""

import os
import threading
import time

import torch
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_runtime.worker.servers import block_owners
from orch_sync_paramserver import Embedding

ROWS = 64
BATCH = 8
READS = os.environ["READS"]
STEPS = int(os.environ["STEPS"])
PAUSE_S = float(os.environ.get("PAUSE", "0"))
LAG_S = 20 * PAUSE_S

block_owners.UNDO_BYTES = 0  # holders keep only the previous version, as if each step overwrote many rows
run = orch.init()
table = Embedding(ROWS, 4, optimizer="adagrad", init=0.1)
optimizer = torch.optim.Adagrad(table.parameters(), lr=0.05)
run.prepare(table, optimizer)
kept = {"target": torch.zeros(())}
run.keep(kept=kept)
has_lagged = threading.Event()  # in this process: orch would restore a plain variable


@torch.no_grad()
def read():
    if run.step > 0 and not has_lagged.is_set():
        has_lagged.set()
        time.sleep(LAG_S)
    return table(torch.arange(ROWS)).mean()


def compute(ids):
    time.sleep(PAUSE_S)
    target = read() if READS == "pass" else kept["target"]
    (table(ids) - target - 1).square().mean().backward()


def update():
    optimizer.step()
    optimizer.zero_grad()


if READS == "top":
    data = TensorDataset(torch.arange(STEPS * BATCH) * 7 % ROWS)
    for _ in run.epochs(1):
        for (ids,) in run.loader(data, batch_size=BATCH):
            if run.step % 2 == 0:
                kept["target"] = read()
            compute(ids)
            update()
else:
    for step in run.steps(STEPS, micro_batches=2):
        for _ in step:
            compute(torch.randint(ROWS, (BATCH,)))
        update()
        if READS == "between":
            kept["target"] = read()
