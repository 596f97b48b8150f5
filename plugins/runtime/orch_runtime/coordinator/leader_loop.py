"""The leader's main loop, which collects status messages, makes decisions, commits them and publishes the result.

The gRPC handlers queue the users' commands and the status messages of workers and agents. The loop reads them between
commits. It makes one Raft commit at a time, and publishes a decision only after committing it.
:mod:`orch_runtime.protocol.leader.leader_state` tracks the statuses and makes the decisions. The statuses are discarded
when the term ends, because all live processes send them again to the next leader.

The loop shares its thread with Raft and with all gRPC streams, and must leave them enough time:

* It waits in the same queue as the streams before each iteration (:mod:`orch_runtime.coordinator.turnstile`).
* In a job with many workers, it pauses for up to 50 ms between iterations. A reported death ends the pause.
* It runs the decision rules only when something has changed or a deadline has passed. Some rules depend on time but
  declare no deadline, so the rules also run every RULES_S seconds. Other iterations only advance the leader's clock,
  store routine statuses and publish the training progress.

If no worker or agent reports for 3 s during training, the leader resigns (:meth:`Leadership.resign`), because they may
be able to reach another coordinator. They may also all be dead, in which case a new leader does not help. So the
timeout doubles with each consecutive resignation.
"""

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field, replace

from orch_core import failpoints, telemetry
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, IncarnationState
from orch_core.contracts.consensus import Consensus, Leadership
from orch_core.contracts.errors import ConfigurationError, LeadershipLost
from orch_core.contracts.ids import CoordinatorId
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.timeouts import scaled
from orch_runtime.coordinator import save_spans
from orch_runtime.coordinator.consensus_membership import ConsensusMembership
from orch_runtime.coordinator.election_monitor import ElectionMonitor
from orch_runtime.coordinator.publisher import Publisher
from orch_runtime.coordinator.run_identity import RunIdentity
from orch_runtime.coordinator.status_document import saved_at
from orch_runtime.messages.status import AgentStatus, ProcessState, Status, WorkerStatus
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.leader import next_cluster_state
from orch_runtime.protocol.leader.leader_state import PENDING_S, REPORTING_PROCESSES_LIMIT, Clock, LeaderState
from orch_runtime.protocol.leader.pluggable_rules import Rules

PROGRESS_S = 0.1  # progress is published at most this often
HEARTBEAT_INTERVAL_S = 0.5  # ... and this often if nothing has changed, or the job is large
LARGE_JOB_HEARTBEAT_S = 2.0  # to the workers of a large job
MEASURED_S = 1.0  # metrics are exported this often, so that a missing leader shows up quickly
RULES_S = 0.2  # without news, the rules run in the first round after this time
REST_S = 200e-6  # between two rounds of the loop, for each worker: about ten times what a round costs
RESTS_FROM = 9  # workers
COMMANDS_LIMIT = 16
RESIGN_AFTER_S = scaled(3.0)  # the leader resigns after this long without a status; doubles each time in a row
RESIGN_AFTER_LIMIT_S = 60.0

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Command:
    name: str
    args: Mapping[str, str]
    revision: asyncio.Future[int]  # of the committed cluster state that includes the command


@dataclass(eq=False, repr=False)
class Leader:
    """The component of a coordinator that makes the job's decisions whenever Raft elects this coordinator as leader.

    While the coordinator is not the leader, messages from workers and agents are ignored, and user commands raise
    LeadershipLost.

    `first` is the cluster state to begin with if the Raft log is empty. The default is the state of a new job. With an
    `identity`, the leader marks its states with the run's key, and refuses to continue another run's state.
    """

    consensus: Consensus
    spec: JobSpec
    board: Publisher
    elections: ElectionMonitor
    _: KW_ONLY
    started_at: float
    replaces_lost_replicas: bool = False
    alone: bool = False
    wall: Clock = time.time
    clock: Clock = time.monotonic
    rules: Rules = field(default_factory=Rules)
    first: ClusterState | None = None
    identity: RunIdentity | None = None

    def __post_init__(self) -> None:
        self._leader_term: _LeaderLoop | None = None
        self._resigned = 0  # consecutive terms that ended with a resignation

    async def run(self) -> None:
        """Wait to be elected, lead until the leadership is lost, and repeat until cancelled."""
        while True:
            leadership = await self.consensus.lead()
            if self.identity is not None and leadership.document is not None:
                self.identity.check(leadership.document)
            began_ns = self.elections.began_ns
            logger.info("event=leading term=%d", leadership.term)
            patience_s = min(RESIGN_AFTER_S * 2.0**self._resigned, RESIGN_AFTER_LIMIT_S)
            leader_term = _LeaderLoop(self, leadership, patience_s)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(_until_lost(leadership), name="until-lost")
                    cluster_state = await leader_term.begin()
                    self.elections.has_taken_over = True
                    telemetry.past_span(
                        telemetry.ELECTION, began_ns, time.time_ns(), attributes={"term": leadership.term}
                    )
                    self._leader_term = leader_term
                    self.board.open(leadership.term, cluster_state)
                    await leader_term.run_loop()
            except* LeadershipLost as lost:
                logger.warning("event=leadership-lost term=%d why=%r", leadership.term, str(lost.exceptions[0]))
            finally:
                self._leader_term = None
                self._resigned = self._resigned + 1 if leader_term.resigned else 0
                self.board.close()
                self.elections.began_ns = time.time_ns()
                self.elections.has_taken_over = False
                leader_term.end()

    def post(self, status: Status) -> None:
        """Pass a worker's or agent's status to the leader loop. Only the newest status of each process counts."""
        if self._leader_term is not None:
            self._leader_term.post(status)

    def remind(self, client: str, cluster_state: ClusterState) -> None:
        """Give the leader the copy of the job's control state that `client`, a worker or agent, has sent.

        A leader that has lost its Raft log can restore the state from such copies.
        """
        if self._leader_term is not None:
            self._leader_term.remind(client, cluster_state)

    async def command(self, name: str, args: Mapping[str, str]) -> int:
        """Execute a user's command, such as `orch scale`, and wait until its effect is committed.

        Return the version number of the resulting control state. Raises LeadershipLost if this coordinator is not the
        leader, or loses the leadership meanwhile. Raises ConfigurationError if the command is invalid or the queue of
        commands is full.
        """
        if self._leader_term is None:
            raise LeadershipLost("this replica does not lead")
        return await self._leader_term.command(name, args)


class _LeaderLoop:
    """The leader loop for one term, with the state that is discarded when the term ends."""

    def __init__(self, leader: Leader, leadership: Leadership, patience_s: float) -> None:
        self._leader = leader
        self._leadership = leadership
        self._patience_s = patience_s
        self._consensus = leader.consensus
        self._board = leader.board
        self._clock = leader.clock
        self._wall = leader.wall
        is_alone = leader.alone and len(leader.consensus.status().voters) <= 1
        self._leader_state = LeaderState(leader.clock, leader.rules.decide, alone=is_alone)
        self.resigned = False
        self._membership: ConsensusMembership | None = None  # if the coordinators move
        if (cluster := leader.spec.cluster) is not None and cluster.coordinators:
            self._membership = ConsensusMembership(leader.consensus, cluster.coordinators)
        self._commands: deque[_Command] = deque()
        self._wake = asyncio.Event()
        self._urgent = asyncio.Event()
        self._woke_at = leader.clock()
        self._rules_due_at = 0.0  # by time.monotonic(); news resets it
        self._replicas: object = None  # what the rules depend on in the consensus status
        self._published_at = self._published_to_workers_at = self._measured_at = float("-inf")
        self._news = True  # something was received or committed since progress was last published
        self._published_revision: int | None = None  # of the cluster state, at that time

    @property
    def _state(self) -> ClusterState:
        """The newest committed cluster state. Read it only after :meth:`begin` has started the leader's term."""
        assert self._leader_state.cluster_state is not None
        return self._leader_state.cluster_state

    # ---------------------------------------------------------------------------------------- what others call

    def post(self, status: Status) -> None:
        if not self._leader_state.post(status):
            sender = status.worker if isinstance(status, WorkerStatus) else status.agent
            logger.warning(
                "event=status-dropped who=%s why=%r", sender, f"more than {REPORTING_PROCESSES_LIMIT} processes report"
            )
        if isinstance(status, AgentStatus):
            known = self._leader_state.agents.get(status.agent)
            ended = (report for report in status.processes if report.state is not ProcessState.RUNNING)
            if known is not None and any(report not in known.status.processes for report in ended):
                self._urgent.set()
        if self._leader_state.is_news(status):
            self._rules_due_at = 0.0
        self._wake.set()

    def remind(self, client: str, cluster_state: ClusterState) -> None:
        self._leader_state.remind(client, cluster_state)
        self._rules_due_at = 0.0
        self._wake.set()

    async def command(self, name: str, args: Mapping[str, str]) -> int:
        if len(self._commands) >= COMMANDS_LIMIT:
            raise ConfigurationError("the leader has too many commands to carry out: try again in a moment")
        command = _Command(name, args, asyncio.get_running_loop().create_future())
        self._commands.append(command)
        self._rules_due_at = 0.0
        self._wake.set()
        return await command.revision

    def end(self) -> None:
        """Fail all queued commands with LeadershipLost."""
        for command in self._commands:
            if not command.revision.done():
                command.revision.set_exception(LeadershipLost("this replica leads no more"))
        self._commands.clear()

    # ------------------------------------------------------------------------------------------------ the loop

    async def begin(self) -> ClusterState:
        """Commit a control state which records that this leader has taken over, and return that state.

        It is derived from the last state in the Raft log. If the log is empty, it is derived from `Leader.first`.
        """
        leader = self._leader
        known = self._leadership.document
        first = leader.first or next_cluster_state.initial_cluster_state(leader.spec, leader.started_at)
        state = first if known is None else codec.decode(ClusterState, known)
        state = next_cluster_state.next_run(state, leader.spec, leader.started_at) or state
        state = replace(state, run_key="" if leader.identity is None else leader.identity.key)
        name = secrets.token_hex(4) if self._leader_state.alone else ""
        term = self._leadership.term
        return await self._commit(
            next_cluster_state.took_over(state, term, self._wall(), name, leader.elections.led_at)
        )

    async def run_loop(self) -> None:
        """Collect statuses, execute commands, commit decisions and publish progress until the term ends."""
        leader_state = self._leader_state
        while True:
            await self._wait()
            self._woke_at = self._clock()
            self._collect_statuses()
            if leader_state.is_due or time.monotonic() >= self._rules_due_at:
                self._rules_due_at = time.monotonic() + RULES_S
                await self._run_rules()
            self._publish_progress()
            if self._should_resign():
                self.resigned = True
                logger.warning("event=resigned why='no worker or agent reports: they may reach another coordinator'")
                await self._leadership.resign()

    async def _run_rules(self) -> None:
        """Execute the queued user commands, and then make and commit decisions until nothing is left to decide."""
        leader_state = self._leader_state
        if (recalled := leader_state.recall(self._wall(), secrets.token_hex(4))) is not None:
            await self._publish(recalled)
        if leader_state.listens():
            return
        await self._execute_commands()
        await self._replace_lost_replicas()
        while (cluster_state := leader_state.decide(self._wall())) is not None:
            await self._publish(cluster_state)
            self._publish_progress()  # the heartbeat, which a series of commits must not hold up
            self._wake.set()
            await self._wait()
            self._collect_statuses()
        await self._move_coordinators()

    def _should_resign(self) -> bool:
        """Return whether the leader should step down because no worker or agent has reported for too long.

        The limit is `patience_s` seconds, and applies only while the job is training. Stepping down helps if the
        workers are cut off from this coordinator but can reach another one.
        """
        trains = self._state.view is not None and self._state.finished is None
        since = max(self._leader_state.heard_at, self._leader_state.observed.leading_since)
        patience_s = self._patience_s + self._leader_state.slack_s
        return trains and not self.resigned and self._leader_state.now - since > patience_s

    async def _wait(self) -> None:
        """Wait until the next iteration of the leader loop is due.

        The loop also lets the status messages that have already arrived go first. An overloaded leader therefore does
        not mistake their senders for dead. A long wait causes no false timeouts either, because the clock that measures
        timeouts advances by only a limited amount per iteration.
        """
        wait_s = self._leader_state.wait_s
        workers = len(self._leader_state.workers)
        rest_s = min(REST_S * workers, PENDING_S) if workers >= RESTS_FROM else 0.0
        if rest_s:
            await _until_set(self._urgent, rest_s)
        await _until_set(self._wake, wait_s - rest_s)
        await self._board.turnstile.wait()
        self._wake.clear()
        self._urgent.clear()

    def _collect_statuses(self) -> None:
        consensus = self._consensus.status()
        known = {*self._leader_state.workers}
        refused = () if self._leader.replaces_lost_replicas or self._membership else consensus.refused
        unheard = {*consensus.unheard} - {*consensus.learners}  # a learner may still be starting
        self._news |= self._leader_state.process_statuses(unheard, refused)
        replicas = consensus.voters, consensus.learners, consensus.unheard, consensus.refused
        if replicas != self._replicas:
            self._replicas = replicas
            self._rules_due_at = 0.0
        for worker in self._leader_state.workers.keys() - known:
            status = self._leader_state.workers[worker].status
            logger.info("event=worker-heard worker=%s pid=%d phase=%s", worker, status.pid, status.phase)

    async def _execute_commands(self) -> None:
        """Execute the queued user commands in order, and pass each result or error to the waiting caller.

        Each command causes at most one commit of the job's control state.
        """
        while self._commands:
            command = self._commands[0]
            try:
                revision = await self._execute(command.name, command.args)
            except ConfigurationError as error:
                if not command.revision.done():
                    command.revision.set_exception(error)
            else:
                if not command.revision.done():
                    command.revision.set_result(revision)
            self._commands.popleft()

    async def _execute(self, name: str, args: Mapping[str, str]) -> int:
        """Execute one user command, and return the version number of the resulting control state.

        Raises ConfigurationError if the command is invalid.
        """
        cluster_state = self._leader.rules.command(self._state, name, args, self._wall())
        if name == "evict" and "coordinator" in args:
            await self._leadership.replace(CoordinatorId(args["coordinator"]))
        if cluster_state.revision != self._state.revision:
            await self._publish(self._leader_state.recorded(cluster_state, self._wall()))
        logger.info("event=command name=%s args=%r", name, dict(args))
        return cluster_state.revision

    async def _move_coordinators(self) -> None:
        """Take the next step in adding or removing a coordinator, for example to replace one whose host is lost.

        Nothing happens in a job with a fixed set of coordinators.
        """
        leader_state = self._leader_state
        if self._membership is not None and not self._state.status.final:
            new = await self._membership.step(self._state, leader_state.observed, leader_state.now, self._wall())
            if new is not None:
                await self._publish(leader_state.recorded(new, self._wall()))
                self._rules_due_at = 0.0  # for the next change

    async def _replace_lost_replicas(self) -> None:
        """Replace the coordinators that have lost their Raft logs, without waiting for the user to run `orch evict`.

        This is done only in jobs where one agent runs all coordinators. All logs are then on the leader's own disk, so
        a missing log is really lost. On another host, its disk might merely be unmounted.
        """
        for replica in self._consensus.status().refused if self._leader.replaces_lost_replicas else ():
            try:
                await self._execute("evict", {"coordinator": replica})
            except ConfigurationError as error:
                logger.debug("event=not-replaced coordinator=%s why=%r", replica, str(error))

    # -------------------------------------------------------------------------------------- commit and publish

    async def _publish(self, cluster_state: ClusterState) -> None:
        self._board.put(await self._commit(cluster_state))
        self._news = True
        if cluster_state.status.final:
            # The summary is written as soon as this state arrives, so the last logged values must travel with it.
            self._published_at = float("-inf")
            self._publish_progress()

    async def _commit(self, cluster_state: ClusterState) -> ClusterState:
        before = self._leader_state.cluster_state
        ends = cluster_state.finished is not None and before is not None and before.finished is None
        if ends:
            failpoints.reach("before-end-commit")
        began = self._clock()
        await self._leadership.commit(codec.encode(cluster_state))
        took = self._clock() - began
        if ends:
            failpoints.reach("after-end-commit")
        self._leader_state.committed(cluster_state)
        telemetry.RAFT_COMMIT_DURATION.record(took)
        _log_changes(before, cluster_state, self._clock() - self._woke_at)
        return cluster_state

    def _publish_progress(self) -> None:
        """Publish the job's progress and update the metrics, if enough time has passed since the last time."""
        now = self._clock()
        state = self._state
        interval_s = LARGE_JOB_HEARTBEAT_S if state.is_large else HEARTBEAT_INTERVAL_S
        heartbeat_in_s = self._published_to_workers_at + interval_s - now
        is_wanted = (self._news or heartbeat_in_s <= 0) and not state.is_large
        if now - self._published_at < (PROGRESS_S if is_wanted else HEARTBEAT_INTERVAL_S):
            return
        to_workers = heartbeat_in_s <= PROGRESS_S  # a little early, rather than in a publication of its own
        # Each message makes an agent interrupt a worker, for which all other workers then wait.
        trains = state.status is JobStatus.RUNNING and state.finished is None
        to_hosts = to_workers or state.is_large or not trains or state.revision != self._published_revision
        self._published_at = now
        self._published_revision = state.revision
        self._news = False
        if to_workers:
            self._published_to_workers_at = now
        progress = self._leader.rules.progress(self._state, self._leader_state.observed, self._leader_state.now)
        progress = self._leader_state.timed(progress, self._consensus.status().id, self._wall())
        self._board.show(progress, to_workers=to_workers, to_hosts=to_hosts)
        self._measure(self._state, now)

    def _measure(self, cluster_state: ClusterState, now: float) -> None:
        if now - self._measured_at >= MEASURED_S:
            self._measured_at = now
            telemetry.hurry()
        overdue_at = self._wall() - telemetry.COORDINATOR_RESTART_S
        telemetry.PARTITIONS.set(
            sum(bool(partition.workers) or partition.since < overdue_at for partition in cluster_state.partitions)
        )
        telemetry.OUT_OF_SERVICE.set(len(cluster_state.out_of_service))
        traits = traits_of(cluster_state.job.mode)
        if (view := cluster_state.view) is not None:
            telemetry.VIEW.number.set(view.number)
            has_ended = traits.restarts_all and cluster_state.status is JobStatus.WAITING  # it waits for hosts
            telemetry.VIEW.members.set(0 if has_ended else len(view.members))
            telemetry.VIEW.wanted.set(len(cluster_state.wanted_slots))
        gone = {slot.worker for slot in cluster_state.places if slot.state is IncarnationState.GONE}
        for worker in self._leader_state.workers.keys() - gone:  # departed workers have no heartbeat age
            telemetry.HEARTBEAT_AGE.set(
                self._leader_state.now - self._leader_state.workers[worker].at, {"orch.worker": worker}
            )
        job = cluster_state.job
        living = {*cluster_state.living_members}
        for report, agent in () if traits.uses_protocol else self._leader_state.observed.reports():
            if report.worker in living:  # only its agent reports for such a worker
                telemetry.HEARTBEAT_AGE.set(self._leader_state.now - agent.at, {"orch.worker": report.worker})
        if job.checkpoint and cluster_state.first_step_at is not None and cluster_state.finished is None:
            # Before the first checkpoint, the age counts from the first step: that much training would be lost.
            telemetry.CHECKPOINT_AGE.set(
                max(0.0, self._wall() - (saved_at(cluster_state) or cluster_state.first_step_at))
            )
            speed = max((received.status.steps_per_s for received in self._leader_state.workers.values()), default=0.0)
            if every_s := job.checkpoint_every_s or (speed and job.checkpoint_every_steps / speed):
                telemetry.CHECKPOINT_INTERVAL.set(every_s)


async def _until_set(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until `event` is set, but at most `timeout_s` seconds.

    On timeout, this function sets the event itself, because that is cheaper than cancelling the wait.
    """
    timer = asyncio.get_running_loop().call_later(timeout_s, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()


async def _until_lost(leadership: Leadership) -> None:
    await leadership.lost()
    raise LeadershipLost("another replica leads, or a majority cannot be reached")


def _log_changes(before: ClusterState | None, cluster_state: ClusterState, took_s: float) -> None:
    """Log the new events of a committed cluster state, and record tracing spans for them.

    A view change gets a span, and so does a checkpoint that the user's script has saved itself.
    """
    new_count = cluster_state.events_total - (before.events_total if before else cluster_state.events_total)
    events = cluster_state.events[-new_count:] if new_count > 0 else ()
    for event in events:
        logger.info("event=%s text=%r revision=%d", event.kind, event.text, cluster_state.revision)
    if traits_of(cluster_state.job.mode).script_saves:
        save_spans.export(cluster_state, events)
    view = cluster_state.view
    if view is None or before is None or (before.view is not None and before.view.number == view.number):
        return  # without `before`, an earlier leader has recorded this view's span
    end = time.time_ns()
    trace = None
    if view.cause.is_failure:
        trace = telemetry.trace_of(telemetry.RECOVERY, cluster_state.job.name, cluster_state.started_at, view.number)
    telemetry.past_span(
        telemetry.VIEW_CHANGE,
        end - int(took_s * 1e9),
        end,
        trace=trace,
        parent=0 if trace is None else trace.root,
        attributes={
            "view": int(view.number),
            "members": len(view.members),
            "cause": view.cause.value,
            "reason": view.reason,
        },
    )
