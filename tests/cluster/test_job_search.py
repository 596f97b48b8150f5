"""Tests of how the submitting host and a queued agent find a job that has no leader, and when they revive it."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from orch_core.contracts.cluster_state import Cause, ClusterState, IncarnationState, Replica, Slot, View, ViewMember
from orch_core.contracts.job import ClusterSpec, JobSpec, JobStatus
from orch_core.contracts.launch import AgentState
from orch_runtime.agent import folder as folders
from orch_runtime.agent import saved_states
from orch_runtime.cluster import launcher_factory
from orch_runtime.cluster.join import join_job, joined_agent
from orch_runtime.cluster.join.queued_agent import JobIsOver, SharedFolder
from orch_runtime.cluster.output import status_lines
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.cluster.submit import job_search
from orch_runtime.cluster.submit.job_search import JobSearch
from orch_runtime.protocol.agent import coordinator_restarts, quorum_recovery
from orch_runtime.protocol.job_summary import summarize
from tests.cluster.test_fleet import Hosts

PORTS, LONG_AGO = ("s:1", "s:2"), -1e9


class Job:
    """A job whose only coordinator has moved to the agent a0. The backend knows agents named a... to be dead."""

    def __init__(self, home):
        self.folder, self.hosts = folders.claim(home, "job"), Hosts()
        self.hosts.take_over = lambda: None
        spec = JobSpec("job", cluster=ClusterSpec("ssh", coordinators=3, folder=str(self.folder.path)))
        self.job = self.folder.describe(spec, 1, on="ssh")
        self.state = self.on("a0", 5)
        saved_states.save(self.folder.path, self.state)
        self.folder.outputs.mkdir()

    def on(self, host, revision):
        replicas = (Replica("c1", host, host, f"{host}:1", f"{host}:2"),)
        return ClusterState(self.job.spec, self.job.started_at, revision=revision, coordinators=replicas)

    def record(self, state, summary=None):
        (self.folder.outputs / "a0.out").write_text(f"orch: {status_lines.message(state, summary)}\n")

    def search(self, led_at=LONG_AGO):
        outputs = RemoteLogs(self.folder.outputs, None, self.job.started_at)
        return JobSearch(self.folder, "s", PORTS, self.hosts, outputs, print).look(self.job, self.state, led_at)

    def queued(self):
        return SharedFolder(self.folder.path, self.job).revive("x", "x", ("x:1", "x:2"), lambda: self.hosts)

    def share(self, state):
        (own := self.folder.path.with_name("job@a0")).mkdir(exist_ok=True)
        saved_states.save(own, state)


@pytest.fixture
def job(tmp_path):
    one = Job(tmp_path)
    yield one
    one.folder.close()


def test_the_submitting_host_replaces_lost_coordinators_only_when_no_agent_is_running(job):
    job.hosts.running["a7"] = AgentState.RUNNING
    assert job.search() is None
    job.hosts.running["a7"] = AgentState.PENDING
    assert [(one.agent, one.address) for one in job.search().coordinators] == [("submitter", "s:1")]


def test_no_new_coordinator_group_is_created_while_the_old_coordinators_can_be_restarted(job):
    spec = replace(job.job.spec, cluster=replace(job.job.spec.cluster, keeps_hosts=True))
    job.state = replace(job.state, job=spec, revision=6)
    job.share(job.state)
    assert (job.search(), job.queued()) == (None, None)


@pytest.mark.parametrize(("trains", "confirms"), [(False, True), (True, True), (False, False)])
def test_a_job_that_has_permanently_lost_its_quorum_and_cannot_train_has_its_remaining_agents_stopped(
    job, monkeypatch, trains, confirms
):
    monkeypatch.setattr(quorum_recovery, "STRANDED_S", 0.0)
    monkeypatch.setattr(job_search, "PATIENCE_S", 0.0)
    monkeypatch.setattr(job_search, "AGAIN_S", 0.0)
    replicas = tuple(Replica(f"c{n}", f"a{n}", f"a{n}", f"a{n}:1", f"a{n}:2") for n in range(3))
    slot = Slot("w0", "w0.1", IncarnationState.MEMBER, "a2" if trains else "a1")
    view = View(1, (ViewMember("w0.1", "a:3"),), Cause.START, "", 0, 0.0)
    state = replace(job.state, revision=6, coordinators=replicas, coordinators_total=3, places=(slot,), views=(view,))
    job.hosts.running["a2"] = AgentState.RUNNING
    events, outputs = [], RemoteLogs(job.folder.outputs, None, job.job.started_at)
    search = JobSearch(job.folder, "s", PORTS, job.hosts, outputs, events.append)
    found, is_spared = [], trains or not confirms
    for reports in (True, confirms):  # the first report may be of an earlier outage
        with (job.folder.outputs / "a2.out").open("a") as output:
            output.write(f"orch: {status_lines.LEADERLESS}\n" * reports)
        found.append(search.look(job.job, state, LONG_AGO))
    assert [event.kind for event in events] == ([] if is_spared else ["quorum-abandoned"])
    assert bool(job.hosts.running) == is_spared
    assert found[0] is None
    assert any([*found, search.look(job.job, state, LONG_AGO)]) != is_spared


def test_a_launched_agent_that_cannot_join_reports_that_it_has_no_leader(monkeypatch, capsysbinary):
    async def states():
        for _ in range(5):  # turns of the event loop
            await asyncio.sleep(0)
        yield

    monkeypatch.setenv(launcher_factory.SUBMITTED_FROM, "s")
    monkeypatch.setattr(joined_agent, "CONFIRM_S", 0.0)
    monkeypatch.setattr(join_job, "LOOK_S", 60.0)
    asyncio.run(join_job._first(states(), SimpleNamespace()))
    assert status_lines.reports_no_leader(capsysbinary.readouterr().err)


def test_coordinators_that_moved_to_an_unreachable_host_are_not_replaced_and_their_address_is_saved(job):
    job.record(job.on("x9", 8))
    assert job.search() is None
    assert [one.address for one in folders.read_description(job.folder.path).coordinators] == ["x9:1"]


def test_a_job_is_not_restarted_if_it_finishes_while_the_submitting_host_is_looking_for_its_coordinators(job):
    summary = summarize(job.job.spec, job.state, None, JobStatus.FINISHED, 0.0, 1.0)
    job.hosts.is_dead = lambda _: job.record(job.state, summary) or True
    assert job.search() is None
    assert job.search() == summary


def test_the_submitting_host_switches_to_a_newer_raft_group_even_if_its_old_group_has_a_leader(job):
    revived = coordinator_restarts.revived(job.state, "x", "x", ("x:1", "x:2"), 0.0)
    assert job.search(led_at=float("inf")) is None
    assert saved_states.claim_revival(job.folder.path, revived)
    assert job.search(led_at=float("inf")) == revived


def test_an_agent_that_starts_late_replaces_lost_coordinators_only_if_it_can_read_their_saved_state(job):
    assert job.queued() is None
    job.share(job.state)
    assert [one.agent for one in job.queued().coordinators] == ["x"]


def test_an_agent_that_was_queued_exits_if_the_job_has_already_ended(job):
    job.share(replace(job.state, revision=6, status=JobStatus.FINISHED))
    with pytest.raises(JobIsOver):
        job.queued()
