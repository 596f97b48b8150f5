"""A bounded queue of telemetry that waits to be exported."""

import threading
from collections import deque
from collections.abc import Iterable, Sequence


class BoundedQueue[T]:
    """A thread-safe FIFO queue that drops its oldest items when it exceeds `limit`, and counts them in `dropped`."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._items: deque[T] = deque()
        self._lock = threading.Lock()
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._items)

    def put(self, items: Iterable[T]) -> None:
        with self._lock:
            self._items.extend(items)
            self._shorten()

    def take(self, most: int) -> list[T]:
        with self._lock:
            return [self._items.popleft() for _ in range(min(most, len(self._items)))]

    def put_back(self, items: Sequence[T]) -> None:
        """Return items whose export failed to the front of the queue."""
        with self._lock:
            self._items.extendleft(reversed(items))
            self._shorten()

    def drop(self, count: int) -> None:
        """Count items that were taken from the queue but will never be sent."""
        with self._lock:
            self.dropped += count

    def _shorten(self) -> None:
        while len(self._items) > self._limit:
            self._items.popleft()
            self.dropped += 1
