"""Identifiers and counters. Each has its own type, so that a type checker notices when two are mixed up.

Attributes:
    JobName: The type of a job's name, which is a string.
    CoordinatorId: The type of a coordinator's id, a string such as ``c0``.
    WorkerId: The type of a worker's id, a string such as ``w2.3``: the third process (*incarnation*) in the position
        (*slot*) ``w2``. Ids are never reused. The ids of dedicated parameter servers begin with ``s``.
    GlobalStep: The type of a training step's number, an integer. Evaluations do not count as steps.
    Shard: The type of a micro-batch's index within the global batch, counted from 0.
    Term: The type of an election term's number, an integer that grows with each new leader, as in Raft.
    SUBMITTER: The id of the agent on the host where the user has typed `orch run --on`.
    LARGE_JOB: The number of workers above which orch sends less telemetry, and displays group the workers by host.
"""

import functools
import re
from collections.abc import Iterable
from typing import NewType

JobName = NewType("JobName", str)
AgentId = NewType("AgentId", str)
CoordinatorId = NewType("CoordinatorId", str)
SlotId = NewType("SlotId", str)
WorkerId = NewType("WorkerId", str)

Step = NewType("Step", int)  # a protocol step, from 0: any joint exchange, including evaluations and updates
GlobalStep = NewType("GlobalStep", int)
Shard = NewType("Shard", int)
ViewNumber = NewType("ViewNumber", int)  # from 1, only grows
Term = NewType("Term", int)

MAIN = SlotId("w0")  # the slot of the main worker: see `run.is_main`
SUBMITTER = AgentId("submitter")
BEFORE_FIRST_STEP = Step(-1)  # the last applied step of a worker that still has the initial training state

LARGE_JOB = 64
_WORKER = re.compile(r"([ws]\d+)\.(\d+)")
_ID_CACHE_SIZE = 16_384  # far more than a job has at a time: a scan of all would empty a smaller cache
_SERVER_SORT_OFFSET = 1_000_000  # servers come after all other workers


def worker_id(slot: SlotId, incarnation: int) -> WorkerId:
    """Return the id of process number `incarnation` in `slot`, for example ``worker_id("w2", 3) == "w2.3"``."""
    return WorkerId(f"{slot}.{incarnation}")


@functools.lru_cache(_ID_CACHE_SIZE)
def slot_and_incarnation(worker: WorkerId) -> tuple[SlotId, int]:
    """Split a worker id into its slot and incarnation number: ``"w2.3"`` gives ``("w2", 3)``.

    Raises:
        ValueError: `worker` is not a worker id.
    """
    found = _WORKER.fullmatch(worker)
    if found is None:
        raise ValueError(f"{worker!r} is not a worker id, such as w2.3")
    return SlotId(found[1]), int(found[2])


def process_name(worker: WorkerId, local_rank: int | None) -> str:
    """Return the name of a worker's process in logs and files: ``w2.3`` for local rank 0, ``w2.3:1`` for the next."""
    return f"{worker}:{local_rank}" if local_rank else worker


def worker_and_local_rank(name: str) -> tuple[WorkerId, int]:
    """Split a name such as ``w2.3:1`` into the worker id and the local rank. Raises ValueError for a bad rank."""
    worker, _, local_rank = name.partition(":")
    return WorkerId(worker), int(local_rank or 0)


def is_server(name: SlotId | WorkerId) -> bool:
    """Return whether a slot id or worker id belongs to a parameter server, a worker that computes no gradients."""
    return name.startswith("s")


def workers_in(workers: Iterable[WorkerId]) -> int:
    """Count the workers that compute gradients, which excludes dedicated parameter servers."""
    return sum(not is_server(worker) for worker in workers)


@functools.lru_cache(_ID_CACHE_SIZE)
def worker_order(worker: WorkerId) -> tuple[int, int]:
    """Return a key that sorts worker ids numerically (``w2.1``, ``w2.2``, ``w10.1``), with parameter servers last."""
    slot, incarnation = slot_and_incarnation(worker)
    return int(slot[1:]) + _SERVER_SORT_OFFSET * is_server(slot), incarnation


# A former name, which the public API lists.
place_and_life = slot_and_incarnation
