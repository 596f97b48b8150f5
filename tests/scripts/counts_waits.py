"""A loop on the simulated device that writes down where its thread waits for that device in each ordinary step.

counts_waits.py loader|batches [buffers] [buckets] [scaler]

The simulated device completes its work at once. Here it appears as slow as a GPU can be: an event is complete only once
the host has waited for it. So reading an asynchronous copy too early counts as a wait.
"""

import json
import sys
import threading
import traceback
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import orch_core as orch
from orch_runtime.dataplane.tensors.bucket_layout import Layout
from orch_testing import fake_device

SETTLING_STEPS, COUNTED_STEPS = 5, 5  # after the collective has formed

fake_device.install()
run, loop, features = orch.init(), sys.argv[1], sys.argv[2:]
count_wait, query, layout_of = fake_device.Queue.count_wait, fake_device.Event.query, Layout.of


class Waits(list):
    """A list that orch leaves alone, because it takes the class for one of its own."""

    __module__ = "orch_tests"


waits, steps = Waits(), []
trials = 0


def is_script():
    return threading.current_thread() is threading.main_thread()


def counted(queue):
    if is_script():
        waits.append(" > ".join(frame.name for frame in traceback.extract_stack()[-9:-1]))
    count_wait(queue)


def slow_query(event):
    has_waited = all(torch.fake.host.seen.get(queue, 0) >= done for queue, done in event.seen.items())
    return query(event) and (has_waited or not is_script())


def update():
    """Step the optimizer, and record the step's waits once the collective is in use, unless it had a trial."""
    global trials
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    reducer = run._session.steps._state.reducer
    if reducer.transport.uses_collective and trials == run._session.steps.trials:
        steps.append([*waits])
    trials = run._session.steps.trials
    waits.clear()
    if len(steps) == SETTLING_STEPS + COUNTED_STEPS and run.is_main:
        Path("waits.json").write_text(json.dumps({"steps": steps[SETTLING_STEPS:], "begun": reducer.overlap.begun}))
        run.stop()


fake_device.Queue.count_wait, fake_device.Event.query = counted, slow_query
if "buckets" in features:
    Layout.of = lambda parameters, _, **options: layout_of(parameters, 70_000, **options)
model = nn.Sequential(*(nn.Linear(128, 128) for _ in range(4)))
if "buffers" in features:
    model.append(nn.BatchNorm1d(128))
    model.register_buffer("inv_freq", torch.ones(4), persistent=False)
    model.register_buffer("mask", torch.ones(300, 300, dtype=torch.bool))
optimizer = torch.optim.SGD(model.to(run.device).parameters(), lr=0.01)
scaler = torch.amp.GradScaler(run.device.type, init_scale=256.0, enabled="scaler" in features)
run.prepare(model, optimizer, scaler)
data = TensorDataset(torch.randn(8000, 128), torch.randn(8000, 128))
for _ in run.epochs(1):
    if loop == "loader":
        for x, y in run.loader(data, 8):
            scaler.scale(F.mse_loss(model(x), y)).backward()
            update()
    else:
        for batch in run.batches(data, 8):
            for x, y in batch:
                loss = F.mse_loss(model(x), y)
                run.log(loss=loss, average=x.mean())
                scaler.scale(loss).backward()
            update()
