"""Foreground execution of an agent, with terminal output and a log file, for `orch run`, `agent` and `worker`."""

import asyncio
import contextlib
import logging
import logging.handlers
import os
import queue
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.local.bounded_log import BoundedLog
from orch_runtime.local.resource_limits import raise_file_limit
from orch_runtime.mode_traits import traits_of
from orch_runtime.observers.settings import NOTIFY_VARIABLE

if TYPE_CHECKING:
    from orch_core.contracts.cluster_state import Failure
    from orch_core.contracts.job import JobFile
    from orch_core.contracts.summary import Summary
    from orch_runtime.agent.agent import Agent, Outcome, Part
    from orch_runtime.agent.folder import JobFolder
    from orch_runtime.agent.report.display_interface import JobDisplay
    from orch_runtime.agent.spawn.spawning import Spawning
    from orch_runtime.frontend.output.final_state import Role

    Run = Callable[[Coroutine[Any, Any, Outcome | None]], Outcome | None]

SWITCH_S = 0.001  # longest time for which a log-reading thread keeps the GIL from the event loop
FLUSH_S = 5.0  # time to export the workers' last steps; an unreachable receiver is not waited for
LOG_LIMIT = 10_000  # maximum number of log records queued for the disk
SLOWER = (
    "this container forbids process_vm_readv, so workers exchange gradients through sockets, which is slower; with"
    " Docker --cap-add SYS_PTRACE allows it"
)
LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"


def run_agent(
    folder: JobFolder,
    job: JobFile,
    summary_path: Path | None,
    words: Sequence[str] = (),
    *,
    part: Part | None = None,
    make_agent: Callable[[JobFolder, JobFile, JobDisplay, Part], Agent] | None = None,
    hint: Callable[[Failure | None], list[str]] = lambda _: [],
    run: Run = asyncio.run,
    is_launched: bool = False,
) -> int:
    """Run this host's agent to its end, print and save the job summary, and return the exit code.

    Args:
        folder: The job folder, which the caller has locked.
        job: The job's settings, as saved in its folder.
        summary_path: Where to write a second copy of the summary, if anywhere.
        words: Messages to print at startup.
        part: Which processes of a multi-host job run on this host, or None if the whole job runs here.
        make_agent: A factory to call in place of the `Agent` constructor.
        hint: A function that returns advice about a failure. Any advice replaces the instructions for resuming.
        run: The function that runs the agent's coroutine, such as `asyncio.run`.
        is_launched: Whether `orch run --on` has started this process, for example over SSH, and collects its output.
    """
    from orch_runtime.frontend.output.display import Display

    known = () if part is None or part.cluster_state is None else part.cluster_state.events
    display = Display(folder.path, since=max((event.at for event in known), default=0.0), is_collected=is_launched)
    spawning = _head_start(folder, job, display) if part is None and make_agent is None else None
    from orch_runtime.agent.agent import WHOLE_JOB, Agent
    from orch_runtime.frontend.output.final_state import Role

    role = Role.LAUNCHED if is_launched else Role.OWNER if part is None else Role.PART
    part = part or WHOLE_JOB
    display.start()
    final_text = ""
    try:
        workers = f"{job.spec.workers} worker{'' if job.spec.workers == 1 else 's'}"
        workers += f" of {job.spec.procs_per_worker} processes" if job.spec.procs_per_worker > 1 else ""
        what = workers if part.offer is None else f"{part.offer.workers} of {workers} can run here"
        display.announce(f"job {job.job}: {job.spec.script}, {what}, folder {folder.path}")
        local_workers = job.spec.workers if part.offer is None else part.offer.workers
        for message in (*startup_notes(folder, job, local_workers), *words):
            display.announce(message)
        agent = partial(make_agent or partial(Agent, spawning=spawning), folder, job, display, part)
        outcome = supervise(agent, part.agent or "agent", folder, job, summary_path, display, run, role=role)
        assert outcome is not None, "only the submitting host leaves without one"
        final_text = closing_text(folder.path, outcome.summary, display.width, advice=hint(outcome.failure))
    finally:
        if spawning is not None:  # the agent may never have run
            spawning.spawner.close()
        display.close(final_text)
    return outcome.exit_code


def _head_start(folder: JobFolder, job: JobFile, display: JobDisplay) -> Spawning:
    """Launch the fork server, whose import of torch decides when the first step comes, before the agent exists."""
    from orch_runtime.agent.spawn.log_pump import LogPump
    from orch_runtime.agent.spawn.spawning import Spawning

    _prepare_for_children()
    spawning = Spawning(folder, job, LogPump(display.output, display.announce), {}, may_fork=True)
    if spawning.fork_server is not None:
        spawning.fork_server.launch()
    return spawning


def _prepare_for_children() -> None:
    raise_file_limit()
    os.environ.pop(NOTIFY_VARIABLE, None)  # scripts and launchers may record their environment


def startup_notes(folder: JobFolder, job: JobFile, here: int) -> Iterator[str]:
    """Yield messages for the start of a job, such as where the previous run's files have been moved.

    `here` is the number of workers on this host. If there are several and the host forbids them to access each other's
    memory, a message warns of the slowdown.
    """
    from orch_runtime.local import peer_memory

    if folder.previous is not None:
        yield f"the files of the previous run are now in {folder.previous}"
    if here > 1 and traits_of(job.spec.mode).uses_protocol and peer_memory.is_forbidden():
        yield SLOWER


def supervise(
    make_agent: Callable[[], Agent],
    name: str,
    folder: JobFolder,
    job: JobFile,
    summary_path: Path | None,
    display: JobDisplay,
    run: Run = asyncio.run,
    *,
    role: Role,
) -> Outcome | None:
    """Run an agent until it ends, save the job's summary, and return that summary with the exit code.

    A host that has submitted a job to other hosts may disconnect while the job continues. In that case no summary is
    saved, and the result is None. `name` is the agent's name in telemetry.
    """
    from orch_runtime.agent.report.reporter import write_summary
    from orch_runtime.frontend.output.final_state import judge
    from orch_runtime.frontend.output.job_history import with_counts
    from orch_runtime.frontend.output.start_warnings import with_result_warnings
    from orch_runtime.protocol.job_summary import exit_code

    exporter = plugins.make_exporter(job.spec, name, "agent")
    sys.setswitchinterval(SWITCH_S)
    _prepare_for_children()
    agent = make_agent()
    with plugins.exporting(exporter, FLUSH_S), contextlib.ExitStack() as stack:
        outcome: Outcome | None = None
        if job.observers:
            from orch_runtime.frontend.output.job_outcome import describe_end
            from orch_runtime.observers.job_observers import JobObservers

            observers = JobObservers(folder, job, agent)
            agent.viewers.append(observers.look)
            stack.callback(lambda: observers.close(outcome, partial(describe_end, folder.path, job)))
        if (outcome := run(agent.run())) is None:
            return None
        summary = judge(outcome.summary, job, folder.path.parent, role, has_failed_to_save=outcome.has_failed_to_save)
        summary = with_counts(with_result_warnings(summary, job), folder.path)
        code = exit_code(summary.status, summary.failure)
        outcome = replace(outcome, summary=summary, failure=summary.failure, exit_code=code)
        for path in filter(None, (folder.path / "summary.json", summary_path)):
            try:
                write_summary(outcome.summary, path)
            except ConfigurationError as error:
                display.announce(str(error))
    agent.close(outcome.summary)
    return outcome


def closing_text(
    path: Path, summary: Summary, width: int, *, advice: Sequence[str] = (), is_submitted: bool = False
) -> str:
    """Return the text that is printed when a job ends.

    The text has the summary table and any failure. It ends with `advice` if that is given, and otherwise with
    instructions for resuming the job.
    """
    from orch_core.contracts import codec
    from orch_core.contracts.ids import process_name
    from orch_runtime import torchrun_hint
    from orch_runtime.agent.folder import read_description
    from orch_runtime.frontend.output import job_outcome, resume_command
    from orch_runtime.frontend.output.display import failure_text, summary_text

    text = summary_text(summary, path, width) + resume_command.dashboard_line(path)
    failure = summary.failure
    if failure is not None:
        text += failure_text(failure, path / "logs" / f"{process_name(failure.worker, failure.local_rank)}.out")
    if is_submitted and failure is not None and failure.exit_code == 2 and not summary.views:
        return text  # the command itself is wrong
    if failure is not None and (way_out := torchrun_hint.after_failure(read_description(path).spec, failure)):
        text += f"orch: {way_out}\n"
    return text + "".join(
        f"orch: {line}\n" for line in advice or job_outcome.read(path, codec.to_json(summary)).words()
    )


@contextlib.contextmanager
def log_to(path: Path) -> Iterator[None]:
    """Write this process's log records to a file from a background thread, so the event loop never blocks on disk."""
    logging.raiseExceptions = False  # a full queue must not print a traceback for every record
    waiting: queue.Queue[logging.LogRecord] = queue.Queue(LOG_LIMIT)
    handler = BoundedLog(path)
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
        with contextlib.suppress(queue.Full):  # the disk hangs
            listener.stop()
        handler.close()
