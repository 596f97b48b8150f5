"""A loop for Accelerate with state that nobody has named: counters, totals, a teacher, a generator, the best score.

stateful_loop.py {epochs,while,next}
"""

import copy
import json
import os
import random
import sys
from pathlib import Path

os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the fork server imports nothing after this line

import torch
import torch.nn.functional as F

torch.manual_seed(3)

from accelerate import Accelerator  # noqa: E402
from accelerate.tracking import GeneralTracker, on_main_process  # noqa: E402

from tests.support.frameworks import die_at  # noqa: E402

STEPS, BATCH = 24, 8


class Lines(GeneralTracker):
    name, requires_logging_directory, tracker = "lines", False, None

    @on_main_process
    def log(self, values, step=None):
        with open("tracked.jsonl", "a") as file:
            print(json.dumps([step, values["loss"]]), file=file)


def for_ever(loader):
    while True:
        yield from loader


def main(kind):
    accelerator = Accelerator(cpu=True, log_with=Lines())
    accelerator.init_trackers("test")
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
    teacher, data = copy.deepcopy(model).requires_grad_(False), torch.randn(8 * BATCH, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.2, STEPS * accelerator.num_processes)
    loader = torch.utils.data.DataLoader(data, BATCH, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    noise, progress = random.Random(1), {"steps": 0, "even": 0, "losses": []}

    def learn(x):
        loss = F.mse_loss(model(x), x[:, :1] + teacher(x))
        accelerator.backward(loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        for own, other in zip(teacher.parameters(), model.parameters(), strict=True):
            own.data.lerp_(other.data, 0.1 * noise.random())
        progress["steps"] += 1
        progress["losses"].append(accelerator.gather(loss.detach()[None]).mean().item())
        accelerator.log({"loss": progress["losses"][-1]}, step=progress["steps"])
        die_at(progress["steps"])

    if kind == "epochs":
        for epoch in range(9):
            total = 0.0
            for number, x in enumerate(loader):
                total += x.mean().item()
                learn(x)
                if number % 2 == 0:
                    progress["even"] += 1
            score = [epoch, accelerator.gather(torch.tensor([total])).mean().item(), teacher(data).mean().item()]
            if progress["steps"] >= STEPS:
                break
    elif kind == "while":
        score = 0
        while progress["steps"] < STEPS:
            for x in loader:
                learn(x)
            score += 1
    else:
        batches = for_ever(loader)
        for score in range(STEPS):
            learn(next(batches))
    accelerator.wait_for_everyone()
    if accelerator.is_main_process:
        tracked = dict(json.loads(line) for line in Path("tracked.jsonl").read_text().splitlines())
        weights = [one.flatten().tolist() for one in (*model.parameters(), *teacher.parameters())]
        Path("result.json").write_text(json.dumps([score, progress, tracked, weights]))
    accelerator.end_training()


main(sys.argv[1])
