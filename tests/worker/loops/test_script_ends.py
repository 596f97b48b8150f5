"""A holder's wait for the other members' scripts."""

from types import SimpleNamespace

import pytest

from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.view import script_ends
from orch_runtime.worker.view.request_links import PeerBusy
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
        answer = PeerBusy() if is_busy and now < main_ends_at else Blob(now >= main_ends_at)
        return {worker: answer if worker == "w0.1" else OSError("no route") for worker in requests}

    monkeypatch.setattr(script_ends, "time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    bridge = SimpleNamespace(news=SimpleNamespace(living=None), request_links=SimpleNamespace(ask=ask))
    script_ends.await_scripts(bridge, [f"w{slot}.1" for slot in range(8)])
    assert 0 <= now - max(ABSENCE_S, main_ends_at) < 2
