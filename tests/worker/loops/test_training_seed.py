"""How the script's own seeds combine with the job's seed."""

import random
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import NEWEST, JobSpec
from orch_runtime.api.probe import disown_seeds
from orch_runtime.protocol.sharding.sample_order import epoch_order
from orch_runtime.worker.data.seeds import pass_seed
from orch_runtime.worker.internals import seed_calls
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.script_api.run import Run
from orch_runtime.worker.script_api.session import Session
from orch_runtime.worker.view.standalone import standalone_bridge

DATA = torch.arange(32.0).reshape(32, 1)
SEEDERS = {
    "torch": lambda seed: torch.manual_seed(seed),
    "torch's generator": lambda seed: torch.default_generator.manual_seed(seed),
    "numpy": lambda seed: np.random.seed(seed),
    "random": lambda seed: random.seed(seed),
}


class Drawn(NamedTuple):
    weight: float
    order: list[int]
    pass_seed: int


def train(run, loader=None, epochs=1):
    """Train on one batch in each epoch, and return what was random in the last."""
    model = nn.Linear(1, 1)
    weight = model.weight.item()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    run.prepare(model, optimizer)
    loader = loader or run.loader(DATA, batch_size=32, shuffle=True)
    for _ in run.epochs(epochs):
        for x in loader:
            seed = torch.initial_seed()
            model(x).mean().backward()
            optimizer.step()
    return Drawn(weight, x.flatten().int().tolist(), seed)


@pytest.fixture
def start(alone):
    """Provide a function that calls `before`, and then begins a run as ``orch.init(seed)`` does."""
    sessions = []

    def begin(before=lambda: None, seed=None, job_seed=7, **spec):
        setting = WorkerSettings(JobSpec("test", seed=job_seed, shards=1, **spec))
        sessions.append(session := Session(setting, standalone_bridge(setting)))
        before()
        session.begin(seed=seed)
        return Run(session)

    yield begin
    for session in sessions:
        session.loops.initial_weights.stop()


def assert_each_counts(one, again, other):
    assert one == again
    assert all(left != right for left, right in zip(one, other, strict=True))


@pytest.mark.parametrize("how", SEEDERS)
def test_a_seed_after_init_decides_weights_order_and_dropout(start, how):
    def drawn(seed):
        run = start()
        loader = run.loader(DATA, batch_size=32, shuffle=True)  # a script may seed later
        SEEDERS[how](seed)
        return train(run, loader)

    assert_each_counts(drawn(1), drawn(1), drawn(2))


@pytest.mark.parametrize("how", ["torch", "numpy", "random"])
def test_a_seed_before_init_decides_weights_order_and_dropout(start, how):
    assert_each_counts(*(train(start(lambda seed=seed: SEEDERS[how](seed))) for seed in (1, 1, 2)))


def test_init_takes_a_seed(start):
    assert_each_counts(*(train(start(seed=seed)) for seed in (1, 1, 2)))
    assert train(start(seed=1)) == train(start(lambda: torch.manual_seed(1)))
    run = start(seed=1)
    assert run.seed == 1
    train(run)
    with pytest.raises(ConfigurationError, match="after training has begun"):
        run._session.begin(seed=2)


def test_init_leaves_the_generators_that_the_script_has_seeded(start):
    start(lambda: [seed(3) for seed in SEEDERS.values()])
    assert torch.rand(1) == torch.rand(1, generator=torch.Generator().manual_seed(3))
    assert (np.random.rand(), random.random()) == (np.random.RandomState(3).rand(), random.Random(3).random())


def test_the_job_seed_counts_beside_that_of_the_script(start):
    one, other = (train(start(seed=1, job_seed=seed)) for seed in (7, 8))
    assert one.weight == other.weight
    assert one.order != other.order
    assert one.pass_seed != other.pass_seed


@pytest.mark.parametrize("seed", [None, 7])
def test_a_script_that_adds_no_seed_trains_with_that_of_the_job(start, seed):
    assert train(start(seed=seed))[1:] == (epoch_order(7, 0, 32).tolist(), pass_seed(7, 0, 0))


def test_a_seed_that_only_the_main_worker_may_give_leaves_the_initial_weights_alone(start):
    expected = train(start())
    run = start()
    if run.is_main:
        random.seed(1)
    assert train(run).weight == expected.weight


def seeded(seed):
    return torch.Generator().manual_seed(seed)


LOADERS = {
    "argument": lambda run, seed: run.loader(DATA, 32, True, generator=seeded(seed)),
    "DataLoader": lambda run, seed: run.loader(DataLoader(DATA, 32, True, generator=seeded(seed))),
    "sampler": lambda run, seed: run.loader(
        DATA, 32, sampler=WeightedRandomSampler([1] * 32, 32, generator=seeded(seed))
    ),
    "DistributedSampler": lambda run, seed: run.loader(
        DataLoader(DATA, 32, sampler=DistributedSampler(DATA, 1, 0, seed=seed))
    ),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_the_seed_of_a_loader_decides_its_order_also_after_a_resume(start, tmp_path, kind):
    def order(seed, epochs, **spec):
        run = start(**spec)
        return train(run, LOADERS[kind](run, seed), epochs).order

    order(1, 1, checkpoint=str(tmp_path))
    assert order(1, 2, checkpoint=str(tmp_path), resume=(NEWEST,)) == order(1, 2) != order(2, 2)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_resumed_job_uses_the_present_seed_of_its_script(start, tmp_path, seed):
    train(start(seed=1, checkpoint=str(tmp_path)))
    setting = {"checkpoint": str(tmp_path), "resume": (NEWEST,), "args": (str(seed),)}
    assert train(start(seed=seed, **setting), epochs=2) == train(start(seed=seed), epochs=2)


def test_a_training_from_an_earlier_release_keeps_ignoring_the_seed_of_its_script(start, tmp_path, capsys):
    first = start(checkpoint=str(tmp_path))
    first._session.seed.ignore_script()  # its manifests are then like those of earlier releases
    train(first)
    for epochs in (2, 3):
        resumed = start(lambda: torch.manual_seed(1), checkpoint=str(tmp_path), resume=(NEWEST,))
        np.random.seed(2)
        assert train(resumed, LOADERS["argument"](resumed, 3), epochs) == train(start(), epochs=epochs)
        assert "ignored the script's own seed" in capsys.readouterr().err


@pytest.mark.parametrize("seed", [0, 42, 2**32 - 1])
def test_seeds_from_before_orch_was_loaded_are_read_from_the_generators(seed):
    torch.default_generator.manual_seed(seed)
    seed_calls.seed_numpy(seed)
    seed_calls.seed_python(seed)
    assert seed_calls.read_from_generators() == dict.fromkeys(("torch", "numpy", "python"), str(seed))
    torch.default_generator.manual_seed(2**63 + seed)
    seed_calls.seed_numpy(None)
    seed_calls.seed_python(None)
    assert seed_calls.read_from_generators() == {}


def test_the_seeds_that_orch_check_gives_to_plain_python_are_not_the_scripts():
    seed_calls.watch()
    torch.manual_seed(7)
    np.random.seed(0)
    random.seed(3)
    disown_seeds(7)
    assert seed_calls.so_far() == {"python": "3"}


def test_a_loader_with_another_seed_than_on_other_workers_is_refused(start, monkeypatch):
    run = start()
    run.prepare(nn.Linear(1, 1))
    epochs = iter(run.epochs(1))
    next(epochs)
    run._session.seed.compares_loader = True  # as in a new job with several workers
    monkeypatch.setattr(run._session.decisions, "decide_for_run", lambda name, value: value + 1)
    with pytest.raises(ConfigurationError, match="seeded the generator of a loader or sampler differently"):
        list(LOADERS["argument"](run, 1))
