"""Foreground execution of an agent, with terminal output and a log file, for `orch run`, `agent` and `worker`."""

import asyncio
import contextlib
import logging
import logging.handlers
import queue
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError

if TYPE_CHECKING:
    from orch_core.agent.agent import Outcome, Part
    from orch_core.agent.fleet import LauncherBackend
    from orch_core.agent.folder import JobFolder
    from orch_core.contracts.cluster_state import Failure
    from orch_core.contracts.job import JobFile

SWITCH_S = 0.001  # longest time for which a log-reading thread keeps the GIL from the event loop
FLUSH_S = 5.0  # time to export the workers' last steps; an unreachable receiver is not waited for
LOG_LIMIT = 10_000  # maximum number of log records queued for the disk
SLOWER = (
    "this container forbids process_vm_readv, so workers exchange gradients through sockets, which is slower; with"
    " Docker --cap-add SYS_PTRACE allows it"
)
LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"


def run_agent(
    folder: "JobFolder",
    job: "JobFile",
    summary_path: Path | None,
    part: "Part | None" = None,
    words: Sequence[str] = (),
    *,
    backend: "LauncherBackend | None" = None,
    hint: "Callable[[Failure | None], list[str]]" = lambda _: [],
    run: "Callable[[Coroutine[Any, Any, Outcome]], Outcome]" = asyncio.run,
) -> int:
    """Run this host's agent to its end, print and save the job summary, and return the exit code.

    Args:
        folder: The job folder, which the caller has locked.
        job: The job's description.
        summary_path: Where to write a second copy of the summary, if anywhere.
        part: This host's share of a multi-host job. None if this command started the job.
        words: Messages to print at startup.
        backend: The launcher backend that starts agents on other hosts. If given, this host runs only coordinators.
        hint: Returns advice about a failure, which is printed instead of the instructions for resuming.
        run: Runs the agent's coroutine in an event loop.
    """
    from orch_core.agent.agent import Agent
    from orch_core.agent.report.status import write_summary
    from orch_core.cli.output import job_outcome
    from orch_core.cli.output.display import Display, failure_text, summary_text
    from orch_core.contracts import codec
    from orch_core.local import peer_memory

    exporter = plugins.make_exporter(job.spec, "agent" if part is None else str(part.agent), "agent")
    sys.setswitchinterval(SWITCH_S)
    display = Display(folder.path, since=_known_until(folder, part))
    display.start()
    final_text = ""
    try:
        workers = f"{job.spec.workers} worker{'' if job.spec.workers == 1 else 's'}"
        what = f"{workers} on {backend.name}" if backend is not None else workers
        what = what if part is None else f"{part.offer.workers} of {workers} can run here"
        display.announce(f"job {job.job}: {job.spec.script}, {what}, folder {folder.path}")
        if folder.previous is not None:
            display.announce(f"the files of the previous run are now in {folder.previous}")
        here = 0 if backend is not None else job.spec.workers if part is None else part.offer.workers
        if here > 1 and peer_memory.is_forbidden():
            display.announce(SLOWER)
        for word in words:
            display.announce(word)
        host = Agent(folder, job, display, part=part, backend=backend)
        with plugins.exporting(exporter, FLUSH_S):
            outcome = run(host.run())
            for path in filter(None, (folder.path / "summary.json", summary_path)):
                try:
                    write_summary(outcome.summary, path)
                except ConfigurationError as error:
                    display.announce(str(error))
        host.close(outcome.summary)
        final_text = summary_text(outcome.summary, folder.path, display.width)
        if outcome.failure is not None:
            final_text += failure_text(outcome.failure, folder.log_of(outcome.failure.worker))
        if backend is None or outcome.exit_code != 2 or outcome.summary.views:  # otherwise the command itself is wrong
            advice = hint(outcome.failure) or job_outcome.read(folder.path, codec.to_json(outcome.summary)).words()
            final_text += "".join(f"orch: {line}\n" for line in advice)
    finally:
        display.close(final_text)
    return outcome.exit_code


def _known_until(folder: "JobFolder", part: "Part | None") -> float:
    """Return the Unix time, by the leader's clock, up to which events predate this command and are not printed."""
    if part is not None:
        return max((event.at for event in part.cluster_state.events), default=0.0)
    return time.time() if folder.is_reattached else 0.0


@contextlib.contextmanager
def log_to(path: Path) -> Iterator[None]:
    """Write this process's log records to a file from a background thread, so the event loop never blocks on disk."""
    logging.raiseExceptions = False  # a full disk must not print a traceback for every record
    waiting: queue.Queue[logging.LogRecord] = queue.Queue(LOG_LIMIT)
    handler = logging.FileHandler(path, encoding="utf-8", delay=True)
    handler.setFormatter(logging.Formatter(LOG_FORMAT))
    listener = logging.handlers.QueueListener(waiting, handler)
    root = logging.getLogger()
    entry = logging.handlers.QueueHandler(waiting)
    root.addHandler(entry)
    root.setLevel(logging.INFO)
    listener.start()
    try:
        yield
    finally:
        root.removeHandler(entry)
        listener.stop()
        handler.close()
