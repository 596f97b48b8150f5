"""Tests that a replay leaves the script's objects as plain Python would, and sees them as the iteration saw them.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

from collections import Counter, defaultdict, deque
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from orch_core.contracts.errors import LoopError
from tests.worker.loops.threaded_job import initial


class Meter:
    """Its total is a number at first, and a tensor that changes in place later."""

    def __init__(self):
        self.total = self.seen = 0

    def add(self, value):
        self.total += torch.tensor(value)
        self.seen += 1

    def read(self):
        return float(self.total), self.seen


class InArray(Meter):
    def __init__(self):
        self.total, self.seen = np.zeros(()), 0

    def add(self, value):
        self.total += value
        self.seen += 1


class ThroughData(Meter):
    def __init__(self):
        self.total, self.seen = torch.zeros(()), 0

    def add(self, value):
        self.total.data += value
        self.seen += 1


class InContainers:
    def __init__(self):
        self.values, self.window, self.sums, self.keys, self.first = [], deque(maxlen=3), Counter(), set(), None

    def add(self, value):
        self.first = value if self.first is None else self.first + 1
        self.values.append(value)
        self.window.append(len(self.values))
        self.sums[len(self.values) % 3] += value
        self.keys.add(len(self.keys))

    def read(self):
        return len(self.values), sum(self.window), self.sums.total(), len(self.keys), self.first


class Nested:
    def __init__(self):
        self.meters, self.pair, self.calls = defaultdict(Meter), (Meter(), InArray()), 0
        self.alias = self.pair[0]

    def add(self, value):
        self.calls += 1
        for meter in (self.meters["loss"], *self.pair, self.alias):
            meter.add(value)

    def read(self):
        return self.calls, *self.alias.read(), *self.pair[1].read(), *self.meters["loss"].read()


@dataclass(slots=True)
class InSlots:
    total: float = 0.0

    def add(self, value):
        self.total += value

    def read(self):
        return (self.total,)


class InBuffer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(()))
        self.seen = 0

    add, read = Meter.add, Meter.read


class InSubmodule(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Identity(), InBuffer())

    def add(self, value):
        self.layers[1].add(value)

    def read(self):
        return self.layers[1].read()


class InTorchmetrics:
    def __init__(self):
        metrics = pytest.importorskip("torchmetrics")
        self.all = metrics.MetricCollection({"sum": metrics.SumMetric(), "each": metrics.CatMetric()})

    def add(self, value):
        self.all.update(value)

    def read(self):
        return float(self.all["sum"].sum_value), len(self.all["each"].value), self.all["sum"].update_count


class Large:
    """State that is too large to be copied in every iteration."""

    def __init__(self):
        self.table, self.array, self.rows = torch.zeros(300_000), np.zeros(100_000), [0] * 200_000
        self.counts, self.seen = dict.fromkeys(range(5000), 0), 0

    def add(self, value):
        self.table[0] += value
        self.array[0] += value
        self.rows.append(value)
        self.counts[0] += 1
        self.seen += 1

    def read(self):
        return float(self.table[0]), self.array[0], len(self.rows), self.counts[0], self.seen


def train(run, meter, net=None):
    """Return the weights, which depend on what each pass finds in the meter. Without a run this is plain PyTorch."""
    net, data = net or initial(nn.Linear(2, 1)), TensorDataset(torch.arange(64.0).view(32, 2) / 64)
    sgd = torch.optim.SGD(net.parameters(), lr=1e-4)
    if run is not None:
        run.prepare(net, sgd)
    for _ in range(1) if run is None else run.epochs(1):
        for (x,) in DataLoader(data, 8) if run is None else run.loader(data, 8):
            meter.add(10.0)
            sgd.zero_grad()
            (net(x).mean() * sum(meter.read())).backward()
            sgd.step()
    return next(net.parameters())


@pytest.mark.parametrize(
    "kind", [Meter, InArray, ThroughData, InContainers, Nested, InSlots, InBuffer, InSubmodule, InTorchmetrics]
)
def test_a_counter_object_counts_each_batch_once_although_the_loop_body_runs_for_each_shard(alone, kind):
    plain, replayed = kind(), kind()
    expected, found = train(None, plain), train(alone(shards=4), replayed)
    assert replayed.read() == plain.read()
    assert torch.allclose(found, expected)


@pytest.mark.parametrize("kind", [Large, Nested])
def test_large_or_newly_created_script_objects_change_once_per_batch_though_the_loop_body_runs_per_shard(alone, kind):
    plain, replayed = kind(), kind()
    train(None, plain), train(alone(shards=4), replayed)
    assert replayed.read() == plain.read()


def test_a_change_that_is_too_large_to_send_ends_the_job_when_it_is_used(alone):
    meter = Large()
    meter.table = torch.zeros(5_000_000)
    with pytest.raises(LoopError, match=r"meter\.table covers only one shard"):
        train(alone(shards=4), meter)


def test_two_references_to_one_list_stay_aliases_when_the_loop_body_is_rerun_for_another_shard(alone):
    run, net, meter, seen = alone(shards=2), nn.Linear(2, 1), InContainers(), []
    values, counts = meter.values, np.zeros(2)
    run.prepare(net)
    for _ in run.epochs(1):
        for (x,) in run.loader(TensorDataset(torch.ones(12, 2)), 4):
            values.append(1)
            counts += 1
            run.log(error=abs(len(meter.values) - run.step - 1) + abs(counts[0] - run.step - 1))
            net(x).mean().backward()
            seen.append(len(meter.values))
        assert run.means["error"] == 0
    assert (seen, counts[0]) == ([1, 2, 3], 3)


def test_a_file_opened_lazily_in_the_loop_body_is_not_reopened_when_the_body_reruns_for_another_shard(alone, tmp_path):
    class Writing(Meter):
        file = None

        def add(self, value):
            self.file = self.file or (tmp_path / "values").open("x")
            self.file.write("x")

    meter = Writing()
    train(alone(shards=2), meter)
    meter.file.close()
    assert (tmp_path / "values").read_text().startswith("x" * 8)  # trials write too


def test_batch_norm_statistics_are_averaged_over_shards_even_if_another_object_refers_to_their_buffer(alone):
    plain, net = (initial(nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))) for _ in range(2))
    meter = Meter()
    meter.alias = net[0].running_mean
    train(None, Meter(), plain), train(alone(shards=2), meter, net)
    assert torch.allclose(net[0].running_mean, plain[0].running_mean)
