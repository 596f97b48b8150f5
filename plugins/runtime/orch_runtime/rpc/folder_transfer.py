"""Both ends of the call with which a new agent downloads the archive of the script's folder from a coordinator."""

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

from orch_core.contracts.errors import ConfigurationError
from orch_core.network.calls import aio_channel
from orch_runtime.local.folder_archive import digest
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc

CHUNK_BYTES = 256 * 1024  # small enough not to delay the coordinator's other calls
SILENCE_S = 20.0  # the longest wait for one chunk

logger = logging.getLogger(__name__)


async def send_archive(archive: Path, context: Any) -> None:
    """Stream `archive` to an authenticated caller. `context` is the call's ``grpc.aio.ServicerContext``."""
    try:
        with await asyncio.to_thread(archive.open, "rb") as file:
            while data := await asyncio.to_thread(file.read, CHUNK_BYTES):
                await context.write(pb.FolderChunk(data=data))
    except OSError as error:
        await context.abort(grpc.StatusCode.NOT_FOUND, f"{archive} cannot be read: {error.strerror}")


async def download_archive(addresses: Sequence[str], token: str, tls_token: str, sha256: str, archive: Path) -> None:
    """Write the archive with the digest `sha256` to `archive`, from the first coordinator that has it.

    Raises ConfigurationError if none of them delivers it.
    """
    partial, reasons = archive.with_suffix(".part"), []
    for address in addresses:
        try:
            await _download(address, token, tls_token, partial)
            if digest(partial) == sha256:
                partial.replace(archive)
                return
            reasons.append(f"{address} has another version")
        except grpc.aio.AioRpcError as error:
            reasons.append(f"{address}: {error.details()}")
        except OSError as error:  # including TimeoutError
            reasons.append(f"{address}: {str(error) or 'no answer'}")
        logger.info("event=folder-not-received why=%r", reasons[-1])
        partial.unlink(missing_ok=True)
    raise ConfigurationError(f"the script's folder could not be fetched ({'; '.join(reasons)}): start this agent again")


async def _download(address: str, token: str, tls_token: str, path: Path) -> None:
    async with aio_channel(address, tls_token) as channel:
        stub = control_pb2_grpc.CoordinatorStub(channel)
        call = stub.FetchFolder(pb.FolderRequest(version=wire.VERSION), metadata=wire.metadata(token, "agent"))
        with path.open("wb") as file:
            while chunk := await asyncio.wait_for(call.read(), SILENCE_S):  # the end of the stream is false
                file.write(chunk.data)
