"""A network that needs no privilege: what hosts say to each other passes, or waits until the cut is over."""

import asyncio
import select
import socket
import threading
from collections.abc import Iterator

import pytest

from orch_core import network
from orch_core.network import links
from orch_demo.network_relays import Relays

SILENT_S = 0.3


@pytest.fixture
def relays() -> Iterator[Relays]:
    with Relays(("a", "b", "c")) as made:
        yield made


def connect(relays: Relays, caller: str, called: str, monkeypatch: pytest.MonkeyPatch) -> tuple[socket.socket, ...]:
    """Both ends of a connection between two hosts."""
    with links.listen(relays[called].address) as listener:
        port = relays[caller].listener.getsockname()[1]
        monkeypatch.setenv(network.PROXY, f"127.0.0.1:{port}")
        near = links.dial_blocking(f"{relays[called].address}:{listener.getsockname()[1]}", 5.0)
        far, _ = listener.accept()
    for end in (near, far):
        end.settimeout(5.0)
    return near, far


def is_silent(sock: socket.socket) -> bool:
    return not select.select([sock], [], [], SILENT_S)[0]


def test_a_cut_is_silent_and_nothing_is_lost(relays: Relays, monkeypatch: pytest.MonkeyPatch):
    near, far = connect(relays, "a", "b", monkeypatch)
    with near, far:
        near.sendall(b"1")
        assert far.recv(1) == b"1"
        relays.isolate({"a"})
        near.sendall(b"2")
        far.sendall(b"3")
        assert is_silent(far) and is_silent(near)
        relays.heal()
        assert (far.recv(1), near.recv(1)) == (b"2", b"3")


def test_a_cut_amid_traffic_does_not_stop_the_relay(relays: Relays):
    began, cut = threading.Event(), threading.Event()

    async def pass_on() -> None:
        began.set()
        cut.wait()  # the relay is busy meanwhile
        await relays._open_way("a", "b")

    passing = asyncio.run_coroutine_threadsafe(pass_on(), relays._loop)
    began.wait()
    cutting = threading.Thread(target=relays.isolate, args=[{"a"}])
    cutting.start()
    cutting.join(SILENT_S)  # as far as it gets
    cut.set()
    asyncio.run_coroutine_threadsafe(relays._open_way("b", "c"), relays._loop).result(5.0)
    cutting.join()
    relays.heal()
    passing.result(5.0)


def test_hosts_on_one_side_hear_each_other(relays: Relays, monkeypatch: pytest.MonkeyPatch):
    relays.isolate({"a"})
    near, far = connect(relays, "b", "c", monkeypatch)
    with near, far:
        near.sendall(b"1")
        assert far.recv(1) == b"1"


def test_nobody_connects_across_a_cut(relays: Relays, monkeypatch: pytest.MonkeyPatch):
    relays.isolate({"a"})
    with links.listen(relays["b"].address) as listener:
        monkeypatch.setenv(network.PROXY, f"127.0.0.1:{relays['a'].listener.getsockname()[1]}")
        with pytest.raises(TimeoutError):
            links.dial_blocking(f"{relays['b'].address}:{listener.getsockname()[1]}", SILENT_S)


def test_an_end_reaches_the_other_side(relays: Relays, monkeypatch: pytest.MonkeyPatch):
    near, far = connect(relays, "a", "b", monkeypatch)
    with far:
        near.close()
        assert far.recv(1) == b""


def test_a_closed_port_is_refused(relays: Relays, monkeypatch: pytest.MonkeyPatch):
    with links.listen(relays["b"].address) as listener:
        address = f"{relays['b'].address}:{listener.getsockname()[1]}"
    monkeypatch.setenv(network.PROXY, f"127.0.0.1:{relays['a'].listener.getsockname()[1]}")
    with pytest.raises(ConnectionRefusedError):
        links.dial_blocking(address, 5.0)
