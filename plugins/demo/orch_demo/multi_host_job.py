"""A job on three hosts, started as in docs/reference/manual-start.md: a coordinator, an agent and a worker on each."""

import json
import os
import re
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from orch_core.contracts.event_kinds import EventKind
from orch_core.network import PROXY, links
from orch_demo import step_log
from orch_demo.job import ENDLESS, SCRIPT, SEED, START_S, Status, events_of, of_the_user
from orch_demo.network_relays import Relays
from orch_testing import netns
from orch_testing.live import ORCH, Hung

HOSTS = ("a", "b", "c")
JOB = "split"
DESK = "desk"
PORTS = "4711,4712"
ENDPOINT = "OTEL_EXPORTER_OTLP_ENDPOINT"
POLL_S = 0.05
ADDRESS = re.compile(r"^dashboard of job \S+: (\S+)", re.MULTILINE)

type Network = netns.Hosts | Relays


def network(*, visible: bool) -> tuple[Network, str]:
    """Return simulated hosts and a sentence that describes them. With `visible`, a local browser can reach them."""
    reason = "a browser cannot look into network namespaces" if visible else netns.why_not()
    if reason is None:
        return netns.Hosts(HOSTS), "Each host is a network namespace, and a partition drops packets without any error."
    about = "so each host is a loopback address, and what hosts send to each other passes a relay that can hold it back"
    return Relays(HOSTS), f"{reason[0].upper()}{reason[1:]}, {about}."


class Site:
    def __init__(self, folder: Path, hosts: Network) -> None:
        self.folder = folder
        self.hosts = hosts
        self.diary = folder / "diary"
        self.dashboard = ""  # its address
        self._telemetry: dict[str, str] = {}  # environment variables that configure the exporter
        self._dashboard_token = os.urandom(16).hex()  # chosen here, because the senders start first
        self._running: dict[str, Any] = {}

    def start(self, *, dashboard: bool) -> None:
        self.diary.mkdir(parents=True)
        self.folder.chmod(0o700)  # it will contain the tokens of the job and the dashboard
        (self.folder / "token").write_text(os.urandom(16).hex())
        known = ["--token-file", "token", "--insecure"]
        addresses = {name: f"{self.hosts[name].address}" for name in HOSTS}
        replicas = [word for name in HOSTS for word in ("--replica", f"c-{name}={addresses[name]}:{PORTS}")]
        script = [str(SCRIPT), "--steps", str(ENDLESS), "--diary", str(self.diary)]
        options = ["--job", JOB, "--workers", str(len(HOSTS)), "--seed", str(SEED)]
        if dashboard:
            options += ["--telemetry", "otlp"]
            with links.listen("127.0.0.1") as free:  # coordinators must know now where the page will be
                self._send_telemetry_to(f"http://localhost:{free.getsockname()[1]}/")
        for name in HOSTS:
            self._run(name, "coordinator", "--id", f"c-{name}", *replicas, *known, *options, *script)
        join = ["--join", ",".join(f"{address}:4711" for address in addresses.values()), *known]
        if dashboard:
            self._serve_dashboard(*join)
        for name in HOSTS:
            more = ["--workers", "1", "--host", addresses[name], "--name", name, "--summary", f"{name}.json"]
            self._run(name, "agent", *join, *more)
        for name in HOSTS:
            self.until(f"the agent of {name} has joined", partial(self._joined, name))
            self._run(name, "status", "--watch", "--json")

    def status(self, name: str) -> Status | None:
        """Return the latest status that `orch status --watch` has printed on the named host, or None."""
        lines = (self.folder / f"{name}-status.out").read_text().splitlines(keepends=True)
        whole = [line for line in lines if line.startswith("{") and line.endswith("\n")]
        return json.loads(whole[-1]) if whole else None

    def events(self, name: str, kind: EventKind) -> list[dict[str, Any]]:
        """Return the events of one kind that the named host has recorded."""
        return events_of(self._home(name) / f"{JOB}@{name}", kind)

    def until[T](self, what: str, look: Callable[[], T | None], timeout_s: float = START_S) -> T:
        """Poll `look` and return its first true result. Raise Hung on timeout or if a process fails."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if found := look():
                return found
            ended = [name for name, process in self._running.items() if process.poll() not in (None, 0)]
            if ended:
                raise Hung(f"{ended[0]} ended before {what}\n{self._said(ended[0])}")
            time.sleep(POLL_S)
        raise Hung(f"{what}: not within {timeout_s:.0f} s\n{''.join(map(self._said, self._running))}")

    def steps(self) -> list[step_log.Entry]:
        return step_log.progress(self.diary)

    def diaries(self) -> dict[str, list[step_log.Entry]]:
        """Return the step logs, by worker id."""
        return step_log.read(self.diary)

    def _serve_dashboard(self, *join: str) -> None:
        """Start a dashboard that reaches all hosts regardless of partitions.

        A dashboard belongs to an agent, and the hosts' agents send it telemetry from their start. So it gets its own
        agent, for a slot that the job does not have.
        """
        self._run(DESK, "agent", *join, "--places", f"w{len(HOSTS)}", "--host", "127.0.0.1", "--name", DESK)
        self.until("the dashboard's agent has joined", partial(self._joined, DESK))
        (self._home(DESK) / f"{JOB}@{DESK}" / "dashboard.token").write_text(self._dashboard_token)
        port = self._telemetry[ENDPOINT].rpartition(":")[2]
        self._run(DESK, "dashboard", "--job", f"{JOB}@{DESK}", "--port", port)
        said = self.folder / f"{DESK}-dashboard.out"
        self.dashboard = self.until("the dashboard's address", lambda: ADDRESS.search(said.read_text()))[1]
        self._send_telemetry_to(self.dashboard)  # another port if that was taken meanwhile

    def _send_telemetry_to(self, page: str) -> None:
        """Make processes that are started from now on send their telemetry to the URL `page`."""
        endpoint = page.partition("?")[0].rstrip("/")  # without the page's token
        self._telemetry = {
            ENDPOINT: endpoint,
            "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
            "OTEL_EXPORTER_OTLP_HEADERS": f"authorization=Bearer%20{self._dashboard_token}",
        }

    def end(self) -> dict[str, Any]:
        """Run `orch stop`, wait for the job to end, and return its summary."""
        self._run(HOSTS[0], "stop")
        dashboard = self._running.pop(f"{DESK}-dashboard", None)
        self.until("the job has ended", lambda: all(process.poll() == 0 for process in self._running.values()))
        if dashboard is not None:
            dashboard.terminate()
            dashboard.wait()  # the dashboard saves its data on exit
        found: dict[str, Any] = json.loads((self.folder / f"{HOSTS[0]}.json").read_text())
        return found

    def _run(self, name: str, verb: str, *argv: str) -> None:
        env = {k: v for k, v in os.environ.items() if not of_the_user(k)}
        env |= {"ORCH_HOME": str(self._home(name)), "OMP_NUM_THREADS": "1"} | self._telemetry
        host, beside = (HOSTS[0], ["env", "-u", PROXY]) if name == DESK else (name, [])
        with (self.folder / f"{name}-{verb}.out").open("wb") as out:
            self._running[f"{name}-{verb}"] = self.hosts[host].popen(
                [*beside, *ORCH, verb, *argv],
                env=env,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def _joined(self, name: str) -> bool:
        return (self._home(name) / f"{JOB}@{name}" / "job.json").exists()

    def _home(self, name: str) -> Path:
        return self.folder / name

    def _said(self, name: str) -> str:
        return f"--- {name}\n{(self.folder / f'{name}.out').read_text(errors='replace')[-1500:]}\n"
