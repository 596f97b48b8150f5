"""One host of a job for which the user runs the same command on each host, as with `orch torchrun`.

All commands name the same rendezvous address. The command on the host with that address creates the job, and starts a
coordinator that listens there. The other commands join the job as agents. From then on no host is special, because the
leader places coordinators on up to three hosts.
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

from orch_core.contracts.address import host_of, joined, split
from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.dashboard_messages import DashboardPlacement
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import AgentId, CoordinatorId
from orch_core.contracts.job import ClusterSpec, JobFile, JobSpec
from orch_core.contracts.launch import Launcher
from orch_core.network import links
from orch_core.network.hosts import own_address
from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.agent import Part
from orch_runtime.cluster.cluster_agent import Duties
from orch_runtime.cluster.dashboard_telemetry import send_to_dashboard
from orch_runtime.cluster.join import endpoint_claim
from orch_runtime.cluster.join.endpoint_claim import EndpointClaim
from orch_runtime.cluster.join.job_identity import JobIdentity, Traces
from orch_runtime.cluster.join.join_job import LOOK_S, cluster_states, describe_host
from orch_runtime.cluster.join.joined_agent import JoinedAgent
from orch_runtime.cluster.join.returning_agent import EarlierAgent
from orch_runtime.cluster.launcher_factory import RECEIVER
from orch_runtime.coordinator.status_document import FINAL
from orch_runtime.frontend import code_pinning
from orch_runtime.frontend.agent_runner import log_to, run_agent
from orch_runtime.frontend.job_dashboard import show_dashboard
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import port_options
from orch_runtime.frontend.options.network_options import check_addresses
from orch_runtime.frontend.options.run_checks import visible_processes
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.output import resume_command
from orch_runtime.local.malloc_arenas import use_one_arena
from orch_runtime.messages.status import Offer
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state
from orch_runtime.rpc import client
from orch_runtime.rpc.folder_transfer import fetch_code
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.tls_mismatch import check_tls_mode
from orch_runtime.status_types import StatusJson

FOUNDER = CoordinatorId("c0")
REJOIN_S = 5.0  # how long the endpoint's host looks for a job that has continued without it
SILENCE_S = 60.0  # how long it waits for that job's hosts if all are silent, as they are while its network comes up

IsForeign = Callable[[ClusterSpec | None], bool]  # whether the job that has answered is another one


@dataclass(frozen=True, slots=True)
class _Resumed:
    """The job folder, host name and coordinator ports that an agent used before it was restarted.

    The restarted agent reuses them to rejoin its job.
    """

    earlier: EarlierAgent
    claimed: folder.JobFolder
    name: str
    ports: tuple[str, str]


@dataclass(frozen=True, slots=True)
class PeerHost:
    """One host of a torchrun-style job, in which each host runs the same command and they meet at `endpoint`."""

    spec: JobSpec  # as this host's command line gives it
    workers: int  # on this host
    endpoint: str
    is_first: bool | None  # whether it listens at the endpoint; None: if it is the first command on that host
    secret: str
    insecure: bool
    local_address: str | None = None  # at which other hosts reach this one; None: that of the route to the endpoint

    @property
    def _identity(self) -> JobIdentity:
        return JobIdentity.of(self.endpoint, os.environ)

    def run(self, options: RunOptions, patience_s: float, check: Callable[[JobSpec], None]) -> int:
        """Create or join the job, run the local agent until the job ends or the host leaves, and return the exit code.

        Args:
            options: The options of `orch run` for the coordinators, the dashboard and the summary.
            patience_s: How many seconds to wait for the rendezvous host's name to resolve, and for a job to answer
                on that host.
            check: A callback that receives the settings of the job that was found. It raises ConfigurationError if
                they do not match this command.
        """
        visible_processes()
        port_options.check_room(self.spec, self.workers)
        use_one_arena()
        check_addresses([self.endpoint], self.secret, insecure=self.insecure)
        with contextlib.ExitStack() as stack:
            runner = stack.enter_context(asyncio.Runner())  # one loop, because gRPC may call back into a closed one
            traces = self._identity.traces(folder.home(), self.spec.name, resume_command.as_typed())
            runner.run(self._await_earlier_hosts(min(SILENCE_S, patience_s / 2)))  # the others wait `patience_s`
            meeting = partial(self._meet, traces, patience_s, stack)
            resumed = self._resume(stack)
            claim, found = runner.run(meeting() if resumed is None else resumed.earlier.during(meeting()))
            if found is not None:
                check(found.job)
            if resumed is None:
                claimed, name = _claim_folder(self.spec)
                stack.callback(claimed.close)
            elif found is not None and found.started_at == resumed.earlier.job.started_at:
                claimed = resumed.claimed
                name = resumed.name
            else:
                raise ConfigurationError("the job that this host was part of has just ended: repeat the command")
            stack.enter_context(log_to(claimed.path / "agent.log"))
            agent = AgentId(f"{name}-{claimed.identity()}")
            address = self._own_address(claim, found)
            ports = self._reserve_ports(claimed, address, claim) if resumed is None else resumed.ports
            cluster = ClusterSpec(
                "",
                per_host=self.workers,
                coordinators=options.coordinators,
                folder=str(claimed.path),
                follows=traces.ended,
                endpoint=self.endpoint,
                scheduler_job=self._identity.scheduler_job,
            )
            spec = self.spec
            words = list[str]()
            if options.pins_code and spec.pin != "none" and found is not None and _is_same_script(spec, found.job):
                spec = replace(spec, code=found.job.code)
            elif options.pins_code:
                spec, words = code_pinning.pin(self.spec, claimed.path)
            state = found or _first_state(replace(spec, cluster=cluster), Replica(FOUNDER, agent, name, *ports))
            job = self._description(spec, state, founds=found is None)
            job = replace(job, observers=options.observers or job.observers)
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
            duties = Duties(ports, _no_launcher, resumed=None if resumed is None else resumed.earlier.coordinators)
            make_agent = partial(JoinedAgent, duties=duties, is_launched=False)
            return run_agent(claimed, job, options.summary, words, part=part, make_agent=make_agent, run=runner.run)

    async def _await_earlier_hosts(self, patience_s: float) -> None:
        """Wait for a sign of life from the other hosts of an unfinished job that this host created earlier.

        This avoids starting a second job while the first still runs behind a network failure. Without such a job,
        return at once.

        The wait ends when one of those hosts accepts or refuses a connection, since either shows whether its
        coordinator still runs. It also ends after `patience_s` seconds, because the hosts may be gone for good, as when
        Slurm has requeued the job.
        """
        name = socket.gethostname()
        until = time.monotonic() + patience_s
        earlier = EarlierAgent.find(name, self._is_own_job)
        if earlier is None or earlier.saved.status.final or earlier.saved.is_ending:
            return
        others = [replica for replica in earlier.saved.coordinators if replica.host != name]
        cluster = earlier.saved.job.cluster
        if not others or cluster is None or cluster.folder != str(earlier.path):
            return
        what = (
            f"this host was part of an unfinished job, and cannot reach {', '.join(replica.host for replica in others)}"
        )
        for attempt in count():
            if any(await asyncio.gather(*(_host_answers(replica.address) for replica in others))):
                return
            if time.monotonic() >= until:
                break
            if not attempt:
                print_notice(f"{what}: waiting up to {patience_s:g} s")
            await asyncio.sleep(LOOK_S)
        then = "If that job still runs there, end this command, or two jobs may write the same files"
        print_notice(f"WARNING: {what}, so it takes that job for ended. {then}")

    def _resume(self, stack: contextlib.ExitStack) -> _Resumed | None:
        """Prepare to rejoin a running job with the Raft log and ports that an earlier command on this host used.

        Return those resources, or None if there is no job to rejoin.

        A job counts as running only if one of its other coordinators answers. Otherwise the user may mean to start a
        new job. Another host may even have created it at the same address already, as when Slurm requeues a job.
        """
        for name in _host_names():
            if not (folder.home() / f"{self.spec.name}@{name}").exists():
                break
            earlier = EarlierAgent.find(name, self._is_own_job)
            if earlier is None:
                continue
            status = self._status([replica.address for replica in earlier.job.coordinators])
            if status is None or status["started_at"] != earlier.job.started_at:
                continue
            with contextlib.ExitStack() as attempt, contextlib.suppress(folder.InUse):
                claimed = attempt.enter_context(contextlib.closing(earlier.claim()))
                if ports := earlier.take_ports(claimed, AgentId(f"{name}-{claimed.identity()}"), is_launched=False):
                    attempt.enter_context(earlier.resuming(claimed))
                    stack.push(attempt.pop_all())
                    return _Resumed(earlier, claimed, name, ports)
        return None

    def _is_own_job(self, job: JobFile) -> bool:
        return (job.job, job.token) == (self.spec.name, self.secret) and not self._identity.contradicts(
            job.spec.cluster
        )

    def _status(self, addresses: Sequence[str]) -> StatusJson | None:
        """Ask the coordinators at `addresses` for the job's status, and return it. Blocks.

        Return None if no coordinator answers, or if their job has ended or has another name than this host's job.
        """
        try:
            status = client.inspect(addresses, self.secret, "" if self.insecure else self.secret)
        except OrchError:
            return None
        is_over = status["status"] in FINAL or status["finished"] or status["failure"]
        return None if is_over or status["job"] != self.spec.name else status

    async def _meet(
        self, traces: Traces, patience_s: float, stack: contextlib.ExitStack
    ) -> tuple[EndpointClaim | None, ClusterState | None]:
        """Find the job through the rendezvous endpoint. Raises ConfigurationError.

        Return two values. The first is this host's right to listen at the endpoint, or None if it does not have that
        right. The second is the job's cluster state, or None if no job exists yet and this host must create it.
        """
        claim = None
        if self.is_first is not False:
            if (found := await self._await_name(traces, patience_s)) is not None:
                return None, found
            claim = endpoint_claim.claim(self.endpoint, must=bool(self.is_first))
        if claim is not None:
            stack.enter_context(claim.lock)
            return claim, await self._search_before_founding(traces, patience_s)
        print_notice(f"asking {self.endpoint} for the job")
        if (found := await self._search(traces, patience_s, asks_endpoint=True)) is None:
            raise ConfigurationError(
                f"no job was found at {self.endpoint} within {patience_s:g} s: check that the command runs on "
                "that host, with the same token"
            )
        if found.job.cluster is not None:
            self._identity.check_scheduler_job(found.job.cluster)
        return None, found

    async def _search_before_founding(self, traces: Traces, patience_s: float) -> ClusterState | None:
        """Return the state of the job if it is still running on other hosts, or None if a new job must be created.

        If the job is running without a quorum, wait up to `patience_s` for the quorum to return.
        """
        until = time.monotonic() + patience_s
        was_led = False
        for attempt in count():
            found = await self._search(traces, REJOIN_S, asks_endpoint=False)
            asked = () if found else traces.coordinators
            statuses = [status for addresses in asked if (status := await asyncio.to_thread(self._status, addresses))]
            is_led = all(status["quorum"] for status in statuses)
            if not statuses or (is_led and was_led):  # the search has seen that leader, so its job is another one
                break
            was_led = is_led
            what = "a part of this job still runs, without most of its coordinators"
            then = "repeat the command on their hosts, or end it on all hosts to start a new job"
            if time.monotonic() >= until:
                raise ConfigurationError(f"{what}: {then}")
            if not attempt and not is_led:
                print_notice(f"{what}, so this host waits up to {patience_s:g} s: {then}")
        return found

    async def _await_name(self, traces: Traces, patience_s: float) -> ClusterState | None:
        """Wait until the host name of the rendezvous endpoint resolves, and then return None.

        If the job is found on other hosts in the meantime, return its cluster state instead.
        """
        name = host_of(self.endpoint)
        until = time.monotonic() + patience_s
        for attempt in count():
            if await asyncio.to_thread(endpoint_claim.is_known, self.endpoint):
                break
            if time.monotonic() >= until:
                raise ConfigurationError(
                    f"the host {name!r} is still not known here after {patience_s:g} s: check its name, or give its IP "
                    "address"
                )
            if not attempt:
                print_notice(f"the host {name!r} is not known yet: waiting up to {patience_s:g} s")
            if not self.is_first and (found := await self._search(traces, REJOIN_S, asks_endpoint=False)) is not None:
                return found
            await asyncio.sleep(LOOK_S)
        return None

    async def _search(self, traces: Traces, patience_s: float, *, asks_endpoint: bool) -> ClusterState | None:
        """Search for the job's leader, and return its cluster state, or None after `patience_s` seconds.

        `traces` has coordinator addresses from existing job folders. Another job may have reused such an address, so
        the identity of a job that answers there is checked.

        If `asks_endpoint` is true, the rendezvous endpoint is asked too. A job that answers there is accepted without
        that check, because its creator may have used another name for the same address.
        """
        tls_token = "" if self.insecure else self.secret
        places: dict[Sequence[str], IsForeign] = dict.fromkeys(traces.coordinators, self._identity.contradicts)
        if asks_endpoint:
            places[(self.endpoint,)] = lambda _: False
        if not places:
            return None
        searches = [
            asyncio.ensure_future(_await_joinable_state(*target, self.secret, tls_token)) for target in places.items()
        ]
        addresses = sorted({address for place in places for address in place})
        try:
            async with asyncio.timeout(patience_s):
                while not (done := (await asyncio.wait(searches, timeout=LOOK_S, return_when="FIRST_COMPLETED"))[0]):
                    await check_tls_mode(addresses, self.secret, tls_token, socket.gethostname())
        except TimeoutError:
            return None
        finally:
            for search in searches:
                search.cancel()
            await asyncio.wait(searches)
        return done.pop().result()

    def _own_address(self, claim: EndpointClaim | None, found: ClusterState | None) -> str:
        """Return the address at which other hosts reach this one. Raises ConfigurationError."""
        if self.local_address or (claim is not None and not claim.is_forwarded):
            return self.local_address or host_of(self.endpoint)
        for other in (self.endpoint, *(replica.address for replica in (() if found is None else found.coordinators))):
            with contextlib.suppress(OSError, ConfigurationError):  # the endpoint's host may be lost, with its name
                return own_address(*split(other))
        raise ConfigurationError(f"there is no route to {self.endpoint}: give --local-addr")

    def _reserve_ports(self, claimed: folder.JobFolder, address: str, claim: EndpointClaim | None) -> tuple[str, str]:
        """Reserve and return two addresses for this host's coordinator: one for clients, and one for Raft peers.

        On the host of the rendezvous endpoint, the address for clients has the endpoint's port.
        """
        for_clients, for_peers = claimed.reserve_ports(address, self.spec.ports)
        if claim is None:
            return for_clients, for_peers
        if not claim.is_forwarded:
            claimed.reserve([self.endpoint])
            return self.endpoint, for_peers
        print_notice(
            f"{self.endpoint} is not an address of this host, which listens on all of its own instead. If that "
            "address does not lead here, give each host its own --node-rank"
        )
        claimed.reserve([endpoint_claim.on_all_addresses(self.endpoint)])
        return joined(address, split(self.endpoint)[1]), for_peers

    def _description(self, own: JobSpec, state: ClusterState, *, founds: bool) -> JobFile:
        """Return the job description that this host saves as job.json.

        The script and its flags come from this host's own command line, as under torchrun. Job-wide settings, such as
        the step timeout, come from the cluster state `state`.
        """
        job_spec = state.job
        spec = replace(own, cluster=job_spec.cluster, step_timeout_s=job_spec.step_timeout_s)
        spec = replace(spec, consensus=job_spec.consensus, consensus_options=job_spec.consensus_options)
        job = describe_host(spec, state, self.secret, insecure=self.insecure)
        return saved_states.moved(replace(job, founder=FOUNDER if founds else ""), state.coordinators, state.revision)


async def _await_joinable_state(
    addresses: Sequence[str], is_foreign: IsForeign, secret: str, tls_token: str
) -> ClusterState:
    """Wait until the leader of a job that this host can join answers at `addresses`, and return its cluster state.

    Keep waiting if the answering job is ending, or if the callback `is_foreign` identifies it as another job. For
    example, when a shell script runs several jobs in a row, the previous job may still answer at the same address.
    """
    while True:
        async with LeaderStream(addresses, secret, socket.gethostname(), tls_token) as stream:
            state = await anext(cluster_states(stream), None)
        if state is not None and not state.is_ending and not is_foreign(state.job.cluster):
            return state
        await asyncio.sleep(LOOK_S)


def _is_same_script(own: JobSpec, job: JobSpec) -> bool:
    """Return whether this host's script has the same file name as the script of the job that it joins.

    If so, the caller runs the copy of the code that the job has saved, instead of this host's own files.
    """
    return (own.module, os.path.basename(own.script)) == (job.module, os.path.basename(job.script))


async def _host_answers(address: str) -> bool:
    """Return whether the host at `address` is up, which it shows by accepting or actively refusing a connection."""
    try:
        (await links.dial(address, REJOIN_S)).close()
    except (OSError, ConfigurationError) as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def _host_names() -> Iterator[str]:
    """Yield the names that an agent on this machine may take: HOST, and then HOST-2, HOST-3 and so on."""
    yield socket.gethostname()
    yield from (f"{socket.gethostname()}-{number}" for number in count(2))


def _claim_folder(spec: JobSpec) -> tuple[folder.JobFolder, str]:
    """Lock a job folder for this host's agent, and return the folder and the agent's name.

    The name is the host name. It gets a suffix such as `-2` if another agent on this machine already uses it.
    """
    for name in _host_names():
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
