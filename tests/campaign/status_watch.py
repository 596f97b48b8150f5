"""The record of what `orch status --watch` says about the job's progress during the faults."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tests.campaign.job import NAME
from tests.campaign.machines import Machine

WATCH_S = 300.0  # of one command, which may die with its host


@contextmanager
def watching(machine: Machine) -> Iterator[list[tuple[float, str]]]:
    """Yield a growing list with the Unix time and the state of progress of each status."""
    statuses: list[tuple[float, str]] = []
    closing = threading.Event()

    def watch() -> None:
        while not closing.wait(0.5):
            if not machine.is_on:
                continue
            with machine.orch("status", "--watch", "--json", "--job", NAME, timeout_s=WATCH_S) as command:
                for line in command.stdout or ():
                    with suppress(ValueError):  # the status has its own time, because its host may freeze
                        history, progress = map(json.loads(line).get, ("history", "progress"))
                        at = history["runs"][0]["started_at"] + sum(history["time"].values())
                        statuses.append((at, progress["state"]))
                    if closing.is_set():
                        break

    (thread := threading.Thread(target=watch, name="status-watch")).start()
    try:
        yield statuses
    finally:
        closing.set()
        thread.join()
