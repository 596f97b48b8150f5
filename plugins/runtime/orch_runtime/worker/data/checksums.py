"""Checksums of samples, which show whether two processes or workers read the same data."""

import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from orch_runtime.dataplane.wire.tcp_framing import bytes_of

CHECKSUM_ELEMENTS = 256  # about this many evenly spaced elements of each value are checksummed
DEEPEST = 6
HOST_SPECIFIC_KEYS = ("__url__", "__local_path__")  # WebDataset's keys for a sample's file, which vary by host


def sample_checksum(value: Any, before: int, depth: int = 0) -> int:
    """Return a CRC-32 of the sample `value`, using only a few elements of each tensor, array or string in it.

    `before` is the starting value of the CRC, so that calls for several samples can be chained.
    """
    if isinstance(value, torch.Tensor):
        return zlib.crc32(_of_tensor(value), before)
    if isinstance(value, str | bytes):
        text = few(value)
        return zlib.crc32(text.encode(errors="replace") if isinstance(text, str) else text, before)
    if isinstance(value, int | float | np.generic):
        return zlib.crc32(str(value).encode(), before)
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return zlib.crc32(few(value.ravel()).tobytes(), before)
    if type(value) is list and value and type(value[0]) is type(value[-1]) is int:  # tokens
        return zlib.crc32(str([token for token in few(value) if type(token) is int]).encode(), before)
    for part in _parts(value) if depth < DEEPEST else ():
        before = sample_checksum(part, before, depth + 1)
    return before


def _parts(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return few(value)
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str) if key not in HOST_SPECIFIC_KEYS]
    if isinstance(value, np.ndarray):
        return few(value.ravel())
    if hasattr(type(value), "__array_interface__"):  # an image
        return [np.asarray(value)]
    return getattr(value, "__dict__", {}).values()


def _of_tensor(tensor: torch.Tensor) -> bytes:
    try:
        return bytes(few(tensor.numpy().ravel()).tobytes())
    except TypeError, RuntimeError:  # numpy lacks its dtype, its device or its layout
        if tensor.layout != torch.strided:
            return b""
        return bytes(bytes_of(few(tensor.detach().flatten()).contiguous().cpu()))


def few(values: Any) -> Any:
    """Return about `CHECKSUM_ELEMENTS` evenly spaced items of the sequence `values`, or all if it is short."""
    return values if len(values) <= CHECKSUM_ELEMENTS else values[:: len(values) // CHECKSUM_ELEMENTS | 1]
