"""The step at which a learning rate schedule continues after a resume that changes the remaining batches."""

import math

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import NEWEST
from tests.support.records import Record

EPOCHS = 6


def cosine(optimizer, epochs, batches):
    return lr_scheduler.CosineAnnealingLR(optimizer, epochs * batches)


def one_cycle(optimizer, epochs, batches):
    return lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], epochs=epochs, steps_per_epoch=batches)


def linear_function(optimizer, epochs, batches):
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / (epochs * batches))


def milestones(optimizer, epochs, batches):
    return lr_scheduler.MultiStepLR(optimizer, [4 * batches, 5 * batches])


def fixed_warm_up(optimizer, epochs, batches):
    parts = [
        lr_scheduler.LinearLR(optimizer, total_iters=4),
        lr_scheduler.CosineAnnealingLR(optimizer, epochs * batches - 4),
    ]
    return lr_scheduler.SequentialLR(optimizer, parts, [4])


def exponential(optimizer, epochs, batches):
    return lr_scheduler.ExponentialLR(optimizer, 0.01 ** (1 / (epochs * batches)))


def cyclic(optimizer, epochs, batches):
    return lr_scheduler.CyclicLR(optimizer, 0.01, optimizer.defaults["lr"], step_size_up=2 * batches)


def of_length(steps):
    return lambda optimizer, epochs, batches: lr_scheduler.CosineAnnealingLR(optimizer, steps)


def build(make, epochs, batches, lr):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
    return model, optimizer, make(optimizer, epochs, batches)


def plain_rates(make, *, batches, epochs=EPOCHS, lr=0.1, count=None):
    """Return the rate of each step of a training that has this schedule from its start."""
    _, optimizer, scheduler = build(make, epochs, batches, lr)
    rates = []
    for _ in range(count or epochs * batches):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


@pytest.fixture
def train(alone, tmp_path):
    """Provide a function that runs a job, or resumes it if it has run before, and returns the rate of each step."""
    runs = []

    def run_job(make, *, batch_size=4, samples=40, epochs=EPOCHS, lr=0.1, stop=None, every=1, limit=None, decay=1.0):
        run = alone(shards=1, checkpoint=str(tmp_path), resume=(NEWEST,) if runs else ())
        runs.append(run)
        loader = run.loader(torch.ones(samples, 1), batch_size=batch_size)
        model, optimizer, scheduler = build(make, epochs, len(loader) // (every or len(loader)), lr)
        run.prepare(model, optimizer, scheduler)
        rates = Record()
        for _ in run.epochs(epochs) if limit is None else run.epochs(steps=limit):
            for number, x in enumerate(loader, 1):
                optimizer.zero_grad()
                model(x).mean().backward()
                rates.append(optimizer.param_groups[0]["lr"])
                optimizer.step()
                optimizer.param_groups[0]["lr"] *= decay
                if every and number % every == 0:
                    scheduler.step()
                if run.step + 1 == stop:
                    run.stop()
            if not every:
                scheduler.step()
        return rates

    return run_job


@pytest.mark.filterwarnings("ignore:The epoch parameter")  # SequentialLR in some versions of PyTorch
@pytest.mark.parametrize("make", [cosine, one_cycle, linear_function, milestones, fixed_warm_up, exponential])
@pytest.mark.parametrize(("batch_size", "stop", "position"), [(8, 30, 15), (8, 34, 17), (2, 34, 68)])
def test_a_rebuilt_schedule_continues_at_the_same_epoch_and_position(train, capsys, make, batch_size, stop, position):
    train(make, stop=stop)
    assert train(make, batch_size=batch_size) == plain_rates(make, batches=40 // batch_size)[position:]
    output = capsys.readouterr().err
    assert f"continues at its step {position} instead of {stop}" in output
    assert f"after {stop} steps" not in output


@pytest.mark.parametrize("make", [cosine, linear_function, cyclic])
def test_a_rebuilt_schedule_is_recognized_although_the_rate_and_the_epochs_have_changed_too(train, make):
    train(make, stop=30)
    assert train(make, batch_size=8, lr=0.2, epochs=8) == plain_rates(make, batches=5, lr=0.2, epochs=8)[15:]


def test_a_schedule_moves_again_at_a_second_resume(train):
    train(cosine, stop=24)
    train(cosine, batch_size=8, stop=30)
    assert train(cosine, batch_size=2) == plain_rates(cosine, batches=20)[72:]


def test_a_schedule_that_is_stepped_every_other_batch_moves_in_proportion(train):
    train(cosine, batch_size=2, every=2, stop=60)
    assert train(cosine, batch_size=5, every=2)[::2] == plain_rates(cosine, batches=4)[12:]


@pytest.mark.parametrize(("samples", "batches"), [(39, 10), (20, 5)])
def test_a_repeated_epoch_rewinds_the_schedule(train, samples, batches):
    train(one_cycle, stop=35)
    assert train(one_cycle, samples=samples) == plain_rates(one_cycle, batches=batches)[3 * batches :]


def test_a_schedule_is_not_rewound_if_the_script_also_changes_the_rate(train, capsys):
    before = train(exponential, stop=35, decay=0.9)
    assert math.isclose(train(exponential, samples=39, decay=0.9)[0], before[-1] * 0.9 * 0.01 ** (1 / 60))
    assert "ExponentialLR is not rewound" in capsys.readouterr().err


def test_more_epochs_keep_the_step_count(train):
    train(cosine, stop=30)
    assert train(cosine, epochs=9) == plain_rates(cosine, batches=10, epochs=9)[30:]


@pytest.mark.parametrize("length", [60, 100])
def test_a_schedule_with_a_length_of_its_own_keeps_the_step_count_and_orch_says_so(train, capsys, length):
    train(of_length(60), stop=30)
    assert train(of_length(length), batch_size=8) == plain_rates(of_length(length), batches=0, count=45)[30:]
    assert "continues at its step 30, although an epoch now has 5 batches instead of 10" in capsys.readouterr().err


def test_a_schedule_that_is_stepped_once_per_epoch_is_left_alone(train):
    train(cosine, every=0, stop=35)
    assert train(cosine, every=0, samples=20)[::5] == plain_rates(cosine, batches=1)[3:]


def test_a_schedule_follows_the_step_count_if_that_ends_training(train):
    train(of_length(60), limit=60, stop=35)
    assert train(of_length(60), limit=60, samples=39) == plain_rates(of_length(60), batches=0, count=60)[35:]


def test_edited_milestones_apply(train):
    def edited(optimizer, epochs, batches):
        return lr_scheduler.MultiStepLR(optimizer, [20, 35])

    train(milestones, stop=30)
    assert train(edited) == plain_rates(edited, batches=10)[30:]


def test_an_edited_schedule_that_has_already_ended_is_refused_with_a_remedy(train):
    train(one_cycle, stop=30)
    with pytest.raises(ConfigurationError, match="ends before its step 30.*as long as the whole training"):
        train(lambda optimizer, epochs, batches: one_cycle(optimizer, 2, batches))
