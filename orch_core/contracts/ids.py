"""Identifiers and counters, each with its own type so that, for example, a step cannot pass for a view number.

A worker id consists of a slot and an incarnation number: ``w2.3`` is the third process in slot ``w2``. Ids are never
reused. ``s0.1`` is a server, a worker that computes no gradients as long as other workers do.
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
GlobalStep = NewType("GlobalStep", int)  # training steps as users count them: see `Cursor.global_step`
Shard = NewType("Shard", int)  # the index of a micro-batch within the global batch, from 0
ViewNumber = NewType("ViewNumber", int)  # from 1, only grows
Term = NewType("Term", int)  # Raft's, or whatever fences the writer of another backend

MAIN = SlotId("w0")  # the slot of the main worker: see `run.is_main`
SUBMITTER = AgentId("submitter")  # the agent that `orch run --on` leaves on the submitting host
BEFORE_FIRST_STEP = Step(-1)  # the last applied step of a worker that has State(0)

LARGE_JOB = 64  # with more slots, the control plane and telemetry send less, and displays summarize by host
_WORKER = re.compile(r"([ws]\d+)\.(\d+)")
_IDS_CACHED = 16_384  # far more than a job has at a time: a scan of all would empty a smaller cache
_LAST = 1_000_000  # servers come after all other workers


def worker_id(slot: SlotId, incarnation: int) -> WorkerId:
    """Return the id of an incarnation of a slot, for example ``worker_id("w2", 3) == "w2.3"``."""
    return WorkerId(f"{slot}.{incarnation}")


@functools.lru_cache(_IDS_CACHED)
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
    """Split the result of :func:`process_name`. Raises ValueError if the local rank is not a number."""
    worker, _, local_rank = name.partition(":")
    return WorkerId(worker), int(local_rank or 0)


def is_server(name: SlotId | WorkerId) -> bool:
    """Return whether a slot id or worker id belongs to a dedicated server."""
    return name.startswith("s")


def workers_in(workers: Iterable[WorkerId]) -> int:
    """Count the workers that are not servers."""
    return sum(not is_server(worker) for worker in workers)


@functools.lru_cache(_IDS_CACHED)
def worker_order(worker: WorkerId) -> tuple[int, int]:
    """Return a key that sorts worker ids by slot number, then incarnation, with servers last."""
    slot, incarnation = slot_and_incarnation(worker)
    return int(slot[1:]) + _LAST * is_server(slot), incarnation


# Former names, which released plugins import.
PlaceId = SlotId
Made = GlobalStep
place_and_life = slot_and_incarnation
