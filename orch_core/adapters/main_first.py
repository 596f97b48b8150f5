"""Lets the main worker run a block of the script first, such as one that fills a cache, before training begins."""

import contextlib
import itertools
import time
from collections.abc import Iterator

from orch_core.worker.run import current

POLL_S = 0.02

_blocks = itertools.count()


@contextlib.contextmanager
def main_first() -> Iterator[None]:
    """Run the block on the other workers only after the main worker has finished it.

    Before training the workers have no connections yet, so they meet through a file in the job's folder. Workers of a
    job on several hosts, and those that join a running job, do not wait.
    """
    session = current()._session
    folder = session.setting.folder if session.setting.on_one_host and not session.steps.started else None
    marker = None if folder is None else folder / "main-first" / f"{session.setting.started_at}-{next(_blocks)}"
    while marker is not None and not (session.is_main or marker.exists() or session.job_runs):
        time.sleep(POLL_S)
    yield
    if marker is not None and session.is_main:
        marker.parent.mkdir(exist_ok=True)
        marker.touch()
