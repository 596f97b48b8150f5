"""The files that `orch run --on` keeps for a job on the host that submitted it.

A background agent on that host normally keeps them up to date. If it has exited, commands such as `orch status` update
them by fetching the output of the remote agents. That output contains the workers' logs and metrics, the coordinators'
addresses and, once the job has ended, its summary.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.address import host_of, joined
from orch_core.contracts.cluster_state import ClusterState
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
from orch_runtime.cluster.results import host_release
from orch_runtime.cluster.results.receiver import ResultReceiver
from orch_runtime.coordinator.status_document import unheard
from orch_runtime.curves import file_format
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.shared import DashboardOptions
from orch_runtime.frontend.output import final_state
from orch_runtime.frontend.output.final_state import Role
from orch_runtime.frontend.output.job_history import with_counts
from orch_runtime.frontend.output.start_warnings import with_result_warnings
from orch_runtime.local.temporary_places import hosts_vanish
from orch_runtime.protocol.job_summary import summarize

FILE = "submission.json"
MESSAGES = "messages"  # what the submitting host's agent has to tell the user, one line each
MERGED_FILES = 16  # the most metric files that one command compacts, so that a backlog does not delay it


@dataclass(frozen=True, slots=True)
class Submission(DashboardOptions):
    """The saved settings of the agent on the host that submitted a job, with which that agent can be restarted."""

    ports: tuple[str, str] | None = None  # for its coordinator, if the coordinators move
    summary: str = ""  # `--summary`
    results: str = ""  # the address at which it has last waited for the results of the other hosts


def read(path: Path) -> Submission:
    """Read the settings that were saved in the job folder `path` for restarting the agent that submitted the job.

    Return default settings if the file is damaged or missing. Older releases of orch did not write it.
    """
    try:
        return codec.decode(Submission, (path / FILE).read_bytes())
    except OSError, MalformedMessage:
        return Submission()


def write(path: Path, submission: Submission) -> None:
    write_atomically(path / FILE, codec.encode(submission), mode=0o600)


@contextlib.contextmanager
def receiving(path: Path, job: JobFile, announce: Callable[[str], None]) -> Iterator[ResultReceiver]:
    """Run the server that receives checkpoints and saved files from remote hosts, during a `with` block.

    The server listens at its previous address if possible.
    """
    submission = read(path)
    peers = [replica.address for replica in job.coordinators]
    with contextlib.closing(ResultReceiver(job, path, announce)) as receiver:
        receiver.listen(
            submission.results or joined(host_of(submission.ports[0] if submission.ports else peers[0]), 0), peers
        )
        if receiver.address not in ("", submission.results):
            with contextlib.suppress(OSError):  # on a full disk, a later agent takes another port
                write(path, replace(submission, results=receiver.address))
        yield receiver


def collect(path: Path) -> Mapping[str, AgentState]:
    """Fetch the output of a job's remote agents, and update the logs, addresses and summary in the job folder `path`.

    Return the state of each remote agent by name. If the job has ended, or a local agent already keeps the folder up to
    date, the result is empty. Raises OrchError if the scheduler cannot be queried.
    """
    with _backend(path) as backend:
        return {} if backend is None else backend[1].agents()


def may_run_unseen(path: Path) -> bool:
    """Return whether the job in the folder `path` may still be running, although none of its agents can be found.

    This can happen if the agents were launched without a scheduler, for example through SSH. An agent is then found
    only if its host answers, so the job may be training on unreachable hosts.
    """
    try:
        with _backend(path) as backend:
            if backend is None:
                return False
            job, launcher = backend
            state = saved_states.newest(path, job) if launcher.keeps_hosts() else None
            return state is not None and not all(map(launcher_factory.dead_agents(launcher), state.hosts_in_use))
    except OrchError:
        return True


def abandon(path: Path, *, answers: bool, status: JobStatus = JobStatus.STOPPED) -> None:
    """End a job that has neither a leader nor a local agent, by stopping its remote agents, for example through Slurm.

    The job's summary gets the given `status`.

    The flag `answers` tells whether the caller has reached any coordinator. If it is false and the job's hosts do not
    respond either, this host may be cut off from a healthy job. Unreachable is then raised instead.
    """
    with _backend(path) as backend:
        if backend is None:
            return
        job, launcher = backend
        # A job whose coordinators never move has no saved state. Its steps are known only from its agents' reports.
        state = saved_states.newest(path, job) or ClusterState(job=job.spec, started_at=job.started_at)
        if not answers and not launcher_factory.reaches(launcher, state.hosts_in_use):
            raise Unreachable(f"neither the coordinators nor the hosts of job {job.job} answer: check the network")

        def make_summary() -> Summary:
            progress = leaderless_report.completed(unheard(state), path, state)
            return summarize(job.spec, state, progress, status, job.started_at, time.time())

        _end(path, job, launcher, make_summary, must_stop=True)


@contextlib.contextmanager
def _backend(path: Path) -> Iterator[tuple[JobFile, Launcher] | None]:
    """Update the job folder `path` from the remote agents' output, and give a `with` block access to those agents.

    Yield the job's description and its launcher, the plugin that starts and stops the agents. Yield None if the job has
    ended, or if a local agent is running and manages the folder itself.
    """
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
            outputs = _outputs(path, job)
            outputs.read_all()
            record = outputs.record
            if record is not None and record.revision > job.revision:
                job = saved_states.moved(job, record.coordinators, record.revision)
                write_atomically(path / DESCRIPTION, codec.encode(job), mode=0o600)
            if record is not None and record.summary is not None:
                _end(path, job, launcher, partial(with_result_warnings, record.summary, job), must_stop=False)
            yield (job, launcher) if folder.is_unfinished(path) else None
        except OSError as error:
            raise ConfigurationError(f"the output of job {job.job} cannot be fetched: {error}") from error
        finally:
            launcher.detach()
        curve_keeper.compact_all(path / file_format.FOLDER, MERGED_FILES)


def _outputs(path: Path, job: JobFile) -> RemoteLogs:
    return RemoteLogs(path / folder.OUTPUTS, lambda name: path / folder.LOGS / f"{name}.out", job.started_at)


def _end(path: Path, job: JobFile, launcher: Launcher, make_summary: Callable[[], Summary], *, must_stop: bool) -> None:
    """Finish a job that has no local agent: fetch the results from its hosts, write its summary and release the hosts.

    `must_stop` is true if the job is still running. Its remote agents are then stopped first. Their workers save a last
    checkpoint as they stop, but the agents do not report that checkpoint to this host.

    `make_summary` is called only after the results have arrived, because the workers train on until they are stopped.
    """
    undelivered = host_release.Undelivered()
    submission = read(path)
    if hosts_vanish(job.spec):
        with receiving(path, job, print_notice) as receiver:
            for name in launcher.agents() if must_stop else ():
                launcher.stop(name)
            wait_s = host_release.EXIT_WAIT_S + job.spec.grace_s * must_stop
            undelivered = host_release.await_hosts(launcher, _outputs(path, job), receiver, None, wait_s)
    elif must_stop:
        launcher.close()
        _outputs(path, job).read_all()  # what the agents printed while they stopped
    # Agents of earlier releases do not report which results they hold.
    has_evidence = hosts_vanish(job.spec) or (submission.results and not must_stop)
    summary = final_state.judge(
        undelivered.added_to(make_summary()), job, path.parent, Role.OWNER if has_evidence else Role.PART
    )
    summary = with_counts(summary, path)
    write_summary(summary, path / SUMMARY)
    if submission.summary:
        write_summary(summary, Path(submission.summary))
    if not undelivered.holders and (hosts_vanish(job.spec) or not must_stop):
        launcher.close()
