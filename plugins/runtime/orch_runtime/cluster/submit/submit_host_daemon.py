"""The background process that `orch run --on` and `orch attach` leave on the host that submitted a job.

The process is an agent without workers. It runs the job's first coordinator, launches the other agents, and runs the
dashboard with its alerts. Commands that show the job in a terminal read this agent's messages from the job's folder
(:mod:`orch_runtime.cluster.submit.attached_terminal`).
"""

import contextlib
import os
import signal
import socket
import sys
import traceback
from collections.abc import Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path

from orch_core.contracts.address import host_of, split
from orch_core.contracts.cluster_state import Replica
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import SUBMITTER
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import MACHINE
from orch_core.network.hosts import own_address
from orch_runtime.agent import folder, saved_states, start_reserve
from orch_runtime.agent.folder import JobFolder
from orch_runtime.cluster import launcher_factory, submit_host_state
from orch_runtime.cluster.submit_host_state import MESSAGES, Submission
from orch_runtime.frontend.agent_runner import log_to, supervise
from orch_runtime.frontend.job_dashboard import ENDPOINT, show_dashboard
from orch_runtime.frontend.options.job_variables import require_secrets
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.options.shared import DashboardOptions
from orch_runtime.local import known_secrets
from orch_runtime.local.malloc_arenas import use_one_arena
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state

FAILED = 1
USAGE = 2
INTERRUPTED = 130
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Messages:
    """The display of a background agent, which writes the agent's own messages to stderr.

    It ignores progress and worker output, because commands such as `orch attach` fetch those themselves.
    """

    def announce(self, sentence: str) -> None:
        with contextlib.suppress(OSError):
            os.write(2, f"{' '.join(known_secrets.redact(sentence).split())}\n".encode(errors="replace"))

    def offer(self, lines: Sequence[str]) -> bool:
        for line in lines:
            self.announce(line)
        return True

    def output(self, worker: str, text: str) -> None:
        pass

    def show(self, snapshot: object) -> None:
        pass


def remember(claimed: JobFolder, job: JobFile, options: RunOptions) -> None:
    """Save the options of `orch run --on` in the job folder, so that this host's agent can be restarted with them.

    If the job is new and allows its coordinators to move between hosts, also save its initial cluster state. Lost
    coordinators can be restarted from a saved state.
    """
    before = submit_host_state.read(claimed.path) if claimed.is_reattached else Submission()
    ports = before.ports
    if job.spec.coordinators_move and not claimed.is_reattached:
        first = job.coordinators[0]
        ports = first.address, first.peer_address
        replica = Replica(first.id, SUBMITTER, socket.gethostname(), *ports)
        cluster_state = initial_cluster_state(job.spec, job.started_at)
        saved_states.save(claimed.path, replace(cluster_state, coordinators=(replica,), coordinators_total=1))
    page = {field.name: getattr(options, field.name) for field in fields(DashboardOptions)}
    submit_host_state.write(claimed.path, Submission(ports, str(options.summary or ""), before.results, **page))


def restart(path: Path, run: float | None = None) -> bool:
    """Restart the background agent of the unfinished job in `path` if it has exited. Return whether it was started.

    A request from another host passes the job's start time as `run`. Nothing is restarted if the folder now belongs to
    a job with a different start time. Such a request also requires the agent to keep its address, so that it cannot
    move to another machine that shares the folder.

    Raises ConfigurationError.
    """
    if not folder.is_unattended(path) or run not in (None, folder.read_description(path).started_at):
        return False  # without the lock, which would turn away a rightful caller
    with contextlib.suppress(folder.InUse), contextlib.closing(folder.reclaim(path, signs=False)) as claimed:
        job = folder.read_description(path)
        if folder.is_unfinished(path) and run in (None, job.started_at):
            with contextlib.suppress(OSError):
                os.chdir(job.directory)  # the backend's options may name files
            for name in (MACHINE, launcher_factory.SUBMITTED_FROM, launcher_factory.RECEIVER):
                os.environ.pop(name, None)  # they describe a launched agent
            start(claimed, job, may_move=run is None)
            return True
    return False


def start(claimed: JobFolder, job: JobFile, words: Sequence[str] = (), *, may_move: bool = True) -> None:
    """Fork the background agent of the host that submitted the job. Call this before gRPC is imported.

    The agent inherits the lock on the job folder `claimed`, and shows the messages in `words` to the user. If
    `may_move` is true, a restarted agent may listen at a different address than before.

    Raises ConfigurationError if the agent's ports are unavailable, or if a secret environment variable of the job is
    not set.
    """
    submission = submit_host_state.read(claimed.path)
    if claimed.is_reattached:
        require_secrets(job.spec, "export it for the hosts that orch starts, or use orch status, logs or stop")
        submission = replace(submission, ports=_reserve_again(claimed, job, submission.ports, may_move=may_move))
        start_reserve.release(claimed.path)
        submit_host_state.write(claimed.path, submission)
    messages = os.open(claimed.path / MESSAGES, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600)
    sys.stdout.flush()
    sys.stderr.flush()
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # the client unblocks them when it can pass them on
    is_written, written = os.pipe()
    if os.fork():
        os.close(messages)
        os.close(written)
        os.read(is_written, 1)  # returns when job.json names the agent
        os.close(is_written)
        return
    code = FAILED
    try:
        _leave_terminal(messages)
        job = replace(job, agent_pid=os.getpid())
        claimed.write(job)
        claimed.sign()
        os.close(written)
        code = _serve(claimed, job, submission, words)
    except OrchError as error:
        Messages().announce(str(error))
        code = USAGE if isinstance(error, ConfigurationError) else FAILED
    except KeyboardInterrupt:
        code = INTERRUPTED
    except Exception:  # noqa: BLE001 - this process must not return into its parent's code
        traceback.print_exc()
    finally:
        os._exit(code)


def _reserve_again(
    claimed: JobFolder, job: JobFile, ports: tuple[str, str] | None, *, may_move: bool
) -> tuple[str, str] | None:
    """Reserve the ports that this host's coordinators had before a restart, or new ones if its address has changed."""
    if ports is None:
        claimed.reserve(address for replica in job.coordinators for address in (replica.address, replica.peer_address))
        return None
    try:
        claimed.reserve(ports)
    except ConfigurationError:
        if not may_move or not (
            others := [replica.address for replica in job.coordinators if replica.address != ports[0]]
        ):
            raise
        try:
            return claimed.reserve_ports(own_address(*split(others[0])), job.spec.ports)
        except OSError as error:
            raise ConfigurationError(f"the job's coordinator at {others[0]} cannot be reached: {error}") from error
    return ports


def _leave_terminal(messages: int) -> None:
    os.setsid()
    nothing = os.open(os.devnull, os.O_RDWR)
    for source, target in ((nothing, 0), (nothing, 1), (messages, 2)):
        os.dup2(source, target)
    os.close(nothing)
    os.close(messages)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


def _serve(claimed: JobFolder, job: JobFile, own: Submission, words: Sequence[str]) -> int:
    from orch_runtime.cluster.cluster_agent import Duties
    from orch_runtime.cluster.dashboard_telemetry import check_receiver, duty_of_submitter
    from orch_runtime.cluster.submit.submit_agent import SubmitAgent
    from orch_runtime.frontend.output.final_state import Role
    from orch_runtime.rpc.submit_host_store import VARIABLE

    use_one_arena()
    display = Messages()
    environment = launcher_factory.inherited_variables()
    is_watched = own.dashboard_port is not None and ENDPOINT not in os.environ
    with (
        log_to(claimed.path / "agent.log"),
        submit_host_state.receiving(claimed.path, job, display.announce) as receiver,
        show_dashboard(own, claimed, job, host_of(own.ports[0]) if own.ports else "") as shown,
        duty_of_submitter(claimed.path, job.spec, own, shown if is_watched else None, display.announce) as duty,
    ):
        is_watched &= bool(shown.receiver_for_hosts) or job.spec.telemetry == "otlp"  # leave other exporters alone
        if is_watched:  # without a receiver, remote agents must not export to the default one
            if address := shown.receiver_for_hosts:
                check_receiver(address)
            environment |= {launcher_factory.RECEIVER: address} if address else {"OTEL_SDK_DISABLED": "true"}
        for word in (*words, *shown.words):
            display.announce(word)
        make = partial(launcher_factory.of_job, claimed.path, job, environment | {VARIABLE: receiver.address})
        agent = partial(
            SubmitAgent, claimed, job, display, Duties(own.ports, make, duty), receiver, is_watched=is_watched
        )
        outcome = supervise(
            agent, "agent", claimed, job, Path(own.summary) if own.summary else None, display, role=Role.OWNER
        )
    return INTERRUPTED if outcome is None else outcome.exit_code
