"""Tests of jobs that resume from another run's checkpoint, in this process."""

import importlib.util
import json
import shutil
import threading
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import NEWEST
from orch_runtime.worker.script_api import session
from orch_testing.checkpoint import MemoryStore
from orch_testing.polling import hang_limit

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[1]

SAMPLES = TensorDataset(torch.arange(24.0).view(12, 2))


def train(run, epochs):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters())
    run.prepare(model, optimizer)
    for _ in run.epochs(epochs):
        for batch in run.batches(SAMPLES, batch_size=6):
            for (x,) in batch:
                model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.weight.detach().clone()


@pytest.mark.clock
def test_after_a_script_error_the_attempt_to_checkpoint_times_out_if_the_store_hangs(alone, monkeypatch):
    may = threading.Event()

    class Hangs(MemoryStore):
        def put_if_absent(self, key, data):
            assert may.wait(60)
            return super().put_if_absent(key, data)

    monkeypatch.setattr(session, "FAILING_S", 0.5)
    monkeypatch.setattr(session.Session, "_open_checkpoints", lambda _: Hangs())
    run = alone(checkpoint="memory")
    model = nn.Linear(2, 1)
    run.prepare(model)
    with pytest.raises(ZeroDivisionError) as raised:
        for _ in run.epochs(1, loss_per_shard=True):
            for batch in run.batches(SAMPLES, batch_size=6):
                for (x,) in batch:
                    model(x).sum().backward()
                    _ = batch.step and 1 / 0
    began = time.monotonic()
    run._session.save_before_failing(raised.value)
    took, names = time.monotonic() - began, {thread.name for thread in threading.enumerate()}
    may.set()
    assert "orch-saves-before-failing" in names, "the store was asked"
    assert took < 10


def train_in_a_loader_loop(run, fails=""):
    def load(samples):
        return torch.stack([x for (x,) in samples]) * (1 / (fails != "loading" or run.step != 4))

    model, seen = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)), {"batches": 0}
    optimizer = torch.optim.Adam(model.parameters())
    run.prepare(model, optimizer)
    run.keep(seen=seen)
    for _ in run.epochs(3):
        for x in run.loader(SAMPLES, batch_size=4, collate_fn=load):
            seen["batches"] += 1
            optimizer.zero_grad()
            if fails == "after a write" and run.step == 4:
                nn.init.zeros_(model[1].weight)
                raise ZeroDivisionError
            loss = model(x).square().mean() / (1 / (fails != "forward" or run.step != 4))
            if fails == "after a break" and run.step == 3:
                break
            loss.backward()
            optimizer.step()
        if fails == "after a break" and run.step == 3 and run.epoch:
            seen["batches"] = 0
            raise ZeroDivisionError
    return model.state_dict(), seen


@pytest.mark.parametrize(
    ("fails", "saved"), [("forward", 4), ("loading", 4), ("after a break", None), ("after a write", None)]
)
def test_a_failure_before_the_backward_pass_of_a_loader_loop_loses_no_step(alone, tmp_path, monkeypatch, fails, saved):
    monkeypatch.setattr(session, "FAILING_S", hang_limit(20))
    undisturbed = train_in_a_loader_loop(alone(shards=2))
    store = {"shards": 2, "checkpoint": str(tmp_path)}
    run = alone(**store)
    with pytest.raises(ZeroDivisionError) as raised:
        train_in_a_loader_loop(run, fails)
    run._session.save_before_failing(raised.value)
    manifests = [json.loads(path.read_text()) for path in tmp_path.rglob("manifest.json")]
    assert [one["step"] for one in manifests if one["last"]] == ([saved] if saved else [])
    if saved:
        assert (resumed := alone(**store, resume=(NEWEST,))).step == saved
        torch.testing.assert_close(train_in_a_loader_loop(resumed), undisturbed, rtol=0, atol=0)


def test_a_resume_keeps_the_checkpoints_shard_count_even_if_the_options_give_a_different_count(alone, tmp_path):
    undisturbed = train(alone(shards=3), 3)
    train(alone(shards=3, checkpoint=str(tmp_path)), 2)
    assert train(alone(shards=1, checkpoint=str(tmp_path), resume=(NEWEST,)), 3).equal(undisturbed)


def test_a_resumed_script_sees_the_checkpoints_step_number_before_training_starts(alone, tmp_path):
    """Scripts often create a progress bar before their loops."""
    first = alone(checkpoint=str(tmp_path))
    assert first.step == 0
    train(first, 2)
    resumed = alone(checkpoint=str(tmp_path), resume=(NEWEST,))
    assert resumed.step == 4
    train(resumed, 3)
    assert resumed.step == 6


@pytest.mark.parametrize("written_with", ["aa0622f/compiled", "torch-2.4.1", "torch-2.6.0"])
def test_checkpoints_of_older_versions_resume_to_the_weights_of_an_undisturbed_run(alone, tmp_path, written_with):
    """The checkpoints from older versions of torch were written by `make compat-torch-upgrades`."""
    spec = importlib.util.spec_from_file_location("optimizers", TESTS / "scripts" / "optimizers.py")
    script = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(script)
    shutil.copytree(TESTS / "stored" / written_with, tmp_path / "test")  # the job's name
    [manifest] = tmp_path.rglob("manifest.json")
    kinds = [name.removeprefix("_orig_mod.") for name in json.loads(manifest.read_text())["models"][0]]
    run = alone(seed=0, checkpoint=str(tmp_path), resume=(NEWEST,))
    resumed, undisturbed = script.train(run, kinds), script.train(alone(seed=0, shards=2), kinds)
    assert run._session.steps.resumed_at == 5
    torch.testing.assert_close(resumed, undisturbed)  # another processor may have rounded otherwise


def test_auto_resume_starts_fresh_only_if_the_same_command_has_no_checkpoint(alone, tmp_path):
    def start(epochs, **spec):
        return train(alone(checkpoint=str(tmp_path), resume=(NEWEST,), auto_resume=True, **spec), epochs)

    first = start(2, args=("a",))
    assert start(2, args=("a",)).equal(first)
    assert start(3, args=("b",)).equal(start(3, args=("a",)))
    with pytest.raises(
        ConfigurationError, match="there is no complete checkpoint .*, or set ORCH_AUTO_RESUME=1 instead"
    ):
        train(alone(checkpoint=str(tmp_path / "elsewhere"), resume=(NEWEST,)), 3)
    for part in tmp_path.rglob("part-*.safetensors"):
        part.write_bytes(b"damaged")
    with pytest.raises(ConfigurationError, match="can be read: .* is damaged"):
        start(3, args=("a",))


def test_a_resume_restores_a_frozen_weight_that_the_script_modifies_at_the_start_of_each_epoch(alone, tmp_path):
    def train_with_signs(run, stops_at=None):
        base, head = nn.Linear(2, 256).requires_grad_(False), nn.Linear(256, 1)
        optimizer = torch.optim.SGD(head.parameters())
        run.prepare(base, head, optimizer)
        for _ in run.epochs(2):
            base.weight.data.neg_()  # so the second epoch's checkpoint has the weight that the script builds
            for (x,) in run.loader(SAMPLES, batch_size=2):
                head(base(x)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                if run.step == stops_at:
                    run.stop()
        return head.weight.detach()

    expected = train_with_signs(alone())
    train_with_signs(alone(checkpoint=str(tmp_path)), stops_at=7)
    run = alone(checkpoint=str(tmp_path), resume=(NEWEST,))
    assert train_with_signs(run).equal(expected)
    assert 6 < run._session.steps.resumed_at < 12
