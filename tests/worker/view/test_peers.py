"""Tests of links between two workers that share one event loop, on loopback."""

import asyncio

import pytest

from orch_core.contracts.cluster_state import Cause, View, ViewMember
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.protocol.worker.hello_exchange import Introduction
from orch_runtime.worker.view.peers import Listener, Peers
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
