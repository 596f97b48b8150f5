"""Tests of the TLS socket wrapper and of peer authentication, on socket pairs and on loopback.

``0.0.0.0`` reaches this host but is not a loopback address, so connections to it are encrypted.
"""

import asyncio
import datetime
import os
import select
import socket
import ssl
import struct
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from orch_core.contracts.errors import ConfigurationError
from orch_core.network import certificate_authority, links, tls
from orch_core.network.certificate_authority import Identity, identity
from orch_testing.polling import hang_limit

TOKEN, ANOTHER = "0123456789abcdef" * 2, "fedcba9876543210" * 2
HANG_S = hang_limit(60.0)
RESET = struct.pack("ii", 1, 0)  # SO_LINGER: close with a reset


async def sealed_pair(one: socket.socket, other: socket.socket) -> tuple[socket.socket, socket.socket]:
    for sock in (one, other):
        sock.setblocking(False)
    async with asyncio.timeout(HANG_S):
        sealed = await asyncio.gather(tls.encrypt(one, TOKEN, accepted=False), tls.encrypt(other, TOKEN, accepted=True))
    return sealed[0], sealed[1]


@pytest.fixture
def pair():
    ours, theirs = asyncio.run(sealed_pair(*socket.socketpair()))
    with ours, theirs:
        yield ours, theirs


@pytest.fixture
def tcp_pair():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        dialled = socket.create_connection(listener.getsockname())
        ours, theirs = asyncio.run(sealed_pair(dialled, listener.accept()[0]))
    with ours, theirs:
        yield ours, theirs


@pytest.mark.parametrize("operation", ["recv", "recvmsg_into", "send"])
def test_a_failed_write_on_one_connection_does_not_break_another(pair, tcp_pair, operation):
    broken, healthy = tcp_pair[0], pair[0]
    broken.shutdown(socket.SHUT_RDWR)
    with pytest.raises(BrokenPipeError):
        broken._sock.send(b"as if the link had been shut down just after the check for errors")
    argument = {"recv": 1, "recvmsg_into": [memoryview(bytearray(1))], "send": bytes(tls.RECORD)}[operation]

    def repeat_until_it_would_block():
        while getattr(healthy, operation)(argument) not in (b"", (0,)):
            pass

    with pytest.raises(BlockingIOError):
        repeat_until_it_would_block()


def moved(sender: socket.socket, receiver: socket.socket, sent: list[memoryview], received: list[memoryview]) -> int:
    """Transfer all buffers in one thread, and return how often the sender would have blocked."""
    full = 0
    while received:
        if sent:
            try:
                advance(sent, sender.sendmsg(sent, (), socket.MSG_NOSIGNAL))
            except BlockingIOError:
                full += 1
        with suppress(BlockingIOError):
            advance(received, receiver.recvmsg_into(received)[0])
    return full


def advance(queue: list[memoryview], count: int) -> None:
    assert count, "the other end is there"
    while count:
        first = queue.pop(0)
        if count < len(first):
            queue.insert(0, first[count:])
        count -= min(count, len(first))


@pytest.mark.parametrize(
    "sizes",
    [[48, 20], [48, 5 << 20], [48, 1, 16_336, 16_384, 7, 100_000], [3] * 9_000],
    ids=["small", "large", "mixed", "many"],
)
def test_scatter_gather_io_works_with_small_socket_buffers(pair, sizes):
    sender, receiver = pair
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # the kernel takes its least
    data = os.urandom(sum(sizes))
    view, sent = memoryview(data), []
    for size in sizes:
        sent.append(view[:size])
        view = view[size:]
    target = bytearray(len(data))
    half = memoryview(target)[: len(data) // 3], memoryview(target)[len(data) // 3 :]
    full = moved(sender, receiver, sent, [*half])
    assert target == data
    assert full or len(data) < 100_000


def test_a_tls_send_that_would_block_can_be_retried_with_additional_data(pair):
    sender, receiver = pair
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    data = os.urandom(1 << 20)
    sent, done = memoryview(data), 0
    with pytest.raises(BlockingIOError):
        while True:
            done += sender.sendmsg([sent[done : done + 100]])
    target = bytearray(len(data))
    moved(sender, receiver, [sent[done : done + 100], sent[done + 100 :]], [memoryview(target)])
    assert target == data


def test_reading_a_tls_socket_with_no_data_raises_blocking_io_error_like_a_plain_socket(pair):
    sender, receiver = pair
    for read in (
        lambda: receiver.recv(1),
        lambda: receiver.recv_into(bytearray(1)),
        lambda: receiver.recvmsg_into([memoryview(bytearray(1))]),
    ):
        with pytest.raises(BlockingIOError):
            read()
    sender.send(b"abc")
    assert receiver.recv(1) == b"a"
    assert receiver.recvmsg_into([memoryview(bytearray(9))]) == (2,), "what is decrypted is not waited for"


def test_a_closed_connection_reads_as_end_of_file(tcp_pair):
    """This holds even for an end that never reads, because no session tickets are left unread in it."""
    sender, receiver = tcp_pair
    sender.sendall(b"last words")
    sender.close()
    receiver.setblocking(True)
    assert receiver.recv(100) == b"last words"
    assert receiver.recv(100) == b""
    assert receiver.recvmsg_into([memoryview(bytearray(1))]) == (0,)


def test_a_tls_connection_raises_an_error_when_its_peer_is_gone(tcp_pair):
    sender, receiver = tcp_pair
    receiver.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    receiver.close()
    with pytest.raises(OSError) as caught:
        while True:
            sender.sendmsg([memoryview(b"anybody there?")])
    assert isinstance(caught.value, ConnectionError)


def test_a_shutdown_in_another_thread_wakes_the_reader(tcp_pair):
    _, receiver = tcp_pair
    receiver.setblocking(True)
    told = list[bytes]()
    reader = threading.Thread(target=lambda: told.append(receiver.recv(100)))
    reader.start()
    receiver.shutdown(socket.SHUT_RDWR)
    reader.join(HANG_S)
    assert told == [b""]


def test_tls_data_received_before_a_socket_shutdown_can_still_be_read(tcp_pair):
    sender, receiver = tcp_pair
    sender.sendall(b"readable")
    assert select.select([receiver], [], [], HANG_S)[0]
    receiver.shutdown(socket.SHUT_RDWR)
    assert (receiver.recv(100), receiver.recv(100)) == (b"readable", b"")


def test_an_asyncio_stream_over_tls_receives_data_that_is_already_buffered_in_the_tls_layer(tcp_pair):
    async def scenario() -> None:
        reader, writer = await links.streams(receiver, unanswered_ms=1000)
        try:
            for size in (1, 300, tls.RECORD, 1 << 20):
                data = os.urandom(size)
                sending = asyncio.create_task(asyncio.get_running_loop().sock_sendall(sender, data))
                async with asyncio.timeout(HANG_S):
                    assert await reader.readexactly(size) == data
                    await sending
        finally:
            writer.transport.abort()

    sender, receiver = tcp_pair
    asyncio.run(scenario())


def test_a_tls_link_exposes_the_options_of_its_underlying_socket(tcp_pair):
    for sock in tcp_pair:
        links.configure(sock)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == links.KEEPALIVE_S
        assert sock.version() == "TLSv1.3"


@pytest.mark.parametrize(
    "token", ["", "secret", "0" * 64, "0123456789abcdef", "CorrectHorseBatteryStaple-CorrectHorse42"]
)
def test_a_token_that_can_be_guessed_is_refused(token):
    with pytest.raises(ConfigurationError, match="--token-file"):
        certificate_authority.check_random(token)


# ---- who gets in


def serving(scenario: Callable[[str, list[bytes]], Awaitable[None]], *, spares_host: bool) -> list[bytes]:
    """Run `scenario` with a server's address, and return what the server received from accepted clients."""
    heard = list[bytes]()

    async def receive(sock: socket.socket) -> None:
        with sock:
            heard.append(await asyncio.get_running_loop().sock_recv(sock, 100))

    def raises(error: BaseException) -> None:
        raise error

    async def run() -> None:
        listener = links.listen("127.0.0.1")
        server = links.Server(listener, receive, raises, TOKEN, spares_host=spares_host)
        server.start()
        async with asyncio.timeout(HANG_S):
            await scenario(f"0.0.0.0:{listener.getsockname()[1]}", heard)
        await server.close()

    asyncio.run(run())
    return heard


async def says(address: str, token: str, *, spares_host: bool = False) -> None:
    """Connect, send a greeting, and wait for the server to close the connection."""
    loop = asyncio.get_running_loop()
    with await links.dial(address, HANG_S, token, spares_host=spares_host) as sock:
        await loop.sock_sendall(sock, b"hello")
        with suppress(ConnectionError):
            assert await loop.sock_recv(sock, 1) == b""


def test_a_client_with_the_token_gets_an_encrypted_connection():
    async def scenario(address: str, _: list[bytes]) -> None:
        await says(address, TOKEN)

    assert serving(scenario, spares_host=False) == [b"hello"]


def test_a_server_that_allows_local_plaintext_accepts_both_plaintext_and_tls_clients():
    async def scenario(address: str, _: list[bytes]) -> None:
        await says(address, "")
        await says(address, TOKEN)
        await says(address, TOKEN, spares_host=True)

    assert serving(scenario, spares_host=True) == [b"hello"] * 3


def expired() -> Identity:
    """Return credentials that the job's authority has signed, but that expired yesterday."""
    known = identity(TOKEN)
    key = load_pem_private_key(known.key, None).public_key()
    name = x509.SubjectAlternativeName([x509.DNSName(certificate_authority.NAME)])
    yesterday = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
    return known._replace(
        certificate=certificate_authority.sign(certificate_authority.authority_key(TOKEN), "orch", key, name, yesterday)
    )


@pytest.mark.parametrize("stranger", ["plain", "nameless", "another job", "expired"])
def test_a_server_rejects_clients_without_a_valid_certificate(stranger):
    async def scenario(address: str, _: list[bytes]) -> None:
        if stranger == "plain":
            await says(address, "")
            return
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # it does not care whom it talks to
        if stranger != "nameless":
            tls._load(context, expired() if stranger == "expired" else identity(ANOTHER))

        def knocks() -> None:
            port = int(address.rpartition(":")[2])
            with socket.create_connection(("127.0.0.1", port), HANG_S) as sock, context.wrap_socket(sock) as sealed:
                sealed.sendall(b"hello")
                sealed.recv(1)

        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.to_thread(knocks)

    assert serving(scenario, spares_host=False) == []


def test_a_client_rejects_servers_without_a_valid_certificate():
    async def scenario(address: str, _: list[bytes]) -> None:
        with pytest.raises(ssl.SSLError, match="certificate verify failed"):
            await links.dial(address, HANG_S, ANOTHER)

    assert serving(scenario, spares_host=True) == []


def test_the_jobs_certificates_pass_strict_x509_verification():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=identity(TOKEN, "elsewhere").authority.decode())
    tls._load(context, identity(TOKEN))

    async def scenario(address: str, _: list[bytes]) -> None:
        def greet() -> None:
            with (
                socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), HANG_S) as sock,
                context.wrap_socket(sock, server_hostname=certificate_authority.NAME) as sealed,
            ):
                sealed.sendall(b"hello")
                with suppress(ConnectionError):
                    sealed.recv(1)

        await asyncio.to_thread(greet)

    assert serving(scenario, spares_host=False) == [b"hello"]


def test_a_connection_that_is_reset_before_the_handshake_is_closed():
    with links.listen("127.0.0.1") as listener:
        sock = socket.create_connection(listener.getsockname())
    assert select.select([sock], [], [], HANG_S)[0]
    with pytest.raises(OSError, match="not connected"):
        asyncio.run(tls.encrypt(sock, TOKEN, accepted=False))
    assert sock.fileno() == -1
