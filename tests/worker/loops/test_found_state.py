"""Tests of the state that orch finds in a script across a resume, wherever the checkpoint was taken.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset
from tqdm import tqdm

from orch_core.contracts.job import NEWEST
from tests.worker.loops.threaded_job import initial

pytestmark = pytest.mark.slow

SAMPLES = TensorDataset(torch.arange(24.0).view(12, 2))


def train(run, epochs=3, stop_at=None, break_after=None, *, leaves_last_batch):
    """Train with a factor that changes before, in and after each epoch, and a count that each epoch restarts."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run.prepare(model, optimizer)
    factor = 1.0

    def train_epoch():
        nonlocal factor
        count = 0
        for (x,) in run.loader(SAMPLES, batch_size=4):
            optimizer.zero_grad()
            if run.step == stop_at:
                run.stop()
            (model(x).mean() * (factor + count)).backward()
            optimizer.step()
            factor *= 0.9
            count += len(x)
            if leaves_last_batch and count == len(SAMPLES):
                break

    for epoch in run.epochs(epochs):
        factor += 1
        train_epoch()
        factor /= 3
        if epoch == break_after:
            break
    return factor, model.weight.tolist()


@pytest.mark.parametrize("leaves_last_batch", [False, True])
@pytest.mark.parametrize("end", [{"stop_at": 1}, {"stop_at": 2}, {"epochs": 1}, {"break_after": 0}, {}], ids=str)
def test_variables_have_their_latest_values_after_a_resume(alone, tmp_path, end, leaves_last_batch):
    undisturbed = train(alone(shards=2), leaves_last_batch=leaves_last_batch)
    first = alone(shards=2, checkpoint=str(tmp_path))
    train(first, **end, leaves_last_batch=leaves_last_batch)
    first._session.settle()
    resumed = alone(shards=2, checkpoint=str(tmp_path), resume=(NEWEST,))
    assert resumed.step > 0
    assert train(resumed, leaves_last_batch=leaves_last_batch) == undisturbed


def train_with_passed_counters(run, epochs=3, stop_at=None):
    """Train with counters that a function gets and returns. `n` is also a variable of the progress bar's generator."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run.prepare(model, optimizer)
    run.keep("n", "samples", "renamed")  # as in a script for an earlier release

    def train_epoch(n, samples_before, renamed, factor):
        samples = samples_before
        for (x,) in run.loader(SAMPLES, batch_size=4):
            optimizer.zero_grad()
            if run.step == stop_at:
                run.stop()
            (model(x).mean() * factor * (n + samples + renamed)).backward()
            optimizer.step()
            n += 1
            samples += 4
            renamed += 2
        return n, samples, renamed

    n = samples = other = 0
    for _ in tqdm(run.epochs(epochs)):
        n, samples, other = train_epoch(n, samples, other, factor=1 / (1 + n))
        n += 10
    return n, samples, other, model.weight.tolist()


@pytest.mark.parametrize("end", [{"stop_at": 2}, {"stop_at": 3}, {"stop_at": 5}, {"epochs": 2}], ids=str)
def test_counters_that_an_epochs_function_gets_and_returns_continue_after_a_resume(alone, tmp_path, monkeypatch, end):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    undisturbed = train_with_passed_counters(alone(shards=2))
    first = alone(shards=2, checkpoint=str(tmp_path))
    train_with_passed_counters(first, **end)
    first._session.settle()
    resumed = alone(shards=2, checkpoint=str(tmp_path), resume=(NEWEST,))
    assert train_with_passed_counters(resumed) == undisturbed


class Stopper:
    def __init__(self, patience):
        self.patience = patience
        self.bad_epochs = 0


def train_with_objects(run, epochs, patience=2, *, keeps=False):
    """Train with a moving average, a generator, a scheduler, and an optimizer that the second epoch creates."""
    model = initial(nn.Linear(2, 1))
    average = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    generator = torch.Generator().manual_seed(1)
    stopper = Stopper(patience)
    run.prepare(model)
    if keeps:
        run.keep(stopper=stopper)
    for epoch in run.epochs(epochs):
        if epoch == 1:
            optimizer = torch.optim.Adam(model.parameters())
        for batch in run.batches(SAMPLES, batch_size=4):
            noise = torch.rand((), generator=generator)
            for (x,) in batch:
                (model(x).square().mean() * noise).backward()
            optimizer.step()
            optimizer.zero_grad()
            average.weight.data.lerp_(model.weight.data, 0.1)
        scheduler.step()
        stopper.bad_epochs += 1
    return model.weight.tolist(), average.weight.tolist(), scheduler.get_last_lr(), vars(stopper)


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("first_epochs", [1, 2])
def test_objects_resume_with_what_training_has_changed_and_with_new_settings(alone, tmp_path, first_epochs, keeps):
    expected = train_with_objects(alone(shards=2), 4, patience=10, keeps=keeps)
    first = alone(shards=2, checkpoint=str(tmp_path))
    train_with_objects(first, first_epochs, keeps=keeps)
    first._session.settle()
    resumed = alone(shards=2, checkpoint=str(tmp_path), resume=(NEWEST,))
    assert train_with_objects(resumed, 4, patience=10, keeps=keeps) == expected


def train_and_copy(run, epochs):
    model = initial(nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    run.prepare(model, optimizer)
    best = None
    for epoch in run.epochs(epochs):
        for (x,) in run.loader(SAMPLES, batch_size=4):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        if epoch == 0:
            best = copy.deepcopy(model)
    return best.weight.tolist()


def test_a_copy_of_the_model_in_a_variable_that_began_as_none_survives_a_resume(alone, tmp_path):
    first = alone(shards=2, checkpoint=str(tmp_path))
    expected = train_and_copy(first, 2)
    first._session.settle()
    assert train_and_copy(alone(shards=2, checkpoint=str(tmp_path), resume=(NEWEST,)), 3) == expected


def test_a_checkpoint_holds_no_batch_activation_or_data_set(alone, tmp_path):
    run = alone(shards=2, checkpoint=str(tmp_path))
    model = nn.Linear(1, 1)
    data = TensorDataset(torch.zeros(4, 100_000, 1))
    run.prepare(model)
    total = 0.0
    for _ in run.epochs(2):
        for (x,) in run.loader(data, batch_size=2):
            out = model(x)
            out.mean().backward()
            total += out.sum().item()
    run._session.settle()
    assert 0 < sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()) < 100_000
