"""Small loops for Accelerate, each with something that a divided batch could get wrong. See test_scenarios.py."""

import itertools
from decimal import Decimal

import accelerate
import torch
import torch.nn.functional as F
from accelerate.tracking import GeneralTracker
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassF1Score
from tqdm import tqdm

from orch_integration_transformers import plugin
from tests.support import scenarios
from tests.support.scenarios import note_size

BATCH = 9


class Net(nn.Sequential):
    def forward(self, x):
        if torch.is_grad_enabled():
            note_size(len(x))
        return super().forward(x)


class Meter:
    def __init__(self):
        self.total = self.count = self.mean = 0

    def add(self, value, count):
        self.total += value * count
        self.count += count
        self.mean = self.total / self.count


class Tracker(GeneralTracker):
    name, requires_logging_directory, tracker = "list", False, None

    def __init__(self):
        self.path = "tracked.txt"

    def store_init_configuration(self, values):
        pass

    def log(self, values, step=None):
        with open(self.path, "a") as file:
            print(step, float(values["loss"]), file=file)


def points(count, seed):
    x = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] > 0).long() + (x[:, 1] > 0.8).long())


def begin(**options):
    accelerator = accelerate.Accelerator(cpu=True, **options)
    torch.manual_seed(0)
    model = Net(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    loaders = DataLoader(points(63, 1), BATCH, shuffle=True), DataLoader(points(20, 2), 7)
    return accelerator, *accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.3), *loaders)


def evaluate(model, loader):
    """It neither calls eval() nor turns gradients off around its loop."""
    total = 0.0
    for x, y in loader:
        with torch.no_grad():
            total += F.cross_entropy(model(x), y).item()
    return total


def weights(model):
    return [one.flatten() for one in model.parameters()]


def totals():
    accelerator, model, optimizer, data, held_out = begin(gradient_accumulation_steps=2, log_with=Tracker())
    accelerator.init_trackers("test")
    rows, f1 = [], MulticlassF1Score(3)
    for _epoch in range(2):
        before, after, correct, seen = 0, 0.0, 0, []
        for number, (x, y) in enumerate(tqdm(data)):
            with accelerator.accumulate(model):
                logits = model(x)
                loss = F.cross_entropy(logits, y)
                before += loss.detach()
                seen.extend(y.tolist())
                last = loss.item()
                accelerator.log({"loss": loss.detach()}, step=number)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            after += loss.item() * len(x)
            correct += (logits.argmax(1) == y).sum()
            f1.update(logits, y)
        rows.append([before, after, correct, seen, last, f1.compute(), evaluate(model, held_out)])
    with open("tracked.txt") as file:
        return {"rows": rows, "weights": weights(model), "tracked": [[*map(float, line.split())] for line in file]}


def meter():
    accelerator, model, optimizer, data, held_out = begin()
    losses = Meter()
    for _epoch in range(2):
        for x, y in data:
            loss = F.cross_entropy(model(x), y)
            losses.add(loss.item() ** 2, len(x))
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        evaluate(model, held_out)
    return {"meter": vars(losses), "weights": weights(model)}


def contrastive():
    accelerator, model, optimizer, data, _ = begin()
    for _epoch in range(2):
        for x, _ in data:
            features = model(x)
            accelerator.backward(F.cross_entropy(features @ features.T, torch.arange(len(x))))
            optimizer.step()
            optimizer.zero_grad()
    return weights(model)


class Centered(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(3))

    def forward(self, logits, y):
        loss = F.cross_entropy(logits - self.center, y)
        self.center = 0.9 * self.center + 0.1 * logits.detach().mean(0)
        return loss


def loss_with_buffer():
    accelerator, model, optimizer, data, _ = begin()
    criterion = Centered()
    for _epoch in range(2):
        for x, y in data:
            accelerator.backward(criterion(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
    return {"center": criterion.center, "weights": weights(model)}


def zero_at_first():
    """No trial shows whether `hits` is a sum or a mean."""
    accelerator, model, optimizer, data, _ = begin()
    total = 0.0
    for _epoch in range(1):
        for number, (x, y) in enumerate(data):
            hits = (y >= 0).float().sum() * (number > 4)
            accelerator.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
            total += hits.item()
    return total


def step(accelerator, model, optimizer, batch):
    x, y = batch
    logits = model(x)
    loss = F.cross_entropy(logits, y)
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
    return loss.item(), (logits.argmax(1) == y).sum().item()


def in_functions():
    accelerator, model, optimizer, data, held_out = begin()

    def one_epoch():
        found = []
        for batch in data:
            found.append(step(accelerator, model, optimizer, batch))
        return found

    rows = []
    for _epoch in range(2):
        rows.append([one_epoch(), evaluate(model, held_out)])
    return {"rows": rows, "weights": weights(model)}


def shared_function():
    accelerator, model, optimizer, data, held_out = begin()

    def go_through(loader, learns):
        model.train(learns)
        total = 0.0
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            if learns:
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            total += loss.item()
        return total

    rows = []
    for _epoch in range(2):
        rows.append([go_through(held_out, False), go_through(data, True)])
    return {"rows": rows, "weights": weights(model)}


def in_eval_mode():
    accelerator, model, optimizer, data, held_out = begin()
    model.eval()
    shape = next(iter(held_out))[0].shape
    for _repeat in range(2):
        first = evaluate(model, held_out)
    for _epoch in range(2):
        for x, y in data:
            accelerator.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
        evaluate(model, held_out)
    return {"first": first, "shape": [*shape], "weights": weights(model)}


def while_loop():
    accelerator, model, optimizer, data, held_out = begin()
    steps, rows = 0, []
    while steps < 18:
        for batch in data:
            rows.append(step(accelerator, model, optimizer, batch))
            steps += 1
            if steps % 5 == 0:
                rows.append(evaluate(model, held_out))
            if steps >= 18:
                break
    return {"rows": rows, "weights": weights(model)}


def for_ever(loader):
    while True:
        for batch in loader:  # noqa: UP028 - as scripts have it
            yield batch


def with_next(repeat=for_ever):
    accelerator, model, optimizer, data, _ = begin()
    batches, rows = repeat(data), []
    for _step in range(17):
        rows.append(step(accelerator, model, optimizer, next(batches)))
    return {"rows": rows, "weights": weights(model)}


def wrapped():
    accelerator, model, optimizer, data, held_out = begin()

    def doubled(loader):
        for x, y in loader:
            yield 2 * x, y

    for _epoch in range(2):
        for batch in doubled(data):
            step(accelerator, model, optimizer, batch)
        evaluate(model, held_out)
    return weights(model)


def folds():
    accelerator, model, optimizer, data, _ = begin()
    for _rate in (0.1, 0.2):
        for batch in data:
            step(accelerator, model, optimizer, batch)


def after_warm_up():
    accelerator, model, optimizer, data, _ = begin()
    for epoch in range(5):
        for x, y in data:
            logits = model(x)
            loss = F.cross_entropy(logits, y)
            if epoch >= 3:
                loss = loss + F.cross_entropy(logits @ logits.T, torch.arange(len(x)))
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
    return []


def skips():
    accelerator, model, optimizer, data, _ = begin()
    for _epoch in range(3):
        for x, y in data:
            rare = (y == 2).sum()
            if rare < 1:
                continue
            accelerator.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
    return weights(model)


class Replay:
    def __init__(self):
        self._batches = itertools.cycle(DataLoader(points(45, 3), BATCH))

    def draw(self):
        return next(self._batches)


def second_stream():
    accelerator, model, optimizer, data, _ = begin()
    replay = Replay()
    for _epoch in range(2):
        for x, y in data:
            old_x, old_y = replay.draw()
            accelerator.backward(F.cross_entropy(model(x), y) + F.cross_entropy(model(old_x), old_y))
            optimizer.step()
            optimizer.zero_grad()
    return weights(model)


def count(batches):
    return len(next(batches)[1])


def operand(*, is_first):
    accelerator, model, optimizer, data, held_out = begin()

    def step(x, y):
        accelerator.backward(loss := F.cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    total, losses, shown = 0.0, {}, itertools.cycle([*held_out])
    for _epoch in range(2):
        numbered = enumerate(data)
        for number, (x, y) in numbered:
            if is_first:
                total += len(y) * step(x, y)
            else:
                losses[number] = step(x, y) * len(y)
            total += count(shown)
    return [total, losses, weights(model)]


def late_object(*, is_read):
    """Only a step without a trial makes an object that orch cannot send."""
    accelerator, model, optimizer, data, _ = begin()
    for epoch in range(2):
        for number, (x, y) in enumerate(data):
            logits = model(x)
            if (epoch, number) == (0, 5):
                model.latest = Decimal(logits.sum().item())
            accelerator.backward(F.cross_entropy(logits, y))
            optimizer.step()
            optimizer.zero_grad()
    return [float(model.latest) if is_read else None, weights(model)]


SCENARIOS = {
    "late object": lambda: late_object(is_read=False),
    "late object, read": lambda: late_object(is_read=True),
    "second stream": second_stream,
    "operand before the step": lambda: operand(is_first=True),
    "operand after the step": lambda: operand(is_first=False),
    "after a warm-up": after_warm_up,
    "skips": skips,
    "totals": totals,
    "meter": meter,
    "contrastive": contrastive,
    "in functions": in_functions,
    "shared function": shared_function,
    "in eval mode": in_eval_mode,
    "loss with a buffer": loss_with_buffer,
    "zero at first": zero_at_first,
    "while": while_loop,
    "next": with_next,
    "wrapped": wrapped,
    "cycle": lambda: with_next(itertools.cycle),
    "folds": folds,
}

scenarios.main(SCENARIOS, plugin._adopt_loops)
