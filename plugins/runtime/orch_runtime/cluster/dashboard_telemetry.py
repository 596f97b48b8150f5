"""The configuration that sends telemetry from remote hosts to a job's dashboard.

Agents and workers send directly to a dashboard port that accepts only the job's credentials. The agent sets the
standard OpenTelemetry environment variables for this, and its workers inherit them. So every exporter treats the
dashboard like any other receiver, with its usual queues, timeouts and counts of dropped data.

In a job whose coordinators can change hosts, the dashboard can change hosts too. But the variables of a running process
cannot be changed. They therefore point to a TCP relay in the agent, which forwards the data to the dashboard's current
host.
"""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from orch_core import network, plugins
from orch_core.contracts.address import host_of
from orch_core.contracts.errors import PluginError
from orch_core.contracts.exporter import Dashboard
from orch_core.contracts.ids import SUBMITTER, AgentId
from orch_core.contracts.job import JobSpec
from orch_core.filesystem import write_atomically
from orch_core.network.certificate_authority import identity
from orch_runtime.cluster.dashboard_duty import DashboardDuty
from orch_runtime.cluster.launcher_factory import RECEIVER
from orch_runtime.cluster.relay import HOST as RELAY_HOST
from orch_runtime.cluster.relay import Relay
from orch_runtime.cluster.submit_host_state import Submission
from orch_runtime.frontend.job_dashboard import OTLP, SIGNALS, DashboardInfo, sending_to
from orch_runtime.frontend.options.shared import DASHBOARD_HOST

FILES = {"CERTIFICATE": "authority.pem", "CLIENT_KEY": "key.pem", "CLIENT_CERTIFICATE": "certificate.pem"}


@contextlib.contextmanager
def duty_of_submitter(
    folder: Path, spec: JobSpec, own: Submission, shown: DashboardInfo | None, announce: Callable[[str], None]
) -> Iterator[DashboardDuty | None]:
    """Keep the dashboard running during a `with` block, on the host that has submitted the job.

    `shown` describes the dashboard that is already running. It is None if the job sends its telemetry elsewhere.

    Yield the object that watches and restarts the dashboard. If there is no dashboard that could fail over to another
    host, do nothing and yield None.
    """
    if own.ports is None or own.dashboard_port is None or shown is None or not shown.receiver_for_hosts:
        yield None
        return
    page = own.dashboard_port, own.dashboard_host, own.dashboard_url
    make = partial(_make, folder, spec, host_of(own.ports[0]), *page)
    with DashboardDuty(SUBMITTER, make, announce, shown.dashboard) as duty:
        yield duty


@contextlib.contextmanager
def follow_dashboard(
    folder: Path, spec: JobSpec, token: str, agent: AgentId, host: str
) -> Iterator[DashboardDuty | None]:
    """Send this host's telemetry to the job's dashboard during a `with` block, even if the dashboard changes hosts.

    Yield an object that starts the dashboard on this host when the leader asks for it. Yield None if the job has no
    dashboard, or if its dashboard cannot change hosts. `host` is this host's address.
    """
    first = os.environ.get(RECEIVER, "")
    if not first or not spec.coordinators_move:
        send_to_dashboard(folder, token)
        yield None
        return
    make = partial(_make, folder, spec, host, 0, DASHBOARD_HOST, "")
    duty = DashboardDuty(agent, make, lambda sentence: print(f"orch: {sentence}", file=sys.stderr))
    relay = Relay(lambda: urlsplit(first if duty.placement is None else duty.placement.receiver).netloc)
    with duty, contextlib.closing(relay):
        os.environ.update(variables(f"{urlsplit(first).scheme}://{relay.start()}", folder, token, os.environ))
        yield duty


def _make(folder: Path, spec: JobSpec, address: str, port: int, host: str, url: str) -> Dashboard:
    """Create a dashboard that receives telemetry from other hosts at `address`.

    Raises OrchError if no installed plugin provides the job's dashboard.
    """
    dashboard = plugins.installed().make_dashboard(spec.dashboard_plugin, spec, folder, port, host, url)
    if dashboard is None:
        raise PluginError(f"the dashboard plugin {spec.dashboard_plugin} has no page for this job")
    dashboard.receive_at(address)
    return dashboard


def send_to_dashboard(folder: Path, token: str) -> bool:
    """Set environment variables so that this process and its children send telemetry to the job's dashboard.

    The dashboard's address comes from the host that launched this agent. Return False without changing anything if that
    host has passed no address, and True otherwise. TLS certificates are written to the job folder `folder`.
    """
    receiver = os.environ.get(RECEIVER, "")
    if receiver:
        os.environ.update(variables(receiver, folder, token, os.environ))
    return bool(receiver)


def check_receiver(receiver: str) -> None:
    """Raise PluginError unless a dashboard's URL for telemetry from other hosts, `receiver`, uses TLS."""
    if not receiver.startswith("https:"):
        raise PluginError(
            "the dashboard plugin would receive telemetry from other hosts without encryption: upgrade the plugin, or "
            "leave out --dashboard"
        )


def variables(receiver: str, folder: Path, token: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the OpenTelemetry environment variables that send telemetry to the URL `receiver`.

    The receiver authenticates senders by certificate, so certificates that are derived from the job's `token` are
    written to `folder`. Raises PluginError for a receiver without TLS.

    If `environment` already sets a separate endpoint for one kind of telemetry, such as traces, that endpoint is kept.
    """
    check_receiver(receiver)
    certificates = identity(token)
    for name, text in zip(
        FILES.values(), (certificates.authority, certificates.key, certificates.certificate), strict=True
    ):
        write_atomically(folder / name, text, mode=0o600)
    credentials = {option: str(folder / name) for option, name in FILES.items()}
    per_signal = {
        f"{OTLP}{signal}_{option}": value
        for signal in SIGNALS
        if not environment.get(f"{OTLP}{signal}_ENDPOINT")
        for option, value in credentials.items()
    }
    return (
        sending_to(receiver, environment)
        | per_signal
        | _proxy_variables(urlsplit(receiver).hostname or "", environment)
    )


def _proxy_variables(host: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that tell gRPC whether to reach `host` through a proxy.

    If the user has configured a proxy for orch's own connections, gRPC uses it. Otherwise gRPC connects directly.
    Without these variables, it would use the system's proxy for internet access.
    """
    if (proxy := network.proxy()) and host != RELAY_HOST:
        return {"grpc_proxy": f"http://{proxy}"}
    unproxied = environment.get("no_grpc_proxy") or environment.get("no_proxy") or environment.get("NO_PROXY")
    return {"no_grpc_proxy": f"{unproxied},{host}" if unproxied else host}
