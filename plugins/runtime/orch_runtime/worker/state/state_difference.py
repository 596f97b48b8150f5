"""The comparison that avoids sending a joiner the tensors that it already has, such as frozen weights.

1. The member sends a *sample* of each tensor, which is a checksum of a few of its elements.
2. The joiner copies each of its own tensors that matches a sample. It answers with each copy's sample and SHA-256.
3. The member sends the training state, but replaces each tensor that the joiner has with its SHA-256.
4. The joiner fills those gaps with its copies.

Samples only spare both sides from hashing tensors that obviously differ, such as trained weights. SHA-256 alone decides
what is left out, so it does not matter whether a tensor is frozen, what it is called, or how it was written to.

A hash must describe exactly the bytes that are sent or installed. So the member hashes its copy of the state. The
joiner hashes private copies in host memory, and those copies become part of the state. The script may therefore change
its own tensors at any time, and the state can be installed repeatedly or passed on.

The frozen parameters of a large model are an exception: they are not copied. Steps 1 and 2 run separately for them,
before the state is captured, and both sides hash them in place at the same time. A faster checksum later shows whether
the script has changed them since (:mod:`.live_tensors`). The member checks this when it captures the state, and copies
any changed parameter. The joiner checks it when it installs the state. If it finds a change, the joiner exits, and the
job's later joiners use copies.
"""

import hashlib
import os
import threading
import zlib
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec
from torch import Tensor

from orch_core.contracts.errors import MalformedMessage
from orch_runtime.dataplane.tensors.buffer_pool import empty_once
from orch_runtime.dataplane.tensors.side_stream import SideStream
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.state.digests import raw
from orch_runtime.worker.state.live_tensors import NONE, LiveTensors

COMPARED_FROM = 512  # bytes; a smaller tensor costs less to send than to compare
LIVE_FROM = 64 << 20  # bytes of frozen parameters; fewer are copied like the rest
SAMPLE_ELEMENTS = 256
MOST_THREADS = 8  # for hashing; one thread hashes 1 to 2 GB/s
THREADS_FROM = 64 << 20  # bytes
OMITTED = "omitted"  # the entry of a state's header that has the index and the hash of each tensor that is left out

Answer = list[tuple[int, str]]  # samples and hashes


class Question(NamedTuple):
    """A message in which a member asks a joiner which tensors it already has, to avoid sending those.

    `samples` has cheap checksums of the member's tensors, each computed from a few elements. The joiner answers with a
    full hash of each of its own tensors that matches one of these checksums.
    """

    samples: list[int]
    frozen: list[int]  # the indices of those that the joiner need not copy


class FrozenWeights:
    """A helper with which a member finds the frozen parameters that a joiner already has, to avoid sending them.

    The member's script can continue to train during the comparison.
    """

    def __init__(self, packed: Blob) -> None:
        requires_grad = packed.header["state"].get("requires_grad", ())  # parameters are a state's first tensors
        frozen = {index: packed.tensors[index].detach() for index, requires in enumerate(requires_grad) if not requires}
        large = {index: tensor for index, tensor in frozen.items() if tensor.nbytes >= COMPARED_FROM}
        self._live = LiveTensors(large if sum(tensor.nbytes for tensor in large.values()) >= LIVE_FROM else {})
        self.question = Question([*map(_sample, self._live.tensors.values())], [*self._live.tensors])
        self.equal: dict[int, str] = {}  # the hashes of those that need not be sent, by index

    def hash(self) -> None:
        """Hash this member's frozen parameters, while the joiners hash theirs for comparison."""
        self.equal = _hashes(self._live.tensors, self._live)
        self._live.keep(())

    def compare(self, answer: Any) -> None:
        """Compare this member's frozen parameters with the hashes in a joiner's `answer`.

        Parameters that the joiner lacks are removed from `equal`, which lists those that need not be sent. Raises
        MalformedMessage if the answer is invalid.
        """
        joiner_hashes = {sha256 for _, sha256 in _read(answer, Answer)}
        self.equal = {index: sha256 for index, sha256 in self.equal.items() if sha256 in joiner_hashes}

    def confirm(self, packed: Blob) -> None:
        """Check that the frozen parameters which the joiners already have are unchanged since they were hashed.

        `packed` is the training state that is about to be sent. A parameter that has changed in it is removed from
        `equal`, the collection of parameters that need not be sent.
        """
        self.equal = {
            index: sha256 for index, sha256 in self.equal.items() if self._live.matches(index, packed.tensors[index])
        }

    def others(self, packed: Blob) -> dict[int, Tensor]:
        """Return a serialized state's tensors by index, except the frozen parameters that the joiners already have."""
        return {index: tensor.detach() for index, tensor in enumerate(packed.tensors) if index not in self.equal}


class OutgoingState:
    """A serialized training state that a member sends to joiners, leaving out the tensors that they already have.

    `tensors` maps indices to the tensors that may have to be sent. The caller must not modify them afterwards.
    `omitted` maps indices to the hashes of tensors that the joiners are already known to have.
    """

    def __init__(self, header: Mapping[str, Any], tensors: Mapping[int, Tensor], omitted: Mapping[int, str]) -> None:
        self._header = header
        self._omitted = omitted
        self._tensors = {
            index: tensor if tensor.is_cpu and tensor.is_contiguous() else _host_copy(tensor)
            for index, tensor in tensors.items()
        }
        self._samples = {
            index: _sample(tensor) for index, tensor in self._tensors.items() if tensor.nbytes >= COMPARED_FROM
        }
        self._hashes: dict[int, str] = {}
        self.question = Question(sorted({*self._samples.values()}), [])

    def lacking(self, answer: Any) -> Blob:
        """Return the state to send to a joiner, without the tensors that its `answer` shows it already has.

        Raises MalformedMessage for an invalid answer.
        """
        pairs = _read(answer, Answer)
        samples = {sample for sample, _ in pairs}
        hashes = {sha256 for _, sha256 in pairs}
        similar = [index for index, sample in self._samples.items() if sample in samples]
        self._hashes |= _hashes({index: self._tensors[index] for index in similar if index not in self._hashes}, NONE)
        omitted = {index: self._hashes[index] for index in similar if self._hashes[index] in hashes}
        sent = [tensor for index, tensor in self._tensors.items() if index not in omitted]
        return Blob({**self._header, OMITTED: sorted({**self._omitted, **omitted}.items())}, sent)


class OwnCopies:
    """The tensors that a joiner has built itself, and that a member need not send if they equal the member's.

    This object holds copies of the script's tensors. Frozen weights may be referenced instead, and `live` lists those.
    """

    def __init__(self, own: OwnTensors) -> None:
        self._own = own
        self.live = NONE
        self._tensors: dict[int, Tensor] = {}
        self._hashes: dict[int, str] = {}
        self._answer: Answer = []

    def answer(self, question: Any) -> Answer:
        """Answer a member that asks which tensors this joiner already has, so that it need not send them.

        `question` has cheap checksums of the member's tensors. Return a (checksum, SHA-256) pair for each of the
        joiner's tensors that has matched a checksum in this or an earlier question. Raises MalformedMessage if the
        question is invalid.
        """
        asked = _read(question, Question)
        may_skip_copies = not self._tensors and not self._own.must_copy.is_set()
        wanted = {*asked.samples}
        frozen = {*asked.frozen} if may_skip_copies else set()
        with self._own.borrowed() as script_tensors:
            new = (
                index
                for index, tensor in enumerate(script_tensors)
                if tensor.nbytes >= COMPARED_FROM and index not in self._tensors
            )
            samples = {index: sample for index in new if (sample := _sample(script_tensors[index])) in wanted}
            similar = {
                index: script_tensors[index] if index in frozen else _host_copy(script_tensors[index])
                for index in samples
            }
        if frozen:
            self.live = LiveTensors({index: tensor for index, tensor in similar.items() if index in frozen})
        self._tensors |= similar
        self._hashes |= _hashes(similar, self.live)
        self._answer += [(sample, self._hashes[index]) for index, sample in samples.items()]
        return self._answer

    def complete(self, received: Blob, *, copies_all: bool = False) -> Blob:
        """Return the `received` training state, plus the tensors that were omitted because the joiner has them.

        The joiner's copies of tensors that are not needed for this are freed. The result may share memory with the
        script's own tensors, unless `copies_all` is true.

        Raises MalformedMessage if the joiner lacks an omitted tensor, and ContentChanged if the script has changed one.
        """
        header = _read(received.header, dict[str, Any])
        tensors = list(received.tensors)
        candidates = self._tensors
        live = self.live
        self._tensors = {}
        holders = {sha256: index for index, sha256 in self._hashes.items()}
        used: set[int] = set()
        in_place: set[int] = set()
        for index, sha256 in _read(header.pop(OMITTED, []), list[tuple[int, str]]):
            if (holder := holders.get(sha256)) is None:
                raise MalformedMessage(f"a state lacks tensor {index}, which this worker does not have either")
            if index in live.tensors and self._hashes[index] == sha256 and not copies_all:
                tensors.insert(index, candidates[index])
                in_place.add(index)
            elif holder in live.tensors:  # installing the state may overwrite it
                tensors.insert(index, live.copy(holder))
            else:  # equal tensors must not share memory, because a script may get them without a copy
                tensors.insert(index, _host_copy(candidates[holder]) if holder in used else candidates[holder])
                used.add(holder)
        live.keep(in_place)
        return Blob(header, tensors)


class OwnTensors:
    """The tensors that a joiner's script has built, which other threads may read while the script waits for a state."""

    def __init__(self) -> None:
        self.must_copy = threading.Event()  # the job's script changes frozen weights before it installs a state
        self._lock = threading.Lock()
        self._was_lent = threading.Event()
        self._tensors: Sequence[Tensor] = ()

    @contextmanager
    def lent(self, tensors: Sequence[Tensor]) -> Iterator[None]:
        """Let other threads read the script's `tensors` through :meth:`borrowed` while this context is active.

        The script's code must not run inside the context, because it could change the tensors.
        """
        self._tensors = tensors
        self._was_lent.set()
        try:
            yield
        finally:
            with self._lock:
                self._tensors = ()

    @contextmanager
    def borrowed(self) -> Iterator[Sequence[Tensor]]:
        """Return a context manager that lets another thread read a joiner's tensors while its script is waiting.

        The script cannot continue until the context exits. If it has already continued, the context gives no tensors.
        """
        self._was_lent.wait()  # a worker announces itself a moment before its script begins to wait
        with self._lock:
            yield self._tensors


def _host_copy(tensor: Tensor) -> Tensor:
    return empty_once(tensor.shape, tensor.dtype).copy_(tensor.detach())


def _sample(tensor: Tensor) -> int:
    """Return a checksum of a tensor's dtype, its shape and a few elements from its middle."""
    part = tensor.detach()
    while (row := part.numel() // len(part)) >= SAMPLE_ELEMENTS:
        part = part[len(part) // 2]
    return zlib.crc32(raw(part[len(part) // 2 :][: SAMPLE_ELEMENTS // row]), zlib.crc32(_description(tensor)))


def _hashes(tensors: Mapping[int, Tensor], live: LiveTensors) -> dict[int, str]:
    """Return the SHA-256 of each tensor, using up to half of the cores."""

    def sha256(index: int) -> str:
        digest = hashlib.sha256(_description(tensors[index]))
        if index in live.tensors:
            SideStream(tensors[index].device)  # taking the sample has waited for the script's earlier work
            live.read(index, lambda piece: digest.update(raw(piece)))
        else:
            digest.update(raw(tensors[index]))
        return digest.hexdigest()

    threads = max(1, min(MOST_THREADS, len(os.sched_getaffinity(0)) // 2))
    is_small = sum(tensor.nbytes for tensor in tensors.values()) < THREADS_FROM
    if (threads == 1 or is_small) and not live.tensors:  # the calling thread must keep its device stream
        return {index: sha256(index) for index in tensors}
    with ThreadPoolExecutor(threads, "orch-hashes") as pool:
        return dict(zip(tensors, pool.map(sha256, tensors), strict=True))


def _description(tensor: Tensor) -> bytes:
    return f"{tensor.dtype} {list(tensor.shape)}\n".encode()


def _read[T](value: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise MalformedMessage(f"a comparison of tensors cannot be read: {error}") from error
