"""Members whose data differ end the job before their first common step counts, and only they do."""

import itertools
import random
import time

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset, TensorDataset

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.data import sample_probes
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.sample_probes import PROBED_SAMPLES, differing_fields, is_repeatable
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer
from tests.worker.loops.threaded_job import Job, door, initial, joins, strategy  # noqa: F401 - fixtures

SAMPLES = 40
DIFFER = "the workers' data differ.*sort the file list, and seed the split"


class Made:
    """A data set whose samples are made by a function of the index."""

    def __init__(self, make):
        self.make = make

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return self.make(index)


class Streamed(IterableDataset):
    def __init__(self, host):
        self.host = host

    def __iter__(self):
        return (index + self.host for index in range(SAMPLES))


def image(index):
    return torch.rand(3, 20, 20, generator=torch.Generator().manual_seed(index))


def probes(dataset, times=1, epoch=0, **options):
    loader = IndexedLoader(dataset, 10, seed=7, device=torch.device("cpu"), shuffle=False, **options)
    loader.begin(epoch)
    try:
        return loader.probe(20, times)
    finally:
        loader.close()


def differences(sample_of, **options):
    """Return the fields that differ between two hosts. `sample_of` takes the number of a host and an index."""
    hosts = [Made(lambda index, host=host: sample_of(host, index)) for host in (0, 1)]
    return differing_fields([probes(dataset, **options)[0] for dataset in hosts])


OTHER_DATA = {
    "ints": lambda host, index: index + host,
    "large ints": lambda host, index: 10**6 + index + host,
    "floats": lambda host, index: index / 7 + host,
    "strings": lambda host, index: f"sentence {index + host}",
    "paths": lambda host, index: f"/data/{index + host}.jpg",
    "strings with their index": lambda host, index: {"id": index, "text": f"sentence {index + host}"},
    "tensors": lambda host, index: (image(index + host), index),
    "pixels": lambda host, index: (image(index + host) * 255).to(torch.uint8).numpy(),
    "tokens": lambda host, index: {"input_ids": [*range(index + host, 600)]},
    "numbering of the classes": lambda host, index: (image(index), (index + host) % 3),
    "targets": lambda host, index: (image(index), image(index + host)[0, 0, 0]),
}
SAME_DATA = {
    "folders": lambda host, index: f"/scratch{host}/{index}.jpg",
    "temporary files": lambda host, index: (image(index), f"{host}-{index}.tmp"),
    "time stamps": lambda host, index: (index, time.time() + 10**8 * host + index, torch.tensor(time.time_ns())),
    "dates": lambda host, index: {"text": f"sentence {index}", "copied": f"day {host} at {index} h"},
    "durations": lambda host, index: (image(index), 0.1 * index + host),
    "process ids": lambda host, index: (index, 100 + host, torch.tensor(host), f"host {host}"),
    "padding in place": lambda host, index: {"input_ids": [*range(1, index), *[0] * 3 * host]},
    "rounding": lambda host, index: image(index) * (1 + host * 1e-4),
    "augmentation": lambda host, index: image(index) + torch.rand(1) + np.random.rand() + random.random(),
    "missing values": lambda host, index: torch.tensor([index, float("nan"), float("inf")]),
    "unreadable samples": lambda host, index: 1 / 0,
}


@pytest.mark.parametrize("name", OTHER_DATA)
def test_other_samples_are_noticed(name):
    assert differences(OTHER_DATA[name])


@pytest.mark.parametrize("name", SAME_DATA)
def test_equal_samples_may_differ_in_what_describes_them(name):
    assert differences(SAME_DATA[name]) == []


def test_loader_processes_give_the_same_summary():
    dataset = Made(lambda index: SAME_DATA["augmentation"](0, index))
    assert probes(dataset, num_workers=1) == probes(dataset)


def test_a_cached_augmentation_is_not_repeatable():
    cache = {}
    dataset = Made(lambda index: cache[index] if index in cache else cache.setdefault(index, torch.rand(3)))
    assert not is_repeatable("sample", probes(dataset, times=2))


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (random.Random, lambda generator: generator.random()),
        (np.random.default_rng, lambda generator: generator.random()),
        (np.random.RandomState, lambda generator: generator.rand()),
        (lambda seed: torch.Generator().manual_seed(seed), lambda generator: torch.rand((), generator=generator)),
    ],
)
def test_a_probe_leaves_the_data_sets_own_generator_as_it_was(make, draw):
    dataset = Made(lambda index: draw(dataset.transforms[0]))
    dataset.transforms = [make(3)]
    assert not is_repeatable("sample", probes(dataset, times=2))
    assert dataset[0] == draw(make(3))


@pytest.fixture
def steady_draws(monkeypatch):
    """Hide that the workers of these tests are threads, which move each other's random generators."""
    monkeypatch.setattr(sample_probes, "_draw", lambda: 0.0)


def script_with(data_of, steps, validation_of=None):
    """Return a script whose data set `data_of` makes from the worker's place. It appends its steps to `steps`."""

    def script(run, happened):
        place = int(run._session.setting.worker[1])
        model = initial(torch.nn.Linear(1, 1))
        run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
        dataset = data_of(place)
        for _ in run.epochs(4, loss_per_shard=True):  # without trials, which read samples too
            for batch in run.batches(dataset, 10):
                for _ in batch:
                    happened("pass", run)
                    model.weight.sum().backward()
                steps.append((place, batch.step))
                happened("outer", run)
            for _ in run.evaluate(validation_of(place), 5) if validation_of else ():
                run.log(loss=1.0)

    return script


@pytest.mark.parametrize(
    "data_of",
    [lambda place: TensorDataset(image(place).view(SAMPLES, -1)), lambda place: Made(lambda index: f"{index + place}")],
)
@pytest.mark.usefixtures("steady_draws")
def test_workers_with_other_data_apply_no_step(data_of):
    steps = []
    with pytest.raises(StatesDiffer, match=DIFFER):
        Job(["w0.1", "w1.1"], script=script_with(data_of, steps)).finish()
    assert steps == []


@pytest.mark.usefixtures("steady_draws")
def test_workers_with_other_validation_data_end_the_job():
    script = script_with(lambda place: range(SAMPLES), [], lambda place: range(place, SAMPLES + place))
    with pytest.raises(StatesDiffer, match="data differ: at an evaluation"):
        Job(["w0.1", "w1.1"], script=script).finish()


@pytest.mark.parametrize(
    ("kind", "error", "text"),
    [
        (lambda host: range(host, SAMPLES + host), StatesDiffer, r"data differ.* w0\.1 and w2\.1"),
        (Streamed, ConfigurationError, "has given other samples .* Its data have changed"),
    ],
)
@pytest.mark.usefixtures("steady_draws")
def test_a_new_member_with_other_data_applies_no_step(kind, error, text):
    def happened(job, where, run):
        if (where, run.step) == ("outer", 2):
            job.add_and_wait("w2.1", late=True)

    steps = []
    job = Job(["w0.1", "w1.1"], script=script_with(lambda place: kind(place // 2), steps), happened=happened)
    with pytest.raises(error, match=text):
        job.finish()
    assert {place for place, _ in steps} == {0, 1}


@pytest.mark.usefixtures("steady_draws")
def test_random_samples_do_not_end_a_job_that_a_worker_joins(door):  # noqa: F811
    script = script_with(lambda place: Made(lambda index: np.random.default_rng().random(3)), [])
    done = Job(["w0.1", "w1.1"], script=script, happened=joins("w2.1"), door=door).finish()
    assert {one.steps for one in done} == {16}


def test_only_the_first_step_reads_further_samples():
    reads = itertools.count()
    script = script_with(lambda place: Made(lambda index: next(reads) * 0 + index), [])
    Job(["w0.1", "w1.1"], script=script).finish()
    assert next(reads) == 4 * SAMPLES + 2 * PROBED_SAMPLES
