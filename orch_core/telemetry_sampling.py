"""The choice of the workers that send their full telemetry in a large job.

A worker has about a hundred series and seven spans for each step, which no receiver can take from a thousand workers.
All members make the same steps, so a sample shows them as well. The other workers send only what differs between
workers, and less often. The choice depends only on the job's size, so the processes need not agree on it.
"""

from orch_core.contracts.ids import LARGE_JOB, WorkerId, worker_order

SAMPLED = 32  # the most workers of a large job that send everything
BRIEF_INTERVAL_S = 10.0  # between two exports of the metrics of the other workers, and of hosts

_workers = 0


def note_size(workers: int) -> None:
    """Record a number of workers that the job has or wants. The largest counts, so a death never changes the sample."""
    global _workers
    _workers = max(_workers, workers)


def is_large() -> bool:
    """Return whether this process belongs to a job with more than `LARGE_JOB` workers."""
    return _workers > LARGE_JOB


def is_sampled(worker: WorkerId) -> bool:
    """Return whether a worker of this process's job sends its full telemetry."""
    return not is_large() or is_in_sample(worker_order(worker)[0], _workers)


def is_in_sample(index: int, count: int) -> bool:
    """Return whether number `index` of `count` is in the sample: every n-th from 0 on, where n is a power of two."""
    return count <= LARGE_JOB or index % (1 << ((count - 1) // SAMPLED).bit_length()) == 0
