"""Tests that a local rank above 0 reports a hung device to rank 0."""

from types import SimpleNamespace

from orch_runtime.protocol.worker.stall_clock import Sample
from orch_runtime.worker.sharded import local_rank_thread
from orch_runtime.worker.sharded.local_rank_messages import DeviceStalled


def test_a_stall_is_reported_while_it_grows_and_once_when_it_is_over(monkeypatch):
    markers, posted = iter([1, 2, 2, 2, 3, 4]), []
    watch = SimpleNamespace(start=lambda: None, sample=lambda _: Sample(next(markers)))
    monkeypatch.setattr(local_rank_thread, "DeviceWatch", lambda _: watch)
    bridge = SimpleNamespace(read=lambda: SimpleNamespace(told=SimpleNamespace(device="cuda:0")))
    thread = local_rank_thread.LocalRankThread(None, bridge, SimpleNamespace(rank=3, post=posted.append), None)
    for now in range(6):
        thread._watch_device(now)
    assert posted == [DeviceStalled(3, 1.0), DeviceStalled(3, 2.0), DeviceStalled(3, 0.0)]
