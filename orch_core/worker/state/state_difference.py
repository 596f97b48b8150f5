"""The comparison by which a joiner receives only those tensors of a state that its own script has not built.

::

    member ── samples: a checksum of a few elements of each tensor ───► joiner   copies its tensors with such a sample
    member ◄── answer: the sample and the SHA-256 of each copy ──────── joiner
    member ── the state, with SHA-256s in place of equal tensors ─────► joiner   puts its copies into the gaps

Samples only spare both sides from hashing tensors that obviously differ, such as trained weights. SHA-256 alone decides
what is left out, so it does not matter whether a tensor is frozen, what it is called, or how it was written to.

Invariant: each side hashes memory that nobody writes to. The member hashes the very bytes that it would send. The
joiner hashes private copies in host memory, and those copies, not the script's tensors, become part of the state. So a
state is complete from the moment it arrives. The script may change its tensors at any time, and the state can be
installed repeatedly or passed on.
"""

import hashlib
import os
import threading
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar

import msgspec
from torch import Tensor

from orch_core.contracts.errors import MalformedMessage
from orch_core.dataplane.tensors.buffer_pool import empty_once
from orch_core.dataplane.wire.peer_links_poll_loop import Blob
from orch_core.worker.state.digests import raw

COMPARED_FROM = 512  # bytes; a smaller tensor costs less to send than to compare
SAMPLE_ELEMENTS = 256
MOST_THREADS = 8  # for hashing; one thread hashes 1 to 2 GB/s
THREADS_FROM = 64 << 20  # bytes
OMITTED = "omitted"  # the entry of a state's header that has the index and the hash of each tensor that is left out

Answer: TypeAlias = list[tuple[int, str]]  # samples and hashes
T = TypeVar("T")


class OutgoingState:
    """A packed state that a member sends to joiners. Its tensors must not change while this object is in use."""

    def __init__(self, packed: Blob) -> None:
        self._header = packed.header
        self._tensors = [one if one.is_cpu and one.is_contiguous() else _host_copy(one) for one in packed.tensors]
        self._samples = {index: _sample(one) for index, one in enumerate(self._tensors) if one.nbytes >= COMPARED_FROM}
        self._hashes: dict[int, str] = {}

    @property
    def samples(self) -> list[int]:
        """The first message to a joiner."""
        return sorted({*self._samples.values()})

    def lacking(self, answer: Any) -> Blob:
        """Return the state without the tensors that are in a joiner's `answer`. Raises MalformedMessage."""
        pairs = _read(answer, Answer)
        samples, hashes = {sample for sample, _ in pairs}, {sha256 for _, sha256 in pairs}
        similar = [index for index, sample in self._samples.items() if sample in samples]
        new = [index for index in similar if index not in self._hashes]
        self._hashes.update(zip(new, _hashes([self._tensors[index] for index in new]), strict=True))
        omitted = {index: self._hashes[index] for index in similar if self._hashes[index] in hashes}
        sent = [tensor for index, tensor in enumerate(self._tensors) if index not in omitted]
        return Blob({**self._header, OMITTED: [*omitted.items()]}, sent)


class OwnCopies:
    """A joiner's private copies of those of its tensors that may be part of the state that it is about to receive."""

    def __init__(self, copies: Sequence[tuple[int, Tensor]] = ()) -> None:
        """Hash `copies`, which are pairs of a sample and a tensor that nothing else refers to."""
        hashes = _hashes([tensor for _, tensor in copies])
        self.answer: Answer = [(sample, sha256) for (sample, _), sha256 in zip(copies, hashes, strict=True)]
        self._unused = {sha256: tensor for (_, tensor), sha256 in zip(copies, hashes, strict=True)}

    def complete(self, received: Blob) -> Blob:
        """Return the whole state for a result of :meth:`OutgoingState.lacking`, and free the other copies.

        Raises MalformedMessage.
        """
        header, tensors = _read(received.header, dict[str, Any]), list(received.tensors)
        unused, self._unused = self._unused, {}
        used: dict[str, Tensor] = {}
        for index, sha256 in _read(header.pop(OMITTED, []), list[tuple[int, str]]):
            if sha256 in used:  # equal tensors must not share memory, because a script may get them without a copy
                tensors.insert(index, _host_copy(used[sha256]))
            elif sha256 in unused:
                tensors.insert(index, used.setdefault(sha256, unused[sha256]))
            else:
                raise MalformedMessage(f"a state lacks tensor {index}, which this worker does not have either")
        return Blob(header, tensors)


class OwnTensors:
    """The tensors that a joiner's script has built, which other threads may read while the script waits for a state."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._was_lent = threading.Event()
        self._tensors: Sequence[Tensor] = ()

    @contextmanager
    def lent(self, tensors: Sequence[Tensor]) -> Iterator[None]:
        """Let :meth:`copies_like` read `tensors` within this context, in which the script's code must not run."""
        self._tensors = tensors
        self._was_lent.set()
        try:
            yield
        finally:
            with self._lock:
                self._tensors = ()

    def copies_like(self, samples: Any) -> OwnCopies:
        """Copy and hash the tensors that have one of a member's `samples`. Raises MalformedMessage."""
        wanted = _read(samples, set[int])
        self._was_lent.wait()  # a worker announces itself a moment before its script begins to wait
        with self._lock:
            sampled = ((_sample(one), one) for one in self._tensors if one.nbytes >= COMPARED_FROM)
            copies = [(sample, _host_copy(one)) for sample, one in sampled if sample in wanted]
        return OwnCopies(copies)


def _host_copy(tensor: Tensor) -> Tensor:
    return empty_once(tensor.shape, tensor.dtype).copy_(tensor.detach())


def _sample(tensor: Tensor) -> int:
    """Return a checksum of a tensor's dtype, its shape and a few elements from its middle."""
    part = tensor.detach()
    while (row := part.numel() // len(part)) >= SAMPLE_ELEMENTS:
        part = part[len(part) // 2]
    return zlib.crc32(raw(part[len(part) // 2 :][: SAMPLE_ELEMENTS // row]), zlib.crc32(_description(tensor)))


def _hashes(tensors: Sequence[Tensor]) -> list[str]:
    """Return the SHA-256 of each tensor, using up to half of the cores."""
    threads = min(MOST_THREADS, len(os.sched_getaffinity(0)) // 2)
    if threads < 2 or sum(tensor.nbytes for tensor in tensors) < THREADS_FROM:
        return [*map(_sha256, tensors)]
    with ThreadPoolExecutor(threads, "orch-hashes") as pool:
        return [*pool.map(_sha256, tensors)]


def _sha256(tensor: Tensor) -> str:
    digest = hashlib.sha256(_description(tensor))
    digest.update(raw(tensor))
    return digest.hexdigest()


def _description(tensor: Tensor) -> bytes:
    return f"{tensor.dtype} {list(tensor.shape)}\n".encode()


def _read(value: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise MalformedMessage(f"a comparison of tensors cannot be read: {error}") from error
