"""Whole jobs of several workers in this process, with their models on an accelerator. The tests deal the views."""

import functools
import itertools

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_core import plugins
from orch_core.contracts.ids import WorkerId
from orch_testing import fake_device
from tests.worker.loops.threaded_job import BATCH, EPOCHS, Job, alone, data, door, initial, same, strategy

pytestmark = pytest.mark.slow

__all__ = ["door", "strategy"]  # fixtures

STRATEGIES = ["paramserver", "powersgd", "quantized", "topk"]


class Net(nn.Module):
    """Its gradients do not fill their places in a bucket, and a pass changes its buffers."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x):
        return self.layers(x) * self.scale


def script(run, happened=lambda what, run: None, kind=torch.optim.AdamW, epochs=EPOCHS):
    model = initial(Net()).to(run.device)
    optimizer = kind(model.parameters(), lr=0.05)
    scaler = torch.amp.GradScaler(run.device.type, init_scale=256.0)
    kept = {}
    run.prepare(model, optimizer, scaler)
    run.keep(kept=kept)
    carried = run.carry(seen=torch.zeros(3))
    for _ in run.epochs(epochs, loss_per_shard=True):
        for batch in run.batches(data(), BATCH):
            with torch.autocast(run.device.type, dtype=torch.bfloat16):
                for x, y in batch:
                    assert x.device == model.scale.device == carried.seen.device == run.device
                    happened("pass", run)
                    loss = F.mse_loss(model(x + 0.1 * carried.seen).float(), y)
                    scaler.scale(loss).backward()
                    carried.seen = 0.9 * carried.seen + x.sum(0)
                    run.log(loss=loss)
            happened("outer", run)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            kept["average"] = 0.9 * kept.get("average", torch.zeros((), device=run.device)) + model.scale.detach()
    places = [(key, value.device.type) for state in optimizer.state.values() for key, value in state.items()]
    return sorted(set(places)), kept["average"].device


@pytest.fixture(scope="module", autouse=True)
def exact(device):
    """Otherwise no job on an accelerator says that it is."""
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


@pytest.fixture(scope="module")
def reference():
    return alone(script=script)


@pytest.mark.parametrize("count", [2, 4])
def test_any_number_of_workers_gives_the_same_weights_as_one_worker(reference, count):
    same(Job([f"w{n}.1" for n in range(count)], script=script).finish(), reference)


def test_a_worker_death_and_a_joiner_do_not_change_the_weights(reference):
    def happened(job, what, run):
        if what == "pass" and run.step == 4 and WorkerId("w1.2") not in job.workers:
            job.kill("w1.1")
            job.add("w1.2", late=True)

    job = Job(["w0.1", "w1.1"], script=script, happened=happened)
    same(job.finish(), reference)
    assert job.workers[WorkerId("w1.2")].history == reference[1]


@pytest.mark.parametrize("kind", [torch.optim.ASGD, torch.optim.NAdam])
def test_a_joiner_places_its_optimizer_state_on_the_same_devices_as_the_member_that_sent_it(kind):
    def happened(job, what, run):
        if what == "outer" and run.step == 2 and WorkerId("w1.1") not in job.workers:
            job.add_and_wait("w1.1", late=True)

    job = Job(["w0.1"], script=functools.partial(script, kind=kind, epochs=2), happened=happened)
    job.finish()
    old, new = job.workers.values()
    assert new.history == old.history


@pytest.mark.parametrize("name", STRATEGIES)
def test_each_sync_strategy_trains_on_the_accelerator(name, door):
    plugins.installed().load("sync", name)  # several threads would at once
    short = functools.partial(script, epochs=1)
    done = Job(["w0.1", "w1.1"], script=short, sync=name, door=door).finish()
    expected, _ = alone(script=short, sync="allreduce" if name == "paramserver" else name)
    assert {one.weights_sha256 for one in done} == {expected.weights_sha256}


def plain(run, happened):
    """Nothing that waits for the device by itself."""
    model = Net().to(run.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    run.prepare(model, optimizer)
    for _ in run.epochs(1):
        for batch in run.batches(data(), BATCH):
            for x, y in batch:
                F.mse_loss(model(x), y).backward()
                happened("pass", run)
            optimizer.step()
            optimizer.zero_grad()
            happened("outer", run)


def test_a_step_makes_a_fixed_number_of_device_transfers_and_waits(device):
    if device != torch.device(fake_device.DEVICE):
        pytest.skip("only the fake device counts them")
    seen = []
    alone(script=plain, happened=lambda what, run: seen.append((what, fake_device.counts())))
    spent = [(before[0], now[0], now[1] - before[1]) for before, now in itertools.pairwise(seen)]
    between = [dict(counts) for before, now, counts in spent if before == now == "pass"]
    ends = [dict(counts) for before, now, counts in spent if now == "outer"]
    # Up: two tensors of data, with one wait. Down: the buffers after a pass. No gradient.
    # The fake device has completed each asynchronous copy at once. `test_device_waits.py` counts those waits too.
    assert all(counts == {"to_device": 2, "to_host": 1, "waits": 1} for counts in between)
    # Up: running averages, counters. Down: the buffers after the last pass.
    assert all(counts == {"to_device": 2, "to_host": 1} for counts in ends)
