"""Tests of the record by which a leaked socket fails the test that has leaked it."""

import asyncio
import socket
import threading

from tests.support import open_sockets


def test_sockets_in_a_reference_cycle_are_closed_and_traced_to_their_origin():
    cycle = [*socket.socketpair()]
    cycle.append(cycle)
    (found,) = open_sockets.close_leaked(0)
    assert found.startswith(f"socket of {__file__}:")
    assert [one.fileno() for one in cycle[:2]] == [-1, -1]


def test_an_event_loop_counts_until_it_is_closed():
    asyncio.new_event_loop().close()
    assert open_sockets.close_leaked(0) == []
    loop = asyncio.SelectorEventLoop()
    loop._close_self_pipe = lambda: None  # its sockets are closed by then
    assert len(open_sockets.close_leaked(0)) == 1
    loop.close()


def test_a_socket_that_another_thread_is_about_to_close_is_no_leak():
    closing = threading.Timer(0.02, socket.socket().close)
    closing.start()
    assert open_sockets.close_leaked(60) == []
    closing.join()
