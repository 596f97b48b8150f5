"""The interfaces of telemetry and dashboard plugins."""

import threading
from abc import ABC, abstractmethod
from dataclasses import dataclass

from orch_core.contracts.errors import PluginError
from orch_core.contracts.ids import JobName

#: The resource attribute that marks the telemetry which a job sends because a dashboard has attached to it.
ATTACHED = "telemetry.attached"


@dataclass(frozen=True, slots=True)
class ProcessResource:
    """The identity of a process that sends telemetry, exported as OpenTelemetry resource attributes.

    Attributes:
        job: The job's name.
        process: The process's name, such as "w2.3", "c0" or "agent".
        role: The kind of process: "worker", "coordinator" or "agent".
        host: The name of the host on which the process runs.
    """

    job: JobName
    process: str
    role: str
    host: str


class Exporter(ABC):
    """The base class of telemetry exporters, which install a process's OpenTelemetry providers and export their data.

    An exporter must never block training, so use bounded buffers and count the data that you drop. Create threads,
    connections and random values in :meth:`start`, because orch may fork the process after calling the constructor.
    `orch plugins new telemetry NAME` writes a complete exporter.

    Example::

        from opentelemetry.metrics import NoOpMeter
        from orch_core import telemetry

        class PrintAtExit(Exporter):
            def start(self):
                telemetry.listen(self)

            def meter_for(self, sender):
                return NoOpMeter("orch")  # discard the workers' metrics

            def forget(self, sender):
                pass

            def close(self, timeout_s):
                for span in telemetry.drain():
                    print(span.name)
    """

    @abstractmethod
    def start(self) -> None:
        """Start sending this process's metrics, spans and events to their destination.

        An implementation calls :func:`orch_core.telemetry.listen` once, and :func:`orch_core.telemetry.drain` before
        each export.
        """

    @abstractmethod
    def close(self, timeout_s: float) -> None:
        """Flush pending data and stop. Idempotent, and callable from any thread.

        Args:
            timeout_s: The longest time, in seconds, by which the exporter may delay the exit of the process.
        """


class Dashboard(ABC):
    """The base class of dashboards, which serve a job's live web page. For an example, see docs/plugins/README.md.

    The object lives in the agent, the process that supervises a host's workers. Do heavy work in a separate process.

    Attributes:
        note: A message that orch shows after :meth:`start`, for example that the requested port was in use.
    """

    note: str = ""

    @abstractmethod
    def start(self) -> str:
        """Start serving the page.

        Returns:
            The page's URL, including an access token. orch prints it, so it may end up in a log that others read.

        Raises:
            PluginError: The dashboard could not be started.
        """

    def receiver(self) -> str:
        """Return the ``http://HOST:PORT`` to which the job's processes send OTLP over gRPC, or "" for none."""
        return ""

    def receiver_headers(self) -> str:
        """Return the headers that :meth:`receiver` requires, as in ``OTEL_EXPORTER_OTLP_HEADERS``, or "" for none.

        The user's script inherits them, so they should permit nothing but sending telemetry.
        """
        return ""

    def receiver_for_hosts(self) -> str:
        """Return the URL to which processes on the job's other hosts send telemetry (OTLP), or "" for none.

        It must be an ``https`` endpoint that requires a certificate of the job
        (:mod:`orch_core.network.certificate_authority`); orch refuses any other. If the job's coordinators move,
        senders connect through a relay on their own host, so the certificate must also be valid for 127.0.0.1.
        """
        return ""

    def receiver_to_attach(self) -> str:
        """Return the ``HOST:PORT`` at which a running job may begin to send telemetry, or "" if there is none.

        The receiver serves OTLP over gRPC with the job's certificates, at the address from :meth:`receive_at`. The data
        has the resource attribute ``telemetry.attached``. If the job's own exporter also sends to this dashboard, the
        dashboard must ignore one of the two copies.
        """
        return ""

    def receive_at(self, host: str) -> None:
        """Store `host`, the address at which other hosts reach this host. orch calls this before :meth:`start`.

        If the job has a range of ports, the receiver for other hosts should listen in it, for example with
        ``links.listen(host, within=job.ports)``.
        """

    def show_all_jobs(self) -> None:
        """Let the user who starts this dashboard see their other jobs, too. `orch dashboard` calls it before `start`.

        The URL from :meth:`start` must still grant access to this job only.
        """

    def alert_settings(self) -> str:
        """Return the alert configuration, for a replacement dashboard on another host. The text may contain secrets.

        orch calls this about once per second on the host that submitted the job. :meth:`stand_in` receives the text.
        """
        return ""

    def stand_in(self, alert_settings: str) -> None:
        """Prepare to replace the dashboard of the host that submitted the job, with that dashboard's `alert_settings`.

        orch calls this before :meth:`start`, on a worker's host.

        Raises:
            PluginError: This dashboard cannot move to another host. The default implementation always raises this.
        """
        raise PluginError("this dashboard runs only on the submitting host")

    def has_exited(self) -> bool:
        """Return whether the dashboard has stopped by itself. The caller may then call `close` and `start` again."""
        return False

    def wait(self) -> None:
        """Block until the dashboard stops serving, for any reason. The default blocks forever."""
        threading.Event().wait()

    @abstractmethod
    def close(self) -> None:
        """Stop serving the page. Also called if `start` has failed."""
