"""The data sets that loader plugins open. This module is also such a plugin."""

from importlib.metadata import EntryPoint, entry_points
from pathlib import Path

import pytest
import torch
from torch.utils.data import IterableDataset

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.hookspecs import hookimpl


class Counting(IterableDataset):
    def __iter__(self):
        info = torch.utils.data.get_worker_info()
        return iter(range(8) if info is None else range(info.id, 8, info.num_workers))


@hookimpl
def orch_open_dataset(source):
    return {"indexed": range(8), "stream": Counting(), "generator": (one for one in range(8))}.get(source)


@pytest.fixture(autouse=True)
def _installed(monkeypatch):
    own = [entry for kind in ("sync", "loader") for entry in entry_points(group=f"orch.{kind}")]
    registry = plugins.Plugins([*own, EntryPoint("counting", __name__, "orch.loader")])
    monkeypatch.setattr(plugins, "installed", lambda: registry)


@pytest.mark.parametrize("source", ["indexed", "stream"])
def test_training_and_evaluation_read_each_sample_once_from_a_dataset_that_a_plugin_opens(alone, source):
    run, model, trained = alone(shards=2), torch.nn.Linear(1, 1), []
    run.prepare(model)
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(source, 4):
            for x in batch:
                model(x[:, None].float()).mean().backward()
                trained += x.tolist()
            model.zero_grad()
        evaluated = [one for x in run.evaluate("indexed", 4) for one in x.tolist()]
    with torch.no_grad():
        loaded = [one for x in run.loader(source, 4) for one in x.tolist()]
    assert sorted(trained) == sorted(evaluated) == loaded == [*range(8)]


@pytest.mark.parametrize("source", ["rows.csv", Path("rows.csv")], ids=["str", "Path"])
def test_the_loader_refuses_a_dataset_path_that_no_installed_plugin_can_open(alone, source):
    with pytest.raises(ConfigurationError, match=r"no loader plugin opens 'rows\.csv'"):
        alone().loader(source, 2)


def test_the_loader_refuses_a_generator_as_its_dataset(alone):
    with pytest.raises(LoopError, match="a generator is not a map-style data set"):
        alone().loader("generator", 2)


def test_a_dataset_given_as_a_path_is_opened_only_once_for_all_epochs(alone, monkeypatch):
    run, model, opened = alone(), torch.nn.Linear(1, 1), []
    monkeypatch.setattr(plugins.installed(), "open_dataset", lambda source: opened.append(source) or [torch.ones(1)])
    run.prepare(model)
    for _ in run.epochs(2):
        for batch in run.batches(Path("rows.csv"), 1):
            for x in batch:
                model(x).mean().backward()
            model.zero_grad()
    assert opened == [Path("rows.csv")]
