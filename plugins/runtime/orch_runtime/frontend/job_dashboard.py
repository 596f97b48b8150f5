"""The dashboard that `orch run --dashboard` starts, and the OpenTelemetry variables that send telemetry to it."""

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from orch_core import plugins
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.shared import DashboardOptions

if TYPE_CHECKING:
    from orch_core.contracts.exporter import Dashboard
    from orch_core.contracts.job import JobFile
    from orch_runtime.agent.folder import JobFolder

# Standard OpenTelemetry variables.
OTLP = "OTEL_EXPORTER_OTLP_"
SIGNALS = ("METRICS", "TRACES", "LOGS")

ENDPOINT = f"{OTLP}ENDPOINT"
PROTOCOL = f"{OTLP}PROTOCOL"
TIMEOUT = f"{OTLP}TIMEOUT"
HISTOGRAMS = f"{OTLP}METRICS_DEFAULT_HISTOGRAM_AGGREGATION"
EXPONENTIAL = "base2_exponential_bucket_histogram"
PATIENCE_MS = "10000"  # the dashboard has a lower priority than training, so it may respond slowly


@dataclass(frozen=True, slots=True)
class DashboardInfo:
    """A started dashboard, the messages that announce it, and the address where other hosts send it telemetry.

    All fields are empty if the job has no dashboard.
    """

    words: Sequence[str] = ()  # messages to print at startup
    receiver_for_hosts: str = ""  # see `Dashboard.receiver_for_hosts`
    dashboard: Dashboard | None = None


@contextlib.contextmanager
def show_dashboard(
    options: DashboardOptions, folder: JobFolder, job: JobFile, host: str = ""
) -> Iterator[DashboardInfo]:
    """Run the job's dashboard in a separate process during a `with` block, if `--dashboard` was given.

    Normally this sets OpenTelemetry variables in `os.environ`, so that the job's processes on this host send their
    telemetry to the dashboard. If the user has configured another destination, that destination is kept, and the
    dashboard asks the job for a second copy of the telemetry.

    `host` is the address at which other hosts reach this one, or "" if that address is unknown.
    """
    if options.dashboard_port is None:
        yield DashboardInfo()
        return
    where = options.dashboard_port, options.dashboard_host, options.dashboard_url
    dashboard = plugins.installed().make_dashboard(job.spec.dashboard_plugin, job.spec, folder.path, *where)
    if dashboard is None:
        yield DashboardInfo()
        return
    from orch_runtime.frontend.dashboard_attachment import attached, receiving_host

    plugin = job.spec.dashboard_plugin
    configured = {name: os.environ[name] for name in _endpoints() if os.environ.get(name)}
    attaches = bool(configured) or job.spec.telemetry != plugins.installed().choose_telemetry(plugin)
    with contextlib.closing(dashboard), contextlib.ExitStack() as stack:
        if host or attaches:
            dashboard.receive_at(host or receiving_host(job))
        messages = [f"dashboard: {dashboard.start()}", *filter(None, [dashboard.note])]
        if attaches:
            stack.enter_context(attached(dashboard, plugin, folder.path, print_notice))
        remedy = "" if dashboard.receiver_to_attach() else "; unset it to see this job in the dashboard"
        messages += [f"telemetry is sent to {to} because {name} is set{remedy}" for name, to in configured.items()]
        if ENDPOINT in configured:
            yield DashboardInfo(messages, "", dashboard)
            return
        if receiver := dashboard.receiver():
            os.environ.update(sending_to(receiver, os.environ) | with_headers(dashboard.receiver_headers(), os.environ))
        yield DashboardInfo(messages, dashboard.receiver_for_hosts(), dashboard)


def _endpoints() -> list[str]:
    return [ENDPOINT, *(f"{OTLP}{signal}_ENDPOINT" for signal in SIGNALS)]


def with_headers(headers: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the OpenTelemetry variables that add `headers` to each kind of telemetry without an endpoint of its own.

    The headers in `environment` are kept, because the script may have an exporter for a receiver that needs them.
    """
    changed = {}
    for signal in SIGNALS:
        if headers and not environment.get(f"{OTLP}{signal}_ENDPOINT"):
            name = f"{OTLP}{signal}_HEADERS"
            own = environment.get(name) or environment.get(f"{OTLP}HEADERS")
            changed[name] = f"{own},{headers}" if own else headers
    return changed


def sending_to(receiver: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the OpenTelemetry environment variables that send telemetry to the dashboard at the address `receiver`.

    The existing variables in `environment` may name a separate endpoint for metrics, traces or logs. That kind of data
    keeps its endpoint and protocol.
    """
    configured = {name: value for name, value in environment.items() if value}  # an empty variable counts as unset
    changed = {ENDPOINT: receiver, PROTOCOL: "grpc", TIMEOUT: configured.get(TIMEOUT, PATIENCE_MS)}
    for signal in SIGNALS:
        protocol_variable = f"{OTLP}{signal}_PROTOCOL"
        if f"{OTLP}{signal}_ENDPOINT" in configured:
            changed[protocol_variable] = configured.get(protocol_variable) or configured.get(PROTOCOL, "grpc")
        elif protocol_variable in configured:
            changed[protocol_variable] = "grpc"
    if f"{OTLP}METRICS_ENDPOINT" not in configured:
        changed[HISTOGRAMS] = configured.get(HISTOGRAMS, EXPONENTIAL)
    return changed
