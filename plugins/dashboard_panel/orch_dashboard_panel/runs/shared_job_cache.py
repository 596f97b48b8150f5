"""The jobs that the viewers of a Runs page share, and the limit on the CPU time spent on following them."""

import time
from collections.abc import Callable, Mapping

from orch_jobs import Catalog, Job

FRESH_S = 4.0
FOLLOWING_SHARE = 0.05  # of a core, for all viewers together; a long job is read less often


class Snapshot:
    """The jobs in `catalog`, or the job `only`, as they were last read."""

    def __init__(self, catalog: Catalog, only: str | None = None) -> None:
        self._catalog, self._only = catalog, only
        self._due_at = 0.0
        self.jobs: Mapping[str, Job] = {}  # by name; each reading replaces the mapping

    def read(self) -> None:
        """Read what has changed on disk."""
        self.jobs = {job.name: job for job in self._catalog.jobs(self._only)}
        self._due_at = time.monotonic() + FRESH_S

    def follow(self, show: Callable[[], None]) -> None:
        """Read the jobs if that is due, and call `show`. The CPU time of both postpones the next reading."""
        began = time.thread_time()
        if time.monotonic() >= self._due_at:
            self.read()
        show()
        self._due_at += (time.thread_time() - began) / FOLLOWING_SHARE
