"""Checkpoints with server-held tables in one process: partial reads, damage, refusals and exports.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import orch_sync_paramserver as servers
from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, MalformedMessage, Unreachable
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import NEWEST, JobSpec
from orch_runtime.checkpoints import exports, manifests, tensors
from orch_runtime.worker.checkpoint import stored_blocks, torch_exports
from orch_runtime.worker.checkpoint.storage_format import load
from orch_testing.checkpoint import MemoryStore
from tests.worker.conftest import alone

__all__ = ["alone"]  # a fixture

pytestmark = pytest.mark.slow

ROWS = 1001  # the last block is shorter
WIDTH = 64
IDS = torch.arange(ROWS)


def table(rows=ROWS, optimizer="adagrad"):
    return servers.Embedding(rows, WIDTH, optimizer=optimizer)


def model_of(**layers):
    frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)  # it goes into the pool
    return nn.ModuleDict({**layers, "head": nn.Sequential(frozen, nn.Linear(WIDTH, 1))})


class Training:
    """A job of four steps with a checkpoint after every second one."""

    def __init__(self, alone, folder):
        self._alone = alone
        self._folder = str(folder)
        self.weights = self.run()
        url = JobSpec(JobName("test"), checkpoint=self._folder).checkpoint_url("")
        self.store = plugins.installed().make_checkpoint_store(url)
        self.older, self.name = manifests.found(self.store)
        self.manifest = manifests.read(self.store, self.name)

    def run(self, layers=lambda: {"words": table()}, **spec):
        run = self._alone(checkpoint=self._folder, checkpoint_every_steps=2, **spec)
        model = model_of(**layers())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run.prepare(model, optimizer)
        for _ in run.epochs(1):
            for ids in run.loader(IDS, batch_size=251):
                optimizer.zero_grad()
                model["head"](model["words"](ids)).square().mean().backward()
                optimizer.step()
        with torch.no_grad():
            return servers.dense_state_dict(model) | {"words.weight": model["words"](IDS)}


@pytest.fixture
def training(alone, tmp_path):
    return Training(alone, tmp_path / "store")


def empty_block(blocks, block):
    return [torch.empty(len(blocks.layouts["words.weight"].span(block)), WIDTH) for _ in ("weight", "sum")]


def damage_first_block(store, manifest):
    row = next(row for row in manifest["parts"] if "blocks" in row)
    content = bytearray(store.get(row["key"]))
    content[row["dense_bytes"]] ^= 1
    store.put(row["key"], bytes(content))


def test_embedding_table_rows_are_read_from_a_checkpoint_only_on_demand_and_in_small_pieces(training, monkeypatch):
    [row] = training.manifest["parts"]
    get = training.store.get
    spans = []

    def recorded(key, start=0, stop=None):
        if key == row["key"]:
            spans.append(range(start, stop))
        return get(key, start, stop)

    monkeypatch.setattr(training.store, "get", recorded)
    monkeypatch.setattr(stored_blocks, "PIECE", 1000)
    blocks = load(training.store, training.name).blocks
    assert max(span.stop for span in spans) == row["dense_bytes"] < row["bytes"] / 10
    spans.clear()
    blocks.read_into("words.weight", 2, block := empty_block(blocks, 2))
    layout = blocks.layouts["words.weight"]
    assert block[0].equal(training.weights["words.weight"][layout.span(2)])
    assert sum(map(len, spans)) == layout.bytes_of(2)
    assert max(map(len, spans)) == 1000


def test_a_storage_outage_while_reading_table_rows_is_retried_and_is_not_reported_as_a_damaged_checkpoint(
    training, monkeypatch
):
    blocks = load(training.store, training.name).blocks
    get = training.store.get
    errors = [Unreachable("down"), OSError("stale handle")]

    def unreliable(*arguments):
        if errors:
            raise errors.pop()
        return get(*arguments)

    monkeypatch.setattr(training.store, "get", unreliable)
    monkeypatch.setattr(stored_blocks, "LONGEST_PAUSE_S", 0)
    blocks.verify()
    errors.append(Unreachable("down"))
    monkeypatch.setattr(stored_blocks, "OUTAGE_S", 0)
    with pytest.raises(stored_blocks.StoreOutage, match="when its store works again"):
        blocks.verify()


def test_damaged_table_rows_fail_an_export_and_make_a_single_process_resume_from_an_older_checkpoint(
    training, tmp_path, capsys
):
    damage_first_block(training.store, training.manifest)
    with pytest.raises(MalformedMessage, match=r"is damaged, at words.weight\[block 0\]"):
        load(training.store, training.name).blocks.verify()
    with pytest.raises(MalformedMessage, match="is damaged"):
        tensors.check(training.store, training.manifest)
    with pytest.raises(MalformedMessage, match="is damaged"):
        exports.write_file(training.store, training.manifest, tmp_path / "model.safetensors", lambda _: None)
    torch.testing.assert_close(training.run(resume=(NEWEST,)), training.weights, rtol=0, atol=0)
    assert f"{training.name} is passed over" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("layers", "message"),
    [
        (lambda: {"words": table(ROWS + 1)}, r"\(1001, 64\).*\(1002, 64\)"),
        (lambda: {"words": table(optimizer="sgd")}, "state: sum.*state: none"),
        (lambda: {"words": table(), "users": table()}, "users.weight is missing in the checkpoint"),
        (lambda: {"goods": table()}, "words.weight is .* missing in your script"),
        (dict, "words.weight is .* missing in your script"),
        (lambda: {"words": nn.Embedding(ROWS, WIDTH)}, "an ordinary parameter in your script"),
    ],
    ids=["shape", "optimizer", "added", "renamed", "removed", "ordinary"],
)
def test_resuming_with_changed_embedding_tables_is_refused_and_the_original_script_can_still_resume(
    training, layers, message
):
    with pytest.raises(ConfigurationError, match=message):
        training.run(layers, resume=(NEWEST,))
    assert manifests.found(training.store) == [training.older, training.name]
    torch.testing.assert_close(training.run(resume=(NEWEST,)), training.weights, rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_every_export_of_a_copied_checkpoint_loads_strictly_into_an_ordinary_embedding(training, tmp_path):
    exports.copy(training.store, training.name, store := MemoryStore(), lambda _: None)
    manifest = manifests.read(store, training.name)
    assert manifest["format"] == training.manifest["format"] == manifests.BLOCKS_FORMAT
    exports.write_file(store, manifest, tmp_path / "model.safetensors", lambda _: None)
    exports.write_folder(store, manifest, tmp_path / "hf", lambda _: None)
    torch_exports.write_file(store, manifest, tmp_path / "run.pt", lambda _: None)
    torch_exports.write_folder(store, manifest, tmp_path / "dcp", lambda _: None)
    dcp_to_torch_save(tmp_path / "dcp", tmp_path / "dcp.pt")
    saved = [torch.load(tmp_path / name, weights_only=True) for name in ("run.pt", "dcp.pt")]
    files = [safetensors.torch.load_file(folder / "model.safetensors") for folder in (tmp_path, tmp_path / "hf")]
    for weights in (*files, *(state["model"] for state in saved)):
        model = model_of(words=nn.Embedding(ROWS, WIDTH))
        model.load_state_dict(weights)
        torch.testing.assert_close(dict(model.state_dict()), dict(training.weights), rtol=0, atol=0)
    for state in saved:
        assert state["tables"]["words.weight"]["step"] == 4
        assert state["tables"]["words.weight"]["sum"].all()
    assert saved[1]["optimizer"]["param_groups"][0]["params"][0] == "words.weight"


def test_resuming_with_reordered_features_is_refused_although_the_table_has_the_same_shape(alone, tmp_path):
    def train(features, **spec):
        run = alone(checkpoint=str(tmp_path), **spec)
        layer = servers.EmbeddingCollection(features, 4, optimizer="sgd", init=0.1)
        run.prepare(layer, optimizer := torch.optim.SGD(layer.parameters(), lr=0.1))
        for step in run.steps(2, micro_batches=1):
            for _ in step:
                layer({"user": IDS[:3]})["user"].mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    train({"user": 30, "item": 20})
    with pytest.raises(ConfigurationError, match=r"as \(user: 30, item: 20\) in .* as \(item: 20, user: 30\) in"):
        train({"item": 20, "user": 30}, resume=(NEWEST,))
    train({"user": 30, "item": 20}, resume=(NEWEST,))
