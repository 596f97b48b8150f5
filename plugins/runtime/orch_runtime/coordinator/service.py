"""The coordinator's gRPC handlers, which authenticate and decode requests and stream the leader's updates.

The handlers make no decisions about the job; the leader loop does.
"""

import asyncio
import json
import logging
import os
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.consensus import Committed, Consensus
from orch_core.contracts.dashboard_messages import Attachment
from orch_core.contracts.errors import ConfigurationError, LeadershipLost, MalformedMessage
from orch_core.contracts.ids import WorkerId, slot_and_incarnation, worker_id
from orch_core.contracts.job import JobFile
from orch_runtime.coordinator.election_monitor import say
from orch_runtime.coordinator.leader_loop import Leader
from orch_runtime.coordinator.publisher import Audience, Publisher
from orch_runtime.coordinator.run_identity import RunIdentity
from orch_runtime.coordinator.status_document import coordinators, status_json
from orch_runtime.local.attached_dashboards import DASHBOARDS_LIMIT, AttachedDashboards
from orch_runtime.messages.status import AgentStatus, Status, WorkerStatus
from orch_runtime.rpc import wire
from orch_runtime.rpc.folder_transfer import receive_code, send_requested
from orch_runtime.rpc.stack_transfer import HOSTS_S
from orch_runtime.rpc.tls_mismatch import difference
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc

ARGS_LIMIT = 64 * 1024  # bytes
TLS_MISMATCHES_LIMIT = 16
ELECTION_S = 0.2  # a request during an election is answered when that is over, or after this time
ELECTION_LOOK_S = 0.004
LEASES_LOOK_S = 2.0

logger = logging.getLogger(__name__)

Context = Any  # grpc.aio.ServicerContext of untyped stubs


class Service(control_pb2_grpc.CoordinatorServicer):
    """The gRPC service through which workers, agents and the command line talk to one replica."""

    def __init__(
        self, job: JobFile, consensus: Consensus, board: Publisher, leader: Leader, folder: Path | None, link_mode: str
    ) -> None:
        self._job = job
        self._folder = folder  # the job's folder on this host
        self._consensus = consensus
        self._board = board
        self._leader = leader
        self._stacks = StackRelay(board)
        self._dashboards: AttachedDashboards | None = None  # while `serve_dashboards` runs
        self._newest: Committed | None = None
        self._read_newest: ClusterState | None = None  # `_newest`, decoded on demand
        self._link_mode = link_mode
        self._tls_mismatches: set[str] = set()  # callers reported for disagreeing with this process about --insecure

    def _is_current(self, committed: Committed) -> bool:
        """Return whether `committed` is from the present leader, and not merely the newest that this replica stored."""
        status = self._consensus.status()
        return status.leader is not None and committed.term == status.term

    async def follow(self, identity: RunIdentity | None = None) -> None:
        """Track the newest committed cluster state, to answer status requests while this replica is not the leader.

        Raises ConfigurationError if a state does not belong to the run `identity`.
        """
        async for committed in self._consensus.watch():
            if identity is not None:
                identity.check(committed.document, is_current=self._is_current(committed))
            self._newest = committed
            self._read_newest = None

    async def serve_dashboards(self, dashboards: AttachedDashboards) -> None:
        """Maintain the list of dashboards that receive the job's telemetry, until cancelled.

        A dashboard must renew its subscription regularly, or it is removed from the list.
        """
        self._dashboards = dashboards
        while True:
            dashboards.renew((), time.monotonic())
            self._board.dashboards = dashboards.current
            await asyncio.sleep(LEASES_LOOK_S)

    async def Report(self, requests: AsyncIterator[pb.StatusUp], context: Context) -> None:  # noqa: N802
        """Serve the stream on which a worker or agent sends its status and receives the leader's updates.

        As soon as this coordinator is not the leader, it ends the stream with a message that redirects the client to
        the current leader.
        """
        caller = await self._authenticate(context)
        if await self._leads():
            logger.info("event=stream-opened who=%s", caller)
            reader = asyncio.create_task(self._read(requests, caller), name=f"report {caller}")
            self._stacks.agents += not _is_worker(caller)
            try:
                async for update in self._board.read(_audience(caller)):
                    await context.write(wire.pack_update(update))
            finally:
                self._stacks.agents -= not _is_worker(caller)
                reader.cancel()
                await asyncio.gather(reader, return_exceptions=True)
                logger.info("event=stream-closed who=%s", caller)
        await context.write(wire.pack_redirect(self._leader_address()))

    @property
    def cluster_state(self) -> ClusterState | None:
        """The newest cluster state that this replica knows to be committed, or None."""
        if self._board.term is not None:
            return self._board.cluster_state
        if self._read_newest is None and self._newest is not None:
            self._read_newest = codec.decode(ClusterState, self._newest.document)
        return self._read_newest

    async def Inspect(self, request: pb.InspectRequest, context: Context) -> pb.InspectReply:  # noqa: N802
        await self._authenticate(context)
        if wire.PROBE_KEY in dict(context.invocation_metadata()):
            return pb.InspectReply(version=wire.VERSION)
        board = self._board
        leads = board.term is not None
        status = status_json(
            self._job,
            os.getpid(),
            self._consensus.status(),
            self.cluster_state,
            board.progress if leads else None,
            time.time(),
        )
        status["recent_events"] = [] if self.cluster_state is None else [*self.cluster_state.numbered_events()]
        return pb.InspectReply(version=wire.VERSION, status=codec.encode(status))

    async def Command(self, request: pb.CommandRequest, context: Context) -> pb.CommandReply:  # noqa: N802
        caller = await self._authenticate(context)
        try:
            revision = await self._leader.command(request.name, _args(request))
        except LeadershipLost:
            return pb.CommandReply(version=wire.VERSION, redirect=True, leader=self._leader_address())
        except (ConfigurationError, MalformedMessage) as error:
            logger.warning("event=command-refused who=%s name=%r why=%r", caller, request.name, str(error))
            return pb.CommandReply(version=wire.VERSION, error=str(error))
        return pb.CommandReply(version=wire.VERSION, revision=revision)

    async def FetchFolder(self, request: pb.FolderRequest, context: Context) -> None:  # noqa: N802
        await self._authenticate(context)
        if self._folder is not None:
            await send_requested(self._folder, request, context)

    async def StoreCode(self, chunks: AsyncIterator[pb.FolderChunk], context: Context) -> pb.StoreCodeReply:  # noqa: N802
        await self._authenticate(context)
        return pb.StoreCodeReply(
            digest="" if self._folder is None else await receive_code(self._folder, chunks, context)
        )

    async def CollectStacks(self, request: pb.StacksRequest, context: Context) -> None:  # noqa: N802
        await self._authenticate(context)
        if (term := self._board.term) is not None:
            await self._stacks.collect(lambda stacks: context.write(pb.StacksAnswer(stacks=stacks)))
        if term is None or self._board.term != term:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "this replica does not lead")

    async def SendStacks(self, answer: pb.StacksAnswer, context: Context) -> pb.SendStacksReply:  # noqa: N802
        await self._authenticate(context)
        self._stacks.deliver(answer.request, answer.stacks)
        return pb.SendStacksReply()

    async def AttachDashboard(self, request: pb.AttachRequest, context: Context) -> pb.AttachReply:  # noqa: N802
        await self._authenticate(context)
        if self._dashboards is not None:
            attachment = Attachment(request.plugin, request.receiver)
            self._dashboards.renew([attachment], time.monotonic())
            self._board.dashboards = self._dashboards.current
            if attachment not in self._board.dashboards:
                message = f"the job already feeds {DASHBOARDS_LIMIT} dashboards: end one, and this one takes its place"
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, message)
        return pb.AttachReply()

    async def _read(self, requests: AsyncIterator[pb.StatusUp], who: str) -> None:
        try:
            async for message in requests:
                if _is_worker(who):  # agents are few, and report the deaths
                    await self._board.turnstile.wait()
                try:
                    match wire.unpack_status(message):
                        case ClusterState() as cluster_state:
                            self._leader.remind(who, cluster_state)
                        case status:
                            self._leader.post(_checked(status))
                except MalformedMessage as error:
                    logger.warning("event=status-malformed who=%s why=%r", who, str(error))
        except grpc.RpcError as error:
            logger.debug("event=stream-broken who=%s why=%r", who, str(error))

    async def _authenticate(self, context: Context) -> str:
        """Check that a gRPC call is authorized, and return the caller's name.

        The call is aborted if it lacks the job's secret token, or if only one of the two sides runs with `--insecure`.
        """
        metadata: Mapping[str, str | bytes] = dict(context.invocation_metadata() or ())
        caller = str(metadata.get(wire.WHO_KEY, "?"))[:64]
        if not wire.knows(self._job.token, metadata.get(wire.TOKEN_KEY, "")):
            logger.warning("event=token-refused who=%r peer=%s", caller, context.peer())
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "the token is not this job's")
        if metadata.get(wire.MODE_KEY, "") not in ("", self._link_mode):
            self._report_tls_mismatch(caller, context.peer())
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "give --insecure on all hosts, or on none")
        return caller

    def _report_tls_mismatch(self, who: str, address: str) -> None:
        """Warn that only one of this coordinator and a caller runs with `--insecure`, so that they cannot connect.

        Each caller is reported once, up to TLS_MISMATCHES_LIMIT callers.
        """
        if who not in self._tls_mismatches and len(self._tls_mismatches) < TLS_MISMATCHES_LIMIT:
            self._tls_mismatches.add(who)
            say(f"{who!r} at {address} {difference(insecure=not self._job.insecure)}")

    async def _leads(self) -> bool:
        """Return whether this coordinator is the leader. During an election, first wait up to ELECTION_S seconds."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + ELECTION_S
        # Consensus signals only this replica's own election, not that of another.
        while self._board.term is None and not self._leader_address() and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(ELECTION_LOOK_S)
        return self._board.term is not None

    def _leader_address(self) -> str:
        """Return the leader's address, or "" if the leader is unknown or is this replica."""
        status = self._consensus.status()
        if status.leader in (None, status.id):
            return ""
        return next((row.address for row in coordinators(self._job, self.cluster_state) if row.id == status.leader), "")


class StackRelay:
    """The pending `orch stacks` requests on one coordinator. Each agent answers a request once.

    The leader attaches the request to the progress reports that it sends to the agents anyway. Each agent answers in a
    separate gRPC call. The leader forwards the answers without decoding them or writing them to the Raft log, so it
    handles only one small message per host.
    """

    def __init__(self, board: Publisher) -> None:
        self.agents = 0  # the number of agents that have a stream to this coordinator
        self._board = board
        self._answers: dict[str, asyncio.Queue[bytes]] = {}

    async def collect(self, forward: Callable[[bytes], Awaitable[None]]) -> None:
        """Ask all agents for their workers' stack traces, and call `forward` with each answer.

        Returns when all connected agents have answered, or after HOSTS_S seconds.
        """
        request = secrets.token_hex(8)
        answered = 0
        deadline = asyncio.get_running_loop().time() + HOSTS_S
        answers = self._answers[request] = asyncio.Queue()
        self._board.stack_requests = tuple(self._answers)
        try:
            with suppress(TimeoutError):
                while answered < max(1, self.agents):  # the agents may still be looking for a new leader
                    async with asyncio.timeout_at(deadline):
                        answer = await answers.get()
                    await forward(answer)
                    answered += 1
        finally:
            del self._answers[request]
            self._board.stack_requests = tuple(self._answers)

    def deliver(self, request: str, answer: bytes) -> None:
        """Queue the stack traces that an agent has sent for `orch stacks`, unless that request has ended."""
        if request in self._answers:
            self._answers[request].put_nowait(answer)


def _audience(who: str) -> Audience:
    return Audience.WORKER if _is_worker(who) else Audience.USER if who == wire.MAIN_AGENT else Audience.HOST


def _is_worker(who: str) -> bool:
    try:
        slot_and_incarnation(WorkerId(who))
    except ValueError:
        return False
    return True


def _checked(status: Status) -> Status:
    """Return `status` after validating its worker ids, which the leader relies on. Raises MalformedMessage."""
    match status:
        case WorkerStatus():
            workers = [status.worker]
        case AgentStatus():
            workers = [report.worker for report in status.processes]
            workers += [worker_id(slot, 1) for slot in (status.offer.places if status.offer is not None else ())]
    for worker in workers:
        if not _is_worker(worker):
            raise MalformedMessage(f"{worker!r} is not a worker id")
    return status


def _args(request: pb.CommandRequest) -> dict[str, str]:
    if len(request.args) > ARGS_LIMIT:
        raise MalformedMessage(f"the arguments of a command are larger than {ARGS_LIMIT} bytes")
    try:
        args = json.loads(request.args or b"{}")
    except (ValueError, RecursionError) as error:
        raise MalformedMessage(f"the arguments of a command are not JSON: {error}") from error
    if not isinstance(args, dict) or not all(isinstance(value, str) for value in args.values()):
        raise MalformedMessage("the arguments of a command should be an object of strings")
    return args
