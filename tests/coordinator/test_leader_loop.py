"""Tests that the leader always collects statuses, decides, commits and publishes, in that order."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import Mock

import pytest

from orch_core import telemetry
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, IncarnationState, Partition
from orch_core.contracts.errors import ConfigurationError, LeadershipLost
from orch_core.contracts.ids import AgentId, CoordinatorId, JobName, WorkerId
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.coordinator import leader_loop
from orch_runtime.coordinator.election_monitor import ElectionMonitor
from orch_runtime.coordinator.leader_loop import Leader
from orch_runtime.coordinator.publisher import Audience, Publisher
from orch_runtime.messages.status import AgentStatus, Phase, ProcessReport, ProcessState, Progress
from orch_runtime.protocol.leader import leader_state
from orch_runtime.protocol.leader import next_cluster_state as cluster
from orch_runtime.protocol.leader.next_cluster_state import NextClusterState, Observed
from orch_runtime.protocol.leader.pluggable_rules import Rules
from orch_testing.polling import await_until
from tests.support.control import worker_status
from tests.support.fake_consensus import FakeCluster

C0, C1 = CoordinatorId("c0"), CoordinatorId("c1")
SPEC = JobSpec(JobName("test"), workers=1, max_workers=1)


@dataclass(slots=True)
class Stage:
    """One leader on fake consensus, and a clock that the test moves."""

    consensus: FakeCluster = field(default_factory=lambda: FakeCluster([C0, C1]))
    board: Publisher = field(default_factory=Publisher)
    seen: list[Observed] = field(default_factory=list)
    judged: list[float] = field(default_factory=list)
    rule: Any = cluster.decide
    one_host: bool = False
    alone: bool = False
    now: float = 100.0
    leader: Leader = field(init=False)

    def __post_init__(self) -> None:
        replica = self.consensus.replicas[C0]
        self.leader = Leader(
            replica,
            SPEC,
            self.board,
            ElectionMonitor(replica),
            started_at=1000.0,
            replaces_lost_replicas=self.one_host,
            alone=self.alone,
            wall=lambda: 1000.0 + self.now,
            clock=lambda: self.now,
            rules=Rules(decide=self._decide),
        )

    def _decide(self, cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> NextClusterState:
        self.seen.append(replace(observed, workers=dict(observed.workers), agents=dict(observed.agents)))
        self.judged.append(now)
        decision: NextClusterState = self.rule(cluster_state, observed, now, wall)
        return decision

    @property
    def cluster_state(self) -> ClusterState:
        assert self.board.cluster_state is not None
        return self.board.cluster_state

    def committed(self) -> list[ClusterState]:
        return [codec.decode(ClusterState, c.document) for c in self.consensus.history]


@contextlib.asynccontextmanager
async def on(stage: Stage) -> AsyncIterator[Stage]:
    task = asyncio.create_task(stage.leader.run())
    try:
        yield stage
    finally:
        task.cancel()
        await asyncio.wait([task])
    if not task.cancelled():
        task.result()


async def elected(stage: Stage) -> None:
    await stage.consensus.elect(C0)
    await await_until(lambda: stage.board.term == stage.consensus.term)


def test_the_first_leader_creates_the_cluster_state() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            (cluster_state,) = stage.committed()
            assert (cluster_state.job, cluster_state.started_at, cluster_state.revision) == (SPEC, 1000.0, 1)
            assert stage.cluster_state == cluster_state

    asyncio.run(scenario())


def test_the_next_leader_keeps_the_cluster_state_and_counts_the_leader_change() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            await stage.consensus.elect(C1)
            await await_until(lambda: stage.board.term is None)
            await elected(stage)
            assert stage.cluster_state.leader_changes == 1
            assert stage.cluster_state.term == stage.consensus.term
            assert [d.revision for d in stage.committed()] == [1, 2]

    asyncio.run(scenario())


def test_a_leader_that_hears_from_no_worker_resigns_and_uses_a_longer_timeout_when_reelected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader_loop, "RESIGN_AFTER_S", 0.3)

    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.leader.post(worker_status("w0.1", phase=Phase.READY))
            await await_until(lambda: stage.cluster_state.view is not None)
            first = await patience(stage)
            await elected(stage)
            assert 0.3 < first < 0.6 < await patience(stage)

    async def patience(stage: Stage) -> float:
        """Return how long the leader leads without statuses before it resigns."""
        began = stage.now
        while stage.board.term is not None:
            stage.now += 0.1
            looked = len(stage.judged)
            await await_until(lambda looked=looked: len(stage.judged) > looked or stage.board.term is None)
        return stage.now - began

    asyncio.run(scenario())


def test_a_single_coordinator_that_lost_its_log_recovers_the_cluster_state_from_a_worker() -> None:
    async def scenario() -> None:
        async with on(Stage()) as before:
            await elected(before)
            before.leader.post(worker_status("w0.1", phase=Phase.READY))
            await await_until(lambda: before.cluster_state.view is not None)
            known = replace(before.cluster_state, lineage=(("the lost one", 0),))
        async with on(Stage(alone=True)) as stage:
            await elected(stage)
            stage.leader.remind("w0.1", known)
            while stage.cluster_state.view is None:
                stage.now += 0.1
                await asyncio.sleep(0.002)
            begun, recalled = stage.committed()[:2]
            assert begun.view is None
            assert recalled.view is not None
            assert recalled.view.workers == ("w0.1",)
            assert "recalled" in [event.kind for event in recalled.events]

    asyncio.run(scenario())


def test_the_leader_publishes_a_cluster_state_only_after_it_is_committed() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            stage.consensus.commits_pass.clear()
            await stage.consensus.elect(C0)
            await await_until(lambda: stage.consensus.waiting == 1)
            assert stage.board.term is None  # not even the initial cluster state
            stage.consensus.commits_pass.set()
            await await_until(lambda: stage.board.term is not None)

            stage.consensus.commits_pass.clear()
            stage.leader.post(worker_status("w0.1", phase=Phase.READY))
            await await_until(lambda: stage.consensus.waiting == 1)
            shown = [update async for update in _some(stage.board, 1)]
            assert codec.decode(ClusterState, shown[0].cluster_state or b"").view is None
            assert stage.cluster_state.view is None
            stage.consensus.commits_pass.set()
            await await_until(lambda: stage.cluster_state.view is not None)
            assert stage.cluster_state == stage.committed()[-1]

    asyncio.run(scenario())


def test_statuses_that_arrive_during_a_commit_are_processed_after_it() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.consensus.commits_pass.clear()
            stage.leader.post(worker_status("w0.1", 1, Phase.READY))
            await await_until(lambda: stage.consensus.waiting == 1)
            decided = len(stage.seen)
            for sequence in range(2, 50):
                stage.leader.post(worker_status("w0.1", sequence, Phase.TRAINING, doing=f"step {sequence}"))
                await asyncio.sleep(0)
            assert stage.consensus.waiting == 1
            assert len(stage.seen) == decided
            stage.consensus.commits_pass.set()
            await await_until(lambda: len(stage.seen) > decided)
            assert stage.seen[decided].workers[WorkerId("w0.1")].status.sequence == 49  # the newest, no other

    asyncio.run(scenario())


def test_received_statuses_are_discarded_when_leadership_is_lost() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.leader.post(worker_status("w0.1", 5))
            await await_until(lambda: bool(stage.seen and stage.seen[-1].workers))
            await stage.consensus.elect(C1)
            await await_until(lambda: stage.board.term is None)
            stage.leader.post(worker_status("w0.1", 6))  # to nobody
            stage.seen.clear()
            await elected(stage)
            stage.leader.post(worker_status("w1.1", 1))
            await await_until(lambda: bool(stage.seen and stage.seen[-1].workers))
            assert set(stage.seen[-1].workers) == {"w1.1"}
            assert stage.seen[-1].leading_since == 0.0

    asyncio.run(scenario())


def test_a_leader_that_is_deposed_during_a_commit_does_not_publish_the_uncommitted_state(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.consensus.commits_pass.clear()
            stage.leader.post(worker_status("w0.1", phase=Phase.READY))
            await await_until(lambda: stage.consensus.waiting == 1)
            await stage.consensus.elect(None)
            stage.consensus.commits_pass.set()
            await await_until(lambda: stage.board.term is None)
            assert [d.view for d in stage.committed()] == [None]
            assert stage.cluster_state.view is None

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    assert sum("leadership-lost" in line for line in caplog.messages) == 1


def test_a_leader_that_was_suspended_does_not_declare_workers_dead_when_it_wakes_up() -> None:
    """SIGSTOP for an hour: the statuses that wait in the sockets come just after the first wake-up."""

    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.leader.post(worker_status("w0.1", 1, Phase.READY))
            await await_until(lambda: stage.cluster_state.view is not None)
            stage.now += 3600.0
            judged = len(stage.judged)
            await await_until(lambda: len(stage.judged) > judged)
            stage.leader.post(worker_status("w0.1", 2, Phase.TRAINING))
            await await_until(lambda: stage.seen[-1].workers[WorkerId("w0.1")].status.sequence == 2)
            assert stage.judged[-1] <= stage.judged[judged - 1] + 2 * leader_state.CLOCK_STEP_S
            assert stage.cluster_state.view is not None
            assert stage.cluster_state.view.number == 1

    asyncio.run(scenario())


def test_the_leader_reevaluates_the_cluster_state_at_a_deadline_even_without_a_new_status() -> None:
    looked: list[float] = []

    def rule(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> NextClusterState:
        looked.append(now)
        return NextClusterState(None, look_again_at=now + 5.0)

    async def scenario() -> None:
        async with on(Stage(rule=rule)) as stage:
            await elected(stage)
            for _ in range(5):
                count = len(looked)
                stage.now += leader_state.PENDING_S
                await await_until(lambda count=count: len(looked) > count)
            assert looked[-1] >= 4 * leader_state.PENDING_S  # small steps, so that the leader's clock keeps up

    asyncio.run(scenario())


def test_the_leader_does_not_busy_loop_when_its_next_deadline_is_in_the_past() -> None:
    looked: list[float] = []

    def rule(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> NextClusterState:
        looked.append(now)
        return NextClusterState(None, look_again_at=now - 1.0)

    async def scenario() -> None:
        async with on(Stage(rule=rule)) as stage:
            await elected(stage)
            await asyncio.sleep(0.1)

    asyncio.run(scenario())
    assert len(looked) <= 110


def test_a_command_is_committed_before_it_is_answered() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.consensus.commits_pass.clear()
            answer = asyncio.create_task(stage.leader.command("stop", {}))
            await await_until(lambda: stage.consensus.waiting == 1)
            assert not answer.done()
            stage.consensus.commits_pass.set()
            revision = await answer
            (cluster_state,) = [d for d in stage.committed() if d.revision == revision]
            assert cluster_state.stop == "stopped"
            await await_until(
                lambda: stage.cluster_state.status is JobStatus.STOPPED
            )  # nobody trains yet, so that is all

    asyncio.run(scenario())


def test_a_command_fails_on_a_follower_and_when_leadership_is_lost() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            with pytest.raises(LeadershipLost):
                await stage.leader.command("stop", {})
            await elected(stage)
            stage.consensus.commits_pass.clear()
            answer = asyncio.create_task(stage.leader.command("stop", {}))
            await await_until(lambda: stage.consensus.waiting == 1)
            await stage.consensus.elect(C1)
            with pytest.raises(LeadershipLost):
                await answer

    asyncio.run(scenario())


def test_an_invalid_command_is_refused_and_the_leader_keeps_running() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            with pytest.raises(ConfigurationError, match="dance"):
                await stage.leader.command("dance", {})
            assert await stage.leader.command("stop", {}) >= 2

    asyncio.run(scenario())


def test_the_evict_command_replaces_a_coordinator_that_lost_its_raft_log_and_records_an_event() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            with pytest.raises(ConfigurationError, match="c1 answers"):
                await stage.leader.command("evict", {"coordinator": C1})
            stage.consensus.refused = (C1,)
            await await_until(lambda: stage.cluster_state.refused == (C1,))
            await stage.leader.command("evict", {"coordinator": C1})
            assert stage.consensus.refused == ()
            assert [event.kind for event in stage.cluster_state.events] == ["refused", "evict"]

    asyncio.run(scenario())


def test_on_one_host_a_coordinator_that_lost_its_log_is_replaced_at_once() -> None:
    async def scenario() -> None:
        async with on(Stage(one_host=True)) as stage:
            await elected(stage)
            stage.consensus.refused = (C1,)
            await await_until(lambda: bool(stage.cluster_state.events))
            assert (stage.consensus.refused, [event.kind for event in stage.cluster_state.events]) == ((), ["evict"])

    asyncio.run(scenario())


def test_the_queue_of_pending_commands_is_bounded() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.consensus.commits_pass.clear()
            many = [asyncio.create_task(stage.leader.command("stop", {})) for _ in range(leader_loop.COMMANDS_LIMIT)]
            await await_until(lambda: stage.consensus.waiting == 1)
            with pytest.raises(ConfigurationError, match="too many"):
                await stage.leader.command("stop", {})
            stage.consensus.commits_pass.set()
            assert len({await answer for answer in many}) == 1

    asyncio.run(scenario())


def test_the_leader_discards_a_workers_status_after_its_agent_reports_the_workers_death() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.leader.post(worker_status("w0.1", 1, Phase.STARTING))
            await await_until(lambda: bool(stage.cluster_state.places))
            report = ProcessReport(WorkerId("w0.1"), 1, ProcessState.EXITED, exit_code=-9)
            stage.leader.post(AgentStatus(AgentId("a0"), 1, "here", (report,)))
            await await_until(lambda: "w0.1" in stage.cluster_state.dead)
            stage.leader.post(worker_status("w0.2", 1, Phase.STARTING))
            await await_until(lambda: stage.cluster_state.places[0].worker == "w0.2")
            stage.leader.post(worker_status("w0.2", 2, Phase.STARTING))
            await await_until(lambda: stage.seen[-1].workers[WorkerId("w0.2")].status.sequence == 2)
            assert set(stage.seen[-1].workers) == {"w0.2"}

    asyncio.run(scenario())


def test_the_leader_stops_reporting_the_heartbeat_age_of_a_worker_that_has_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told: list[str] = []
    gauge = Mock(set=lambda age_s, attributes: told.append(attributes["orch.worker"]))
    monkeypatch.setattr(telemetry, "HEARTBEAT_AGE", gauge)

    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.leader.post(worker_status("w0.1", 1, Phase.STARTING))
            await measured(stage)
            assert set(told) == {"w0.1"}
            report = ProcessReport(WorkerId("w0.1"), 1, ProcessState.EXITED, exit_code=0)
            stage.leader.post(AgentStatus(AgentId("a0"), 1, "here", (report,)))
            await await_until(lambda: stage.cluster_state.places[0].state is IncarnationState.GONE)
            told.clear()
            await measured(stage)
            assert told == []

    async def measured(stage: Stage) -> None:
        """Wait until the leader has updated its metrics again."""
        await await_until(lambda: bool(stage.cluster_state.places))
        shown = stage.board.progress
        stage.now += leader_loop.HEARTBEAT_INTERVAL_S
        await await_until(lambda: stage.board.progress is not shown)

    asyncio.run(scenario())


def test_training_progress_is_published_periodically_and_never_committed_to_the_log() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            shown: list[Progress | None] = []
            for sequence in range(1, 200):
                stage.leader.post(worker_status("w0.1", sequence))
                stage.now += 0.001
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                if not any(stage.board.progress is known for known in shown):
                    shown.append(stage.board.progress)
            assert 2 <= len(shown) <= 5  # in 200 ms
            assert len(stage.committed()) == 2  # the initial cluster state, and the worker's slot

    asyncio.run(scenario())


def test_the_final_state_is_published_with_current_progress_however_recent_the_previous_report_is() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            stage.leader.post(worker_status("w0.1", 1))
            await await_until(lambda: stage.board.progress is not None)
            stage.leader.post(replace(worker_status("w0.1", 2), evaluated={"accuracy": 0.5}, evaluated_at=0))
            await stage.leader.command("stop", {})
            await await_until(lambda: stage.cluster_state.status is JobStatus.STOPPED)
            assert stage.board.progress.evaluated == {"accuracy": 0.5}

    asyncio.run(scenario())


def test_an_idle_leader_still_sends_heartbeats() -> None:
    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            for _ in range(3):
                shown = stage.board.progress
                stage.now += leader_loop.HEARTBEAT_INTERVAL_S
                await await_until(lambda shown=shown: stage.board.progress is not shown)

    asyncio.run(scenario())


def test_a_heartbeat_that_is_almost_due_is_sent_together_with_a_workers_progress() -> None:
    async def scenario() -> None:
        async with on(Stage(rule=lambda *_: NextClusterState(None))) as stage:
            await elected(stage)
            await await_until(lambda: stage.board.progress is not None)
            stage.board.show = show = Mock(wraps=stage.board.show)
            for sequence in (1, 2):
                stage.now += 0.22
                stage.leader.post(worker_status("w0.1", sequence))
                await await_until(lambda sequence=sequence: show.call_count == sequence)
            assert [call.kwargs["to_workers"] for call in show.call_args_list] == [False, True]

    asyncio.run(scenario())


def test_during_normal_training_the_leader_sends_progress_to_hosts_only_at_the_heartbeat_interval() -> None:
    async def scenario() -> None:
        async with on(Stage(rule=keep_running)) as stage:
            await elected(stage)
            await await_until(lambda: stage.board.progress is not None)
            stage.board.show = show = Mock(wraps=stage.board.show)
            for sequence in range(1, 11):
                if sequence == 10:
                    await stage.leader.command("stop", {})
                stage.now += 0.125
                stage.leader.post(worker_status("w0.1", sequence))
                await await_until(lambda sequence=sequence: show.call_count == sequence)
            assert [at for at, call in enumerate(show.call_args_list, 1) if call.kwargs["to_hosts"]] == [4, 8, 10]

    def keep_running(state: ClusterState, *_: object) -> NextClusterState:
        running = replace(state, status=JobStatus.RUNNING, revision=state.revision + 1)
        return NextClusterState(None if state.status is JobStatus.RUNNING else running)

    asyncio.run(scenario())


@pytest.mark.parametrize(("deadline", "decisions"), [(60.0, 1), (0.0, 6)])
def test_an_idle_leader_reevaluates_the_cluster_state_only_at_a_deadline(monkeypatch, deadline, decisions) -> None:
    monkeypatch.setattr(leader_loop, "RULES_S", 3600.0)

    async def scenario() -> None:
        async with on(Stage(rule=lambda *_: NextClusterState(None, deadline))) as stage:
            counts = []  # of decisions, at the end of each round
            monkeypatch.setattr(leader_loop._LeaderLoop, "_should_resign", lambda _: counts.append(len(stage.judged)))
            await elected(stage)
            await await_until(lambda: len(counts) >= 6)
            assert counts[5] == decisions

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("change", "silence_s", "is_news"),
    [
        ({}, 0.0, False),
        ({"applied": 7, "means": {"loss": 0.5}}, 0.0, False),
        ({"broken": 1}, 0.0, True),
        ({"leaving": True}, 0.0, True),
        ({}, 1.0, True),
    ],
)
def test_the_leader_records_every_status_but_reevaluates_the_cluster_state_only_on_relevant_changes(
    change, silence_s, is_news, monkeypatch
) -> None:
    monkeypatch.setattr(leader_loop, "RULES_S", 3600.0)
    monkeypatch.setattr(leader_state, "CLOCK_STEP_S", 1.0)

    async def scenario() -> None:
        async with on(Stage(rule=lambda *_: NextClusterState(None))) as stage:
            await elected(stage)
            state = stage.leader._leader_term._leader_state
            stage.leader.post(first := worker_status("w0.1", phase=Phase.TRAINING))
            await await_until(lambda: stage.seen and stage.seen[-1].workers)
            stage.now += silence_s
            await await_until(lambda: state.now >= silence_s)
            stage.leader.post(replace(first, sequence=2, **change))
            await await_until(lambda: state.workers["w0.1"].status.sequence == 2)
            assert stage.seen[-1].workers["w0.1"].status.sequence == (2 if is_news else 1)

    asyncio.run(scenario())


def test_the_leader_handles_commands_and_coordinator_changes_without_waiting_for_its_timer(monkeypatch) -> None:
    monkeypatch.setattr(leader_loop, "RULES_S", 3600.0)

    async def scenario() -> None:
        async with on(Stage()) as stage:
            await elected(stage)
            await await_until(lambda: stage.seen)
            replica = stage.consensus.replicas[C0]
            changed = replace(replica.status(), unheard=(C1,))
            monkeypatch.setattr(type(replica), "status", lambda _: changed)
            await await_until(lambda: C1 in stage.seen[-1].unheard)
            await stage.leader.command("stop", {})
            assert stage.cluster_state.stop == "stopped"

    asyncio.run(scenario())


async def _some(board: Publisher, count: int) -> AsyncIterator[Any]:
    async for update in board.read(Audience.USER):
        yield update
        count -= 1
        if not count:
            return


@pytest.mark.parametrize(
    ("partition", "count"),
    [(Partition(("c1",), 1095.0), 0), (Partition(("c1",), 1065.0), 1), (Partition(("w0",), 1100.0, ("w0.1",)), 1)],
)
def test_the_network_partition_metric_ignores_a_coordinator_that_has_been_silent_only_briefly(
    partition, count, monkeypatch
) -> None:
    monkeypatch.setattr(telemetry, "PARTITIONS", gauge := Mock())

    async def scenario() -> None:
        async with on(Stage()) as stage:
            stage.rule = lambda state, *now: replace(
                cluster.decide(state, *now), cluster_state=replace(state, partitions=(partition,))
            )
            await elected(stage)
            await await_until(lambda: stage.cluster_state.partitions)
            gauge.reset_mock()
            stage.now += 1
            await await_until(lambda: gauge.set.called)
            gauge.set.assert_called_with(count)

    asyncio.run(scenario())
