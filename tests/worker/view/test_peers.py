"""Tests of links and probes between two workers that share one event loop, on loopback."""

import asyncio
import os
import socket
from contextlib import ExitStack

import pytest

from orch_core.contracts.cluster_state import Cause, View, ViewMember
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.protocol.worker.hello_exchange import Introduction
from orch_runtime.worker.view.peers import LinkWatch, Listener, Peers
from orch_runtime.worker.view.state_sender import StateSender

HANG_S = 60.0
A, B = WorkerId("w0.1"), WorkerId("w1.1")


def ignore(*_):
    pass


def test_an_error_of_our_own_behind_a_hello_is_told():
    async def scenario():
        failed = asyncio.get_running_loop().create_future()

        def breaks(_):
            raise RuntimeError("a bug")

        listener = Peers("127.0.0.1", "token", Listener(breaks, ignore, ignore, failed.set_result), StateSender())
        caller = Peers("127.0.0.1", "token", Listener(ignore, ignore, ignore, ignore), StateSender())
        members = (ViewMember(A, listener.address), ViewMember(B, caller.address))
        view = View(ViewNumber(1), members, Cause.START, "a test's", Step(0), 0.0)
        listener.start()
        caller.start()
        try:
            caller.greet(Introduction(view, B), (A,))
            async with asyncio.timeout(HANG_S):
                with pytest.raises(RuntimeError, match="a bug"):
                    raise await failed
        finally:
            await caller.close()
            await listener.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("nonsense", ["nowhere", "no-such-host.invalid:1", f"{'x' * 64}.invalid:1"])
def test_an_address_that_is_none_is_a_peer_that_does_not_answer(nonsense):
    """An invalid address from another worker must not crash this worker."""

    async def scenario():
        failed = asyncio.get_running_loop().create_future()
        caller = Peers("127.0.0.1", "token", Listener(ignore, ignore, ignore, failed.set_result), StateSender())
        members = (ViewMember(A, nonsense), ViewMember(B, caller.address))
        caller.start()
        try:
            caller.greet(Introduction(View(ViewNumber(1), members, Cause.START, "a test's", Step(0), 0.0), B), (A,))
            (dialling,) = caller._views[1].tasks
            done, _ = await asyncio.wait([dialling, failed], timeout=0.5)
            assert not done
        finally:
            await caller.close()

    asyncio.run(scenario())


def peers(token, reached=ignore):
    return Peers("127.0.0.1", token, Listener(ignore, ignore, reached, ignore), StateSender())


def probing(scenario, *, token="token"):
    async def run():
        news = asyncio.Queue()
        one, other = peers("token", lambda: news.put_nowait(None)), peers(token)
        one.start()
        other.start()
        try:
            async with asyncio.timeout(HANG_S):
                await scenario(one, other, news)
        finally:
            await one.close()
            await other.close()

    asyncio.run(run())


def test_closing_ends_the_connection_of_a_joiner_that_still_waits():
    async def scenario():
        feeds, (ours, theirs) = StateSender(), socket.socketpair()
        member = Peers("127.0.0.1", "token", Listener(ignore, ignore, ignore, ignore), feeds)
        member.start()
        feeds.accept(B, ours, None)
        await member.close()
        with theirs:
            assert theirs.recv(1, socket.MSG_DONTWAIT) == b""

    asyncio.run(scenario())


def test_who_answers_is_reached_until_it_does_not():
    async def scenario(one, other, news):
        leaves = peers("token")
        leaves.start()
        one.probe.aim({B: leaves.address})
        await news.get()
        assert one.probe.reached == {B}
        await leaves.close()
        await news.get()
        assert one.probe.reached == frozenset()

    probing(scenario)


def test_nobody_is_reached_who_is_not_asked_any_more():
    async def scenario(one, other, news):
        one.probe.aim({B: other.address})
        await news.get()
        one.probe.aim({})
        await news.get()
        assert one.probe.reached == frozenset()

    probing(scenario)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "nowhere.invalid:80", "no address"])
def test_an_address_at_which_nobody_answers_is_only_not_reached(address):
    async def scenario(one, other, news):
        one.probe.aim({B: other.address, WorkerId("w2.1"): address})
        await news.get()
        assert one.probe.reached == {B}

    probing(scenario)


def test_who_does_not_know_the_token_is_not_answered():
    async def scenario(one, other, news):
        one.probe.aim({B: other.address})
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await news.get()
        assert one.probe.reached == frozenset()

    probing(scenario, token="another")


def test_the_end_of_an_old_link_is_not_taken_for_that_of_a_new_one_with_its_descriptor():
    broken = []
    watch = LinkWatch(lambda view, peer, silent: broken.append(view))
    with ExitStack() as stack:
        stack.callback(watch._epoll.close)
        old, old_peer, new, new_peer = map(stack.enter_context, (*socket.socketpair(), *socket.socketpair()))
        watch.add(5, "w1.1", old)
        stack.enter_context(old.dup())  # keeps it in the epoll, as a thread that is interrupted in close() does
        old_peer.close()
        reused = stack.enter_context(socket.socket(fileno=os.dup2(new.fileno(), old.detach())))
        watch.forget(6)
        watch.add(6, "w1.1", reused)
        watch._ended()
        assert broken == []
        new_peer.close()
        watch._ended()
        assert broken == [6]
