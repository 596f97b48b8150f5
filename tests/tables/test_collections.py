"""One layer for several features trains like PyTorch's separate layers, in one process and in a job."""

from pathlib import Path

import pytest
import torch
from torch import nn

from orch_runtime.worker.servers.block_reader import BlockReader
from orch_testing.live import plain_weights, run_job
from tests.scripts import table_features as script
from tests.support.manual import example
from tests.worker.conftest import alone

__all__ = ["alone"]  # a fixture

SCRIPT = Path(script.__file__)


@torch.no_grad()
def rows_of(layer):
    return layer({"user": torch.arange(300), "item": torch.arange(40)})


def train_with_pytorch(initial):
    users = nn.Embedding.from_pretrained(initial["user"].clone(), freeze=False)
    items = nn.Embedding.from_pretrained(initial["item"].clone(), freeze=False, padding_idx=0)
    history = nn.EmbeddingBag(40, script.WIDTH, padding_idx=0)
    history.weight = items.weight
    optimizer = torch.optim.Adagrad([users.weight, items.weight], lr=0.1, initial_accumulator_value=0.1)
    for batch in script.SAMPLES.split(script.BATCH) * script.EPOCHS:
        ids = script.inputs_of(batch)
        optimizer.zero_grad()
        rows = {"user": users(ids["user"]), "item": items(ids["item"]), "history": history(*ids["history"])}
        script.loss_of(rows).backward()
        optimizer.step()
    return {"user": users.weight.detach(), "item": items.weight.detach()}


@pytest.mark.slow
def test_a_collection_trains_like_separate_layers_and_reads_all_features_at_once(alone, monkeypatch):
    run = alone(shards=3)
    layer = script.make_layer()
    initial = rows_of(layer)
    script.train(run, layer)
    reads = []
    read = BlockReader.read
    monkeypatch.setattr(BlockReader, "read", lambda *arguments: reads.append(arguments) or read(*arguments))
    layer(script.inputs_of(script.SAMPLES))
    assert len(reads) == 1
    torch.testing.assert_close(rows_of(layer), train_with_pytorch(initial))


def test_the_guides_example_scores_two_samples():
    names = {}
    exec(example("guide/parameter-servers.md", "import EmbeddingCollection"), names)
    assert names["scores"].shape == (2,)


@pytest.mark.live
@pytest.mark.proves("server-held tables")
def test_a_job_with_a_collection_survives_a_servers_death(tmp_path):
    options = ["--coordinators=1", "--sync=paramserver", "--sync-opt=servers=2"]
    env = {"ORCH_FAILPOINTS": "blocks-pushed:6:kill@s1.1"}
    ended = run_job(tmp_path, SCRIPT, workers=2, shards=3, options=options, env=env)
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary["weights_sha256"] == plain_weights(SCRIPT, shards=3)
    assert (ended.summary["lost_steps"], len(ended.summary["recoveries"])) == (0, 1)
    assert ended.summary["warnings"] == []
