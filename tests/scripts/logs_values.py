"""A small classifier that logs values in its passes, after its steps and in evaluations, and notes them in a file."""

import argparse
import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--epochs", type=int, default=4)
options = parser.parse_args()

run = orch.init()
inputs = torch.randn(3000, 20)
labels = (inputs[:, :4] * inputs[:, 4:8]).argmax(1)
train, test = TensorDataset(inputs[:2400], labels[:2400]), TensorDataset(inputs[2400:], labels[2400:])
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
optimizer = torch.optim.Adam(model.parameters(), lr=options.lr)
run.prepare(model, optimizer)


def note(step: int, **values: float) -> None:
    """Append the values to a file, as a record that does not depend on orch's."""
    with Path(f"{os.environ['ORCH_JOB']}.logged").open("a") as file:
        file.write(json.dumps({"step": step, **values}) + "\n")


def kill_job() -> None:
    """Kill the agent and this worker as soon as there is a checkpoint to resume from."""
    folder = Path(os.environ["ORCH_JOB_FOLDER"])
    while not any('"kind": "checkpoint"' in file.read_text() for file in folder.glob("events.jsonl")):
        time.sleep(0.01)
    os.kill(json.loads((folder / "job.json").read_text())["agent_pid"], signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


for _ in run.epochs(options.epochs):
    for batch in run.batches(train, batch_size=96, shuffle=True):
        for x, y in batch:
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            run.log(loss=loss)
        norm = float(torch.nn.utils.clip_grad_norm_(model.parameters(), 10.0))
        optimizer.step()
        optimizer.zero_grad()
        run.log(grad_norm=norm)
        note(batch.step, loss=batch.means["loss"], grad_norm=norm)
        if batch.step == int(os.environ.get("KILL_AGENT_AT", "-1")) and run.is_main:
            kill_job()
    evaluation = run.evaluate(test, 200)
    for x, y in evaluation:
        run.log(loss=F.cross_entropy(model(x), y), accuracy=(model(x).argmax(1) == y).float().mean())
    note(run.step, **{f"eval/{name}": value for name, value in evaluation.means.items()})
