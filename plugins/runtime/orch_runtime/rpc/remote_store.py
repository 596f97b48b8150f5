"""Read access to another host's checkpoint store, over one encrypted connection.

Either end of a connection can :func:`serve` a store while the other end reads it as a `RemoteStore`. So the workers'
hosts always open the connection, whichever way the data flows: a cluster's network often allows nothing else.
"""

import asyncio
import json
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import Unreachable
from orch_core.network import links, tls

CONNECT_S = 5.0
MESSAGE_LIMIT = 1 << 30  # bytes; large files are read in pieces
_LENGTH = struct.Struct("!I")
_FOUND = b"+"
_ABSENT = b"-"
_FAILED = b"!"


class Connection:
    """A blocking connection that carries whole messages. Its methods raise OSError."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(True)
        self.socket = sock
        self._file = sock.makefile("rwb")

    @classmethod
    def dial(cls, address: str, token: str) -> Connection:
        """Connect to ``host:port``, which must prove that it has the job's `token`, even on loopback."""

        async def connect() -> socket.socket:
            sock = await links.dial(address, CONNECT_S)
            return await asyncio.wait_for(tls.encrypt(sock, token, accepted=False), CONNECT_S)

        return cls(asyncio.run(connect()))

    def send(self, *parts: bytes) -> None:
        """Send one message, which consists of `parts`."""
        self._file.writelines([_LENGTH.pack(sum(map(len, parts))), *parts])
        self._file.flush()

    def receive(self) -> bytes:
        (size,) = _LENGTH.unpack(self._exactly(_LENGTH.size))
        if size > MESSAGE_LIMIT:
            raise ConnectionAbortedError(f"a message of {size} bytes is too large")
        return self._exactly(size)

    def close(self) -> None:
        with suppress(OSError):  # unsent data of a broken connection
            self._file.close()
        self.socket.close()

    def _exactly(self, size: int) -> bytes:
        if len(data := self._file.read(size)) < size:
            raise ConnectionResetError("the other host has closed the connection")
        return data


class ReadOnlyStore(CheckpointStore):
    """The base class of stores that can only be read."""

    def put(self, key: str, data: bytes | Iterator[bytes]) -> NoReturn:
        raise PermissionError(f"{key} cannot be written to a store that is only read")

    def put_if_absent(self, key: str, data: bytes) -> NoReturn:
        self.put(key, data)

    def delete(self, key: str) -> NoReturn:
        self.put(key, b"")


class RemoteStore(ReadOnlyStore):
    """A client that reads another host's checkpoint store over `connection`.

    `name` is the name of that host in error messages.
    """

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection = connection
        self._name = name
        self._lock = threading.Lock()

    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        return self._ask("get", key, start, stop)

    def list(self, prefix: str) -> Iterator[str]:
        keys: Sequence[str] = json.loads(self._ask("list", prefix))
        return iter(keys)

    def finish(self, error: str = "") -> None:
        """Tell the other host that this client has finished reading its store. Raises OSError.

        `error` is a message that explains why the transfer has failed, or "" after a success. On the other host,
        :func:`serve` returns this message.
        """
        self._connection.send(json.dumps(["finish", error]).encode())

    def _ask(self, method: str, key: str, *arguments: object) -> bytes:
        try:
            with self._lock:
                self._connection.send(json.dumps([method, key, *arguments]).encode())
                answer = self._connection.receive()
        except OSError as error:
            self._connection.close()  # a late answer must not be taken for that of the next request
            raise Unreachable(f"the connection to {self._name} has failed: {error}") from error
        except ValueError as error:
            raise Unreachable(f"the connection to {self._name} is closed") from error
        if answer.startswith(_ABSENT):
            raise KeyError(key)
        if answer.startswith(_FAILED):
            raise OSError(f"{self._name} cannot read {key}: {answer[1:].decode()}")
        return answer[1:]


def serve(store: CheckpointStore, connection: Connection) -> str:
    """Let another host read `store` over `connection`, until that host calls `RemoteStore.finish`.

    Returns that host's error message, or "" if it had none. Raises OSError.
    """
    while True:
        method, key, *arguments = json.loads(connection.receive())
        if method == "finish":
            return str(key)
        connection.send(*_answer(store, method, key, arguments))


def _answer(store: CheckpointStore, method: str, key: str, arguments: Any) -> tuple[bytes, bytes]:
    try:
        return _FOUND, store.get(key, *arguments) if method == "get" else json.dumps([*store.list(key)]).encode()
    except KeyError:
        return _ABSENT, b""
    except (OSError, ValueError) as error:
        return _FAILED, str(error).encode(errors="replace")
