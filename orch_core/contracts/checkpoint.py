"""The interface of checkpoint storage plugins: a minimal object store. The core defines the checkpoint format."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The metadata of a stored checkpoint, available without reading its tensors."""

    name: str
    step: int
    size: int = 0  # bytes
    is_finite: bool = True  # no NaN or infinity in its weights
    is_beginning: bool = True  # a job can resume from this checkpoint
    # values from evaluations of this state, or logged in post-backward code
    measured: Mapping[str, float] = field(default_factory=dict)
    logged: Mapping[str, float] = field(default_factory=dict)  # values logged by the passes before the checkpoint
    reported: tuple[int, ...] = ()  # the last steps before it that the guard has reported


def scheme_of(place: str) -> str:
    """Return the scheme of a checkpoint URL, which is the name of its storage plugin, or "" for a file system path.

    A path that contains ``://`` after a slash is still a path.
    """
    scheme, mark, _ = place.partition("://")
    return scheme if mark and "/" not in scheme else ""


class CheckpointStore(ABC):
    """A store of binary objects under slash-separated keys, implemented by checkpoint plugins.

    Every operation on a single object must be atomic, and durable by the time it returns. Several threads may use a
    store at once. A plugin returns its store from the hook ``orch_make_checkpoint_store``.
    """

    @abstractmethod
    def put(self, key: str, data: bytes | Iterator[bytes]) -> None:
        """Write an object, replacing any object with the same key.

        Args:
            key: The object's key.
            data: The content, or an iterator of chunks to stream.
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
        """Read an object, or a byte range of it.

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
        """Remove the object with this key. A missing object is not an error."""

    def free(self) -> int | None:
        """Return the free space of the store in bytes, or None if it is unknown or unlimited."""
        return None
