"""Identifiers and counters. Each is a type of its own, so that a step cannot pass for a view number.

A worker's id is place and life: ``w2.3`` is the third life of place ``w2``. An id that left a view never returns.
``s0.1`` is a server: a worker that computes no gradients while others do.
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

Step = NewType("Step", int)  # of the protocol, from 0 on: what all members do together, evaluations and updates, too
GlobalStep = NewType("GlobalStep", int)  # steps that the script has made, as people count them: see `Cursor.made`
Shard = NewType("Shard", int)  # 0 .. V-1
ViewNumber = NewType("ViewNumber", int)  # from 1, only grows
Term = NewType("Term", int)  # Raft's, or whatever fences the writer of another backend

MAIN = SlotId("w0")  # whose lives are the job's main worker: `run.is_main`
BEFORE_FIRST_STEP = Step(-1)  # the last applied step of a worker that has State(0)

_WORKER = re.compile(r"([ws]\d+)\.(\d+)")
_LAST = 1_000_000  # servers come after all other workers


def worker_id(place: SlotId, life: int) -> WorkerId:
    """``worker_id("w2", 3) == "w2.3"``."""
    return WorkerId(f"{place}.{life}")


@functools.lru_cache(1024)
def slot_and_incarnation(worker: WorkerId) -> tuple[SlotId, int]:
    """The inverse of :func:`worker_id`. Raises ValueError for anything else."""
    found = _WORKER.fullmatch(worker)
    if found is None:
        raise ValueError(f"{worker!r} is not a worker id, such as w2.3")
    return SlotId(found[1]), int(found[2])


def is_server(name: SlotId | WorkerId) -> bool:
    return name.startswith("s")


def workers_in(workers: Iterable[WorkerId]) -> int:
    """How many there are without the servers."""
    return sum(not is_server(worker) for worker in workers)


@functools.lru_cache(1024)
def worker_order(worker: WorkerId) -> tuple[int, int]:
    """Sort key: by place number, then life, so that w10.1 comes after w2.1. Servers are last."""
    place, life = slot_and_incarnation(worker)
    return int(place[1:]) + _LAST * is_server(place), life


# Former names, which released plugins import.
PlaceId = SlotId
Made = GlobalStep
place_and_life = slot_and_incarnation
