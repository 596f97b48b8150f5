"""Mutual TLS 1.3 on a connected socket, with the job's certificates from :mod:`.certificate_authority`.

:class:`TlsSocket` has the methods of a socket, so other code need not know whether a connection is encrypted. A plain
``ssl.SSLSocket`` is not enough: asyncio refuses it, and it has no scatter/gather I/O.

Workers reconnect after a failure, so every recovery includes a handshake. With OpenSSL 3.0, the curve P-256 needs a
third of the CPU time of the default curve. No session tickets are sent, because the dialling end of a link never reads,
and closing a socket with unread data resets the connection.

A connection keeps its keys until it is closed, because Python's ``ssl`` can neither send a KeyUpdate nor select a TLS
1.3 cipher. RFC 8446, 5.5 allows AES-GCM 2^24.5 full records per key, about 390 GB, for a safety margin of 2^-57. A link
that carries gradients for a long time exceeds that. The margin shrinks with the square of the volume, to about
2^-41 after 100 TB.
"""

import asyncio
import errno
import functools
import os
import socket
import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Self, cast

from orch_core.network.certificate_authority import Identity, identity
from orch_core.network.hosts import is_local_peer

HANDSHAKE_S = 15.0  # the peer may be overloaded; TCP's keepalives detect one that is gone much sooner
RECORD = 16 * 1024  # bytes: the most that TLS encrypts at once
BYTES_PER_CALL = 64 * RECORD  # bytes after which a call returns, so that the caller can serve its other links
_HANDSHAKE = b"\x16"  # a record's first byte (RFC 8446, 5.1)


class TlsSocket:
    """A TLS connection with the interface of a plain socket. Other attributes are delegated to the SSLSocket.

    It raises the errors of a plain socket. OpenSSL reports every broken connection as closed, so the kernel is checked
    for an error first. Only one thread may read or write, but any thread may call :meth:`shutdown`.
    """

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._sock.close()

    def shutdown(self, how: int) -> None:
        """Shut down the underlying socket and keep TLS active.

        `SSLSocket.shutdown` would also turn TLS off, and a concurrent reader would then receive ciphertext.
        """
        socket.socket.shutdown(self._sock, how)

    def recv(self, size: int) -> bytes:
        """Return up to `size` bytes from one TLS record.

        The rest of the record is already decrypted and invisible to poll(), so read again before waiting. If `size` is
        at least RECORD, nothing is left over; asyncio's transports rely on that.
        """
        self._raise_pending_error()
        try:
            return _transfer(self._sock.recv, size)
        except BrokenPipeError:  # see `_read`
            return b""

    def recv_into(self, buffer: memoryview) -> int:
        """Read from one TLS record into `buffer` and return the number of bytes.

        poll() does not report the unread rest of a record, so read again before waiting for the socket.
        """
        self._raise_pending_error()
        return self._read(buffer)

    def recvmsg_into(self, buffers: Iterable[memoryview]) -> tuple[int]:
        """Read available data from a non-blocking socket into `buffers`, and return a 1-tuple with the number of bytes.

        Call this until it raises BlockingIOError before waiting for the socket.
        """
        self._raise_pending_error()
        done = 0
        for buffer in buffers:
            rest = buffer
            while len(rest) and done < BYTES_PER_CALL:
                try:
                    count = self._read(rest)
                except BlockingIOError:
                    if done:
                        return (done,)
                    raise
                if count == 0:
                    return (done,)
                done += count
                rest = rest[count:]
        return (done,)

    def _raise_pending_error(self) -> None:
        """Raise the socket's pending error, if any.

        The kernel reports an error only once, and OpenSSL would hide it.
        """
        try:
            socket.socket.recv(self._sock, 1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            pass

    def _read(self, buffer: memoryview) -> int:
        try:
            return _transfer(self._sock.recv_into, buffer)
        except BrokenPipeError:  # OpenSSL answers the end of the data with an alert, which fails after a shutdown
            return 0

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        return self.sendmsg([memoryview(data)])

    def sendmsg(self, buffers: Iterable[memoryview], ancillary: object = (), flags: int = 0) -> int:
        """Send data from `buffers`, packing small buffers into one TLS record, and return the number of bytes sent.

        After a BlockingIOError, the next call must begin with the same bytes, because they are already encrypted.
        """
        socket.socket.send(self._sock, b"", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        queue = [memoryview(buffer) for buffer in buffers]
        done = 0
        while queue and done < BYTES_PER_CALL:
            try:
                count = _transfer(self._sock.send, _next_record(queue))
            except BlockingIOError:
                if done:
                    return done
                raise
            except ssl.SSLEOFError as error:  # the connection broke after the check above
                raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)) from error
            done += count
            while queue and count >= len(queue[0]):
                count -= len(queue.pop(0))
            if count:
                queue[0] = queue[0][count:]
        return done


def _transfer[T](operation: Callable[[Any], T], argument: Any) -> T:
    """Run a read or write of an SSLSocket. Raises BlockingIOError if it would block.

    Python 3.14 leaves a failed system call in OpenSSL's error queue, which all connections of a thread share. Every
    later operation that would block then fails with that error, even on a healthy connection. So after an error, this
    empties the queue and tries once more.
    """
    first_error = None
    for _ in range(2):
        try:
            if (result := operation(argument)) or first_error is None:
                return result
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            raise BlockingIOError from error
        except OSError as error:
            if error.errno is None:  # the socket's own timeout
                raise
            first_error = first_error or error
            _clear_error_queue()
    assert first_error is not None
    raise first_error


def _clear_error_queue() -> None:
    """Empty this thread's queue of OpenSSL errors. Python does that only as a side effect of some failures."""
    with suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("no such cipher")


def _next_record(buffers: Sequence[memoryview]) -> bytes | memoryview:
    """Return the next data to send: a large or sole first buffer, or else the buffers joined up to one TLS record."""
    if len(buffers) == 1 or len(buffers[0]) >= RECORD:
        return buffers[0]
    parts = []
    room = RECORD
    for buffer in buffers:
        parts.append(buffer[:room])
        room -= len(parts[-1])
        if not room:
            break
    return b"".join(parts)


def prepare(token: str) -> None:
    """Build the TLS contexts now, which saves the first connection 100 ms. Processes forked later inherit them."""
    for accepted in (False, True):
        _context(token, accepted)


async def encrypt(sock: socket.socket, token: str, *, accepted: bool) -> socket.socket:
    """Perform a TLS handshake on a non-blocking socket, verify the peer's certificate, and return the encrypted socket.

    `accepted` selects the server side. `sock` must not be used afterwards, and is closed on failure. Raises OSError.
    """
    try:
        context = _context(token, accepted)
        sock.getpeername()  # `wrap_socket` leaks a socket that has been reset
        encrypted = context.wrap_socket(sock, server_side=accepted, do_handshake_on_connect=False)
    except BaseException:
        sock.close()
        raise
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            await _handshake(encrypted)
    except BaseException:
        encrypted.close()
        raise
    return cast(socket.socket, TlsSocket(encrypted))


async def is_local_plaintext(sock: socket.socket) -> bool:
    """Return whether the peer is on this host and does not begin with a TLS handshake. Raises OSError."""
    if not is_local_peer(sock):
        return False
    async with asyncio.timeout(HANDSHAKE_S):
        await ready(sock)
    return sock.recv(1, socket.MSG_PEEK) != _HANDSHAKE


async def _handshake(sock: ssl.SSLSocket) -> None:
    while True:
        try:
            return sock.do_handshake()
        except ssl.SSLWantReadError:
            await ready(sock)
        except ssl.SSLWantWriteError:
            await ready(sock, to_write=True)


async def ready(sock: socket.socket, *, to_write: bool = False) -> None:
    """Wait until `sock` is readable or, with `to_write`, writable."""
    loop = asyncio.get_running_loop()
    fd = sock.fileno()
    add, remove = (loop.add_writer, loop.remove_writer) if to_write else (loop.add_reader, loop.remove_reader)
    event = asyncio.Event()
    add(fd, event.set)
    try:
        await event.wait()
    finally:
        remove(fd)


@functools.cache
def _context(token: str, accepted: bool) -> ssl.SSLContext:
    credentials = identity(token)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepted else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve("prime256v1")
    context.check_hostname = False  # every certificate of this authority belongs to the job
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=credentials.authority.decode())
    _load(context, credentials)
    if accepted:
        context.num_tickets = 0
    return context


def _load(context: ssl.SSLContext, credentials: Identity) -> None:
    """Load the certificate and the private key into `context`.

    OpenSSL reads them only from paths, and the key must never be written to disk, so both are passed through pipes.
    """
    ends = [os.pipe(), os.pipe()]
    try:
        for (_, write), text in zip(ends, (credentials.certificate, credentials.key), strict=True):
            os.write(write, text)
    finally:
        for _, write in ends:
            os.close(write)
    try:
        context.load_cert_chain(*(f"/proc/self/fd/{read}" for read, _ in ends))
    finally:
        for read, _ in ends:
            os.close(read)
