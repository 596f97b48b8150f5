"""One host of a job for which the user runs the same command on each host, as with `orch torchrun`.

The command on the endpoint's host founds the job: its coordinator listens at the endpoint. The other commands join as
`orch agent` would. From then on no host is special, because the leader places coordinators on up to three of them.
"""

import asyncio
import contextlib
import glob
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

import click

from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.dashboard_messages import DashboardPlacement
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import AgentId, CoordinatorId
from orch_core.contracts.job import ClusterSpec, JobFile, JobSpec
from orch_core.contracts.launch import Launcher
from orch_core.contracts.status import Offer
from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.agent import Part
from orch_runtime.cli import code_pinning
from orch_runtime.cli.agent_runner import log_to, run_agent
from orch_runtime.cli.job_dashboard import show_dashboard
from orch_runtime.cli.options.network_options import check_addresses
from orch_runtime.cli.options.run_checks import visible_processes
from orch_runtime.cli.options.run_options import RunOptions
from orch_runtime.cluster.cluster_agent import Duties
from orch_runtime.cluster.dashboard_telemetry import send_to_dashboard
from orch_runtime.cluster.join.join_job import LOOK_S, cluster_states, describe_host
from orch_runtime.cluster.join.joined_agent import JoinedAgent
from orch_runtime.cluster.launcher_factory import RECEIVER
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state
from orch_runtime.rpc.folder_transfer import fetch_code
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.tls_mismatch import check_tls_mode

FOUNDER = CoordinatorId("c0")
REJOIN_S = 5.0  # how long the endpoint's host looks for a job that has continued without it


@dataclass(frozen=True, slots=True)
class PeerHost:
    """This host's command, which meets those of the job's other hosts at `endpoint`."""

    spec: JobSpec  # as this host's command line gives it
    workers: int  # on this host
    endpoint: str
    has_endpoint: bool  # whether this command has claimed the endpoint, and so founds the job unless it finds it
    secret: str
    insecure: bool

    def run(
        self, options: RunOptions, patience_s: float, check: Callable[[JobSpec], None], own_address: Callable[[], str]
    ) -> int:
        """Found or join the job, run this host's agent until the job ends or the host leaves, and return the exit code.

        Args:
            options: The options of `orch run` for the coordinators, the dashboard and the summary.
            patience_s: How long to wait for the job at another host's endpoint.
            check: Raises ConfigurationError if the job that was found is not the one of this command.
            own_address: Returns the address at which other hosts reach this one. Called once the endpoint is known.
        """
        visible_processes()
        check_addresses([self.endpoint], self.secret, insecure=self.insecure)
        with contextlib.ExitStack() as stack:
            runner = stack.enter_context(asyncio.Runner())  # one loop, because gRPC may call back into a closed one
            earlier, follows = _earlier_jobs(self.spec.name, self.endpoint)
            if (found := runner.run(self._find_job(earlier, patience_s))) is not None:
                check(found.job)
            claimed, name = _claim_folder(self.spec)
            stack.callback(claimed.close)
            stack.enter_context(log_to(claimed.path / "agent.log"))
            agent, address = AgentId(f"{name}-{claimed.identity()}"), own_address()
            ports = claimed.reserve_ports(address)
            if self.has_endpoint:
                claimed.reserve([self.endpoint])
                ports = self.endpoint, ports[1]
            cluster = ClusterSpec(
                "", per_host=self.workers, coordinators=options.coordinators, folder=str(claimed.path), follows=follows
            )
            spec, words = self.spec, list[str]()
            if options.pins_code and found is not None and _is_same_script(spec, found.job):
                spec = replace(spec, code=found.job.code)
            elif options.pins_code:
                spec, words = code_pinning.pin(self.spec, claimed.path)
            state = found or _first_state(replace(spec, cluster=cluster), Replica(FOUNDER, agent, name, *ports))
            job = self._description(spec, state, founds=found is None)
            claimed.write(job)
            if spec.code is not None:
                runner.run(fetch_code(job, claimed.path, spec.code.digest))
            if found is None:
                shown = stack.enter_context(show_dashboard(options, claimed, job, address))
                words = [*words, *shown.words, f"the other hosts join at {self.endpoint}"]
                if shown.receiver_for_hosts:
                    state = replace(state, dashboard=DashboardPlacement(agent, shown.receiver_for_hosts))
            elif state.dashboard is not None:
                os.environ[RECEIVER] = state.dashboard.receiver
                send_to_dashboard(claimed.path, self.secret)
            exports = None if state.dashboard is None else False  # the dashboard's host exports
            part = Part(agent, name, Offer(self.workers), address, state, exports=exports)
            make_agent = partial(JoinedAgent, duties=Duties(ports, _no_launcher), is_launched=False)
            return run_agent(claimed, job, options.summary, words, part=part, make_agent=make_agent, run=runner.run)

    async def _find_job(self, earlier: Sequence[str], patience_s: float) -> ClusterState | None:
        """Return the job's cluster state, or None if this command has to found it. Raises ConfigurationError."""
        if self.has_endpoint:
            return await self._search(earlier, REJOIN_S) if earlier else None
        click.echo(f"orch: asking {self.endpoint} for the job", err=True)
        if (found := await self._search([self.endpoint, *earlier], patience_s)) is None:
            raise ConfigurationError(
                f"no job was found at {self.endpoint} within {patience_s:g} s: check that the command runs on "
                "that host, with the same token"
            )
        return found

    async def _search(self, addresses: Sequence[str], patience_s: float) -> ClusterState | None:
        """Return the state of the job whose leader answers at one of the addresses, or None after `patience_s`."""
        tls_token = "" if self.insecure else self.secret
        search = asyncio.ensure_future(_first_open_state(addresses, self.secret, tls_token))
        try:
            async with asyncio.timeout(patience_s):
                while not (await asyncio.wait([search], timeout=LOOK_S))[0]:
                    await check_tls_mode(addresses, self.secret, tls_token, socket.gethostname())
        except TimeoutError:
            return None
        finally:
            search.cancel()
            await asyncio.wait([search])
        return search.result()

    def _description(self, own: JobSpec, state: ClusterState, *, founds: bool) -> JobFile:
        """Return this host's job.json. As under torchrun, each host runs the script and flags of its own command."""
        theirs = state.job
        spec = replace(own, cluster=theirs.cluster, consensus=theirs.consensus, step_timeout_s=theirs.step_timeout_s)
        job = describe_host(spec, state, self.secret, insecure=self.insecure)
        return saved_states.moved(replace(job, founder=FOUNDER if founds else ""), state.coordinators, state.revision)


async def _first_open_state(addresses: Sequence[str], secret: str, tls_token: str) -> ClusterState:
    """Wait for a job that is not ending. In a script with several commands, the previous job may still answer."""
    while True:
        async with LeaderStream(addresses, secret, socket.gethostname(), tls_token) as stream:
            if (state := await anext(cluster_states(stream), None)) is not None and not state.is_ending:
                return state
        await asyncio.sleep(LOOK_S)


def _is_same_script(own: JobSpec, job: JobSpec) -> bool:
    """Return whether a host's command names the job's script, in any folder, and so runs the job's stored code."""
    return (own.module, os.path.basename(own.script)) == (job.module, os.path.basename(job.script))


def _earlier_jobs(job: str, endpoint: str) -> tuple[list[str], float]:
    """Read the visible folders of jobs with this name.

    Returns the coordinators of unfinished jobs, other than the endpoint, and the start time of the newest job that has
    ended, or 0.
    """
    found: list[str] = []
    ended = 0.0
    for path in folder.home().glob(f"{glob.escape(job)}@*"):
        with contextlib.suppress(ConfigurationError):
            described = folder.read_description(path)
            saved = None if described.spec.cluster is None else saved_states.newest(path, described)
            if saved is None or not saved.status.final:
                found += [one.address for one in described.coordinators]
            else:
                ended = max(ended, saved.started_at)
    return sorted({*found} - {endpoint}), ended


def _claim_folder(spec: JobSpec) -> tuple[folder.JobFolder, str]:
    """Lock this host's folder, and return it with the host's name. Further commands on one machine get a number."""
    for number in count(1):
        name = socket.gethostname() + ("" if number == 1 else f"-{number}")
        try:
            return folder.claim_part(folder.home(), spec.name, name), name
        except ConfigurationError as error:
            if not isinstance(error.__cause__, folder.InUse):
                raise
    raise AssertionError("count() does not end")


def _first_state(spec: JobSpec, founder: Replica) -> ClusterState:
    first = initial_cluster_state(spec, time.time())
    return replace(first, coordinators=(founder,), coordinators_total=1, manager=None)


def _no_launcher() -> Launcher:
    raise ConfigurationError("the hosts of this job are started by hand")
