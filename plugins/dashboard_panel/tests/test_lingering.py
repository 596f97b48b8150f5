"""Tests of the conditions on which a dashboard that has outlived its job exits."""

import socket
import subprocess
import sys

import pytest

from orch_dashboard_panel import lingering, server
from orch_dashboard_panel.process import LINGERS
from orch_testing.polling import hang_limit

DASHBOARD = """
import asyncio, socket, sys
from orch_dashboard_panel import lingering
reason = sys.argv[1]
lingering.POLL_S, lingering.RELOAD_S, lingering.LIMIT_S = 0.01, 0.5, 0.1 if reason == "time limit" else 3600
page = socket.create_server(("127.0.0.1", 0))
print(page.getsockname()[1], flush=True)
has_tabs, is_current = lambda: reason != "no tab", lambda: reason != "resumed"
asyncio.run(lingering.linger(page.getsockname()[1], asyncio.Queue().join, has_tabs, is_current))
"""


@pytest.mark.parametrize("reason", ["no tab", "resumed", "time limit"])
def test_a_dashboard_stops_lingering(reason):
    done = subprocess.run([sys.executable, "-c", DASHBOARD, reason], capture_output=True, timeout=hang_limit(30))
    assert (done.returncode, done.stdout.endswith(LINGERS)) == (0, True), done.stderr


def test_another_user_cannot_take_the_port(monkeypatch):
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as stranger:
        listener.bind("")
        listener.listen()
        stranger.connect(listener.getsockname())
        monkeypatch.setattr(lingering.os, "geteuid", lambda: 54321)
        assert not lingering._is_evicted(listener)


def test_a_lingering_dashboard_closes_its_output_and_gives_its_port_to_the_next_one():
    words = [sys.executable, "-c", DASHBOARD, ""]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        try:
            port = int(child.stdout.readline())
            assert (child.stdout.read(), child.poll()) == (LINGERS, None)
            listeners, note = server._listen("127.0.0.1", port)
            ports = {listener.getsockname()[1] for listener in listeners}
            for listener in listeners:
                listener.close()
            assert (ports, note) == ({port}, "")
        finally:
            child.kill()
