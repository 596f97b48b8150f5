"""`orch run`: the agent of a job on this host, in the command itself.

Ends with 0 (finished, or stopped by `orch stop`), 1 (the script failed), 2 (something must be changed first) or 130
(interrupted). SIGTERM and SIGHUP mean what Ctrl-C means: finish the step, end cleanly, 130; a second one kills.
"""

import asyncio
import contextlib
import logging
import logging.handlers
import os
import queue
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orch_core import failpoints, plugins
from orch_core.cli.commands.dashboard import PLUGIN as DASHBOARD
from orch_core.cli.options.run_checks import visible_processes
from orch_core.cli.options.run_options import RunOptions, run_command
from orch_core.contracts.errors import ConfigurationError, Unreachable

if TYPE_CHECKING:
    from orch_core.agent.agent import Outcome, Part
    from orch_core.agent.fleet import Engine
    from orch_core.agent.folder import JobFolder
    from orch_core.contracts.cluster_state import Failure
    from orch_core.contracts.job import JobFile

SWITCH_S = 0.001  # how long a thread that reads logs may keep the loop from the interpreter
FLUSH_S = 5.0  # for the telemetry of all workers' last steps; a receiver that is gone is not waited for
NAME_TRIES = 5  # made-up names may meet
LOG_LIMIT = 10_000  # lines that wait for the disk
OTLP, SIGNALS = "OTEL_EXPORTER_OTLP_", ("METRICS", "TRACES", "LOGS")  # OpenTelemetry's own variables
ENDPOINT, PROTOCOL, TIMEOUT = f"{OTLP}ENDPOINT", f"{OTLP}PROTOCOL", f"{OTLP}TIMEOUT"
HISTOGRAMS, EXPONENTIAL = f"{OTLP}METRICS_DEFAULT_HISTOGRAM_AGGREGATION", "base2_exponential_bucket_histogram"
PATIENCE_MS = "10000"  # the dashboard yields to training, so it may answer late
TRIAL = "written-to-see-whether-it-works"
SLOWER = (
    "this container forbids process_vm_readv, so workers exchange gradients through sockets, which is slower; with"
    " Docker --cap-add SYS_PTRACE allows it"
)
LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"


def execute(options: RunOptions) -> int:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # gRPC reads it when it is imported, which is below
    failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), "agent")  # reports a misspelt name here, once
    if options.on is not None:
        from orch_core.cli.multihost import launch

        return launch.execute(options, options.on)
    from orch_core.cli.options import flags_after_script
    from orch_core.cli.output import resume_command
    from orch_core.cli.resume import earlier_runs

    visible_processes()
    first_words = [*earlier_runs.told(options), *_check_location(options), *flags_after_script.unknown(options)]
    folder = _claim(options)
    try:
        earlier_runs.tidy(folder.path, options.resumed)
        name = folder.path.name
        continued = resume_command.resumed("run", options, name)
        job = folder.describe(options.spec(name), options.coordinators, continued, os.getcwd())
        with log_to(folder.path / "agent.log"), show_dashboard(options, folder, job) as shown:
            hint = partial(flags_after_script.refused, options)
            return run_agent(folder, job, options.summary, words=[*first_words, *shown.words], hint=hint)
    finally:
        folder.close()


def run_agent(
    folder: "JobFolder",
    job: "JobFile",
    summary_path: Path | None,
    part: "Part | None" = None,
    words: Sequence[str] = (),
    *,
    engine: "Engine | None" = None,
    hint: "Callable[[Failure | None], list[str]]" = lambda _: [],
    run: "Callable[[Coroutine[Any, Any, Outcome]], Outcome]" = asyncio.run,
) -> int:
    """`part`: what this host has of a job on several hosts; None: all of it. `words` are said at the beginning.
    `engine`: starts the job's agents on other hosts, and this one runs only coordinators. `hint`: what to say of a
    failure besides. `run`: in which event loop."""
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
    last_words = ""
    try:
        workers = f"{job.spec.workers} worker{'' if job.spec.workers == 1 else 's'}"
        what = f"{workers} on {engine.name}" if engine is not None else workers
        what = what if part is None else f"{part.offer.workers} of {workers} can run here"
        display.say(f"job {job.job}: {job.spec.script}, {what}, folder {folder.path}")
        if folder.previous is not None:
            display.say(f"the files of the run before are now in {folder.previous}")
        here = 0 if engine is not None else job.spec.workers if part is None else part.offer.workers
        if here > 1 and peer_memory.is_forbidden():
            display.say(SLOWER)
        for word in words:
            display.say(word)
        host = Agent(folder, job, display, part=part, engine=engine)
        with plugins.exporting(exporter, FLUSH_S):
            outcome = run(host.run())
            for path in filter(None, (folder.path / "summary.json", summary_path)):
                try:
                    write_summary(outcome.summary, path)
                except ConfigurationError as error:
                    display.say(str(error))
        host.close(outcome.summary)
        last_words = summary_text(outcome.summary, folder.path, display.width)
        if outcome.failure is not None:
            last_words += failure_text(outcome.failure, folder.log_of(outcome.failure.worker))
        if engine is None or outcome.exit_code != 2 or outcome.summary.views:  # else the command itself is wrong
            how_to_go_on = (
                hint(outcome.failure) or job_outcome.read(folder.path, codec.to_json(outcome.summary)).words()
            )
            last_words += "".join(f"orch: {line}\n" for line in how_to_go_on)
    finally:
        display.close(last_words)
    return outcome.exit_code


def _known_until(folder: "JobFolder", part: "Part | None") -> float:
    """What has happened before this command was typed is no news. Unix time, by the leader's clock."""
    if part is not None:
        return max((event.at for event in part.cluster_state.events), default=0.0)
    return time.time() if folder.goes_on else 0.0


def _check_location(options: RunOptions) -> list[str]:
    """If no checkpoints can be written, the user must learn it now and not after a power cut."""
    words = []
    location = options.asked.checkpoint
    if options.asked.shares_place:
        store = plugins.installed().make_checkpoint_store(location)
        try:
            store.put(TRIAL, b"")
            store.delete(TRIAL)
        except Unreachable as error:
            words.append(f"training begins without checkpoints: {error}")
        except OSError as error:
            raise ConfigurationError(
                f"checkpoints cannot be written to {location}: {error.strerror or error}; choose another folder or "
                f"bucket with --checkpoint"
            ) from error
    return words


@dataclass(frozen=True, slots=True)
class Shown:
    """The job's dashboard, if it has one."""

    words: Sequence[str] = ()  # what to say about it
    receiver_for_hosts: str = ""  # see `Dashboard`


@contextlib.contextmanager
def show_dashboard(options: RunOptions, folder: "JobFolder", job: "JobFile") -> Iterator[Shown]:
    """The job's page in a process of its own. The job's processes on this host find it in ENDPOINT."""
    if options.dashboard_port is None:
        yield Shown()
        return
    where = options.dashboard_port, options.dashboard_host, options.dashboard_url
    dashboard = plugins.installed().make_dashboard(DASHBOARD, job.spec, folder.path, *where)
    if dashboard is None:
        yield Shown()
        return
    try:
        words = [f"dashboard: {dashboard.start()}", *filter(None, [dashboard.note])]
        told = {name: os.environ[name] for name in _endpoints() if os.environ.get(name)}
        words += [
            f"telemetry is sent to {to} because {name} is set; unset it to see this job in the dashboard"
            for name, to in told.items()
        ]
        if ENDPOINT not in told and (receiver := dashboard.receiver()):
            os.environ.update(sending_to(receiver, os.environ))
        yield Shown(words, dashboard.receiver_for_hosts())
    finally:
        dashboard.close()


def _endpoints() -> list[str]:
    return [ENDPOINT, *(f"{OTLP}{signal}_ENDPOINT" for signal in SIGNALS)]


def sending_to(receiver: str, environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that send each signal to the dashboard, but for one that has an endpoint of its own."""
    told = {name: value for name, value in environment.items() if value}  # an empty one is not set
    changed = {ENDPOINT: receiver, PROTOCOL: "grpc", TIMEOUT: told.get(TIMEOUT, PATIENCE_MS)}
    for signal in SIGNALS:
        own = f"{OTLP}{signal}_PROTOCOL"
        if f"{OTLP}{signal}_ENDPOINT" in told:
            changed[own] = told.get(own) or told.get(PROTOCOL, "grpc")
        elif own in told:
            changed[own] = "grpc"
    if f"{OTLP}METRICS_ENDPOINT" not in told:
        changed[HISTOGRAMS] = told.get(HISTOGRAMS, EXPONENTIAL)
    return changed


def _claim(options: RunOptions) -> "JobFolder":
    from orch_core.agent import folder
    from orch_core.contracts.ids import JobName

    if named := options.job if options.resumed is None else options.resumed.job:
        return folder.claim(folder.home(), JobName(named))
    for _ in range(NAME_TRIES):
        name = folder.made_up_name(options.asked.script)
        if not (folder.home() / name).exists():
            break
    return folder.claim(folder.home(), name)


@contextlib.contextmanager
def log_to(path: Path) -> Iterator[None]:
    """The agent's own log, written in another thread: its loop never waits for a disk."""
    logging.raiseExceptions = False  # a full disk must not print a page for each line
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


command = run_command(execute)
