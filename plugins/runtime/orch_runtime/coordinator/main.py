"""The entry point of a coordinator process, which holds one replica of the cluster state and may be elected leader.

Run it as ``python -m orch_runtime.coordinator.main --job-file PATH --id c0``. An agent starts and monitors the process,
which exits by itself when that agent is gone. All other settings come from ``job.json``.
"""

import argparse
import asyncio
import contextlib
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from orch_core import failpoints, plugins
from orch_core.contracts import codec
from orch_core.contracts.address import joined, split
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.consensus import ReplicaMembership, ReplicaSpec
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import CoordinatorId
from orch_core.contracts.job import SAVED_STATE, CoordinatorAddress, JobFile
from orch_core.network import calls, links
from orch_core.network.certificate_authority import adopt, check_random
from orch_core.network.hosts import leaves_host, to_listen_on
from orch_runtime.coordinator.election_monitor import ElectionMonitor, Obstacles
from orch_runtime.coordinator.leader_loop import Leader
from orch_runtime.coordinator.publisher import Publisher
from orch_runtime.coordinator.run_identity import identify
from orch_runtime.coordinator.service import Service
from orch_runtime.local.attached_dashboards import AttachedDashboards
from orch_runtime.local.priority import raise_priority, use_all_cores
from orch_runtime.local.resource_limits import raise_file_limit
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state, next_run
from orch_runtime.protocol.leader.pluggable_rules import Rules
from orch_runtime.rpc import wire
from orch_runtime.rpc.folder_transfer import fetch_code
from orch_runtime.rpc.tls_mismatch import check_tls_mode
from orch_runtime.rpc.v1 import control_pb2_grpc

PARENT_CHECK_S = 0.25
LINGER_S = 5.0
CODE_LOOK_S = 1.0
SHOW_S = 1.0
GRACE_S = 0.2  # time that open calls get to finish at shutdown
FAILED = 1
WRONG_USE = 2

Viewer = Callable[[ClusterState | None], None]

logger = logging.getLogger(__name__)


def main(argv: Sequence[str] | None = None) -> int:
    use_all_cores()
    options = _options(argv)
    logging.basicConfig(
        stream=sys.stderr,
        level=logging.INFO,
        format=f"time=%(asctime)s level=%(levelname)s id={options.id} %(message)s",
    )
    try:
        failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), options.id)
        job = _read(JobFile, options.job_file, "the job file")
        adopt(job.token, job.credentials)
        folder = options.job_file.parent / f"coordinator-{options.id}"
        logger.info("event=starting pid=%d priority=%s", os.getpid(), raise_priority(inherit=True))
        asyncio.run(serve(job, CoordinatorId(options.id), folder))
    except BaseExceptionGroup as group:
        return _report_error(_first(group))
    except (OrchError, OSError) as error:
        return _report_error(error)
    logger.info("event=ended")
    return 0


async def run_replica(
    job: JobFile, me: CoordinatorId, folder: Path, viewer: Viewer | None = None
) -> ClusterState | None:
    """Run a coordinator until it stops, and return the newest committed control state that it knows.

    This wraps :func:`serve`. If an asyncio task fails, its exception is raised directly, not in an ExceptionGroup.
    """
    try:
        return await serve(job, me, folder, viewer)
    except BaseExceptionGroup as group:
        raise _first(group) from group


async def serve(job: JobFile, me: CoordinatorId, folder: Path, viewer: Viewer | None = None) -> ClusterState | None:
    """Run the coordinator `me` until it stops, and return the newest committed control state that it knows.

    A coordinator started by an agent stops when that agent dies. A standalone coordinator stops shortly after the job
    has ended. Both also stop on SIGINT or SIGTERM.

    However, SIGTERM is ignored in jobs whose coordinators can move between hosts. Slurm or a system shutdown sends it
    to all processes of a host, and the coordinator must keep voting until the leader has removed it from the group.

    The optional callback `viewer` is called periodically, on another thread, with the newest control state.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        is_ignored = number == signal.SIGTERM and job.spec.coordinators_move
        asyncio.get_running_loop().add_signal_handler(number, (lambda: None) if is_ignored else stop.set)
    row = _row(job, me)
    if job.tls_token and any(map(leaves_host, (row.address, row.peer_address))):
        check_random(job.token)
    raise_file_limit()
    _private(folder)
    identity = identify(job, folder)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(plugins.exporting_if_possible(job.spec, me, "coordinator"))
        dashboards = stack.enter_context(contextlib.closing(AttachedDashboards(job, me, "coordinator")))
        listener = stack.enter_context(links.reserve(_listening(row.peer_address)))
        replica = _replica(job, me, folder, listener, identity.key)
        consensus = plugins.installed().make_consensus(job.spec.consensus, replica)
        if job.tls_token and leaves_host(row.peer_address) and not consensus.encrypts:
            raise ConfigurationError(
                f"the consensus plugin {job.spec.consensus!r} does not encrypt what its replicas send to each other: "
                f"take a newer version, or add --insecure on all hosts to accept that"
            )
        if job.spec.coordinators_move and not isinstance(consensus, ReplicaMembership):
            raise ConfigurationError(
                f"the consensus plugin {job.spec.consensus!r} cannot add and remove replicas, which a job needs if its "
                f"hosts meet at an endpoint: leave out --consensus, or start the job with `orch run --on`"
            )
        identity = replace(identity, has_own_log=not consensus.uses_external_store)
        board = Publisher()
        elections = ElectionMonitor(consensus, Obstacles(folder))
        moves = job.spec.coordinators_move
        is_founder = me == job.founder
        uses_protocol = traits_of(job.spec.mode).uses_protocol
        rules = Rules() if uses_protocol else plugins.installed().call_mode(job.spec.mode, "orch_make_leader_rules")
        leader = Leader(
            consensus,
            job.spec,
            board,
            elections,
            started_at=job.started_at,
            replaces_lost_replicas=job.agent_pid != 0 and not moves,
            alone=is_founder if moves else len(job.coordinators) == 1,
            rules=rules,
            first=_first_state(job, folder.parent / SAVED_STATE if is_founder else None),
            identity=identity,
        )
        service = Service(job, consensus, board, leader, folder.parent, wire.link_mode(row.address, job.tls_token))
        stack.push_async_callback(consensus.close)  # also if the start fails halfway
        await consensus.start()
        await start_server(service, _serving(job, row.address), stack, job.token)
        gc.freeze()  # later collections, which stop consensus, skip all that has been imported
        logger.info("event=serving address=%s peers=%s", row.address, row.peer_address)
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(leader.run(), name="leader"),
                group.create_task(service.follow(identity), name="follow"),
                group.create_task(service.serve_dashboards(dashboards), name="dashboards"),
                group.create_task(elections.watch(), name="elections"),
            ]
            if job.agent_pid:
                tasks.append(group.create_task(_watch_parent(job.agent_pid, stop), name="watch-parent"))
            else:
                tasks.append(group.create_task(_watch_end(service, job, stop), name="watch-end"))
                tasks.append(group.create_task(_check_others(job, me), name="check-others"))
                tasks.append(group.create_task(_keep_code(service, job, folder.parent), name="keep-code"))
            if viewer is not None:
                tasks.append(group.create_task(_show_states(service, viewer), name="show-states"))
            await stop.wait()
            logger.info("event=ending")
            for task in tasks:
                task.cancel()
        return service.cluster_state


def is_over(cluster_state: ClusterState, job: JobFile) -> bool:
    """Return whether the job has ended, and the final state is not one from which the leader will begin a new run."""
    return cluster_state.status.final and next_run(cluster_state, job.spec, job.started_at) is None


def _first_state(job: JobFile, saved: Path | None) -> ClusterState:
    """Return the control state with which a leader starts if the Raft log is empty.

    The state is read from the file `saved`. If `saved` is None, the state of a new job is created. In a multi-host job,
    the settings of observer plugins, such as notifiers, are added, because other hosts read them from the state.
    """
    first = (
        _read(ClusterState, saved, "the cluster state in") if saved else initial_cluster_state(job.spec, job.started_at)
    )
    return first if job.spec.cluster is None else replace(first, observers=job.observers or first.observers)


async def _keep_code(service: Service, job: JobFile, job_folder: Path) -> None:
    """Download each new snapshot of the user's code into `job_folder`, until cancelled.

    New hosts can then fetch the code from this coordinator even if all other coordinators are gone. The project files
    on this host are no substitute, because they may differ from those with which the job started. Only a standalone
    coordinator needs this task. On other hosts, the agent downloads the code.
    """
    kept = ""
    while True:
        state = service.cluster_state
        if state is not None and state.job.code is not None and state.job.code.digest != kept:
            with contextlib.suppress(ConfigurationError):  # it is logged, and tried again
                await fetch_code(job, job_folder, state.job.code.digest)
                kept = state.job.code.digest
        await asyncio.sleep(CODE_LOOK_S)


def _listening(address: str) -> str:
    """Return the local address to which a socket must bind in order to accept connections made to `address`."""
    host, port = split(address)
    return joined(to_listen_on(host), port)


def _serving(job: JobFile, address: str) -> str:
    """Return the address on which this coordinator listens for workers, agents and commands.

    Normally it listens only for its own `address`. The job may also have a separate public address with the same port,
    which is forwarded to this host. In that case the coordinator listens on all network interfaces.
    """
    endpoint = "" if job.spec.cluster is None else job.spec.cluster.endpoint
    (host, port) = split(address)
    if endpoint and endpoint != address and split(endpoint)[1] == port and leaves_host(address):
        return joined("::" if ":" in host else "0.0.0.0", port)
    return _listening(address)


async def start_server(service: Service, address: str, stack: contextlib.AsyncExitStack, token: str) -> None:
    """Start the coordinator's gRPC server at `address`, and arrange for it to stop when `stack` is closed.

    `token` is the secret that the job's processes share. :func:`calls.serve` uses it to secure the connections.
    """
    add_service = partial(control_pb2_grpc.add_CoordinatorServicer_to_server, service)
    server, _ = await calls.serve(address, add_service, token, reserved=True, spares_loopback=False)
    stack.push_async_callback(server.stop, GRACE_S)


async def _watch_parent(agent_pid: int, stop: asyncio.Event) -> None:
    """Set `stop` when the parent agent dies, because nothing else would end this process."""
    while os.getppid() == agent_pid:  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(PARENT_CHECK_S)
    logger.warning("event=orphaned agent_pid=%d", agent_pid)
    stop.set()


async def _watch_end(service: Service, job: JobFile, stop: asyncio.Event) -> None:
    """Wait until the job has ended, and set the event `stop` LINGER_S seconds later.

    This shuts down a coordinator that has no agent to stop it. The delay lets other processes learn of the job's end.
    """
    while (cluster_state := service.cluster_state) is None or not is_over(cluster_state, job):  # noqa: ASYNC110
        await asyncio.sleep(PARENT_CHECK_S)
    await asyncio.sleep(LINGER_S)
    stop.set()


async def _show_states(service: Service, viewer: Viewer) -> None:
    while True:
        await asyncio.sleep(SHOW_S)
        await asyncio.to_thread(viewer, service.cluster_state)  # a blocked terminal must not stop consensus


async def _check_others(job: JobFile, me: CoordinatorId) -> None:
    """Raise ConfigurationError if this coordinator runs with `--insecure` and another without it, or vice versa.

    Only reachable coordinators are checked. Call this after starting this coordinator's gRPC server. Otherwise two
    coordinators that start at the same time could miss each other.
    """
    await check_tls_mode([row.address for row in job.coordinators if row.id != me], job.token, job.tls_token, me)


def _replica(job: JobFile, me: CoordinatorId, folder: Path, listener: socket.socket, run_key: str) -> ReplicaSpec:
    """Return the settings with which the coordinator `me` takes part in Raft.

    They request TLS even with `--insecure`, because anyone who can write to the Raft log can make workers run any code.
    """
    moves = job.spec.coordinators_move
    peers = {row.id: row.peer_address for row in job.coordinators if row.id == me or not moves}
    options = job.spec.consensus_options
    joins = moves and me != job.founder
    return ReplicaSpec(
        me, peers, folder, job.token, listener, options, tls_token=job.token, joins=joins, job=job.job, run_key=run_key
    )


def _read[T](kind: type[T], path: Path, what: str) -> T:
    """Decode a file that the agent has written. Raises ConfigurationError if it is missing or malformed."""
    try:
        return codec.decode(kind, path.read_bytes())
    except (OSError, OrchError) as error:
        raise ConfigurationError(f"{what} {path} cannot be read: {error}") from error


def _row(job: JobFile, me: CoordinatorId) -> CoordinatorAddress:
    """Return the addresses of coordinator `me` from the job file. Raises ConfigurationError for an unknown id."""
    for row in job.coordinators:
        if row.id == me:
            return row
    known = ", ".join(row.id for row in job.coordinators)
    raise ConfigurationError(f"job {job.job} has no coordinator {me!r}: it has {known}")


def _private(folder: Path) -> None:
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(f"cannot make the folder {folder}: {error.strerror}") from error


def _first(group: BaseExceptionGroup[BaseException]) -> BaseException:
    inner = group.exceptions[0]
    return _first(inner) if isinstance(inner, BaseExceptionGroup) else inner


def _report_error(error: BaseException) -> int:
    """Print a one-line error message and return the exit code. Unexpected errors are logged with a traceback."""
    if isinstance(error, OSError):
        where = f": {error.filename}" if error.filename else ""
        sentence = f"the disk or the network does not serve ({error.strerror or error}){where}"
    else:
        sentence = str(error) or type(error).__name__
    known = isinstance(error, OrchError | OSError)
    logger.error("event=failed why=%r", sentence, exc_info=None if known else error)
    print(f"orch coordinator: {sentence}", file=sys.stderr)
    return WRONG_USE if isinstance(error, ConfigurationError) else FAILED


def _options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m orch_runtime.coordinator.main", description=__doc__)
    parser.add_argument("--job-file", type=Path, required=True, help="the job's job.json")
    parser.add_argument("--id", required=True, help="the id of this coordinator, such as c0")
    return parser.parse_args(argv)


if __name__ == "__main__":
    sys.exit(main())
