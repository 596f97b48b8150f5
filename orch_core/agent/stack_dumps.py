"""Collection of stack traces from the workers that the cluster state marks as stuck."""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from orch_core.agent.spawn.process import Child
from orch_core.contracts.cluster_state import Stuck
from orch_core.contracts.ids import WorkerId
from orch_core.contracts.status import Stacks
from orch_core.local import stack_dump_signal
from orch_core.local.last_position_crash_note import read_note

ANSWER_S = 1.0  # timeout; a stopped process or one in an uninterruptible call does not respond
SETTLE_S = 0.05  # a dump is complete when its file has not grown for this long

logger = logging.getLogger(__name__)

OnStacks = Callable[[Stuck, Stacks], None]


@dataclass(slots=True)
class _Request:
    hang: tuple[object, ...]  # see `_identity`
    asked_at: float
    began: int  # the file's size before the request
    size: int
    grew_at: float
    answered: bool = False


class StackCollector:
    """A collector that signals stuck workers to dump their stacks, and reads the dumps.

    `on_stacks(entry, stacks)` is called once for each `Stuck` entry, with empty stacks if the worker does not respond.
    """

    def __init__(self, folder: Path, on_stacks: OnStacks) -> None:
        self._folder, self._on_stacks = folder, on_stacks
        self._requests: dict[WorkerId, _Request] = {}

    def look(self, stuck: Iterable[Stuck], children: Mapping[WorkerId, Child], now: float) -> float | None:
        """Request dumps from newly stuck workers and read finished dumps. Return when to call this again, if needed.

        It is safe to call this at any time.
        """
        due = None
        entries = {entry.worker: entry for entry in stuck if entry.worker in children}
        self._requests = {w: q for w, q in self._requests.items() if w in entries}
        for worker, entry in entries.items():
            request = self._requests.get(worker)
            if request is None or request.hang != _identity(entry):
                request = self._requests[worker] = self._ask(entry, children[worker], now)
            if not request.answered and not self._is_answered(entry, request, now):
                due = now + SETTLE_S
        return due

    def _ask(self, entry: Stuck, child: Child, now: float) -> _Request:
        size = stack_dump_signal.size(stack_dump_signal.path_of(self._folder, entry.worker))
        if stack_dump_signal.answers(child.pid):
            child.signal(stack_dump_signal.SIGNAL)
        logger.info("event=worker-stuck worker=%s step=%d shard=%s", entry.worker, entry.step, entry.shard)
        return _Request(_identity(entry), now, size, size, now)

    def _is_answered(self, entry: Stuck, request: _Request, now: float) -> bool:
        path = stack_dump_signal.path_of(self._folder, entry.worker)
        if (size := stack_dump_signal.size(path)) != request.size:
            request.size, request.grew_at = size, now
        settled = request.size > request.began and now - request.grew_at >= SETTLE_S
        if not settled and now - request.asked_at < ANSWER_S:
            return False
        request.answered = True
        note = read_note(self._folder / "notes" / entry.worker)
        frame, text = stack_dump_signal.read(path, request.began)
        self._on_stacks(entry, Stacks(entry.step, entry.shard, note, frame, text))
        return True


def _identity(entry: Stuck) -> tuple[object, ...]:
    """Return the fields that distinguish two entries of one worker. A hang may be reported first and acted on later."""
    return entry.step, entry.shard, entry.replaced, entry.device
