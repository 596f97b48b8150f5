"""Tests of probes between two workers that share one event loop, on loopback."""

import asyncio

import pytest

from orch_core.contracts.ids import WorkerId
from orch_runtime.worker.view.peers import Listener, Peers
from orch_runtime.worker.view.state_sender import StateSender

HANG_S = 60.0
OTHER = WorkerId("w1.1")


def ignore(*_):
    pass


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


def test_who_answers_is_reached_until_it_does_not():
    async def scenario(one, other, news):
        leaves = peers("token")
        leaves.start()
        one.probe.aim({OTHER: leaves.address})
        await news.get()
        assert one.probe.reached == {OTHER}
        await leaves.close()
        await news.get()
        assert one.probe.reached == frozenset()

    probing(scenario)


def test_nobody_is_reached_who_is_not_asked_any_more():
    async def scenario(one, other, news):
        one.probe.aim({OTHER: other.address})
        await news.get()
        one.probe.aim({})
        await news.get()
        assert one.probe.reached == frozenset()

    probing(scenario)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "nowhere.invalid:80", "no address"])
def test_an_address_at_which_nobody_answers_is_only_not_reached(address):
    async def scenario(one, other, news):
        one.probe.aim({OTHER: other.address, WorkerId("w2.1"): address})
        await news.get()
        assert one.probe.reached == {OTHER}

    probing(scenario)


def test_who_does_not_know_the_token_is_not_answered():
    async def scenario(one, other, news):
        one.probe.aim({OTHER: other.address})
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await news.get()
        assert one.probe.reached == frozenset()

    probing(scenario, token="another")
