"""The live feed that sends updates to browsers over WebSockets, encoding each frame once for all viewers.

A viewer subscribes to topics and has a bounded queue. If the queue overflows, it is emptied and the viewer receives a
`gap` frame, after which it fetches the current state again. The feed never waits for a viewer.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

import orjson

QUEUE_LIMIT = 64  # frames that wait for one viewer
VIEWERS_LIMIT = 64
TOPICS_LIMIT = 50  # subscriptions per viewer
TOPICS: Final = ("job", "events", "alerts", "insights", "reach", "phases", "spans", "backfill")
METRIC = "metric:"  # the prefix of a metric's topic, as in metric:orch.train.loss
ENCODING: Final = orjson.OPT_SERIALIZE_NUMPY | orjson.OPT_NON_STR_KEYS | orjson.OPT_SERIALIZE_DATACLASS


class StreamError(ValueError):
    """A viewer requested an unknown topic, or a limit on topics or viewers was exceeded."""


class Viewer:
    """The subscriptions and the outgoing frame queue of one WebSocket client."""

    def __init__(self) -> None:
        self.topics: frozenset[str] = frozenset()
        self.dropped = 0
        self._queue: asyncio.Queue[bytes] = asyncio.Queue(QUEUE_LIMIT)

    def subscribe(self, topics: Iterable[str]) -> None:
        """Replace the viewer's topics. Raises StreamError for an unknown topic or too many topics."""
        requested = frozenset(topics)
        for topic in requested:
            if topic not in TOPICS and not (topic.startswith(METRIC) and len(topic) > len(METRIC)):
                raise StreamError(f"there is no topic {topic!r}: there are {', '.join(TOPICS)} and {METRIC}NAME")
        if len(requested) > TOPICS_LIMIT:
            raise StreamError(f"a viewer may have {TOPICS_LIMIT} topics")
        self.topics = requested

    def offer(self, frame: bytes) -> None:
        try:
            self._queue.put_nowait(frame)
        except asyncio.QueueFull:
            while not self._queue.empty():
                self._queue.get_nowait()
                self.dropped += 1
            self._queue.put_nowait(encode("gap", {"dropped": self.dropped}))

    async def next(self) -> bytes:
        return await self._queue.get()


class Feed:
    """A publisher that sends frames to the WebSocket viewers that subscribe to their topic."""

    def __init__(self) -> None:
        self._viewers: set[Viewer] = set()
        self._states: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._viewers)

    def join(self) -> Viewer:
        """Register and return a new viewer. Raises StreamError if there are too many."""
        if len(self._viewers) >= VIEWERS_LIMIT:
            raise StreamError(f"there are {VIEWERS_LIMIT} viewers already: close some")
        viewer = Viewer()
        self._viewers.add(viewer)
        return viewer

    def leave(self, viewer: Viewer) -> None:
        self._viewers.discard(viewer)

    @property
    def topics(self) -> frozenset[str]:
        """The topics that have at least one subscriber. Data for other topics need not be computed."""
        return frozenset().union(*(viewer.topics for viewer in self._viewers))

    def send(self, topic: str, data: Callable[[], Any], *, is_state: bool = False) -> None:
        """Send the result of `data()` to the subscribers of `topic`. Without subscribers, `data` is not called.

        `is_state` marks the data as a snapshot, such as the job's status, which is sent only if it has changed.
        """
        subscribers = [viewer for viewer in self._viewers if topic in viewer.topics]
        if subscribers and (frame := encode(topic, data())) != self._states.get(topic):
            if is_state:
                self._states[topic] = frame
            for viewer in subscribers:
                viewer.offer(frame)

    def subscribe(self, viewer: Viewer, topics: Iterable[str]) -> None:
        """Replace a viewer's subscriptions, and send the current state of topics such as "job". Raises StreamError."""
        viewer.subscribe(topics)
        for topic in viewer.topics & self._states.keys():
            viewer.offer(self._states[topic])


def encode(topic: str, data: Any) -> bytes:
    return orjson.dumps({"topic": topic, "data": data}, option=ENCODING)
