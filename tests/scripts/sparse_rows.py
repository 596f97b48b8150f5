"""A table of which each step changes a few rows, except for step 2, after which the blocks get new bases.

Each step waits for the checkpoint of the previous one. With WAITS_AT, that step also waits for the file `continue`.
"""

import os
import time
from pathlib import Path

import torch

import orch_core as orch
from orch_runtime.worker.checkpoint import stored_blocks
from orch_runtime.worker.state import changed_rows
from orch_sync_paramserver import Embedding

ROWS = 2000

# Treat the table like a large one: it has bases, and each holder reads only its own blocks.
changed_rows.SMALLEST_BASE = 0
stored_blocks.SMALL_BYTES = 0

run = orch.init()
table = Embedding(ROWS, 4, optimizer="sgd", init=0.1)
optimizer = torch.optim.SGD(table.parameters(), lr=0.1)
run.prepare(table, optimizer)
for step in run.steps(int(os.environ.get("STEPS", "8")), micro_batches=2):
    run._session._checkpoints._queue.wait_until_empty(lambda: True)
    while str(step.number) == os.environ.get("WAITS_AT") and not Path("continue").exists():
        time.sleep(0.05)
    for _ in step:
        table(torch.randint(ROWS, (ROWS if step.number == 2 else 20,))).sin().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
