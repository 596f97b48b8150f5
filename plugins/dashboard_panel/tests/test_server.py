"""Tests of the dashboard as a process: ports, shutdown and persistence."""

import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from websockets.sync.client import connect

from orch_core.contracts.errors import PluginError
from orch_core.contracts.ids import JobName
from orch_dashboard_panel import server
from orch_dashboard_panel.process import DashboardProcess
from orch_runtime.api.host import pidfd_open
from orch_testing.polling import hang_limit, wait_until

TOKEN = "0123456789abcdef"
NOBODY = 65534
WAIT_S = hang_limit(20.0)

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    with living(tmp_path) as path:
        yield path


@contextmanager
def living(root: Path) -> Iterator[Path]:
    """Yield the folder of a job that appears to be running, because this test holds the agent's lock."""
    path = root / "demo"
    path.mkdir()
    described = {
        "job": "demo",
        "agent_pid": os.getpid(),
        "coordinators": [],
        "token": TOKEN,
        "spec": {"name": "demo"},
        "started_at": time.time(),
    }
    (path / "job.json").write_text(json.dumps(described))
    with (path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield path


@pytest.fixture
def start(folder: Path) -> Iterator[Callable[..., DashboardProcess]]:
    started: list[DashboardProcess] = []

    def starter(port: int = 0) -> DashboardProcess:
        made = DashboardProcess(JobName("demo"), folder, port)
        started.append(made)
        made.start()
        return made

    yield starter
    for each in started:
        each.close()


@pytest.fixture(scope="module")
def shared_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with living(tmp_path_factory.mktemp("shared")) as path:
        yield path


@pytest.fixture(scope="module")
def running(shared_folder: Path) -> Iterator[DashboardProcess]:
    """Yield a dashboard shared by the tests that do not modify it, because starting one takes longer than they do."""
    dashboard = DashboardProcess(JobName("demo"), shared_folder, 0)
    dashboard.start()
    yield dashboard
    dashboard.close()


def bearer(dashboard: DashboardProcess) -> dict[str, str]:
    return {"authorization": f"Bearer {dashboard.addresses['token']}"}


def get(dashboard: DashboardProcess, path: str) -> Any:
    request = urllib.request.Request(dashboard.addresses["page"] + path, headers=bearer(dashboard))
    with urllib.request.urlopen(request, timeout=10) as answer:
        return json.loads(answer.read())


def newest(dashboard: DashboardProcess, query: str) -> list[float]:
    found = get(dashboard, f"api/v1/query?query={query}")["data"]["result"]
    return [float(row["value"][1]) for row in found]


def send(dashboard: DashboardProcess, value: float) -> None:
    """Send a loss value to the dashboard with the SDK's OTLP/HTTP exporter."""
    from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
    from opentelemetry.sdk.resources import Resource

    exporter = OTLPMetricExporter(endpoint=dashboard.addresses["otlp_http"] + "/v1/metrics", headers=bearer(dashboard))
    reader = PeriodicExportingMetricReader(exporter, export_interval_millis=3_600_000)
    meters = MeterProvider([reader], resource=Resource({"orch.worker": "w0"}))
    meters.get_meter("test").create_gauge("orch.train.loss", "1").set(value)
    meters.shutdown()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_what_was_sent_survives_a_restart(start: Callable[..., DashboardProcess]) -> None:
    first = start()
    assert get(first, "api/v1/job")["name"] == "demo"  # a request raises the dashboard's CPU priority
    send(first, 0.5)
    assert newest(first, "orch_train_loss_ratio") == [0.5]
    first.close()
    second = start()
    assert second.addresses["otlp_grpc"] == first.addresses["otlp_grpc"], "the job's processes still send there"
    for name in ("token", "otlp_headers"):
        assert second.addresses[name] == first.addresses[name], "programs and the job's processes keep theirs"
    for name in ("visit", "logged", "all_jobs"):
        printed = first.addresses[name].partition("?")[2]
        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            urllib.request.urlopen(f"{second.addresses['page']}api/v1/job?{printed}", timeout=10)
        refused.value.close()
    assert newest(second, "last_over_time(orch_train_loss_ratio[1h])") == [0.5]


def test_a_busy_port_is_said_and_the_next_one_taken(start: Callable[..., DashboardProcess]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        dashboard = start(port)
        assert dashboard.addresses["note"].startswith(f"port {port} is in use, so the page is on port ")
        assert dashboard.addresses["page"] != f"http://localhost:{port}/"


def test_a_second_dashboard_of_a_job_is_the_first_one(running: DashboardProcess, shared_folder: Path) -> None:
    second = DashboardProcess(JobName("demo"), shared_folder, 0)
    second.start()
    second.close()
    assert second.addresses == running.addresses
    for name in ("dashboard.json", "dashboard.token"):
        assert (shared_folder / name).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("terminals", [(), (1,), (2,), (1, 2)])
def test_only_a_terminal_gets_tokens_that_work_for_anybody(running, shared_folder, monkeypatch, terminals) -> None:
    monkeypatch.setattr(os, "isatty", terminals.__contains__)
    with closing(DashboardProcess(JobName("demo"), shared_folder, 0)) as second:
        second.show_all_jobs()
        printed = re.findall(r"http\S+", f"{second.start()}\n{second.note}")
    names = ("visit", "all_jobs") if terminals == (1, 2) else ("logged",)
    assert printed == [running.addresses[name] for name in names]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as a second user")
def test_the_address_in_a_log_opens_nothing_for_another_user(running: DashboardProcess) -> None:
    def status(link: str, *options: str, user: int = 0) -> str:
        words = ["curl", "-qs", "--noproxy", "*", "-o", os.devnull, "-w", "%{http_code}", *options]
        words.append(link.replace("?", "api/v1/job?"))
        return subprocess.run(words, user=user, stdout=subprocess.PIPE, text=True, check=False).stdout

    logged = running.addresses["logged"]
    assert (status(logged, "-4"), status(logged, "-4", user=NOBODY)) == ("200", "401")
    assert status(running.addresses["visit"], user=NOBODY) == "200"
    with socket.create_connection(("127.0.0.1", urlsplit(logged).port)) as owners:
        forwarded = f"X-Forwarded-For: 127.0.0.1:{owners.getsockname()[1]}"
        assert status(logged, "-4", "-H", forwarded, user=NOBODY) == "401"


def test_a_port_that_is_busy_on_the_other_address_of_localhost_is_not_used() -> None:
    try:
        taken = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this host has no IPv6")
    with taken:
        listeners, note = server._listen("127.0.0.1", taken.getsockname()[1])
    for listener in listeners:
        listener.close()
    assert "is in use" in note


def test_it_ends_with_who_has_started_it(folder: Path) -> None:
    program = (
        "import sys, time; from pathlib import Path; from orch_dashboard_panel.process import DashboardProcess\n"
        f"made = DashboardProcess('demo', Path({str(folder)!r}), 0); made.start()\n"
        "print(made.addresses['pid'], flush=True); time.sleep(60)"
    )
    parent = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    assert parent.stdout is not None
    child = pidfd_open(int(parent.stdout.readline()))
    parent.send_signal(signal.SIGKILL)
    parent.wait()
    parent.stdout.close()
    import select

    assert select.select([child], [], [], WAIT_S)[0], "the dashboard has outlived its parent"
    os.close(child)


def test_a_viewer_that_reads_nothing_costs_nothing_and_leaves_nothing(running: DashboardProcess) -> None:
    address = running.addresses["page"].replace("http", "ws") + "api/v1/stream?topics=job,alerts,insights,phases"
    with connect(address, additional_headers=bearer(running)) as viewer:
        assert json.loads(viewer.recv(timeout=WAIT_S))["topic"] in ("job", "alerts", "insights", "phases")
        raw = socket.create_connection(("127.0.0.1", int(running.addresses["otlp_http"].rsplit(":", 1)[1])))
        raw.sendall(b"GET /api/v1/stream?topics=job HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n")
        raw.close()
    assert get(running, "api/v1/job")["name"] == "demo"


def test_a_folder_without_a_job_is_one_sentence(tmp_path: Path) -> None:
    with pytest.raises(PluginError, match="no job's folder"):
        DashboardProcess(JobName("demo"), tmp_path, 0).start()


def test_off_loopback_a_token_is_printed_that_opens_the_page_and_is_not_the_jobs(folder: Path) -> None:
    dashboard = DashboardProcess(JobName("demo"), folder, 0, "0.0.0.0")
    try:
        visit = urlsplit(dashboard.start())
        assert "the page is not encrypted" in dashboard.note
        assert dashboard.receiver().startswith("http://127.0.0.1:")
        token = parse_qs(visit.query)["token"][0]
        assert token not in TOKEN
        page = f"http://127.0.0.1:{visit.port}/"
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(page, timeout=30)
        refused.value.close()
        assert refused.value.code == 401
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        with browser.open(f"{page}?token={token}", timeout=100) as answer:
            assert answer.url == page, "the token is in the address once"
        with browser.open(f"{page}api/v1/job", timeout=30) as answer:
            assert json.loads(answer.read())["name"] == "demo"
    finally:
        dashboard.close()


def test_an_order_to_a_job_that_does_not_run_is_refused_by_the_command_line(running: DashboardProcess) -> None:
    request = urllib.request.Request(
        running.addresses["page"] + "api/v1/workers/w0/drain",
        b"{}",
        {**bearer(running), "content-type": "application/json"},
    )
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.urlopen(request, timeout=30)
    assert refused.value.code == 409
    assert json.loads(refused.value.read())["detail"]
    refused.value.close()


def test_a_stand_in_has_the_rules_of_the_submitting_host(folder: Path) -> None:
    described = json.loads((folder / "job.json").read_text())
    described["spec"]["cluster"] = {"backend": "ssh", "coordinators": 3}
    (folder / "job.json").write_text(json.dumps(described))
    notified = folder / "notified"
    dashboard = DashboardProcess(JobName("demo"), folder, 0)
    dashboard.stand_in(f"x-orch: {{receivers: [{{name: ops, group_wait: 0, command: [tee, {notified}]}}]}}")
    try:
        assert "?token=" in dashboard.start()
        wait_until(
            lambda: notified.exists() and "SubmittingHostLost" in notified.read_text(),
            timeout_s=WAIT_S,
            interval_s=0.05,
        )
    finally:
        dashboard.close()


@pytest.mark.parametrize("is_orphan", [False, True])
def test_a_dashboard_whose_parent_has_died_is_awaited_and_not_adopted(tmp_path, monkeypatch, is_orphan):
    running = server.Addresses(pid=os.getpid(), ends_with=os.getppid() + is_orphan)
    holders = iter([running, running, None])
    monkeypatch.setattr(server, "_lock_holder", lambda _: next(holders))
    assert server.existing(tmp_path) == (None if is_orphan else running)
