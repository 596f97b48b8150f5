"""Tests that the gRPC handlers drop malformed messages and require the token."""

import asyncio
import json
import logging
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

import grpc.aio
import pytest

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Event
from orch_core.contracts.ids import AgentId, WorkerId
from orch_core.network.calls import aio_channel
from orch_core.network.certificate_authority import NAME, identity
from orch_runtime.coordinator import service
from orch_runtime.frontend.output import stack_report
from orch_runtime.messages.stacks import Frame, HostStacks, ProcessStacks
from orch_runtime.messages.status import AgentStatus, Phase, ProcessReport, ProcessState, Progress
from orch_runtime.rpc import wire
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.stack_transfer import fetch_stacks, send_stacks
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc
from orch_testing.polling import await_until
from tests.support.control import HANG_S, ControlPlane, worker_status


def channel(plane: ControlPlane, name: str = "c0") -> grpc.aio.Channel:
    return aio_channel(plane.address(name), plane.token)


def stub(opened: grpc.aio.Channel) -> Any:
    return control_pb2_grpc.CoordinatorStub(opened)


def test_the_leader_logs_and_drops_a_malformed_status_message_and_keeps_the_connection_open(
    caplog: pytest.LogCaptureFixture,
) -> None:
    odd_worker = worker_status("mallory")
    odd_report = AgentStatus(AgentId("a0"), 1, "here", (ProcessReport(WorkerId("x"), 1, ProcessState.RUNNING),))
    nonsense = [
        pb.StatusUp(version=1),
        pb.StatusUp(version=99, worker=b"{}"),
        pb.StatusUp(version=1, worker=b"{"),
        pb.StatusUp(version=1, agent=b"[" * 5000),
        wire.pack_status(odd_worker),
        wire.pack_status(odd_report),
    ]

    async def scenario() -> None:
        async with ControlPlane(1) as plane, channel(plane) as opened:
            await plane.elect("c0")
            call = stub(opened).Report(metadata=wire.metadata(plane.token, "w0.1"))
            for message in nonsense:
                await call.write(message)
            await call.write(wire.pack_status(worker_status("w0.1", phase=Phase.READY)))
            board = plane.coordinators["c0"].board
            await await_until(lambda: bool(board.cluster_state and board.cluster_state.places))
            assert [p.worker for p in board.cluster_state.places] == ["w0.1"]  # type: ignore[union-attr]
            call.cancel()

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    assert sum("status-malformed" in line for line in caplog.messages) == len(nonsense)
    assert all("\n" not in line for line in caplog.messages)


@pytest.mark.parametrize("certificate", ["no TLS", "none", "another job's"])
def test_a_command_needs_the_jobs_certificate_even_on_loopback_or_in_insecure_mode(certificate: str) -> None:
    def connect(plane: ControlPlane) -> grpc.aio.Channel:
        options = [("grpc.ssl_target_name_override", NAME), ("grpc.enable_http_proxy", 0)]
        if certificate == "no TLS":
            return grpc.aio.insecure_channel(plane.address("c0"), options)
        own = () if certificate == "none" else identity("another")[1:]
        credentials = grpc.ssl_channel_credentials(identity(plane.token).authority, *own)
        return grpc.aio.secure_channel(plane.address("c0"), credentials, options)

    async def scenario() -> None:
        async with ControlPlane(1, insecure=True) as plane, connect(plane) as stranger, channel(plane) as member:
            await plane.elect("c0")
            stop, metadata = pb.CommandRequest(version=1, name="stop"), wire.metadata(plane.token, "cli")
            with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
                await stub(stranger).Command(stop, metadata=metadata)
            assert (await stub(member).Command(stop, metadata=metadata)).revision

    asyncio.run(scenario())


@pytest.mark.parametrize("metadata", [None, [(wire.TOKEN_KEY, "guessed"), (wire.WHO_KEY, "eve")]])
@pytest.mark.parametrize("method", ["Report", "Inspect", "Command", "CollectStacks", "SendStacks"])
def test_a_coordinator_rejects_every_rpc_that_lacks_the_jobs_token(
    method: str, metadata: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def call(opened: grpc.aio.Channel) -> None:
        match method:
            case "Report":
                await stub(opened).Report(metadata=metadata).read()
            case "Inspect":
                await stub(opened).Inspect(pb.InspectRequest(version=1), metadata=metadata)
            case "CollectStacks":
                await stub(opened).CollectStacks(pb.StacksRequest(version=1), metadata=metadata).read()
            case "SendStacks":
                await stub(opened).SendStacks(pb.StacksAnswer(), metadata=metadata)
            case "Command":
                await stub(opened).Command(pb.CommandRequest(version=1, name="stop"), metadata=metadata)

    async def scenario() -> None:
        async with ControlPlane(1) as plane, channel(plane) as opened:
            await plane.elect("c0")
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await call(opened)
            assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
            cluster_state = plane.coordinators["c0"].board.cluster_state
            assert cluster_state is not None
            assert not cluster_state.stop

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    assert sum("token-refused" in line for line in caplog.messages) == 1


def test_a_follower_redirects_a_worker_to_the_leader_and_ends_the_rpc() -> None:
    async def scenario() -> None:
        async with ControlPlane() as plane, channel(plane, "c1") as opened:
            call = stub(opened).Report(metadata=wire.metadata(plane.token, "w0.1"))
            assert wire.unpack_update(await call.read()) == wire.Redirect("")
            assert await call.read() is grpc.aio.EOF
            await plane.elect("c2")
            call = stub(opened).Report(metadata=wire.metadata(plane.token, "w0.1"))
            assert wire.unpack_update(await call.read()) == wire.Redirect(plane.address("c2"))
            reply = await stub(opened).Command(
                pb.CommandRequest(version=1, name="stop"), metadata=wire.metadata(plane.token, "cli")
            )
            assert (reply.redirect, reply.leader, reply.error) == (True, plane.address("c2"), "")

    asyncio.run(scenario())


def test_an_rpc_that_arrives_during_an_election_is_answered_once_that_coordinator_becomes_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    election_s = service.ELECTION_S / 4
    monkeypatch.setattr(service, "ELECTION_S", HANG_S)

    async def scenario() -> None:
        async with ControlPlane() as plane, channel(plane, "c1") as opened:
            call = stub(opened).Report(metadata=wire.metadata(plane.token, "w0.1"))
            answer = asyncio.ensure_future(call.read())
            await asyncio.sleep(election_s)
            await plane.elect("c1")
            update = wire.unpack_update(await answer)
            assert isinstance(update, wire.Update)
            assert update.cluster_state is not None
            call.cancel()

    asyncio.run(scenario())


def test_a_follower_answers_a_status_request_from_its_last_committed_cluster_state() -> None:
    async def scenario() -> None:
        async with ControlPlane() as plane, channel(plane, "c1") as opened:
            await plane.elect("c0")
            plane.coordinators["c0"].leader.post(worker_status("w0.1", phase=Phase.READY))
            await await_until(lambda: len(plane.consensus.history) > 1)
            await asyncio.sleep(0)
            reply = await stub(opened).Inspect(pb.InspectRequest(version=1), metadata=wire.metadata(plane.token, "cli"))
            status = json.loads(reply.status)
            assert (status["stale"], status["view"]["number"], status["workers"][0]["id"]) == (True, 1, "w0.1")

    asyncio.run(scenario())


@pytest.mark.parametrize("args", [b"[]", b"{", b'{"how": 3}', b" " * 70_000])
def test_malformed_arguments_of_a_command_are_answered_with_an_error(args: bytes) -> None:
    async def scenario() -> None:
        async with ControlPlane(1) as plane, channel(plane) as opened:
            await plane.elect("c0")
            reply = await stub(opened).Command(
                pb.CommandRequest(version=1, name="stop", args=args), metadata=wire.metadata(plane.token, "cli")
            )
            assert "arguments" in reply.error

    asyncio.run(scenario())


def test_a_client_that_reads_slowly_skips_some_cluster_states_but_receives_the_newest_one() -> None:
    async def scenario() -> None:
        async with ControlPlane(1) as plane, channel(plane) as opened:
            await plane.elect("c0")
            call = stub(opened).Report(metadata=wire.metadata(plane.token, "a0"))
            await call.read()
            board = plane.coordinators["c0"].board
            assert board.cluster_state is not None
            big = replace(board.cluster_state, events=(Event(0.0, "view", "x" * 400_000),))
            for revision in range(2, 301):
                board.put(replace(big, revision=revision))
                await asyncio.sleep(0)
            got, last = 0, 0
            while last < 300:
                update = wire.unpack_update(await call.read())
                assert isinstance(update, wire.Update)
                got, last = got + 1, max(last, update.revision)
            assert got < 150  # what fits into the sockets' buffers, and the newest
            call.cancel()

    asyncio.run(scenario())


def stacks_of(host):
    """Return the encoded answer of a host with 8 workers. Only w700.1 is at another line."""
    inner = [Frame("/site-packages/torch/nn.py", line, "call", "library") for line in range(40)]

    def process(number):
        own = Frame(f"/host{host}/train.py", 7 if number == 700 else 9, "main", "user")
        startup = Frame("/orch_runtime/main.py", number % 2, "main", "orch")
        return ProcessStacks(f"w{number}.1", 0, number, ((*inner, own, startup),))

    return codec.compress(codec.encode(HostStacks(f"h{host}", tuple(map(process, range(8 * host, 8 * host + 8))))))


async def fetch(hosts, silent=0):
    async def answer(stream, stacks):
        async for update in stream.updates():
            if update.progress and (requests := codec.decode(Progress, update.progress).stack_requests):
                await send_stacks(stream.leader, plane.job, requests[0], stacks)
                return

    answers = [stacks_of(host) for host in range(hosts)]
    async with ControlPlane(1) as plane, AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        await plane.elect("c0")
        streams = [LeaderStream(plane.addresses, plane.token, f"agent-{n}") for n in range(hosts + silent)]
        for stream in streams:
            await stack.enter_async_context(stream)
        await await_until(lambda: all(stream.leader for stream in streams))
        for stream, stacks in zip(streams, answers, strict=False):
            tasks.create_task(answer(stream, stacks))
        board = plane.coordinators["c0"].board
        revision = board.cluster_state.revision
        result = await fetch_stacks(plane.address("c0"), plane.job)
        assert (board.cluster_state.revision, board.stack_requests) == (revision, ())
        return result


@pytest.mark.clock
def test_a_stack_report_for_1024_workers_groups_identical_stacks_and_lists_the_outlier_first(monkeypatch):
    monkeypatch.setattr(service, "HOSTS_S", 600.0)  # the last answer must end the call
    answers, has_led = asyncio.run(fetch(128))
    found = [(answer.host, one) for answer in answers for one in answer.processes]
    report = stack_report.build("big", found, has_leader=has_led, all_threads=False)
    assert has_led
    assert [len(group.processes) for group in report.groups] == [1, 1023]
    text = stack_report.render(report, everything=False)
    assert text.splitlines()[2] == "w700.1 on h87: at train.py:7 in main"
    assert "w7.1 and 1015 more on h0, " in text
    assert "w1023.1" in stack_report.render(report, everything=True)


def test_collecting_stacks_times_out_for_an_agent_that_does_not_answer(monkeypatch):
    monkeypatch.setattr(service, "HOSTS_S", 0.1)
    assert asyncio.run(fetch(0, silent=1)) == ([], True)


def test_a_follower_asked_for_worker_stacks_returns_no_stacks_and_says_that_it_is_not_the_leader():
    async def scenario():
        async with ControlPlane(2) as plane:
            await plane.elect("c0")
            return await fetch_stacks(plane.address("c1"), plane.job)

    assert asyncio.run(scenario()) == ([], False)
