"""A tiny sharded model in which one process raises an exception. The arguments are where, and its local rank.

With `pass` it raises in the pass of step 3. With `epoch` it raises after the first epoch's batches, while the other
processes have not yet begun to write that checkpoint. With `loader` it raises in step 3 of an ordinary loop.
"""

import sys
import time
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it, slowly; here the fork server does that once for all workers
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_runtime.worker.checkpoint.part_writer import PartWriter
from orch_runtime.worker.checkpoint.writer import CheckpointWriter

where, culprit = sys.argv[1], int(sys.argv[2])
run = orch.init()
mesh = run.mesh()["dp"]
is_culprit = mesh.get_local_rank() == culprit
data = TensorDataset(torch.randn(24, 6), torch.randn(24, 6))
layers = torch.nn.Linear(6, 6), torch.nn.BatchNorm1d(6), torch.nn.Linear(6, 6)
model = fully_shard(torch.nn.Sequential(*layers), mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
run.prepare(model, optimizer)


def after_the_failure(method):
    def late(*args):
        while not any(Path().glob("home/*/failures/*.json")):
            time.sleep(0.01)
        time.sleep(1)  # longer than a process that waits for nobody takes to exit
        method(*args)

    return late


if where == "epoch" and not is_culprit:
    if culprit:  # rank 0 cannot copy late, because the others wait for it after a copy
        PartWriter._write_queued = after_the_failure(PartWriter._write_queued)
    else:
        CheckpointWriter._copy_and_queue = after_the_failure(CheckpointWriter._copy_and_queue)

for _ in run.epochs(3):
    for x, y in run.loader(data, batch_size=12, shuffle=True) if where == "loader" else ():
        if run.step == 3 and is_culprit:
            raise ValueError("a mistake")
        (model(x) - y).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    for batch in run.batches(data, batch_size=12, shuffle=True) if where != "loader" else ():
        for x, y in batch:
            loss = (model(x) - y).square().mean()
            if where == "pass" and run.step == 3 and is_culprit:
                raise ValueError("a mistake")
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if where == "epoch" and is_culprit:
        raise ValueError("a mistake")
