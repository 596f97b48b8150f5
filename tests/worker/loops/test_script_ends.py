"""The waits after training: a holder's for the other members' scripts, and a reader's for a holder."""

from types import SimpleNamespace

import pytest

from orch_core.contracts.errors import Unreachable
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.worker.servers.block_reader import BlockReader
from orch_runtime.worker.servers.optimizer_state_reader import StateReader
from orch_runtime.worker.view import control_bridge, script_ends
from orch_runtime.worker.view.script_ends import ABSENCE_S


@pytest.mark.parametrize(("main_ends_at", "is_busy"), [(0, False), (3 * ABSENCE_S, False), (3 * ABSENCE_S, True)])
def test_a_process_that_waits_for_members_to_finish_gives_up_on_all_unreachable_ones_after_one_timeout(
    monkeypatch, main_ends_at, is_busy
):
    now = 0.0

    def sleep(seconds):
        nonlocal now
        now += seconds

    def ask(requests, patience_s):
        answer = TimeoutError() if is_busy and now < main_ends_at else Blob(now >= main_ends_at)
        return {worker: answer if worker == "w0.1" else TimeoutError() for worker in requests}

    monkeypatch.setattr(script_ends, "time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    bridge = SimpleNamespace(news=SimpleNamespace(living=None), request_links=SimpleNamespace(ask=ask))
    bridge.busy = ["w0.1"] if is_busy else []
    script_ends.await_scripts(bridge, [f"w{slot}.1" for slot in range(8)])
    assert 0 <= now - max(ABSENCE_S, main_ends_at) < 2


@pytest.mark.parametrize("reads", ["blocks", "optimizer state"])
def test_a_reader_after_training_gives_up_on_a_holder_only_a_timeout_after_it_was_busy(monkeypatch, reads):
    def check():
        if reads == "blocks":
            BlockReader("w0.1", bridge, None, None)._check_hope(SimpleNamespace(name="weight"), 0, now)
        else:
            StateReader(None, bridge, SimpleNamespace(is_fast_forwarding=bool))._check_hope(now)

    bridge = control_bridge.ControlBridge(1)
    bridge.set_instructions(Instructions(busy=("w1.1",)), job_runs=True)
    with bridge as stepper:
        monkeypatch.setattr(type(stepper), "ended", True, raising=False)
        monkeypatch.setattr(type(stepper), "plan", object(), raising=False)
    monkeypatch.setattr(control_bridge, "time", SimpleNamespace(monotonic=lambda: now))
    now = 3 * ABSENCE_S
    check()
    bridge.set_instructions(Instructions(), job_runs=True)
    now += ABSENCE_S - 1
    check()
    now += 2
    with pytest.raises(Unreachable, match="after the end of training"):
        check()
