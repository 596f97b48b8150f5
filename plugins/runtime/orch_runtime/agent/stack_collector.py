"""Collection of stack traces from this host's workers: from those that are stuck, and for `orch stacks`."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Stuck
from orch_core.contracts.ids import WorkerId, process_name
from orch_core.contracts.job import JobFile
from orch_runtime.agent.spawn.process import Child
from orch_runtime.local import stack_dumps, stack_frames
from orch_runtime.local.crash_note import read_note
from orch_runtime.messages.stacks import HostStacks
from orch_runtime.messages.status import STACKS_LIMIT, Stacks
from orch_runtime.protocol.agent.worker_restarts import Process
from orch_runtime.rpc.stack_transfer import send_stacks

ANSWER_S = 1.0
LEAST_SHOWN = 1024  # characters of each process's stacks; the files in the job folder are complete

logger = logging.getLogger(__name__)

OnStacks = Callable[[Stuck, Stacks], None]


@dataclass(slots=True)
class _Request:
    hang: tuple[object, ...]  # see `_identity`
    dumps: Mapping[int, stack_dumps.DumpRequest]  # by local rank
    answered: bool = False


class StackCollector:
    """The component of an agent that collects stack traces from workers that the leader reports as slow or hung.

    `processes` is the number of processes per worker. The callback `on_stacks` is called once for each of the leader's
    reports, with that report and the stack traces. The traces are empty if the worker does not respond.
    """

    def __init__(self, folder: Path, on_stacks: OnStacks, processes: int = 1) -> None:
        self._folder = folder
        self._on_stacks = on_stacks
        self._processes = processes
        self._requests: dict[WorkerId, _Request] = {}

    def look(self, stuck: Iterable[Stuck], children: Mapping[str, Child], now: float) -> float | None:
        """Request stack traces from the workers that are new in `stuck`, and read the traces that have arrived.

        `stuck` has the leader's reports of slow or hung workers. `children` maps names to this host's processes. Return
        the monotonic time at which to check again, or None if no request is pending. Extra calls do no harm.
        """
        due = None
        entries = {entry.worker: entry for entry in stuck if entry.worker in children}
        self._requests = {w: q for w, q in self._requests.items() if w in entries}
        for worker, entry in entries.items():
            request = self._requests.get(worker)
            if request is None or request.hang != _identity(entry):
                request = self._requests[worker] = self._ask(entry, children)
            if not request.answered and not self._is_answered(entry, request, now):
                due = now + stack_dumps.POLL_S
        return due

    def _names(self, entry: Stuck) -> list[str]:
        return [process_name(entry.worker, rank) for rank in range(self._processes)]

    def _ask(self, entry: Stuck, children: Mapping[str, Child]) -> _Request:
        pids = {rank: children[name].pid for rank, name in enumerate(self._names(entry)) if name in children}
        logger.info("event=stacks-requested worker=%s step=%d shard=%s", entry.worker, entry.step, entry.shard)
        return _Request(_identity(entry), {rank: stack_dumps.DumpRequest(pid, ANSWER_S) for rank, pid in pids.items()})

    def _is_answered(self, entry: Stuck, request: _Request, now: float) -> bool:
        if [dump for dump in request.dumps.values() if not dump.poll(now)]:
            return False
        request.answered = True
        texts = [request.dumps[rank].text if rank in request.dumps else "" for rank in range(self._processes)]
        for name, text in zip(self._names(entry), texts, strict=True):
            stack_dumps.keep(self._folder, name, text)
        dumps = [(stack_frames.location(stack_frames.frames(text)), text) for text in texts]
        rank, frame, text = (0, *dumps[0]) if len(dumps) == 1 else _combined(dumps)
        note = read_note(self._folder / "notes" / process_name(entry.worker, rank))
        self._on_stacks(entry, Stacks(entry.step, entry.shard, note, frame, text[:STACKS_LIMIT]))
        return True


class StackSender:
    """The component that sends this host's stack traces to the leader, once per request and in the background."""

    def __init__(self, job: JobFile, host: str) -> None:
        self._job = job
        self._host = host
        self._seen: Sequence[str] = ()
        self._tasks: set[asyncio.Task[None]] = set()

    def answer(self, requests: Sequence[str], leader: str | None, processes: Iterable[Process]) -> None:
        """Answer the leader's requests for stack traces of this host's workers, in the background.

        `requests` holds the ids of the open requests, each of which is answered only once. `leader` is the leader's
        address.
        """
        if leader is None:
            return
        new = [request for request in requests if request not in self._seen]
        self._seen = requests
        if new:
            pids = {
                process_name(process.worker, rank): pid
                for process in processes
                if process.alive
                for rank, pid in enumerate((process.pid, *process.other_pids))
            }
            task = asyncio.create_task(self._send(new, leader, pids), name="send-stacks")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _send(self, requests: Sequence[str], leader: str, pids: Mapping[str, int]) -> None:
        stacks = await asyncio.to_thread(self._collect, pids)
        for request in requests:
            await send_stacks(leader, self._job, request, stacks)

    def _collect(self, pids: Mapping[str, int]) -> bytes:
        return codec.compress(codec.encode(HostStacks(self._host, stack_frames.collect(pids))))


def _combined(dumps: Sequence[tuple[str, str]]) -> tuple[int, str, str]:
    """Combine the stack dumps of a hung worker's processes, and guess which process causes the hang.

    Return three values: that process's local rank, a phrase with its rank and source line, and the text of all dumps.

    The healthy processes are waiting for the stuck one, so the guess prefers a process whose stack shows no such wait.
    On a GPU, a waiting process may seem to be running the user's script, but all waiting processes are then usually at
    the same line. So among the candidates, the guess is the one whose line is shared by the fewest processes.
    """
    locations = [(stack_frames.waits_for_others(stack_frames.frames(text)), frame) for frame, text in dumps]
    order = sorted(range(len(dumps)), key=lambda rank: (locations[rank][0], locations.count(locations[rank])))
    first = locations[order[0]]
    share = max(LEAST_SHOWN, STACKS_LIMIT // len(dumps))
    ranks = [str(rank) for rank, location in enumerate(locations) if location == first]
    frame = f"{first[1] or 'an unknown line'} (local rank{'s' * (len(ranks) > 1)} {', '.join(ranks)})"
    text = "\n\n".join(f"Local rank {rank}:\n{dumps[rank][1] or 'no answer'}"[:share] for rank in order)
    return order[0], frame, text


def _identity(entry: Stuck) -> tuple[object, ...]:
    """Return a key that identifies one report of a hung worker, so that stacks are collected once per report.

    The leader may first only report a hang, and later decide to replace the worker. These count as two reports.
    """
    return entry.step, entry.shard, entry.replaced, entry.device
