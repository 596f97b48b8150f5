"""The interface of checkpoint storage plugins, which store bytes and need not know the checkpoint format."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The metadata of a stored checkpoint, available without reading its tensors.

    Attributes:
        name: The checkpoint's name, as `orch checkpoint ls` shows it.
        step: The training step at which the checkpoint was taken.
        size: The checkpoint's size in bytes.
        is_finite: Whether the weights are free of NaN and infinity.
        is_beginning: Whether a job can resume from this checkpoint.
        measured: The values from evaluations of these weights, and the values logged after ``loss.backward()``.
        logged: The values that the forward and backward passes have logged before the checkpoint, such as the loss.
        reported: The most recent steps before the checkpoint that the guard has reported as suspicious.
    """

    name: str
    step: int
    size: int = 0
    is_finite: bool = True
    is_beginning: bool = True
    measured: Mapping[str, float] = field(default_factory=dict)
    logged: Mapping[str, float] = field(default_factory=dict)
    reported: tuple[int, ...] = ()


class SizedChunks(Iterator[bytes]):
    """An iterator over the chunks of an object whose size is known, for a store that must plan the upload.

    Args:
        chunks: The object's content.
        size: The number of bytes in all chunks together. Also an attribute.
    """

    def __init__(self, chunks: Iterable[bytes], size: int) -> None:
        self._chunks = iter(chunks)
        self.size = size

    def __next__(self) -> bytes:
        return next(self._chunks)


def scheme_of(place: str) -> str:
    """Return the scheme of the checkpoint URL `place`, such as "s3", or "" if `place` is a file system path.

    The scheme is the name of the storage plugin. A path that contains ``://`` after a slash is still a path.
    """
    scheme, mark, _ = place.partition("://")
    return scheme if mark and "/" not in scheme else ""


class CheckpointStore(ABC):
    """The base class of checkpoint stores, which keep binary objects under keys such as ``a/b.json``.

    Every operation on a single object must be atomic, and durable by the time it returns. Several threads and processes
    may use a store at once. Raise :class:`.Unreachable` if the storage is temporarily unavailable, and OSError if the
    storage refuses a request. To write a store, see docs/plugins/README.md.

    Example::

        store.put("run/part.bin", b"weights")
        assert not store.put_if_absent("run/part.bin", b"other")
        assert store.get("run/part.bin", 0, 6) == b"weight"
        assert list(store.list("run/")) == ["run/part.bin"]
    """

    @abstractmethod
    def put(self, key: str, data: bytes | Iterator[bytes]) -> None:
        """Write an object, replacing any object with the same key.

        Args:
            key: The object's key.
            data: The content, or an iterator of chunks. If the iterator raises an error, the old object must remain.
                orch passes a :class:`SizedChunks` for every object that can be larger than 32 MiB.
        """

    @abstractmethod
    def put_if_absent(self, key: str, data: bytes) -> bool:
        """Write an object only if its key does not exist yet.

        Args:
            key: The object's key.
            data: The content.

        Returns:
            True if the object was written, False if the key existed. Among concurrent writers exactly one gets True.
        """

    @abstractmethod
    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        """Return the content of an object, or a byte range of the content.

        Args:
            key: The object's key.
            start: The offset of the first byte.
            stop: The offset after the last byte, or None to read to the end.

        Raises:
            KeyError: No object has this key.
        """

    @abstractmethod
    def list(self, prefix: str) -> Iterator[str]:
        """Yield the keys that start with `prefix`, in sorted order."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Remove the object that is stored under `key`. A missing object is not an error."""

    def free(self) -> int | None:
        """Return the free space of the store in bytes, or None if it is unknown or unlimited."""
        return None

    def warnings(self) -> Sequence[str]:
        """Return warnings about conditions that may make later writes fail, such as credentials that expire.

        Each worker calls this method when it has opened the store. orch shows equal texts only once.
        """
        return ()
