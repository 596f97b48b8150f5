"""The code shared by `orch agent` and `orch worker`: fetch a job from its coordinators and run its workers here."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from orch_core import failpoints
from orch_core.contracts import codec
from orch_core.contracts.address import joined
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import AgentId
from orch_core.contracts.job import JobFile, JobSpec
from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.agent import Part
from orch_runtime.agent.report.display_interface import JobDisplay
from orch_runtime.agent.report.reporter import first_sequence
from orch_runtime.cluster import launcher_factory, quorum_watch, sent_folder
from orch_runtime.cluster.cluster_agent import Duties
from orch_runtime.cluster.dashboard_telemetry import follow_dashboard
from orch_runtime.cluster.join.joined_agent import JoinedAgent, outage_confirmations
from orch_runtime.cluster.join.queued_agent import JobIsOver, SharedFolder
from orch_runtime.cluster.join.returning_agent import EarlierAgent
from orch_runtime.cluster.join.spare_agent import LocalJob, SpareAgent
from orch_runtime.cluster.results.sender import ResultSender
from orch_runtime.frontend.agent_runner import log_to, run_agent
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import job_variables, port_options
from orch_runtime.frontend.options.network_options import check_addresses
from orch_runtime.frontend.options.run_checks import default_workers, enough_gpus, visible_processes
from orch_runtime.frontend.output import resume_command
from orch_runtime.local.malloc_arenas import use_one_arena
from orch_runtime.local.resource_limits import prepare_host
from orch_runtime.messages.status import AgentStatus, Offer
from orch_runtime.protocol.agent.quorum_recovery import keeps_hosts
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.protocol.leader.slot_assignment import CLAIM_S, conflict
from orch_runtime.rpc.folder_transfer import fetch_code
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.tls_mismatch import check_tls_mode

ANSWER_S = 60.0  # how long to search for a leader
SUCCESSOR_S = 600.0  # the same for an agent that may have to restart the coordinators
LOOK_S = 1.0  # while no leader responds, how often to check for a configuration mismatch

Revive = Callable[[], ClusterState | None]


@dataclass(frozen=True, slots=True)
class Joining:
    """The validated command line of `orch agent` or `orch worker`."""

    addresses: tuple[str, ...]
    secret: str
    insecure: bool
    name: str  # this host's display name
    offer: Offer
    host: str  # address at which workers of other hosts reach those of this one
    script: str | None  # path of the script on this host, if it differs
    summary: Path | None
    grace_s: float | None = None  # this host's grace period; None uses the job's
    whereabouts: str = ""  # the file that the addresses were read from, if any
    ports: str = ""  # this host's range of ports; "" uses the job's

    def __post_init__(self) -> None:
        if not self.addresses:
            raise ConfigurationError("--join is empty: give a coordinator's HOST:PORT, or several, separated by commas")
        check_addresses([*self.addresses, joined(self.host, 0)], self.secret, insecure=self.insecure)

    @property
    def tls_token(self) -> str:
        """The secret from which TLS certificates are derived, or "" with `--insecure`."""
        return "" if self.insecure else self.secret


def run(wanted: Joining, *, fills_host: bool = False, local_coordinator: Path | None = None) -> int:
    """Join a job and run this host's agent until the job ends or the host leaves.

    Return an exit code with the same meaning as for `orch run`.

    If `fills_host` is true, the agent offers to run as many workers as fit on this host. `local_coordinator` is the
    folder of the job's coordinator, if that runs on this machine. When it is given, a job without a free slot is scaled
    up to make room.
    """
    visible_processes()
    use_one_arena()
    shared = SharedFolder.find(wanted.secret)
    variables = launcher_factory.inherited_variables()
    earlier = EarlierAgent.find(wanted.name, partial(_is_submitted_with, wanted.secret))
    if earlier is not None and earlier.saved.status.final:
        print_notice(f"job {earlier.job.job} has ended")
        return 0
    wanted = wanted if earlier is None else replace(wanted, addresses=earlier.addresses(wanted.addresses))
    wanted = wanted if shared is None else replace(wanted, addresses=shared.addresses(wanted.addresses))
    print_notice(f"asking {', '.join(wanted.addresses)} for the job")
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner())  # one loop, because gRPC may call back into one that is closed
        spec = runner.run(_job(wanted)) if (known := earlier or shared) is None else known.job.spec
        job_variables.require_secrets(spec, "it must be in the environment of each host's agent")
        # A launcher has set them too, but a scheduler or a container may drop some.
        os.environ.update(job_variables.values_of(spec))
        failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), "agent")
        workers = spec.workers + spec.servers
        enough_gpus(spec.procs_per_worker)
        wanted = (
            replace(wanted, offer=Offer(default_workers(spec.procs_per_worker, spec.threads))) if fills_host else wanted
        )
        spec = replace(spec, ports=wanted.ports or spec.ports)
        port_options.check_room(spec, wanted.offer.room)
        prepare_host(min(wanted.offer.room, workers), workers, int(spec.coordinators_move), spec.procs_per_worker)
        claimed = folder.claim_part(folder.home(), spec.name, wanted.name) if earlier is None else earlier.claim()
        stack.callback(claimed.close)
        agent = AgentId(f"{wanted.name}-{claimed.identity()}")  # two hosts may have the same name
        is_launched = spec.cluster is not None and launcher_factory.SUBMITTED_FROM in os.environ
        ports = None if earlier is None else earlier.take_ports(claimed, agent, is_launched=is_launched)
        ports = ports or (claimed.reserve_ports(wanted.host, spec.ports) if spec.coordinators_move else None)
        make_launcher = partial(launcher_factory.of_job, claimed.path, environment=variables)
        stack.enter_context(log_to(claimed.path / "agent.log"))
        duty = stack.enter_context(follow_dashboard(claimed.path, spec, wanted.secret, agent, wanted.host))
        with ExitStack() as waiting:
            revive = None
            if earlier is not None:
                stack.enter_context(earlier.resuming(claimed))
            if shared is not None and ports is not None:
                if earlier is None:  # the launcher reads the coordinators' addresses from job.json
                    claimed.write(replace(shared.job, on=""))
                revive = partial(shared.revive, agent, wanted.name, ports, partial(make_launcher, shared.job))
                waiting.callback(shared.close)
            if known is not None and (saved := known.saved) is not None and (earlier or keeps_hosts(saved)):
                make = partial(make_launcher, known.job)
                waiting.enter_context(quorum_watch.while_joining(claimed.path, known.job, agent, saved, make))
            try:
                registering = _register(wanted, agent, shared, revive, earlier)
                cluster_state = runner.run(registering if earlier is None else earlier.during(registering))
            except JobIsOver as over:
                print_notice(str(over))
                return 0
        if cluster_state.status.final and spec.cluster is None:
            _print(
                f"job {spec.name} had ended before this command joined it ({cluster_state.status}): nothing is trained "
                f"now, and the summary is that of the earlier run"
            )
        job = _description(wanted, cluster_state)
        claimed.write(job)
        summary = wanted.summary and wanted.summary.absolute()
        runner.run(_fetch_files(job, claimed.path, has_script=wanted.script is not None))
        exports = False if os.environ.get(launcher_factory.RECEIVER) else None  # the dashboard's host exports
        part = Part(agent, wanted.name, wanted.offer, wanted.host, cluster_state, exports=exports)
        duties = Duties(ports, partial(make_launcher, job), duty, None if earlier is None else earlier.coordinators)
        results = ResultSender(job, claimed.path, wanted.name, _print) if is_launched else None
        if results is not None:
            results.watch()
            stack.callback(results.finish)
        local = None if local_coordinator is None else LocalJob(local_coordinator, _print)

        def make_agent(own: folder.JobFolder, job: JobFile, display: JobDisplay, part: Part) -> JoinedAgent:
            made = JoinedAgent(own, job, display, part, duties, is_launched=is_launched, results=results)
            if not is_launched:
                made.viewers.append(SpareAgent(wanted.name, display.announce, local).look)
            return made

        return run_agent(
            claimed, job, summary, part=part, make_agent=make_agent, run=runner.run, is_launched=is_launched
        )


def _print(text: str) -> None:
    """Print a message with one write, so that no line of another thread gets into it."""
    with suppress(OSError):
        os.write(2, f"orch: {' '.join(text.split())}\n".encode(errors="replace"))


def _is_submitted_with(secret: str, job: JobFile) -> bool:
    """Return whether `job` was started by `orch run --on` and has the access token `secret`.

    That command generates a new token for each start of a job, so the token identifies the start.
    """
    return job.token == secret and job.spec.cluster is not None and bool(job.spec.cluster.backend)


async def _fetch_files(job: JobFile, path: Path, *, has_script: bool) -> None:
    """Download the job's snapshot of the user's code, and install the files sent with `--send-folder`, if any."""
    if job.spec.code is not None:
        await fetch_code(job, path, job.spec.code.digest)
    if job.spec.cluster is not None and job.spec.cluster.code and not has_script:
        sources = [replica.address for replica in job.coordinators]
        installed = await sent_folder.install(job.spec, path, sources, job.token, job.tls_token)
        print_notice(installed.message)
        installed.enter()


def describe_host(spec: JobSpec, cluster_state: ClusterState, secret: str, *, insecure: bool) -> JobFile:
    """Return the job.json contents for this host's agent, without the coordinators' addresses.

    The contents include the current command line, because the user can repeat it to make this host rejoin the job.
    """
    again = resume_command.as_typed()
    job = JobFile(spec.name, os.getpid(), (), secret, spec, cluster_state.started_at, insecure, again, os.getcwd())
    return replace(job, observers=cluster_state.observers)


def _description(wanted: Joining, cluster_state: ClusterState) -> JobFile:
    """Return the content of this agent's job.json."""
    spec = cluster_state.job
    if wanted.script is not None:  # the stored files of a module have no script that could take its place
        spec = replace(spec, script=wanted.script, module=False, code=None if spec.module else spec.code)
    spec = spec if wanted.grace_s is None else replace(spec, grace_s=wanted.grace_s)
    spec = replace(spec, ports=wanted.ports or spec.ports)
    address_file = "" if cluster_state.coordinators else wanted.whereabouts
    job = describe_host(spec, cluster_state, wanted.secret, insecure=wanted.insecure)
    job = replace(job, coordinators=folder.coordinators_at(wanted.addresses), whereabouts=address_file)
    return saved_states.moved(job, cluster_state.coordinators, cluster_state.revision)


async def _job(wanted: Joining) -> JobSpec:
    async with LeaderStream(
        wanted.addresses, wanted.secret, wanted.name, wanted.tls_token, wanted.whereabouts
    ) as stream:
        return (await _first(cluster_states(stream), wanted)).job


async def _register(
    wanted: Joining, agent: AgentId, shared: SharedFolder | None, revive: Revive | None, earlier: EarlierAgent | None
) -> ClusterState:
    """Connect to the leader, request the slots that the command line names, and return the first cluster state.

    The returned state predates this agent's offer to run workers. If it lists workers under this agent's ID, they
    belonged to an earlier agent with the same ID. That agent has exited, and this one inherits its workers.

    The optional callback `revive` is called while no leader answers. It may decide to restart the coordinators, in
    which case their initial state is returned.
    """
    look = wanted.whereabouts if shared is None else partial(shared.addresses, wanted.addresses)
    async with LeaderStream(wanted.addresses, wanted.secret, agent, wanted.tls_token, look) as stream:
        states = cluster_states(stream, 0 if earlier is None else earlier.saved.revision)
        may_wait = revive is not None or (earlier is not None and earlier.coordinators is not None)
        first = await _first(states, wanted, revive, SUCCESSOR_S if may_wait else ANSWER_S)
        if wanted.offer.places:
            await _claim(stream, states, agent, wanted)
        return first


async def _first(
    states: AsyncIterator[ClusterState],
    wanted: Joining,
    revive: Revive | None = None,
    patience_s: float = ANSWER_S,
) -> ClusterState:
    first = asyncio.ensure_future(anext(states))
    is_launched = launcher_factory.SUBMITTED_FROM in os.environ
    reports = outage_confirmations(print_notice, lambda: is_launched)
    try:
        async with asyncio.timeout(patience_s), reports:
            while not (await asyncio.wait([first], timeout=LOOK_S))[0]:
                if revive is None:
                    await check_tls_mode(wanted.addresses, wanted.secret, wanted.tls_token, wanted.name)
                elif (revived := await asyncio.to_thread(revive)) is not None:
                    return revived
            return first.result()
    except TimeoutError as error:
        raise ConfigurationError(
            f"no leader was found at {', '.join(wanted.addresses)} within {patience_s:.0f} s: check that most "
            f"coordinators run, and that the token is the same"
        ) from error
    finally:
        first.cancel()


async def _claim(stream: LeaderStream, states: AsyncIterator[ClusterState], agent: AgentId, wanted: Joining) -> None:
    """Request the slots named on the command line, and wait until the leader has assigned them to this agent.

    Slots that do not exist in the job are ignored. Raises ConfigurationError if another agent still holds a requested
    slot when the wait times out. Even an unreachable agent keeps its slot as long as the member in it may be alive.
    """
    newest: ClusterState | None = None
    sender = asyncio.create_task(_send_offers(stream, agent, wanted), name="claim-places")
    try:
        async with asyncio.timeout(CLAIM_S):
            async for cluster_state in states:
                newest = cluster_state
                held = {a.place for a in cluster_state.assignments if a.agent == agent}
                if held >= {*cluster_state.wanted_slots} & {*wanted.offer.places}:
                    return
    except TimeoutError:
        taken = None if newest is None else conflict(newest, agent, wanted.offer.places)
        if taken is not None:
            raise ConfigurationError(
                f"{taken.place} already runs on {taken.agent}: name other workers, or none; if that agent is gone for "
                f"good, run orch evict {taken.place} --dead"
            ) from None
    finally:
        sender.cancel()
        await asyncio.wait([sender])


async def _send_offers(stream: LeaderStream, agent: AgentId, wanted: Joining) -> None:
    while True:
        stream.send(AgentStatus(agent, first_sequence(), wanted.name, offer=wanted.offer))
        await asyncio.sleep(HEARTBEAT_S)


async def cluster_states(stream: LeaderStream, revision: int = 0) -> AsyncIterator[ClusterState]:
    """Yield the cluster states that the leader sends, skipping those older than `revision`.

    A former leader that was frozen may briefly send an outdated state.
    """
    async for update in stream.updates():
        if update.cluster_state is not None:
            state = codec.decode(ClusterState, update.cluster_state)
            if state.revision >= revision:
                yield state
