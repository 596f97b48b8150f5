"""Tests of the conditions on which a dashboard that has outlived its job exits."""

import asyncio
import socket
import subprocess
import sys

import pytest

from orch_dashboard_panel import lingering, server
from orch_dashboard_panel.process import LINGERS
from orch_testing.polling import hang_limit

WITH_A_TAB = """
import asyncio, socket
from orch_dashboard_panel import lingering
lingering.DELIVERY_S = 0
page = socket.create_server(("127.0.0.1", 0))
print(page.getsockname()[1], flush=True)
asyncio.run(lingering.linger(page.getsockname()[1], lambda: 1, lambda: True))
"""


@pytest.mark.parametrize("reason", ["no tab", "resumed", "time limit"])
def test_a_dashboard_stops_lingering(run, monkeypatch, reason):
    released = []
    changes = {"DELIVERY_S": 0, "POLL_S": 0.001, "RELOAD_S": 0.01, "_release_parent": lambda: released.append(True)}
    for name, value in (changes | ({"LIMIT_S": 0.05} if reason == "time limit" else {})).items():
        monkeypatch.setattr(lingering, name, value)
    with socket.create_server(("127.0.0.1", 0)) as page:
        waiting = lingering.linger(page.getsockname()[1], lambda: reason != "no tab", lambda: reason != "resumed")
        run(asyncio.wait_for(waiting, hang_limit(10)))
    assert released


def test_a_lingering_dashboard_closes_its_output_and_gives_its_port_to_the_next_one():
    words = [sys.executable, "-c", WITH_A_TAB]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        try:
            port = int(child.stdout.readline())
            assert (child.stdout.read(), child.poll()) == (LINGERS, None)
            listener, note = server._listen("127.0.0.1", port)
            with listener:
                assert (listener.getsockname()[1], note) == (port, "")
        finally:
            child.kill()
