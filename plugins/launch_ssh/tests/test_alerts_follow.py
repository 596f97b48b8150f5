"""Tests that a job of `orch run --on ssh:... --dashboard` sends its alerts without its submitting host."""

import json
import queue
import re
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest

from orch_testing.live import HANG_S, POLL_S
from orch_testing.netns import Host, Hosts, why_not
from orch_testing.polling import wait_until
from ssh_servers import SSHD, start_servers
from tests.support import lost_hosts
from tests.support.launched import JOB, Launched

pytestmark = [
    pytest.mark.live,
    pytest.mark.clock,  # AllReport holds only while each process reports before its series is stale, after 5 s
    pytest.mark.thorough,
    pytest.mark.timeout(600),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]

SECRET = "secret-of-the-webhook"
RULES = """
groups:
  - name: mine
    rules:
      - alert: AllReport
        expr: >-
          count(orch_step_number) == 3 and count(orch_raft_term) == 3
          and count(process_uptime_seconds{orch_role="agent"}) >= 3
x-orch: {receivers: [{name: ops, webhook: "URL"}]}
"""


class Webhook:
    """The notifications that a webhook has received, as (sender's address, alert, status)."""

    def __init__(self) -> None:
        self.url = ""
        self.arriving = queue.Queue()
        self.received = []

    def senders(self, alert: str, status: str = "firing", *, count: int = 1) -> list[str]:
        """Wait until `count` hosts have sent a notification, and return their addresses in order."""
        while len(found := dict.fromkeys(n[0] for n in self.received if n[1:] == (alert, status))) < count:
            try:
                self.received.append(self.arriving.get(timeout=HANG_S))
            except queue.Empty:
                pytest.fail(f"{alert} is not {status}: {self.received}")
        return [*found]


@contextmanager
def webhook_on(host: Host) -> Iterator[Webhook]:
    webhook = Webhook()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            webhook.arriving.put((self.client_address[0], body["groupLabels"]["alertname"], body["status"]))
            self.send_response(200)
            self.end_headers()

    with host.call(lambda: HTTPServer((host.address, 0), Handler)) as server:
        webhook.url = f"http://{host.address}:{server.server_port}/{SECRET}"
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield webhook
        finally:
            server.shutdown()
            thread.join()


def test_alerts_move_to_another_host_and_back(tmp_path: Path) -> None:
    with Hosts("abcdz") as hosts, Launched(hosts["a"], tmp_path) as job, webhook_on(hosts["z"]) as webhook:
        known = start_servers([hosts[name] for name in "bcd"], tmp_path)
        options = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
        home, workers = tmp_path / ".orch", [hosts[name].address for name in "bcd"]
        home.mkdir()
        (home / "alerts.yaml").write_text(RULES.replace("URL", webhook.url))
        lost_hosts.submit(job, "--dashboard", "--on", f"ssh:{','.join(workers)}", *options)
        assert webhook.senders("AllReport") == [hosts["a"].address]

        job.move_to(hosts["z"])
        lost_hosts.power_off(hosts, set(), hosts["a"])
        (home / "alerts.yaml").rename(tmp_path / "away.yaml")  # other hosts may not share this folder
        [stand_in] = webhook.senders("SubmittingHostLost")
        assert stand_in in workers
        assert webhook.senders("AllReport", count=2)[1] == stand_in
        assert SECRET not in job.orch("status", "--json")

        [described] = home.glob(f"{JOB}@*/dashboard.json")
        process = Path("/proc", str(json.loads(described.read_text())["pid"]))
        (tmp_path / "away.yaml").rename(home / "alerts.yaml")
        job.attach()  # at another address than before
        assert webhook.senders("AllReport", count=3)[2] == hosts["z"].address
        assert webhook.senders("SubmittingHostLost", "resolved") == [stand_in]
        assert len(re.findall(r"dashboard: http\S+", job.output())) == 2
        wait_until(lambda: not process.exists(), "the stand-in still runs", timeout_s=HANG_S, interval_s=POLL_S)

        while not webhook.arriving.empty():
            webhook.received.append(webhook.arriving.get())
        assert (stand_in, "AllReport", "resolved") not in webhook.received
        assert not {"CoordinatorLost", "QuorumLost", "NoLeader"} & {alert for _, alert, _ in webhook.received}
        job.orch("stop")
        assert job.end() == 0, job.output()[-3000:]
