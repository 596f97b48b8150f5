"""The interfaces of telemetry and dashboard plugins.

The core records telemetry through the OpenTelemetry API, and an exporter plugin installs the providers behind it.
"""

import threading
from abc import ABC, abstractmethod
from dataclasses import dataclass

from orch_core.contracts.errors import PluginError
from orch_core.contracts.ids import JobName


@dataclass(frozen=True, slots=True)
class ProcessResource:
    """The identity of a process that sends telemetry, exported as OpenTelemetry resource attributes."""

    job: JobName
    process: str  # "w2.3", "c0", "agent"
    role: str  # "worker" | "coordinator" | "agent"
    host: str


class Exporter(ABC):
    """A plugin object that installs the OpenTelemetry providers of one process and exports their data.

    Training must never depend on an exporter: it uses bounded buffers and counts what it drops.

    An exporter may be created in one process and started in another, because the fork server creates one to preload its
    imports. So create threads, connections and random values in :meth:`start`, not in the constructor.
    """

    @abstractmethod
    def start(self) -> None:
        """Start exporting.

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
    """A plugin object that serves a job's live web page. It lives in the agent, so heavy work needs a process."""

    #: A message to show the user after `start`, for example that the requested port was taken.
    note: str = ""

    @abstractmethod
    def start(self) -> str:
        """Start serving the page.

        Returns:
            The page's URL, including an access token if one is required.

        Raises:
            PluginError: The dashboard could not be started.
        """

    def receiver(self) -> str:
        """Return the endpoint (http://HOST:PORT) to which the job's processes send OTLP over gRPC, or "" for none."""
        return ""

    def receiver_for_hosts(self) -> str:
        """Return the OTLP endpoint for processes on other hosts that `orch run --on` started, or "" for none.

        An https://HOST:PORT endpoint requires a certificate of the job
        (:mod:`orch_core.network.certificate_authority`). An http://HOST:PORT endpoint requires the job's token as
        ``authorization: Bearer``, which exposes the token, so agents warn of it. If the job's coordinators move,
        senders connect through a relay on their own host, so the certificate must also be valid for 127.0.0.1.
        """
        return ""

    def receive_at(self, host: str) -> None:
        """Set the address at which other hosts reach this one, for `receiver_for_hosts`. Called before `start`."""

    def show_all_jobs(self) -> None:
        """Let the user who starts this dashboard see their other jobs, too. `orch dashboard` calls it before `start`.

        The job's token must still grant access to this job only.
        """

    def alert_settings(self) -> str:
        """Return the text with which a dashboard on another host would send the same alerts. It may contain secrets.

        Called about once per second while the dashboard runs on the submitting host.
        """
        return ""

    def stand_in(self, alert_settings: str) -> None:
        """Prepare to replace the dashboard of the submitting host, whose `alert_settings` are given.

        Called before `start`, on a worker's host. Other users may share that host, so the page must ask for a token
        even on loopback.

        Raises:
            PluginError: This dashboard cannot do that.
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
