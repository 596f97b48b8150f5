"""Tests that every torch dtype can be sent, compared, stored and exported, or is refused before training."""

import json
from copy import replace

import pytest
import safetensors.torch
import torch
from torch import nn

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.checkpoints.tensor_pool import references
from orch_runtime.dataplane.tensors import model_buffers
from orch_runtime.dataplane.tensors.dtypes import DTYPES
from orch_runtime.dataplane.tensors.model_buffers import BufferLayout
from orch_runtime.dataplane.wire.peer_group import Blob, pack_blob, read_specs
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.protocol.checkpoint.part_writers import alone
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.copy_memory import CopyMemory
from orch_runtime.worker.checkpoint.pool_writer import PoolWriter
from orch_runtime.worker.state.capture import Start, capture, install
from orch_runtime.worker.state.digests import raw
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.tensorfile import meant, parse, pieces
from orch_testing.checkpoint import MemoryStore

pytestmark = pytest.mark.filterwarnings("ignore:(ComplexHalf|BComplex32) support is experimental")

COMMON = {"float32", "float64", "float16", "bfloat16", "int64", "int32", "int16", "int8", "uint8", "bool", "complex64"}
ALL = {str(found).removeprefix("torch.") for found in vars(torch).values() if isinstance(found, torch.dtype)}


def values(name: str, first: int = 0) -> torch.Tensor:
    """Return a test tensor of shape (2, 4)."""
    dtype = DTYPES[name]
    numbers = torch.arange(first, first + 8 * dtype.itemsize, dtype=torch.uint8).view(2, -1)
    return numbers % 2 == 1 if dtype is torch.bool else numbers.view(dtype)


def prepared(buffer: torch.Tensor) -> Prepared:
    model, made = nn.Linear(2, 2), Prepared()
    model.register_buffer("odd", buffer)
    made.add(model)
    made.close()
    return made


@pytest.mark.parametrize("name", sorted(DTYPES))
def test_a_buffer_of_any_dtype_is_sent_compared_and_stored(name: str) -> None:
    mine, other = prepared(values(name)), prepared(values(name, 3))
    first = capture(mine, Start.of(mine))
    assert first.digests() != capture(other, Start.of(other)).digests()
    text, views = pack_blob(first.blob())
    header, tensors = read_specs(text, 1 << 20, "a state", seldom=True)
    for tensor, view in zip(tensors, views, strict=True):
        bytes_of(tensor)[:] = view
    install(other, Blob(header, tensors))
    assert capture(other, Start.of(other)).digests() == first.digests()
    part = Part("name", 0, alone("w0.1", 1), dict(zip(first.names, first.tensors, strict=True)), (), {})
    part = part.copied(CopyMemory().take)
    found = parse(b"".join(pieces(part.tensors)))["odd"]
    assert (found.dtype, found.shape) == (DTYPES[name], (2, 4))
    assert raw(found) == raw(values(name))
    store = MemoryStore()
    pooled = PoolWriter(print).write(store, replace(part, pooled=["odd"]), lambda: None, lambda _: None)
    [reference] = references(store, pooled.references).values()
    assert meant(reference.stored, reference.dims, reference.missing) == (DTYPES[name], (2, 4))
    assert store.get(reference.key) == raw(values(name))


@pytest.mark.parametrize("name", sorted(DTYPES))
def test_a_changed_model_buffer_of_any_dtype_survives_the_conversion_used_to_merge_it_across_shards(name: str) -> None:
    start, changed = values(name), values(name, 3)
    [group] = BufferLayout.of([("odd", start)]).groups
    sums = model_buffers._reals(changed, group.dtype) + torch.zeros((), dtype=group.dtype)
    assert raw(model_buffers._like(start, sums)) == raw(changed)


def test_the_safetensors_library_can_read_a_checkpoint_file_even_with_dtypes_that_it_does_not_support() -> None:
    """No program can mistake such a tensor for one with the original shape."""
    tensors = {name: values(name) for name in DTYPES}
    found = safetensors.torch.load(b"".join(pieces(tensors)))
    assert found.keys() == tensors.keys()
    lacking = {name for name, tensor in found.items() if tensor.dtype != DTYPES[name]}
    assert not lacking & COMMON
    for name in DTYPES.keys() - lacking:
        assert raw(found[name]) == raw(tensors[name])
    assert torch.view_as_complex(found["complex128"]).equal(tensors["complex128"])
    assert all(found[name].shape[:-1] == (2, 4) for name in lacking)


def test_a_checkpoint_file_with_only_standard_safetensors_dtypes_has_no_metadata_entry() -> None:
    data = b"".join(pieces({name: values(name) for name in COMMON}))
    assert json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")]).keys() == COMMON


def test_a_lazily_conjugated_tensor_is_stored_with_its_conjugated_values() -> None:
    whole = torch.randn(4, dtype=torch.complex64)
    for buffer in (whole.conj(), whole.conj().imag):
        made = prepared(buffer)
        found = capture(made, Start.of(made)).tensors[-1]
        assert parse(b"".join(pieces({"odd": found})))["odd"].equal(buffer)


@pytest.mark.parametrize("name", sorted(ALL - DTYPES.keys()))
@pytest.mark.filterwarnings("ignore::UserWarning")  # quantized tensors are deprecated
def test_a_tensor_that_cannot_be_sent_is_refused_before_training(name: str) -> None:
    dtype = getattr(torch, name)
    if name.startswith("q"):
        buffer = torch.quantize_per_tensor(torch.ones(4, 8), 1.0, 0, torch.qint8)
        if "x" in name:
            buffer = torch.quantize_per_channel(torch.ones(4, 8), torch.ones(4), torch.zeros(4), 0, dtype)
        what = "buffer odd is a quantized tensor"
    else:
        buffer, what = torch.zeros(8, dtype=torch.uint8).view(dtype), f"buffer odd is of {name}, which torch itself"
    with pytest.raises(ConfigurationError, match=f"{what}.*: keep "):
        prepared(buffer)
