"""Tests of the reader that all viewers share."""

import asyncio
from collections import Counter

import pytest

from orch_dashboard_panel.pages import reader
from orch_dashboard_panel.pages.content.job_view import Loading


def test_viewers_share_requests_which_end_when_nobody_uses_them(run, tmp_path, monkeypatch):
    monkeypatch.setattr(reader, "TICK_S", 0)
    shared, fetched = reader.Reader(tmp_path, tmp_path), Counter()

    async def fetch(requests):
        fetched.update(requests)
        if requests[0][0] == "query":
            await asyncio.Event().wait()  # it delays nothing else
        return [{"step": 1}]

    async def main():
        assert shared.view(60) is shared.view(60)
        for request in (("status",), ("status",), ("query", "slow")):
            with pytest.raises(Loading):
                shared.view(60).fetch(*request)
        ticks = asyncio.Queue()
        shared.listeners.add(lambda: ticks.put_nowait(shared.tick))
        running = asyncio.create_task(shared.run())
        while await ticks.get() < 2 * reader.KEPT_TICKS:
            pass
        running.cancel()
        await asyncio.wait([running])

    monkeypatch.setattr(shared, "_fetch", fetch)
    run(main())
    assert fetched == {("status",): reader.KEPT_TICKS, ("query", "slow"): 1}
    with pytest.raises(Loading):  # an old result is not passed off as current
        shared.view(60).fetch("status")
