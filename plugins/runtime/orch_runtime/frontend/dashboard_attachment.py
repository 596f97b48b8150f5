"""The subscription through which a dashboard receives a running job's telemetry.

A subscription expires after a short time, so a background thread keeps asking the coordinators to renew it.
:mod:`orch_runtime.local.attached_dashboards` has the code that handles subscriptions inside the job.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc

from orch_core import plugins
from orch_core.contracts.address import split
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.exporter import Dashboard
from orch_core.contracts.job import JobFile
from orch_core.extras import install_command
from orch_core.network import calls
from orch_core.network.hosts import own_address
from orch_runtime.agent import folder
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2 as pb
from orch_runtime.rpc.v1 import control_pb2_grpc

RENEW_S = 2.0
ANSWER_S = 2.0
NEW_RUN = "the job was started again: end this dashboard and start another one to see the new run"


def receiving_host(job: JobFile) -> str:
    """Return the address at which the job's processes reach this host."""
    for coordinator in job.coordinators:
        with contextlib.suppress(OSError, ConfigurationError):
            return own_address(*split(coordinator.address))
    return folder.HOST


@contextlib.contextmanager
def attached(dashboard: Dashboard, name: str, path: Path, warn: Callable[[str], None]) -> Iterator[None]:
    """Make the job in the folder `path` send its telemetry to a running dashboard during a `with` block.

    This does nothing if the dashboard cannot receive telemetry that way. `name` is the name of the dashboard's plugin.
    `warn` is called with one message for each problem, possibly from another thread.
    """
    installed = plugins.installed()
    receiver = dashboard.receiver_to_attach()
    plugin = installed.choose_telemetry(name)
    if not (receiver and plugin):
        yield
        return
    if not installed.has("telemetry", plugin) or not installed.implements("telemetry", plugin, "orch_attach_exporter"):
        warn(f"the telemetry plugin {plugin} is missing or too old to feed the dashboard: {install_command(plugin)}")
    renewal = _Renewal(path, pb.AttachRequest(plugin=plugin, receiver=receiver), warn)
    thread = threading.Thread(target=renewal.run, name="dashboard-lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        renewal.ending.set()
        thread.join()


class _Renewal:
    """The loop that keeps a dashboard's telemetry subscription from expiring.

    It renews the subscription with every coordinator. Their addresses are read anew each time, because they can move.
    """

    def __init__(self, path: Path, request: pb.AttachRequest, warn: Callable[[str], None]) -> None:
        self.ending = threading.Event()
        self._path = path
        self._token = folder.read_description(path).token  # the dashboard accepts no other
        self._request = request
        self._warn = warn
        self._warned: set[str] = set()
        self._channels: dict[str, grpc.Channel] = {}

    def run(self) -> None:
        while not self.ending.is_set():
            with contextlib.suppress(ConfigurationError):  # a resume may be replacing the description
                self._renew(folder.read_description(self._path))
            self.ending.wait(RENEW_S)
        self._keep_channels(set())

    def _renew(self, job: JobFile) -> None:
        if job.token != self._token:
            self._warn_once(NEW_RUN)
            return
        replies = {}
        for address in (coordinator.address for coordinator in job.coordinators):
            if address not in self._channels:
                self._channels[address] = calls.channel(address, job.token)
            attach = control_pb2_grpc.CoordinatorStub(self._channels[address]).AttachDashboard
            replies[address] = attach.future(self._request, ANSWER_S, wire.metadata(job.token, "dashboard", ""))
        for reply in replies.values():
            if reply.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                self._warn_once(reply.details())
        self._keep_channels({address for address, reply in replies.items() if reply.code() is grpc.StatusCode.OK})

    def _keep_channels(self, addresses: set[str]) -> None:
        """Close the gRPC channels to all coordinators except those at `addresses`.

        Closing a failed channel lets the next request open a new one at once. gRPC itself would wait so long before
        reconnecting that the dashboard's telemetry subscription would expire.
        """
        for address in self._channels.keys() - addresses:
            self._channels.pop(address).close()

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)
