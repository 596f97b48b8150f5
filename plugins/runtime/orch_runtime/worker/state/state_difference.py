"""The comparison by which a joiner receives only those tensors of a state that its own script has not built.

::

    member ── samples: a checksum of a few elements of each tensor ───► joiner   copies its tensors with such a sample
    member ◄── answer: the sample and the SHA-256 of each copy ──────── joiner
    member ── the state, with SHA-256s in place of equal tensors ─────► joiner   puts its copies into the gaps

Samples only spare both sides from hashing tensors that obviously differ, such as trained weights. SHA-256 alone decides
what is left out, so it does not matter whether a tensor is frozen, what it is called, or how it was written to.

Invariant: a hash describes the very bytes that are sent or installed. The member hashes its copy of the state. The
joiner hashes private copies in host memory, and those copies, not the script's tensors, become part of the state. So
the script may change its tensors at any time, and the state can be installed repeatedly or passed on.

The frozen parameters of a large model are the exception: both sides leave them in place (:mod:`.live_tensors`), and
check their fingerprints whenever they use them. If one has changed, the transfer fails, and is repeated with copies.
"""

import hashlib
import os
import threading
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar

import msgspec
from torch import Tensor

from orch_core.contracts.errors import MalformedMessage
from orch_runtime.dataplane.tensors.buffer_pool import empty_once
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.state.digests import raw
from orch_runtime.worker.state.live_tensors import NONE, LiveTensors

COMPARED_FROM = 512  # bytes; a smaller tensor costs less to send than to compare
SAMPLE_ELEMENTS = 256
MOST_THREADS = 8  # for hashing; one thread hashes 1 to 2 GB/s
THREADS_FROM = 64 << 20  # bytes
OMITTED = "omitted"  # the entry of a state's header that has the index and the hash of each tensor that is left out

Answer: TypeAlias = list[tuple[int, str]]  # samples and hashes
T = TypeVar("T")


class OutgoingState:
    """A packed state that a member sends to joiners. Only its `live` tensors may change while this object is in use."""

    def __init__(self, packed: Blob, live: LiveTensors = NONE) -> None:
        self._header, self.live = packed.header, live
        self._tensors = {
            index: one if index in live.tensors or (one.is_cpu and one.is_contiguous()) else _host_copy(one)
            for index, one in enumerate(packed.tensors)
        }
        self._samples = {index: _sample(one) for index, one in self._tensors.items() if one.nbytes >= COMPARED_FROM}
        self._hashes: dict[int, str] = {}

    @property
    def samples(self) -> list[int]:
        """The first message to a joiner."""
        return sorted({*self._samples.values()})

    def lacking(self, answer: Any) -> Blob:
        """Return the state without the tensors in a joiner's `answer`. Raises MalformedMessage and ContentChanged."""
        pairs, live = _read(answer, Answer), self.live
        samples, hashes = {sample for sample, _ in pairs}, {sha256 for _, sha256 in pairs}
        similar = [index for index, sample in self._samples.items() if sample in samples]
        self._hashes |= _hashes({index: self._tensors[index] for index in similar if index not in self._hashes}, live)
        omitted = {index: self._hashes[index] for index in similar if self._hashes[index] in hashes}
        sent = [live.copy(at) if at in live.tensors else one for at, one in self._tensors.items() if at not in omitted]
        return Blob({**self._header, OMITTED: [*omitted.items()]}, sent)


class OwnCopies:
    """Those of a joiner's tensors that may be part of the state that it is about to receive.

    Each of `tensors` is either one of the `live` ones, or a copy that nothing else refers to.
    """

    def __init__(self, tensors: Mapping[int, Tensor], live: LiveTensors = NONE) -> None:
        self._tensors, self._hashes, self.live = tensors, _hashes(tensors, live), live
        self.answer: Answer = [(_sample(tensors[index]), sha256) for index, sha256 in self._hashes.items()]

    def complete(self, received: Blob) -> Blob:
        """Return the whole state for a result of :meth:`OutgoingState.lacking`, and free the other copies.

        Raises MalformedMessage and ContentChanged.
        """
        header, tensors = _read(received.header, dict[str, Any]), list(received.tensors)
        own, live, self._tensors = self._tensors, self.live, {}
        holders = {sha256: index for index, sha256 in self._hashes.items()}
        used: set[int] = set()
        in_place: set[int] = set()
        for index, sha256 in _read(header.pop(OMITTED, []), list[tuple[int, str]]):
            if (holder := holders.get(sha256)) is None:
                raise MalformedMessage(f"a state lacks tensor {index}, which this worker does not have either")
            if index in live.tensors and self._hashes[index] == sha256:
                tensors.insert(index, own[index])
                in_place.add(index)
            elif holder in live.tensors:  # installing the state may overwrite it
                tensors.insert(index, live.copy(holder))
            else:  # equal tensors must not share memory, because a script may get them without a copy
                tensors.insert(index, _host_copy(own[holder]) if holder in used else own[holder])
                used.add(holder)
        live.keep(in_place)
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

    def copies_like(self, samples: Any, live: Collection[int] = ()) -> OwnCopies:
        """Copy and hash the tensors that have one of a member's `samples`. Those at the indices `live` stay in place.

        Raises MalformedMessage and ContentChanged.
        """
        wanted = _read(samples, set[int])
        self._was_lent.wait()  # a worker announces itself a moment before its script begins to wait
        with self._lock:
            large = ((index, one) for index, one in enumerate(self._tensors) if one.nbytes >= COMPARED_FROM)
            similar = {
                index: one if index in live else _host_copy(one) for index, one in large if _sample(one) in wanted
            }
            in_place = LiveTensors({index: one for index, one in similar.items() if index in live})
        return OwnCopies(similar, in_place)


def _host_copy(tensor: Tensor) -> Tensor:
    return empty_once(tensor.shape, tensor.dtype).copy_(tensor.detach())


def _sample(tensor: Tensor) -> int:
    """Return a checksum of a tensor's dtype, its shape and a few elements from its middle."""
    part = tensor.detach()
    while (row := part.numel() // len(part)) >= SAMPLE_ELEMENTS:
        part = part[len(part) // 2]
    return zlib.crc32(raw(part[len(part) // 2 :][: SAMPLE_ELEMENTS // row]), zlib.crc32(_description(tensor)))


def _hashes(tensors: Mapping[int, Tensor], live: LiveTensors) -> dict[int, str]:
    """Return the SHA-256 of each tensor, using up to half of the cores. Raises ContentChanged."""

    def sha256(index: int) -> str:
        digest = hashlib.sha256(_description(tensors[index]))
        if index in live.tensors:
            live.read(index, lambda piece: digest.update(raw(piece)))
        else:
            digest.update(raw(tensors[index]))
        return digest.hexdigest()

    threads = min(MOST_THREADS, len(os.sched_getaffinity(0)) // 2)
    if threads < 2 or sum(tensor.nbytes for tensor in tensors.values()) < THREADS_FROM:
        return {index: sha256(index) for index in tensors}
    with ThreadPoolExecutor(threads, "orch-hashes") as pool:
        return dict(zip(tensors, pool.map(sha256, tensors), strict=True))


def _description(tensor: Tensor) -> bytes:
    return f"{tensor.dtype} {list(tensor.shape)}\n".encode()


def _read(value: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise MalformedMessage(f"a comparison of tensors cannot be read: {error}") from error
