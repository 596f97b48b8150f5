"""Accelerate loops that count steps, and evaluate with the function that also trains.

step_loops.py KIND [STEPS]. The job stops after the batch that STOP_AT names.
"""

import itertools
import json
import os
import sys
import threading
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from tqdm.auto import tqdm, trange

from tests.support.frameworks import die_at, stop_from_outside

STEPS = int(sys.argv[2]) if sys.argv[2:] else 18

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model, rows = torch.nn.Linear(1, 1), torch.arange(20.0)[:, None] / 20
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)
schedulers = [torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)]
model, optimizer, loader, held_out = accelerator.prepare(
    model, optimizer, DataLoader(rows, 4, shuffle=True), DataLoader(rows[:8], 4)
)
seen, scores, saves = [], [], []


def compute(batch, step=None):
    loss = (model(batch) - 1).square().mean()
    if step is not None:
        if os.environ.get("STOP_AT") == str(len(seen) + 1):
            stop_from_outside()
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        schedulers[0].step()
        seen.append([step, *batch.flatten().tolist()])
        die_at(len(seen))
    return loss.item()


def record(*row):
    if accelerator.is_main_process:
        with open("rows.jsonl", "a") as file:
            print(json.dumps(row), file=file)


@torch.no_grad()
def evaluate(step):
    for batch in held_out:
        scores.append(compute(batch))
    record(step, scores[-1])


def for_ever():
    while True:
        yield from loader


def generator():
    batches = for_ever()
    for step in tqdm(range(1, STEPS + 1)):
        if step % 12 == 1:
            evaluate(step)
        compute(next(batches), step)


def accumulate(batches, step):
    total = 0.0
    for part in range(3):
        total += compute(next(batches), 10 * step + part)
    return total


def helper():
    batches, bar = for_ever(), trange(STEPS // 3)
    for step in bar:
        scores.append(accumulate(batches, step))


def restarts():
    batches, step, epoch = iter(loader), 0, 0
    while step < STEPS:
        if step % 12 == 0:
            evaluate(step)
        try:
            batch = next(batches)
        except StopIteration:
            batches, epoch = iter(loader), epoch + 1
            batch = next(batches)
        compute(batch, 100 * epoch + step)
        step += 1


def breaks():
    batches, step = for_ever(), 0
    while True:
        step += 1
        compute(next(batches), step)
        if step >= STEPS:
            break


def iterator_per_epoch():
    for epoch in range(STEPS // 5):
        batches = iter(loader)
        for number in range(len(loader)):
            compute(next(batches), 100 * epoch + number)
        evaluate(epoch)


def sliced():
    for step, batch in enumerate(itertools.islice(for_ever(), STEPS)):
        compute(batch, step)
    scores.append(step)


def zipped():
    for step, batch in zip(range(STEPS), for_ever(), strict=False):
        compute(batch, step)


def slow_first_step():
    """Under orch, the second worker dies in the first step, which lasts until its replacement has reached the loop."""
    Path(f"arrived-{os.getpid()}").touch()
    for step, batch in zip(range(STEPS), for_ever(), strict=False):
        if not seen and "RANK" in os.environ:
            die_at(-1)
            while len([*Path().glob("arrived-*")]) < 3:
                time.sleep(0.01)
        compute(batch, step)


def phases():
    batches = for_ever()
    for step in range(6):
        compute(next(batches), step)
    for step in range(STEPS - 6):
        compute(2 * next(batches), step)


def epochs():
    for epoch in tqdm(range(STEPS // 5)):
        for batch in loader:
            compute(batch, epoch)
        evaluate(epoch)


def two_passes(batches=loader):
    for epoch in range(2):
        for _ in "ab":
            for batch in batches:
                compute(batch, epoch)


def two_fixed_passes():
    two_passes(accelerator.prepare(DataLoader(rows, 4, sampler=range(19, -1, -1))))


class OwnShuffle(torch.utils.data.Sampler):
    def __len__(self):
        return len(rows)

    def __iter__(self):
        return iter(torch.randperm(len(rows)).tolist())


def two_own_shuffles():
    two_passes(accelerator.prepare(DataLoader(rows, 4, sampler=OwnShuffle())))


def later_first_epoch():
    for epoch in range(0 if os.environ["STOP_AT"] != "0" else 2, 3):
        for batch in loader:
            compute(batch, epoch)


def printed_steps():
    for epoch in range(2):
        for batch in loader:
            compute(batch, epoch)
            accelerator.print(f"score after {len(seen)}")


def two_places():
    batches = for_ever()
    for step in range(STEPS // 2):
        compute(next(batches), 10 * step)
        compute(2 * next(batches), 10 * step + 1)


class Best:
    loss, epoch = 1e9, -1


def best_in_class():
    for epoch in range(STEPS // 5):
        for batch in loader:
            compute(batch, epoch)
        if accelerator.is_main_process and epoch < Best.loss:
            Best.loss, Best.epoch = epoch, epoch
    scores.append(Best.epoch)


def zipped_epochs():
    for epoch, factor in zip(range(STEPS // 5), itertools.count(1), strict=False):
        for batch in loader:
            compute(batch / factor, epoch)


def second_iterator():
    batches, factors = for_ever(), itertools.cycle([1, 2, 3])
    for step in range(STEPS):
        compute(next(factors) * next(batches), step)


def first_lines():
    epoch = 0
    while epoch < 3:
        record(epoch)
        for batch in loader:
            compute(batch, epoch)
        epoch += 1


def saves_between_phases():
    batches = for_ever()
    for step in range(3):
        compute(next(batches), step)
    if accelerator.is_main_process:
        Path("first-phase").write_text(str(len(seen)))
    for step in range(STEPS - 3):
        compute(2 * next(batches), step)


def mean_after_loop():
    batches, step, total = for_ever(), 0, 0.0
    with tqdm():
        while step < STEPS:
            total += compute(next(batches), step)
            step += 1
    total /= step
    model.bias.data += 1
    record(total)


def mean_before_optional_phase():
    batches, step, total = for_ever(), 0, 0.0
    while step < STEPS:
        total += compute(next(batches), step)
        step += 1
    total /= step
    if total < 0:
        compute(next(batches), step)
    record(total)


def two_locked_shuffles():
    sampler = OwnShuffle()
    sampler.lock = threading.Lock()  # so that it cannot be copied
    two_passes(accelerator.prepare(DataLoader(rows, 4, sampler=sampler)))


def every_worker_saves():
    batches = for_ever()
    for step in range(STEPS):
        compute(next(batches), step)
        if accelerator.is_main_process:
            saves.append(step)  # orch stores this in a file of its own
        os.mkdir("saving")
        time.sleep(0.05)  # a slow save
        os.rmdir("saving")
        accelerator.wait_for_everyone()
        if not os.path.exists(f"saved-{step}"):
            time.sleep(0.05)  # long enough for another worker to make the same test
            os.mkdir(f"saved-{step}")


def limited_epochs():
    for epoch in range(STEPS // 3):
        for number, batch in zip(range(3), loader, strict=False):
            compute(batch, 100 * epoch + number)
        evaluate(epoch)


def while_epochs():
    epoch = 0
    while epoch < STEPS // 5:
        epoch += 1
        label = 100 * epoch
        for batch in loader:
            compute(batch, label)
        evaluate(epoch)


def cycled(batches):
    while True:
        yield from batches


def further_samples():
    extras = cycled(rows.split(7))
    for epoch in range(STEPS // 5):
        for batch in loader:
            compute(torch.cat([batch, next(extras)]), epoch)


def later_optimizer():
    scale, tuner = torch.ones(1, requires_grad=True), None
    for epoch in range(STEPS // 5):
        for batch in loader:
            scale.grad = scale.detach() - compute(batch * scale.item(), epoch)
            tuner = tuner or torch.optim.Adam([scale], 0.1)
            tuner.step()


def short_epochs():
    batches = for_ever()
    for epoch in range(3):
        for batch in itertools.islice(batches, 2):
            compute(batch, epoch)


globals()[sys.argv[1]]()
if accelerator.is_main_process:
    die_at(0)
    with open("rows.jsonl", "a") as file:
        print('"end"', file=file)
    written = [json.loads(line) for line in Path("rows.jsonl").read_text().splitlines()]
    weights = [one.item() for one in model.parameters()]
    Path("result.json").write_text(json.dumps({"seen": seen, "scores": scores, "weights": weights, "rows": written}))
