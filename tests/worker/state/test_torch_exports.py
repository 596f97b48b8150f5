"""Tests that exports, loaded as other programs load them, give the same outputs and the same next step."""

import json
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from orch_checkpoint_local.store import LocalStore
from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.checkpoints import exports as weights
from orch_runtime.checkpoints import manifests, tensors
from orch_runtime.dataplane.tensors.dtypes import DTYPES
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.checkpoint.part_writers import Writers
from orch_runtime.worker.checkpoint import torch_exports
from orch_runtime.worker.checkpoint.pool_writer import PoolWriter
from orch_runtime.worker.checkpoint.storage_format import complete, part_of, write
from orch_runtime.worker.state.capture import Start, capture, raw
from orch_runtime.worker.state.history import LoopHistory
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.snapshot import Snapshot
from orch_testing.checkpoint import MemoryStore

NAME = "00000000001-step-000000003-1"
X = torch.arange(12).view(4, 3)


class Net(nn.Module):
    """A model with a shared tensor, a scalar, half precision, and buffers of which one is not persistent."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(13, 5)
        self.norm = nn.BatchNorm1d(5)
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.narrow = nn.Linear(5, 5, dtype=torch.bfloat16)
        self.out = nn.Linear(5, 13, bias=False)
        self.out.weight = self.embed.weight
        self.register_buffer("scratch", torch.ones(3), persistent=False)

    def forward(self, x):
        hidden = self.norm(self.embed(x).mean(1)) * self.scale
        return self.out(self.narrow(hidden.bfloat16()).float())


def train(model, optimizer, steps=1):
    for _ in range(steps):
        optimizer.zero_grad()
        model(X).square().mean().backward()
        optimizer.step()


def fresh(seed=1, make=torch.optim.AdamW):
    torch.manual_seed(seed)
    model = Net()
    return model, make(
        [
            {"params": [model.scale], "lr": 0.1},
            {"params": [p for n, p in model.named_parameters() if n != "scale"]},
        ],
        lr=0.01,
    )


@pytest.fixture(params=[torch.optim.AdamW, torch.optim.SGD], ids=["adamw", "sgd"])
def job(request):
    """Provide a trained model, its optimizer, and a checkpoint of both that two members wrote."""
    model, optimizer = fresh(make=request.param)
    train(model, optimizer, 3)
    return model, optimizer, stored(model, optimizer)


def stored(*objects):
    prepared = Prepared()
    for one in objects:
        prepared.add(one)
    prepared.close()
    optimizer_state = capture(prepared, Start.of(prepared)).blob()
    snapshot = Snapshot(
        step=Step(3),
        history=LoopHistory(Cursor(2, epoch=1, samples=40), ((0, 2),), Training(3, 20, 10), means={"loss": 0.5}),
        cut_order=0, saves=1, decision=None, end_reason="", inexact="",
        totals={}, heads=(), state=optimizer_state, strategy=Blob({"kinds": []}),
    )  # fmt: skip
    store, workers = MemoryStore(), (WorkerId("w0.1"), WorkerId("w1.1"))
    facts = {"job": "j", "started_at": 0.001, "seed": 7, "script": "t.py", "torch": "2", "models": prepared.layout()}
    names = [*prepared.names, *(buffer.name for buffer in prepared.buffers)]
    for index in (1, 0):
        part, _ = part_of(snapshot, Writers(index, workers, ViewNumber(1)), 1, facts, names)
        write(store, part, lambda: None, PoolWriter(nothing).write(store, part, lambda: None, nothing))
    complete(store, part)
    return store, manifests.read(store, NAME)


def assert_goes_on(model, optimizer, other, its_optimizer):
    """Assert that the outputs are the same, and that the weights are the same after the next step."""
    assert model.eval()(X).equal(other.eval()(X))
    train(model.train(), optimizer)
    train(other.train(), its_optimizer)
    for one, two in zip(model.parameters(), other.parameters(), strict=True):
        assert one.equal(two)


def nothing(_):
    pass


def test_a_safetensors_file_has_every_name_of_the_state_dict(job, tmp_path):
    model, _, (store, manifest) = job
    weights.write_file(store, manifest, tmp_path / "m.safetensors", nothing)
    other, _ = fresh(2)
    other.load_state_dict(safetensors.torch.load_file(tmp_path / "m.safetensors"))
    assert other.eval()(X).equal(model.eval()(X))


@pytest.mark.parametrize("shard_bytes", [1, 300, 1 << 30])
def test_a_folder_export_stores_tied_weights_once_and_adds_an_index_if_it_has_several_files(job, tmp_path, shard_bytes):
    model, _, (store, manifest) = job
    weights.write_folder(store, manifest, tmp_path / "m", nothing, shard_bytes=shard_bytes)
    files = sorted((tmp_path / "m").glob("*.safetensors"))
    found = {name: tensor for file in files for name, tensor in safetensors.torch.load_file(file).items()}
    index = tmp_path / "m" / "model.safetensors.index.json"
    assert index.exists() == (len(files) > 1) == (shard_bytes < 1 << 30)
    if index.exists():
        told = json.loads(index.read_text())
        assert {
            name: safetensors.torch.load_file(tmp_path / "m" / f)[name].shape for name, f in told["weight_map"].items()
        } == {name: tensor.shape for name, tensor in found.items()}
        assert told["metadata"]["total_size"] == sum(tensor.nbytes for tensor in found.values())
    assert {*model.state_dict()} - {*found} == {"out.weight"}, "from_pretrained ties it"
    assert all(tensor.equal(found[name]) for name, tensor in model.state_dict().items() if name in found)
    with pytest.raises(ConfigurationError, match="has weights already"):
        weights.write_folder(store, manifest, tmp_path / "m", nothing)


def test_a_torch_export_loads_as_state_dicts_and_training_can_continue(job, tmp_path):
    model, optimizer, (store, manifest) = job
    torch_exports.write_file(store, manifest, tmp_path / "run.pt", nothing)
    saved = torch.load(tmp_path / "run.pt", weights_only=True)
    assert (saved["step"], [*tmp_path.iterdir()]) == (3, [tmp_path / "run.pt"])
    other, its_optimizer = fresh(2, type(optimizer))
    other.load_state_dict(saved["model"])
    its_optimizer.load_state_dict(saved["optimizer"])
    assert saved["optimizer"]["param_groups"] == optimizer.state_dict()["param_groups"]
    assert_goes_on(model, optimizer, other, its_optimizer)


def test_a_distributed_checkpoint_export_loads_and_training_can_continue(job, tmp_path):
    model, optimizer, (store, manifest) = job
    torch_exports.write_folder(store, manifest, tmp_path / "run", nothing)
    other, its_optimizer = fresh(2, type(optimizer))
    of_model, of_optimizer = get_state_dict(other, its_optimizer)
    with pytest.warns(UserWarning, match="single process"):
        dcp.load({"model": of_model, "optimizer": of_optimizer}, checkpoint_id=tmp_path / "run", no_dist=True)
    set_state_dict(other, its_optimizer, model_state_dict=of_model, optim_state_dict=of_optimizer)
    assert_goes_on(model, optimizer, other, its_optimizer)
    with pytest.raises(ConfigurationError, match="is not empty"):
        torch_exports.write_folder(store, manifest, tmp_path / "run", nothing)


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [nn.DataParallel, lambda model: torch.compile(model, backend="eager")])
def test_an_export_of_a_wrapped_model_fits_the_unwrapped_model(tmp_path, wrap):
    model, optimizer = fresh()
    train(model, optimizer, 3)
    store, manifest = stored(wrap(model), optimizer)
    weights.write_file(store, manifest, tmp_path / "m.safetensors", nothing)
    torch_exports.write_folder(store, manifest, tmp_path / "run", nothing)
    fresh(2)[0].load_state_dict(safetensors.torch.load_file(tmp_path / "m.safetensors"))
    other, its_optimizer = fresh(2)
    of_model, of_optimizer = get_state_dict(other, its_optimizer)
    with pytest.warns(UserWarning, match="single process"):
        dcp.load({"model": of_model, "optimizer": of_optimizer}, checkpoint_id=tmp_path / "run", no_dist=True)
    set_state_dict(other, its_optimizer, model_state_dict=of_model, optim_state_dict=of_optimizer)
    assert_goes_on(model, optimizer, other, its_optimizer)


def test_an_export_of_an_old_checkpoint_of_a_compiled_model_has_consistent_names():
    """In that checkpoint, the names of a compiled model's tensors begin with `_orig_mod`."""
    store = LocalStore(Path(__file__).parents[2] / "stored" / "aa0622f" / "compiled")
    [name] = manifests.found(store)
    manifest = manifests.read(store, name)
    found = {tensor.key: torch.empty(tensor.shape) for _, part in tensors.parts(store, manifest) for tensor in part}
    state = torch_exports.state_of(manifest, found, by_name=True)
    for optimizer in state["optimizers"]:
        [group] = optimizer["param_groups"]
        assert {*group["params"]} == {*optimizer["state"]} <= {*state["model"]}


def test_several_models_are_exported_as_a_list(tmp_path):
    torch.manual_seed(3)
    one, two = nn.Linear(3, 2), nn.Linear(2, 3)
    optimizers = [torch.optim.Adam(one.parameters()), torch.optim.Adam(two.parameters())]
    store, manifest = stored(one, two, *optimizers)
    torch_exports.write_file(store, manifest, tmp_path / "run.pt", nothing)
    saved = torch.load(tmp_path / "run.pt", weights_only=True)
    two.load_state_dict(saved["models"][1])
    optimizers[1].load_state_dict(saved["optimizers"][1])
    weights.write_file(store, manifest, tmp_path / "m.safetensors", nothing)
    assert safetensors.torch.load_file(tmp_path / "m.safetensors")["1:weight"].equal(two.weight)
    with pytest.raises(ConfigurationError, match="this job has 2"):
        weights.write_folder(store, manifest, tmp_path / "m", nothing)


@pytest.mark.parametrize("write_it", [weights.write_file, torch_exports.write_file, weights.write_folder])
def test_exporting_a_damaged_checkpoint_leaves_no_file(job, tmp_path, write_it):
    *_, (store, manifest) = job
    key = manifest["parts"][0]["key"]
    store.objects[key] = store.objects[key][:-1] + b"?"
    with pytest.raises(MalformedMessage, match="part-0-of-2.safetensors is damaged"):
        write_it(store, manifest, tmp_path / "m", nothing)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_an_exported_file_does_not_depend_on_the_chunk_size(job, tmp_path, monkeypatch):
    *_, (store, manifest) = job
    weights.write_file(store, manifest, tmp_path / "a", nothing)
    monkeypatch.setattr(tensors, "PIECE", 7)
    read = []
    weights.write_file(store, manifest, tmp_path / "b", read.append)
    assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes()
    assert max(read) == 7


def with_buffers(names):
    """Build a model with one 32-byte buffer per given dtype, and a checkpoint of it."""
    model = nn.Linear(2, 2)
    for name in names:
        model.register_buffer(f"of_{name}", torch.arange(32, dtype=torch.uint8).view(DTYPES[name]))
    return model, *stored(model, torch.optim.SGD(model.parameters()))


@pytest.mark.filterwarnings("ignore:(ComplexHalf|BComplex32) support is experimental")
def test_pt_and_dcp_exports_preserve_every_dtype_that_torch_can_write_in_that_format(tmp_path):
    rare = {name for name in DTYPES if name.startswith("bits")}
    model, store, manifest = with_buffers(DTYPES.keys() - rare - {"bool"})
    torch_exports.write_folder(store, manifest, tmp_path / "dcp", nothing)
    state = {"model": {name: torch.zeros_like(value) for name, value in model.state_dict().items()}}
    with pytest.warns(UserWarning, match="single process"):
        dcp.load(state, checkpoint_id=tmp_path / "dcp", no_dist=True)
    torch_exports.write_file(store, manifest, tmp_path / "m.pt", nothing)
    for found in (torch.load(tmp_path / "m.pt", weights_only=True), state):
        for name, value in model.state_dict().items():
            assert found["model"][name].dtype == value.dtype
            assert raw(found["model"][name]) == raw(value)
    _, store, manifest = with_buffers(rare)
    torch_exports.write_file(store, manifest, tmp_path / "m.pt", nothing)
    with pytest.raises(ConfigurationError, match="torch cannot write this state into .*: use a .pt file"):
        torch_exports.write_folder(store, manifest, tmp_path / "rare", nothing)
    assert not (tmp_path / "rare").exists()


def test_complex128_is_exported_to_safetensors_with_an_extra_dimension(tmp_path):
    model, store, manifest = with_buffers(["complex128"])
    lacking = {"of_complex128": "complex128"}
    assert weights.write_file(store, manifest, tmp_path / "m.safetensors", nothing) == lacking
    assert weights.write_folder(store, manifest, tmp_path / "hf", nothing) == lacking
    for path in (tmp_path / "m.safetensors", tmp_path / "hf" / "model.safetensors"):
        found = safetensors.torch.load_file(path)
        assert torch.view_as_complex(found["of_complex128"]).equal(model.of_complex128)
        assert found["weight"].equal(model.weight)
