"""Blocking status queries and commands that the command line sends to a job's coordinators."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, Self, cast

import grpc
from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_fixed, wait_random

from orch_core.contracts.errors import ConfigurationError, MalformedMessage, Unreachable
from orch_core.network import links, round_trips
from orch_core.network.calls import channel, is_wrong_token_error
from orch_core.network.hosts import leaves_host
from orch_core.timeouts import scaled, slack_s
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc
from orch_runtime.status_types import CoordinatorRow, StatusJson

INSPECT_S = scaled(1.0)
COMMAND_S = scaled(5.0)
WHO = "cli"
REFUSED = "the coordinators refuse the token: use the job.json of the job that runs there"


class Inspector:
    """A client for querying a job's status repeatedly. It reuses its connections, which halves the cost of a query.

    All gRPC calls run in a separate thread, where KeyboardInterrupt and similar exceptions cannot interrupt them. An
    interrupted gRPC channel may wait forever for a call that was never started.
    """

    def __init__(self, addresses: Sequence[str] = (), token: str = "", tls_token: str = "") -> None:
        """Prepare to query the coordinators at `addresses`.

        `token` is the job's access token. `tls_token` is the same token, or "" if the job runs with `--insecure`.
        """
        self._addresses, self._token, self._tls_token = self._given = addresses, token, tls_token
        self._connections: dict[str, tuple[ExitStack, Any]] = {}
        self._thread: ThreadPoolExecutor | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.submit(self._disconnect_all)
            thread.shutdown()

    def inspect(self, timeout_s: float = INSPECT_S) -> StatusJson:
        """Query the coordinators, and return the job's status as `orch status --json` prints it.

        Raises Unreachable if none answers within `timeout_s`, and ConfigurationError if they refuse the job's secret
        token. The module-level function :func:`inspect` describes how the answers are combined.
        """
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, thread_name_prefix="orch-inspector")
        return self._thread.submit(self._inspect, timeout_s).result()

    def inspect_at(self, addresses: Sequence[str], token: str, tls_token: str = "") -> StatusJson:
        """Return the job's status from the coordinators at `addresses`.

        The existing connections are reused if the addresses and tokens are the same as in the previous query.
        """
        if (addresses, token, tls_token) != self._given:
            self.close()
            self._addresses, self._token, self._tls_token = self._given = addresses, token, tls_token
        return self.inspect()

    def _inspect(self, timeout_s: float) -> StatusJson:
        answers, is_refused = self._ask(self._addresses, timeout_s)
        if not answers and is_refused:
            raise ConfigurationError(REFUSED)
        if not answers:
            where = ", ".join(self._addresses)
            raise Unreachable(f"no coordinator answers at {where}: the job is over, or its host cannot be reached")
        moved = [row["address"] for row in merge(answers).get("coordinators", ()) if row.get("host")]
        if moved:
            answers += self._ask([address for address in moved if address not in self._addresses], timeout_s)[0]
            self._addresses = [*{*moved, *self._addresses}] if merge(answers)["stale"] else moved
            for address in self._connections.keys() - {*self._addresses}:
                self._hang_up(address)
        return merge(answers)

    def _ask(self, addresses: Sequence[str], timeout_s: float) -> tuple[list[StatusJson], bool]:
        """Ask the coordinators at `addresses` for the job's status concurrently, and return two values.

        The first is the list of answers. The second says whether a coordinator has refused the token.
        """
        answers = []
        is_refused = False
        silent = _measure([address for address in addresses if address not in self._connections], timeout_s)
        calls = {
            address: self._stub(address).Inspect.future(
                pb.InspectRequest(version=wire.VERSION),
                metadata=wire.metadata(self._token, WHO, wire.link_mode(address, self._tls_token)),
                timeout=timeout_s + _slack_s(address),
            )
            for address in addresses
            if address not in silent
        }
        for address, call in calls.items():
            try:
                answers.append(_status(call.result().status))
            except grpc.RpcError as error:
                is_refused |= _is_refusal(address, error)
                self._hang_up(address)  # a new connection does not inherit the back-off of this one
            except MalformedMessage:
                continue
        return answers, is_refused

    def _stub(self, address: str) -> Any:
        if address not in self._connections:
            stack = ExitStack()
            self._connections[address] = stack, _stub(stack, address, self._token)
        return self._connections[address][1]

    def _hang_up(self, address: str) -> None:
        self._connections.pop(address)[0].close()

    def _disconnect_all(self) -> None:
        for address in list(self._connections):
            self._hang_up(address)


def inspect(addresses: Sequence[str], token: str, tls_token: str = "", *, timeout_s: float = INSPECT_S) -> StatusJson:
    """Query all coordinators in parallel, and return the job's status as `orch status --json` prints it.

    The leader's answer is used. If no leader answers, the most up-to-date answer is used and marked as stale.
    Coordinators that do not answer within `timeout_s` are listed as unreachable. Distant ones get more time.

    Raises Unreachable if no coordinator answers, and ConfigurationError if they refuse `token`, the job's secret.
    """
    with Inspector(addresses, token, tls_token) as inspector:
        return inspector.inspect(timeout_s)


def merge(answers: Sequence[StatusJson]) -> StatusJson:
    """Merge the job statuses that several coordinators have returned.

    The most current status is the basis. The entry about each coordinator comes from that coordinator's own answer.
    """

    def rank(answer: StatusJson) -> tuple[bool, int, int]:
        return not answer.get("stale", True), answer.get("term", 0), answer.get("revision", 0)

    newest = max(answers, key=rank)
    self_reports = {
        row["id"]: row for answer in answers for row in answer.get("coordinators", ()) if row["id"] == answer.get("by")
    }
    rows: list[CoordinatorRow] = [
        self_reports.get(row["id"]) or {**row, "pid": None, "role": "unreachable"}
        for row in newest.get("coordinators", ())
    ]
    return {**newest, "coordinators": rows}


def command(
    addresses: Sequence[str],
    token: str,
    name: str,
    args: Mapping[str, str],
    timeout_s: float = COMMAND_S,
    tls_token: str = "",
) -> int:
    """Send a command to the leader, and return the revision of the committed cluster state that includes its effect.

    Redirects and elections cause retries for up to `timeout_s`, so a command may be executed twice; all but
    "checkpoint" are idempotent. Raises Unreachable if no leader is found, and ConfigurationError if the command or the
    token is refused.
    """
    request = pb.CommandRequest(version=wire.VERSION, name=name, args=json.dumps(dict(args)).encode())
    retrying = Retrying(
        retry=retry_if_exception_type(Unreachable),
        wait=wait_fixed(0.05) + wait_random(0, 0.05),
        stop=stop_after_delay(timeout_s),
        reraise=True,
    )
    with ThreadPoolExecutor(1, thread_name_prefix="orch-command") as thread:  # see Inspector for the reason
        return retrying(lambda: thread.submit(_ask_leader, addresses, token, tls_token, request, timeout_s).result())


def _ask_leader(
    addresses: Sequence[str], token: str, tls_token: str, request: pb.CommandRequest, timeout_s: float
) -> int:
    """Try each coordinator once, following redirects, until the leader executes or refuses the request."""
    todo = list(addresses)
    asked = set[str]()
    is_refused = False
    with ExitStack() as stack:
        while todo:
            address = todo.pop(0)
            if address in asked:
                continue
            asked.add(address)
            if _measure([address], links.CONNECT_S):
                continue
            try:
                reply = _stub(stack, address, token).Command(
                    request,
                    metadata=wire.metadata(token, WHO, wire.link_mode(address, tls_token)),
                    timeout=max(0.2, timeout_s / len(addresses)) + _slack_s(address),
                )
            except grpc.RpcError as error:
                is_refused |= _is_refusal(address, error)
                continue
            if reply.error:
                raise ConfigurationError(reply.error)
            if not reply.redirect:
                return int(reply.revision)
            if reply.leader:
                todo.insert(0, reply.leader)
    if is_refused:
        raise ConfigurationError(REFUSED)
    raise Unreachable(f"no leader could be found at {', '.join(addresses)}: look at `orch status`, and try again")


def _measure(addresses: Sequence[str], timeout_s: float) -> set[str]:
    """Measure the round trips to the coordinators on other hosts, and return the addresses that do not accept calls."""

    async def measure_all() -> list[bool]:
        return await asyncio.gather(*(links.measure(address, timeout_s) for address in remote))

    remote = [address for address in addresses if leaves_host(address)]
    accepts = asyncio.run(measure_all()) if remote else []
    return {address for address, has_accepted in zip(remote, accepts, strict=True) if not has_accepted}


def _slack_s(address: str) -> float:
    return slack_s(round_trips.known_s(address))


def _stub(stack: ExitStack, address: str, token: str) -> Any:  # the generated stubs are untyped
    return control_pb2_grpc.CoordinatorStub(stack.enter_context(channel(address, token)))


def _status(data: bytes) -> StatusJson:
    try:
        status = json.loads(data)
    except ValueError as error:
        raise MalformedMessage(f"a coordinator's status is not JSON: {error}") from error
    if not isinstance(status, dict) or status.get("version") != 1:
        raise MalformedMessage("a coordinator's status has a version that this program does not speak")
    return cast(StatusJson, status)


def _is_refusal(address: str, error: grpc.RpcError) -> bool:
    """Return whether a gRPC `error` means that a coordinator rejects this client, so that no retry can help.

    A rejection by another job's coordinator on a remote host does not count. This job's coordinator may simply have
    moved to another host, and the other job may have reused its address.
    """
    return error.code() is grpc.StatusCode.UNAUTHENTICATED or (is_wrong_token_error(error) and not leaves_host(address))
