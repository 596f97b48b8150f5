"""Tests of the events that the leader adds to its decisions, above all in large jobs and after an election."""

from dataclasses import replace

import pytest

from orch_core.contracts.cluster_state import (
    Assignment,
    Cause,
    ClusterState,
    Event,
    IncarnationState,
    Slot,
    View,
    ViewMember,
)
from orch_core.contracts.host_messages import SilentHost
from orch_core.contracts.job import JobSpec
from orch_runtime.coordinator.publisher import for_workers
from orch_runtime.history import wording
from orch_runtime.history.grouping import group
from orch_runtime.history.run import Run
from orch_runtime.messages.status import (
    AgentStatus,
    Offer,
    Phase,
    ProcessReport,
    ProcessState,
    Progress,
    WorkerProgress,
    WorkerStatus,
)
from orch_runtime.protocol.agent.fleet_size import allowed_starts
from orch_runtime.protocol.leader import event_recorder, log_recovery, views
from orch_runtime.protocol.leader.event_recorder import EventRecorder
from orch_runtime.protocol.leader.failure_detector import Observed, hear
from orch_runtime.protocol.leader.worker_lifecycle import exit_event


class Job:
    """A job with one worker on each host, and the events that an agent finds in its cluster states."""

    def __init__(self, hosts, leading_since=0.0):
        slots = tuple(Slot(f"w{n}", f"w{n}.1", IncarnationState.MEMBER, f"h{n}") for n in range(hosts))
        view = View(1, tuple(ViewMember(one.worker, f"{one.host}:1") for one in slots), Cause.START, "", 0, 0.0)
        self.state = ClusterState(JobSpec("job", workers=hosts), 0.0, wanted=hosts, places=slots, views=(view,))
        self.recorder, self.observed = EventRecorder(self.state), Observed(leading_since=leading_since)
        self.events, self.commits = [], 0
        self.hears(range(hosts), 0.0)

    def hears(self, hosts, now, state=ProcessState.RUNNING, **report):
        for n in hosts:
            status = AgentStatus(f"a{n}", 1, f"h{n}", (ProcessReport(f"w{n}.1", 1, state, **report),), offer=Offer(1))
            self.observed.agents[status.agent] = hear(None, replace(status, started_at=-1.0), now)
        self.observed = replace(self.observed)
        return self

    def records(self, now, decided=None):
        new = self.recorder.record(self.state, decided or self.state, self.observed, now, now)
        self.events += new.numbered_events(self.state.events_total)
        self.state, self.commits = new, self.commits + (new is not self.state)

    def keeps_one_member(self, now, **changes):
        state = replace(self.state, **changes)
        new = views.install(state, state.view.members[:1], Cause.SILENCE, "", self.observed, now, fresh=False)
        self.records(now, new)

    def incidents(self):
        return [(one.kind, one.cause, one.hosts, one.workers) for one in group(self.events, 100.0)]


def test_when_hundreds_of_hosts_go_silent_and_come_back_every_loss_and_every_return_is_recorded():
    job = Job(300).hears([0], 3.0)
    job.keeps_one_member(3.0)
    for now in range(4, 10):
        job.hears([0], now).records(now)
    assert len(job.events) == job.state.events_total
    assert job.incidents() == [("host-lost", "silence", [f"h{n}"], [f"w{n}.1"]) for n in range(1, 300)]
    for now in range(10, 16):
        job.hears(range(300), now).records(now)
    assert sum(event.kind == "host-back" for event in job.events) == 299


def test_a_host_that_is_back_is_not_reported_as_silent_again_when_the_leader_drops_its_workers_last_heartbeat():
    job = Job(2)
    job.hears([0], 3.0).records(3.0)
    job.observed.workers["w1.1"] = hear(None, WorkerStatus("w1.1", 1, 1, "", "", Phase.TRAINING), 10.0)
    job.hears([0], 10.0).records(10.0)
    del job.observed.workers["w1.1"]
    job.hears([0], 10.1).records(10.1)
    assert [event.kind for event in job.events] == ["host-silent", "host-back"]


def test_if_an_agent_is_frozen_its_hosts_silence_is_measured_from_the_last_heartbeat_of_its_worker():
    job = Job(2)
    job.observed.workers["w1.1"] = hear(None, WorkerStatus("w1.1", 1, 1, "", "", Phase.TRAINING), 60.0)
    job.hears([0], 60.0).records(60.0)
    del job.observed.workers["w1.1"]
    job.hears([0], 63.0).records(63.0)
    assert [(event.kind, event.took_s) for event in job.events] == [("host-silent", 3.0)]


def test_hosts_that_report_late_cause_only_one_raft_commit_per_second_in_a_large_job():
    job = Job(300)
    for tick in range(100):  # each host is heard every 2.5 s
        job.hears(range(tick % 25, 300, 25), tick / 10).records(tick / 10)
    assert 0 < job.commits <= 10


def test_no_host_is_reported_silent_while_a_new_leader_is_still_receiving_first_reports():
    job = Job(2, leading_since=10.0)
    job.records(11.0)
    assert job.events == []
    job.hears([0], 12.0).records(12.0)
    assert [(event.host, event.took_s) for event in job.events] == [("h1", 12.0)]


def test_the_cause_of_a_workers_death_is_recorded_even_if_its_agent_reports_it_after_the_worker_was_removed():
    job = Job(2)
    slots = job.state.places[0], Slot("w1", "w1.2", IncarnationState.STARTING)
    job.keeps_one_member(0.1, dead=("w1.1",), places=slots)
    for now in (0.2, 0.3):
        job.hears([1], now, ProcessState.EXITED, exit_code=-7).records(now)
    assert (job.incidents(), job.commits) == ([("worker-lost", "SIGBUS", ["h1"], ["w1.1"])], 2)


@pytest.mark.parametrize(("made", "pauses"), [(550, []), (100, [500.0])])
def test_a_period_without_a_leader_is_recorded_as_a_training_pause_only_if_far_fewer_steps_ran_than_usual(made, pauses):
    state = ClusterState(JobSpec("job"), 0.0, reached_at=1.0).with_event(600.0, "leader", "")
    recorder = EventRecorder(state)
    for wall, step in ((600.5, made - 1), (601.0, made)):
        row = WorkerProgress("w0.1", 1, "", "member", (), step)
        recorder.timed(Progress(step, steps_per_s=1.0, workers=(row,)), state, wall)
    assert [event.took_s for event in recorder.record(state, state, Observed(), 1.0, 601.0).events[1:]] == pauses


@pytest.mark.parametrize(
    ("rounds", "count"),
    [
        pytest.param([(5, 5)], 0, id="a short pause"),
        pytest.param([(20, 20), (20.5, 20.5)], 1, id="a long pause"),
        pytest.param([(7, 7), (13, 13)], 1, id="the event's own commit is slow"),
        pytest.param([(1.5, 600)], 0, id="the wall clock jumps"),
    ],
)
def test_a_leader_whose_process_was_suspended_for_long_records_exactly_one_incident_when_it_resumes(rounds, count):
    job = Job(2)
    for monotonic, wall in [(1, 1), *rounds]:
        job.recorder.awake("c1", monotonic, wall)
        job.hears([0, 1], wall).records(wall)
    assert job.incidents() == [("no-leader", "paused", [], [])] * count


@pytest.mark.parametrize(("last_step", "pauses"), [(36, []), (7, [29.0])])
def test_the_leader_does_not_mistake_the_time_that_its_own_process_was_suspended_for_a_training_pause(
    last_step, pauses
):
    state = ClusterState(JobSpec("job"), 0.0)
    recorder = EventRecorder(state)
    for wall, step in ((2.0, 2), (3.0, 3), (33.0, 3), (33.1, 4), (36.0, last_step)):
        recorder.awake("c0", wall, wall)
        row = WorkerProgress("w0.1", 1, "", "member", (), step)
        recorder.timed(Progress(step, steps_per_s=1.0, workers=(row,)), state, wall)
        state = recorder.record(state, state, Observed(), wall, wall)
    assert [event.took_s for event in state.events if event.kind == "resumed"] == pauses


@pytest.mark.parametrize(("step", "pause_s"), [(12, 57.0), (50, 19.0)], ids=["it stood still", "it continued"])
def test_a_training_pause_that_spans_a_leader_change_is_measured_from_the_last_step_before_the_pause(step, pause_s):
    state = ClusterState(JobSpec("job"), 0.0, reached=10, reached_at=10.0)
    status = WorkerStatus("w0.1", 1, 1, "", "", Phase.TRAINING, steps_per_s=1.0)
    heard = replace(state, reached=step, reached_at=50.0)
    state = EventRecorder(state).record(state, heard, Observed({"w0.1": hear(None, status, 50.0)}), 50.0, 50.0)
    state = state.with_event(55.0, "leader", "")
    recorder = EventRecorder(state)
    for wall, count in ((56.0, step), (70.0, step + 1)):
        row = WorkerProgress("w0.1", 1, "", "member", (), count)
        recorder.timed(Progress(count, steps_per_s=1.0, workers=(row,)), state, wall)
    assert recorder.record(state, state, Observed(), 70.0, 70.0).events[-1].took_s == pause_s


def test_the_leader_keeps_the_timestamp_of_the_latest_step_when_it_records_that_a_training_pause_ended():
    state = ClusterState(JobSpec("job"), 0.0, reached=10, reached_at=10.0)
    recorder, status = EventRecorder(state), WorkerStatus("w0.1", 1, 1, "", "", Phase.TRAINING, steps_per_s=1.0)
    recorder.timed(Progress(10, workers=(WorkerProgress("w0.1", 1, "", "member", (), 10),)), state, 40.0)
    stepped, observed = replace(state, reached=11, reached_at=50.0), Observed({"w0.1": hear(None, status, 50.0)})
    assert recorder.record(state, stepped, observed, 50.0, 50.0).reached_at == 50.0


def test_the_length_of_an_early_training_pause_is_computed_with_the_step_time_from_before_the_pause():
    state = ClusterState(JobSpec("job"), 0.0, reached=3, reached_at=10.0).with_event(20.0, "slow", "")
    recorder = EventRecorder(state)
    for wall, step, speed in ((10.0, 3, 10.0), (25.0, 4, 0.2)):
        row = WorkerProgress("w0.1", 1, "", "member", (), step)
        recorder.timed(Progress(step, steps_per_s=speed, workers=(row,)), state, wall)
    assert recorder.record(state, state, Observed(), 25.0, 25.0).events[-1].took_s == 14.9


def test_the_list_of_silent_hosts_survives_the_loss_of_the_coordinators_log():
    known = replace(
        Job(1).state.with_event(1.0, "host-silent", ""), silent_hosts=(SilentHost("a", "h", 1.0),), revision=1
    )
    copies = [known, for_workers(replace(known, revision=2))]
    recalled = log_recovery.recall(ClusterState(known.job, 0.0), copies, Observed(), 2.0, "new")
    assert recalled.silent_hosts == known.silent_hosts


def test_the_workers_that_an_agent_inherits_from_the_previous_run_are_not_reported_as_lost():
    report = ProcessReport("w0.2", 0, ProcessState.EXITED, -9, death="host")
    training = Job(1).state
    assert exit_event(report, training, 1.0).kind == "died"
    assert exit_event(report, replace(training, views=()), 1.0).kind == "exited"


def assigned(state, *agents):
    """Return the cluster state after the leader has given the slots w0, w1, ... to these agents."""
    assignments = tuple(Assignment(f"w{n}", agent, 1) for n, agent in enumerate(agents))
    return event_recorder.count_replacements(state, replace(state, assignments=assignments))


def test_a_new_leaders_events_include_a_hosts_machine_name_even_if_only_the_old_leader_heard_from_the_host():
    state = assigned(ClusterState(JobSpec("job"), 0.0), "a")
    state = replace(state, places=(Slot("w0", "w0.1", IncarnationState.MEMBER, "slurm-1"),))
    observed = Observed(agents={"a": hear(None, AgentStatus("a", 1, "slurm-1", offer=Offer(1), machine="gpu7"), 0.0)})
    decided = state.with_event(0.0, "assigned", "w0 is on slurm-1, not on slurm-12.", "w0.1")
    state = EventRecorder(state).record(state, decided, observed, 0.0, 0.0)
    assert state.events[-1].text == "w0 is on gpu7 (slurm-1), not on slurm-12."

    silence = EventRecorder(state).record(state, state, Observed(), 100.0, 100.0).events[-1]
    assert (silence.kind, silence.host, silence.node) == ("host-silent", "slurm-1", "gpu7")
    assert silence.text.startswith("host gpu7 (slurm-1) does not report")
    [incident] = Run(state.job, 0.0, 200.0, [silence]).incidents
    assert wording.title(incident, names_hosts=True).startswith("host gpu7 (slurm-1) fell silent")


def test_the_machine_name_of_a_host_is_forgotten_after_the_host_has_been_replaced():
    places = (Slot("w0", "w0.2", IncarnationState.MEMBER, "slurm-2"),)
    state = ClusterState(JobSpec("job"), 0.0, places=places, nodes={"slurm-1": "gpu1", "slurm-2": "gpu2"})
    assert event_recorder.nodes_of(state, Observed()) == {"slurm-2": "gpu2"}


def test_an_events_text_omits_the_cluster_nodes_name_if_the_host_name_already_starts_with_it():
    event = event_recorder.with_nodes(
        Event(0.0, "any", "host gpu7-ab12 is back", host="gpu7-ab12"), {"gpu7-ab12": "gpu7"}
    )
    assert (event.text, event.node) == ("host gpu7-ab12 is back", "gpu7")


@pytest.mark.parametrize(
    ("history", "wanted", "coming", "allowed"),
    [
        ([], 2, 0, 4),  # the first hosts are free
        (["ab"], 2, 0, 2),
        (["ab", "ac"], 2, 0, 1),
        (["ab", "ac"], 2, 1, 0),
        (["ab", "aa"], 2, 0, 2),  # no new host has come
        (["ab", "cd"], 2, 0, 0),
        (["ab", "cd"], 3, 0, 2),  # a further host, and its own replacement
    ],
)
def test_the_max_resubmits_setting_limits_how_many_replacement_hosts_a_job_may_start(history, wanted, coming, allowed):
    state = ClusterState(JobSpec("job", max_resubmits=1), 0.0, wanted=wanted)
    for agents in history:
        state = assigned(state, *agents)
    assert allowed_starts(state, 1, coming) == allowed
    assert allowed_starts(replace(state, job=JobSpec("job")), 1, coming) is None
