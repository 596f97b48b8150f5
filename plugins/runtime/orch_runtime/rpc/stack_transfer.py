"""The gRPC calls behind `orch stacks`. The command asks the leader, and the agents send it their stack dumps."""

import logging

import grpc

from orch_core.contracts import codec
from orch_core.contracts.job import JobFile
from orch_core.network.calls import aio_channel
from orch_runtime.messages.stacks import HostStacks
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc

HOSTS_S = 5.0  # how long the leader waits for the agents

logger = logging.getLogger(__name__)


async def fetch_stacks(leader: str, job: JobFile) -> tuple[list[HostStacks], bool]:
    """Ask the coordinator at the address `leader` to collect the thread stacks of all hosts.

    Return the stacks that have arrived, and a flag that tells whether the call completed. The flag is False if, for
    example, the coordinator lost its leadership.
    """
    answers = []
    try:
        async with aio_channel(leader, job.token) as channel:
            call = control_pb2_grpc.CoordinatorStub(channel).CollectStacks(
                pb.StacksRequest(version=wire.VERSION), metadata=wire.metadata(job.token, "cli"), timeout=3 * HOSTS_S
            )
            async for answer in call:
                answers.append(codec.decode(HostStacks, answer.stacks))
    except grpc.aio.AioRpcError:
        return answers, False
    return answers, True


async def send_stacks(leader: str, job: JobFile, request: str, stacks: bytes) -> None:
    """Send this host's stack dumps, an encoded `HostStacks`, to the leader that has requested them.

    A failure is only logged. `orch stacks` then shows that this host did not answer.
    """
    try:
        async with aio_channel(leader, job.token) as channel:
            await control_pb2_grpc.CoordinatorStub(channel).SendStacks(
                pb.StacksAnswer(request=request, stacks=stacks),
                metadata=wire.metadata(job.token, "agent"),
                timeout=HOSTS_S,
            )
    except grpc.aio.AioRpcError as error:
        logger.warning("event=stacks-unsent why=%r", error.details())
