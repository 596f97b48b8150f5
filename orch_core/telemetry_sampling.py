"""The selection of the workers that send their full telemetry in a large job.

A worker produces about a hundred metric series, and seven spans per step. A thousand such workers would overload a
receiver. All workers run the same steps, so a sample of them is representative. The other workers send only the metrics
that differ between workers, and send them less often. The sample depends only on the job's size, so each process
computes it without communication.
"""

from orch_core.contracts.ids import LARGE_JOB, WorkerId, worker_order

SAMPLED = 32  # the maximum number of workers of a large job that send their full telemetry
BRIEF_INTERVAL_S = 10.0  # the export interval for the metrics of hosts, and of workers outside the sample

_workers = 0


def record_job_size(workers: int) -> None:
    """Record the job's largest number of workers so far, which determines the workers that send full telemetry."""
    global _workers
    _workers = max(_workers, workers)


def is_large() -> bool:
    """Return whether this process belongs to a job with more than `LARGE_JOB` workers."""
    return _workers > LARGE_JOB


def is_sampled(worker: WorkerId) -> bool:
    """Return whether `worker` sends all its metrics and spans. In a large job, only some of the workers do."""
    return not is_large() or is_in_sample(worker_order(worker)[0], _workers)


def is_in_sample(index: int, count: int) -> bool:
    """Return whether worker `index` of `count` sends full telemetry. A large job samples every 2**k-th worker."""
    return count <= LARGE_JOB or index % (1 << ((count - 1) // SAMPLED).bit_length()) == 0
