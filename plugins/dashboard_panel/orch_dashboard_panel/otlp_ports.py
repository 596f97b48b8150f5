"""The dashboard's two gRPC ports for receiving OpenTelemetry data: for local processes and for other hosts.

The port for other hosts requires the job's TLS certificates, even with `--insecure`. Processes send telemetry directly
to the dashboard. Relaying the data of a thousand workers would slow the coordinators, which must respond within
milliseconds. In a job with `--ports`, that port is one of the range.
"""

import grpc.aio

from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError
from orch_core.network import links, port_range
from orch_core.network.hosts import to_listen_on
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.receiver import serve_grpc
from orch_dashboard_panel.tokens import Tokens


class OtlpPorts:
    """The OTLP/gRPC receivers of one dashboard.

    `local_url` is the URL for local processes and `remote_url` the URL for other hosts.
    Each is "" if that port is not open.
    """

    def __init__(self, intake: OtlpIngester, job: Job, tokens: Tokens) -> None:
        self._intake = intake
        self._job = job
        self._tokens = tokens
        self._opened: list[grpc.aio.Server] = []
        self.local_url = self.remote_url = ""

    async def open(self, host: str, local_url: str, remote_url: str) -> None:
        """Start the OTLP receiver for local processes, and a second receiver if the job runs on other hosts too.

        Args:
            host: The address on which to listen for local processes.
            local_url: The previous dashboard's URL for local processes, or "". Its port is reused if free, because
                the job's processes still send to it.
            remote_url: The previous dashboard's URL for other hosts, or "". Its port is also reused if free.

        Raises:
            ConfigurationError: No port can be opened.
        """
        job = self._job
        self.local_url = f"http://{joined(host, await self._open(host, local_url, self._tokens))}"
        if not job.host or job.is_over:
            return
        port = await self._open(to_listen_on(job.host), remote_url, job.token, str(job.spec.get("ports") or ""))
        self.remote_url = f"https://{joined(job.host, port)}"

    async def close(self) -> None:
        for server in self._opened:
            await server.stop(grace=0.2)

    async def _open(self, host: str, previous_url: str, credentials: Tokens | str, within: str = "") -> int:
        """Start a telemetry receiver on the port of `previous_url`, or else on any free port, and return the port.

        For `credentials`, see `serve_grpc`. `within` is the range to which the port is confined, or "".
        """
        port = int(previous_url.rpartition(":")[2]) if previous_url else 0
        if port_range.confines(within, host) and port not in port_range.parse(within):
            with links.reserve(joined(host, 0), within=within) as holder:  # gRPC cannot choose a port of a range
                return await self._serve(joined(host, holder.getsockname()[1]), credentials, reserved=True)
        try:
            return await self._serve(joined(host, port), credentials)
        except ConfigurationError:
            if not port:
                raise
            return await self._open(host, "", credentials, within)

    async def _serve(self, address: str, credentials: Tokens | str, *, reserved: bool = False) -> int:
        server, port = await serve_grpc(self._intake, address, credentials, host=self._job.host, reserved=reserved)
        self._opened.append(server)
        return port
