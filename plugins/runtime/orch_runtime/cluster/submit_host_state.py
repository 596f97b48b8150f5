"""The part of an `orch run --on` job that stays on the submitting host, and its upkeep while no agent runs there.

Without that agent, commands such as `orch status` ask the launcher backend for the output of the job's agents. That
yields the workers' logs and curves, the coordinators' addresses and, in the end, the summary.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.errors import ConfigurationError, MalformedMessage, OrchError, Unreachable
from orch_core.contracts.job import JobFile, JobStatus
from orch_core.contracts.launch import AgentState, Launcher
from orch_core.contracts.summary import Summary
from orch_core.filesystem import write_atomically
from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.previous_runs import DESCRIPTION, SUMMARY
from orch_runtime.agent.report import curve_keeper, leaderless_report
from orch_runtime.agent.report.reporter import write_summary
from orch_runtime.cluster import launcher_factory
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.coordinator.status_document import unheard
from orch_runtime.curves import file_format
from orch_runtime.frontend.options.shared import DashboardOptions
from orch_runtime.frontend.output.job_history import with_counts
from orch_runtime.frontend.output.start_warnings import with_missing_store
from orch_runtime.protocol.job_summary import summarize

FILE = "submission.json"
MESSAGES = "messages"  # what the submitting host's agent has to tell the user, one line each
MERGED_FILES = 16  # of curves, by one command, so that it does not wait for the output of days


@dataclass(frozen=True, slots=True)
class Submission(DashboardOptions):
    """The settings with which the submitting host's agent is started, and started again."""

    ports: tuple[str, str] | None = None  # for its coordinator, if the coordinators move
    summary: str = ""  # `--summary`


def read(path: Path) -> Submission:
    """Read the settings in a job's folder. A job of an earlier release has the defaults."""
    try:
        return codec.decode(Submission, (path / FILE).read_bytes())
    except (OSError, MalformedMessage):
        return Submission()


def write(path: Path, submission: Submission) -> None:
    write_atomically(path / FILE, codec.encode(submission), mode=0o600)


def collect(path: Path) -> Mapping[str, AgentState]:
    """Fetch the output of an unattended job's agents, and update the logs, addresses and summary in its folder.

    Returns the agents that the backend lists. Does nothing for any other job. Raises OrchError if the backend cannot
    be used.
    """
    with _backend(path) as found:
        return {} if found is None else found[1].agents()


def may_run_unseen(path: Path) -> bool:
    """Return whether an unattended job may be running although its backend lists no agent.

    A backend without a scheduler, such as ssh, lists only the hosts that answer.
    """
    try:
        with _backend(path) as found:
            if found is None or not found[1].keeps_hosts() or (state := saved_states.newest(path, found[0])) is None:
                return False
            return not all(map(launcher_factory.dead_agents(found[1]), state.hosts_in_use))
    except OrchError:
        return True


def abandon(path: Path, *, answers: bool) -> None:
    """End an unattended job that has no leader, by stopping its agents through the backend.

    `answers` is true if a coordinator does answer. Raises Unreachable if neither that nor the backend shows that this
    host can reach the job at all.
    """
    with _backend(path) as found:
        if found is None:
            return
        job, launcher = found
        state = saved_states.newest(path, job)
        hosts = set() if state is None else state.hosts_in_use
        if not answers and not launcher_factory.reaches(launcher, hosts):
            raise Unreachable(f"neither the coordinators nor the hosts of job {job.job} answer: check the network")
        launcher.close()
        progress = None if state is None else leaderless_report.completed(unheard(state), path, state)
        _end(path, summarize(job.spec, state, progress, JobStatus.STOPPED, job.started_at, time.time()))


@contextlib.contextmanager
def _backend(path: Path) -> Iterator[tuple[JobFile, Launcher] | None]:
    """Collect an unattended job's output, and yield the job and its launcher unless it has ended."""
    if not folder.is_unattended(path):
        yield None
        return
    with folder.collecting(path):
        job = folder.read_description(path)
        if not folder.is_unattended(path) or job.spec.cluster is None:
            yield None
            return
        launcher = launcher_factory.of_job(path, job, launcher_factory.inherited_variables())
        try:
            launcher.collect()
            outputs = RemoteLogs(path / folder.OUTPUTS, lambda name: path / folder.LOGS / f"{name}.out", job.started_at)
            while outputs.read():
                pass
            if (record := outputs.record) is not None and record.revision > job.revision:
                job = saved_states.moved(job, record.coordinators, record.revision)
                write_atomically(path / DESCRIPTION, codec.encode(job), mode=0o600)
            if record is not None and record.summary is not None:
                _end(path, with_missing_store(record.summary, job))
                launcher.close()
            yield (job, launcher) if folder.is_unfinished(path) else None
        except OSError as error:
            raise ConfigurationError(f"the output of job {job.job} cannot be fetched: {error}") from error
        finally:
            launcher.detach()
        curve_keeper.compact_all(path / file_format.FOLDER, MERGED_FILES)


def _end(path: Path, summary: Summary) -> None:
    summary = with_counts(summary, path)
    write_summary(summary, path / SUMMARY)
    if copy := read(path).summary:
        write_summary(summary, Path(copy))
