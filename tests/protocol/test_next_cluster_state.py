from copy import replace
from itertools import pairwise

import pytest

from orch_core.contracts.cluster_state import Cause, Failure, Finished, IncarnationState, Training
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import AgentId, CoordinatorId, Shard, Step, Term, ViewNumber, WorkerId
from orch_core.contracts.job import NEWEST, JobSpec, JobStatus
from orch_runtime.messages.status import (
    AgentStatus,
    BlockStatus,
    CrashNote,
    Phase,
    ProcessReport,
    ProcessState,
    WorkerStatus,
)
from orch_runtime.protocol.leader.failure_detector import GREET_S, SILENCE_S, STALL_S
from orch_runtime.protocol.leader.next_cluster_state import (
    EXCHANGE_S,
    SAVING_S,
    Observed,
    command,
    decide,
    hear,
    initial_cluster_state,
    next_run,
    progress,
    took_over,
)
from orch_runtime.protocol.leader.views import (
    BLAME_S,
    BLAMELESS_MAX_S,
    BLAMELESS_S,
    HAND_OVER_S,
    HOLDERS_PATIENCE_S,
    START_PATIENCE_S,
)

A, B, C = WorkerId("w0.1"), WorkerId("w1.1"), WorkerId("w2.1")
A2, B2, C2 = WorkerId("w0.2"), WorkerId("w1.2"), WorkerId("w2.2")
AGENT = AgentId("agent")
EVERYBODY = (A, B, C, A2, B2, C2)
TRAINING = Training(1, 10, 1)


class Job:
    """A cluster state together with the statuses that its leader has received."""

    def __init__(self, workers=2, **spec):
        self.cluster_state = initial_cluster_state(JobSpec("job", workers=workers, **spec), 1000.0)
        self.statuses, self.agents, self.now, self.sequence = {}, {}, 0.0, 0
        self.processes = {}
        self.unheard = self.refused = frozenset()

    def says(self, worker, phase=Phase.TRAINING, **more):
        self.sequence += 1
        if phase in (Phase.READY, Phase.FOLLOWING):
            more.setdefault("reached", EVERYBODY)
        status = WorkerStatus(worker, self.sequence, 1, "host", f"{worker}:1", phase, **more)
        self.statuses[worker] = hear(self.statuses.get(worker), status, self.now)
        return self

    def ready(self, *workers):
        for worker in workers:
            self.says(worker, Phase.READY)
            self.runs(worker)
        return self

    def runs(self, worker):
        return self.reports(worker, ProcessState.RUNNING)

    def dies(self, worker, code=-9, **more):
        return self.reports(worker, ProcessState.EXITED, exit_code=code, **more)

    def reports(self, worker, state, **more):
        self.processes[worker] = ProcessReport(worker, 1, state, **more)
        return self.agent()

    def agent(self, **more):
        self.sequence += 1
        status = AgentStatus(AGENT, self.sequence, "host", tuple(self.processes.values()), **more)
        self.agents[AGENT] = hear(self.agents.get(AGENT), status, self.now)
        return self

    def on_another_host(self, worker):
        """Let a second agent report `worker`, so that its statuses say nothing about the first agent's host."""
        status = AgentStatus(AgentId("other"), 1, "other", (self.processes.pop(worker),))
        self.agents[status.agent] = hear(None, status, self.now)
        return self.agent()

    @property
    def observed(self):
        return Observed(self.statuses, self.agents, 0.0, self.unheard, self.refused)

    def decides(self, after=0.0):
        self.now += after
        self.again = None
        for _ in range(10):  # as the leader's loop: until there is nothing more to write
            decision = decide(self.cluster_state, self.observed, self.now, 1000.0 + self.now)
            self.again = decision.look_again_at
            if decision.cluster_state is None:
                return self
            assert decision.cluster_state.revision == self.cluster_state.revision + 1
            self.cluster_state = decision.cluster_state
        raise AssertionError("decide does not come to rest")

    def goes_on(self, *workers, applied=3, **more):
        """Report that `workers` hold the state in the current view, and run the leader's decision."""
        for worker in workers:
            number = self.view.number
            self.says(worker, applied=Step(applied), view=number, opened=number, opened_step=Step(applied + 1), **more)
        return self.decides()

    @property
    def view(self):
        return self.cluster_state.view

    @property
    def members(self):
        return self.cluster_state.view.workers if self.cluster_state.view else ()

    def places(self):
        return {p.worker: p.state for p in self.cluster_state.places}


def running(*workers, applied=3, **spec):
    """Return a job with a formed view 1 whose members have all applied step `applied`."""
    job = Job(len(workers), **spec).ready(*workers).decides()
    for worker in workers:
        job.says(worker, applied=Step(applied), view=ViewNumber(1), opened=ViewNumber(1))
    return job.decides()


def test_a_finishing_job_does_not_wait_for_a_lost_host():
    job = finished(running(A, B), A, B).dies(A, code=0)
    assert (
        job.decides(STALL_S - 1).cluster_state.status is not JobStatus.FINISHED
    )  # the agent reported at the beginning
    assert job.decides(2).cluster_state.status is JobStatus.FINISHED


def done(steps=10, digest="d"):
    return Finished(steps, digest, "w", {}, TRAINING)


def test_the_first_view_waits_for_all_wanted_workers():
    job = Job(2).ready(A).decides()
    assert job.view is None
    job.ready(B).decides()
    assert job.members == (A, B)
    assert (job.view.number, job.view.cause, job.cluster_state.formed) == (1, Cause.START, 1)


@pytest.mark.parametrize(
    ("servers", "ready", "blocks", "longer_s"),
    [
        (2, (A, B, "s0.1"), BlockStatus(), HOLDERS_PATIENCE_S),
        (0, (A,), BlockStatus(), HOLDERS_PATIENCE_S),
        (1, (A, "s0.1"), BlockStatus(), 0),
        (1, (A, B), None, 0),
    ],
    ids=["a server", "a worker that would hold blocks", "a worker that would hold none", "a job without blocks"],
)
def test_the_first_view_waits_longer_only_for_a_missing_holder_of_blocks(servers, ready, blocks, longer_s):
    job = Job(2, min_workers=1, servers=servers)
    for worker in ready:
        job.says(worker, Phase.READY, blocks=blocks).runs(worker)
    assert job.decides(after=START_PATIENCE_S + longer_s - 1).view is None
    assert any(event.cause == "holders" for event in job.cluster_state.events) == bool(longer_s)
    assert job.decides(after=1).members == ready


def test_the_first_view_starts_without_the_missing_workers_after_a_timeout():
    job = Job(3, min_workers=2).ready(A, B).decides()
    assert job.again == pytest.approx(START_PATIENCE_S)
    assert job.decides(after=START_PATIENCE_S).members == (A, B)


@pytest.mark.parametrize(
    ("spec", "unread", "begins", "why"),
    [
        ({}, "", False, "no worker has found a checkpoint: --auto-resume"),
        ({"auto_resume": True}, "", True, ""),
        ({"auto_resume": True}, "no answer", False, "no worker can read a checkpoint (no answer)"),
    ],
)
def test_a_resumed_job_starts_from_scratch_only_if_auto_resume_is_on_and_no_checkpoint_exists_for_any_worker(
    spec, unread, begins, why
):
    job = Job(2, resume=(NEWEST,), **spec)
    job.ready(A, B).says(A, Phase.READY, starts_anew=True, unread=unread).decides(after=100.0)
    assert (job.view, job.cluster_state.failure) == (None, None), "the other one may have a checkpoint"
    job.says(B, Phase.READY, starts_anew=True).decides()
    assert (job.view is not None) is begins
    assert (job.cluster_state.failure.message if job.cluster_state.failure else "").startswith(why)


@pytest.mark.parametrize(
    ("status", "spec", "goes_on"),
    [
        (JobStatus.STOPPED, {"resume": (NEWEST,)}, True),
        (JobStatus.FAILED, {"resume": (NEWEST,), "auto_resume": True}, True),
        (JobStatus.FINISHED, {"resume": (NEWEST,)}, True),
        (JobStatus.FINISHED, {"resume": (NEWEST,), "auto_resume": True}, False),
        (JobStatus.FAILED, {}, False),
        (JobStatus.RUNNING, {"resume": (NEWEST,)}, False),
    ],
)
def test_an_ended_job_starts_a_new_run_only_on_request(status, spec, goes_on):
    job = running(A, B)
    ended = replace(job.cluster_state, status=status).with_event(2000.0, "ended", "")
    asked = replace(ended.job, **spec)
    assert next_run(ended, asked, 1999.0) is None, "this coordinator has seen the end, and goes too"
    new = next_run(ended, asked, 2001.0)
    assert (new is not None) is goes_on
    if new is not None:
        assert (new.status, new.view, new.revision) == (JobStatus.STARTING, None, ended.revision)
        assert {place.worker: place.state for place in new.places} == {
            A: IncarnationState.GONE,
            B: IncarnationState.GONE,
        }


def test_the_first_view_needs_the_minimum_number_of_workers():
    assert Job(3, min_workers=2).ready(A).decides(after=100.0).view is None


def test_a_member_that_is_known_to_be_dead_is_evicted_at_once():
    job = running(A, B).dies(A).decides()
    assert job.members == (B,)
    assert job.view.cause is Cause.DEATH
    assert "killed by signal 9" in job.view.reason
    assert job.places()[A] is IncarnationState.GONE


def test_a_new_leader_removes_a_dead_worker_before_any_other_worker_has_reported():
    job = running(A, B)
    job.statuses.clear()
    job.cluster_state = took_over(job.cluster_state, Term(2), 1001.0)
    assert job.dies(B).decides().members == (A,)


def test_a_leader_change_is_counted_and_recorded_as_an_event():
    cluster_state = took_over(took_over(initial_cluster_state(JobSpec("job"), 0.0), Term(1), 0.0), Term(2), 1.0)
    assert (cluster_state.term, cluster_state.leader_changes, cluster_state.events[-1].kind) == (2, 1, "leader")


def test_a_dead_members_replacement_is_admitted_once_the_survivors_have_formed_their_new_view():
    job = running(A, B).dies(B).decides().goes_on(A)
    job.ready(B2).decides()
    assert job.members == (A, B2)
    assert job.view.cause is Cause.JOIN
    assert job.cluster_state.formed == 2
    job.says(B2, applied=Step(3), view=ViewNumber(3), opened=ViewNumber(3)).decides()
    assert job.cluster_state.formed == 3


def test_no_joiner_is_admitted_while_the_current_view_is_still_forming():
    job = running(A, B).dies(B).decides()
    assert job.ready(B2).decides().members == (A,)
    job.goes_on(A)
    job.cluster_state = replace(job.cluster_state, wanted=3)
    job.ready(C).decides()
    assert job.members == (A, B2)


def test_a_newer_worker_in_a_slot_proves_that_the_previous_one_is_dead():
    job = running(A, B).ready(B2).decides()
    assert B in job.cluster_state.dead
    assert B not in job.members


def test_a_late_status_from_a_replaced_worker_changes_nothing():
    job = running(A, B).ready(B2).decides()
    before = job.cluster_state
    assert job.says(B, view=ViewNumber(1)).decides().cluster_state == before


def test_replacing_a_worker_counts_as_a_restart_unless_it_was_evicted():
    job = running(A, B).dies(B).decides().ready(B2).decides()
    assert job.cluster_state.restarts == 1
    job = running(A, B).dies(B, code=75).decides().ready(B2).decides()
    assert job.cluster_state.restarts == 0


def test_replacing_an_evicted_joiner_does_not_count_as_a_restart_even_after_its_agent_has_forgotten_it():
    job = running(A).says(B, Phase.FOLLOWING).dies(B, code=75).decides()
    assert job.places()[B] is IncarnationState.GONE
    del job.processes[B]  # written down, so it is reported no more
    job.ready(B2).decides()
    assert (job.places()[B2], job.cluster_state.restarts) == (IncarnationState.READY, 0)


def test_a_silent_member_is_evicted_after_a_while():
    job = running(A, B)
    job.reports(B, ProcessState.STOPPED).decides()
    job.now += SILENCE_S
    job.says(A, applied=Step(3), view=ViewNumber(1), opened=ViewNumber(1)).agent().decides()
    assert job.members == (A,)
    assert job.view.cause is Cause.SILENCE
    assert job.cluster_state.dead == ()
    assert job.places()[B] is IncarnationState.GONE


def test_a_member_that_misses_heartbeats_is_not_evicted_at_the_usual_timeout_if_its_agent_sees_it_running():
    job = running(A, B)
    job.now += SILENCE_S
    job.says(A, applied=Step(3), view=ViewNumber(1)).agent().decides()
    assert job.members == (A, B)


def test_the_leader_evicts_nobody_if_all_members_with_the_training_state_stop_sending_heartbeats():
    assert running(A, B).decides(after=100.0).members == (A, B)


def test_the_leader_schedules_its_next_decision_for_when_a_workers_heartbeat_timeout_expires():
    job = running(A, B)
    job.reports(B, ProcessState.STOPPED).decides()
    assert job.again == pytest.approx(SILENCE_S)


def test_a_joiner_is_admitted_when_it_has_caught_up():
    job = running(A, B).runs(C)
    job.cluster_state = replace(job.cluster_state, wanted=3, places=job.cluster_state.places)
    job.says(C, Phase.FOLLOWING, applied=Step(1)).decides()
    assert job.members == (A, B)
    assert job.says(C, Phase.READY, applied=Step(3)).decides().members == (A, B, C)
    assert job.view.joined == 1


def test_a_joiner_is_admitted_without_catching_up_while_training_is_paused():
    job = running(A, B, min_workers=2).dies(B).decides().goes_on(A)
    job.says(B2, Phase.FOLLOWING).runs(B2).decides()
    assert job.members == (A,), "it ends its step first"
    assert job.goes_on(A, paused=True).members == (A, B2)


def test_if_all_members_die_a_joiner_that_has_training_state_becomes_a_member_of_the_next_view():
    job = running(A, B).dies(B).decides().goes_on(A)
    job.says(B2, Phase.FOLLOWING, applied=Step(2)).runs(B2).dies(A).decides()
    job.ready(A2).decides()
    assert job.members == (A2, B2)
    assert job.view.fresh


def complaint(job, worker, *peers):
    view = job.view.number
    return job.says(worker, applied=Step(3), view=view, unreachable=peers)


def test_of_two_members_with_a_broken_link_the_one_whose_process_is_suspended_is_removed():
    job = running(A, B).reports(A, ProcessState.STOPPED)
    assert complaint(job, B, A).decides().members == (B,)


def test_the_member_with_the_most_broken_links_is_removed():
    job = running(A, B, C)
    assert complaint(complaint(job, B, A), C, A).decides().members == (B, C)


def test_a_broken_link_between_otherwise_equal_members_removes_the_newer_one():
    assert complaint(running(A, B), B, A).decides().members == (A,)


def joined(*joiners):
    """Return a job in which `joiners` have joined the sole survivor A, in a view that is not formed yet."""
    job = running(A, B, C).dies(B).dies(C).decides().goes_on(A).ready(*joiners).decides()
    assert job.members == (A, *joiners)
    return job


def test_if_links_to_the_only_member_with_the_training_state_break_its_peers_are_removed_instead():
    job = joined(B2, C2)
    assert complaint(complaint(job, B2, A), C2, A).decides().members == (A,)


def test_the_leader_briefly_delays_evicting_an_unreachable_member_that_has_just_missed_a_heartbeat():
    job = running(A, B)
    job.now += 0.8
    complaint(job, B, A).decides()
    assert job.members == (A, B)
    assert job.again == pytest.approx(1.0, abs=0.01)
    job.decides(after=0.21)
    assert job.members == (A, B)  # the accuser itself was away until just now
    assert job.again == pytest.approx(0.8 + GREET_S, abs=0.01)
    job.decides(after=GREET_S - 0.2)
    assert job.members == (B,)


def test_an_unreachable_member_whose_heartbeats_resume_gets_time_to_reconnect_instead_of_being_evicted():
    job = joined(B2)
    number = job.view.number
    job.now += 1.5
    job.says(B2, view=number, unreachable=(A,))
    job.now += 0.1
    job.says(A, applied=Step(3), view=number, opened=ViewNumber(1)).decides()
    assert job.members == (A, B2)
    job.now += 0.2
    job.says(B2, view=number).decides(after=GREET_S)
    assert job.members == (A, B2)


def test_a_new_member_is_kept_if_the_peer_that_it_cannot_reach_is_silent_and_alone_has_the_training_state():
    job = joined(B2)
    job.now += 1.2
    job.says(B2, view=job.view.number, unreachable=(A,)).decides()
    assert job.members == (A, B2)


def broken(job, *workers, applied=3):
    number = job.view.number
    for worker in workers:
        job.says(worker, applied=Step(applied), view=number, opened=number, broken=number)
    return job.decides()


def test_a_broken_view_in_which_no_peer_is_reported_unreachable_is_replaced_by_one_with_the_same_members():
    job = broken(running(A, B), A, B)
    assert job.view.number == 1
    assert job.decides(after=BLAMELESS_S).view.number == 2
    assert (job.members, job.view.cause) == ((A, B), Cause.BROKEN)


def test_the_leader_waits_for_both_ends_of_a_broken_link_to_report():
    """Packets from A to B are lost, so B's kernel resets the link, and A sees only the reset."""
    job = running(A, B, C)
    job.says(A, applied=Step(3), view=job.view.number, broken=job.view.number, broken_peers=(B,)).decides()
    assert job.decides(after=2 * BLAMELESS_S).view.number == 1
    job.says(B, applied=Step(3), view=job.view.number, broken=job.view.number, broken_peers=(A,), unreachable=(A,))
    assert (job.decides().view.number, job.view.cause) == (2, Cause.UNREACHABLE)


def test_the_leader_delays_replacing_a_broken_view_while_a_member_reported_as_unreachable_is_a_heartbeat_late():
    job = running(A, B, C)
    job.now += 0.7  # all have just missed a heartbeat
    for worker, silent in ((B, (A,)), (C, ())):
        job.says(worker, applied=Step(3), view=job.view.number, broken=job.view.number, unreachable=silent)
    assert job.decides(after=2 * BLAMELESS_S).view.number == 1
    job.says(A, applied=Step(3), view=job.view.number, broken=job.view.number)
    assert job.decides(after=GREET_S).view.cause is Cause.UNREACHABLE
    assert len(job.members) == 2


def test_a_broken_view_is_replaced_after_a_timeout_if_the_other_end_never_reports_the_link():
    job = running(A, B, C)
    job.says(A, applied=Step(3), view=job.view.number, broken=job.view.number, broken_peers=(B,)).decides()
    for _ in range(4):
        job.says(B, applied=Step(3), view=ViewNumber(1)).says(C, applied=Step(3), view=ViewNumber(1))
        job.decides(after=BLAME_S / 4)
    assert (job.view.cause, job.members) == (Cause.BROKEN, (A, B, C))


def test_views_that_break_in_a_row_are_replaced_ever_more_slowly():
    job, waited = running(A, B), []
    for _ in range(9):
        broken(job, A, B)
        waited.append(job.again - job.now)
        job.decides(after=waited[-1])
    assert waited[1] == pytest.approx(2 * waited[0])
    assert waited[-1] == pytest.approx(BLAMELESS_MAX_S)


def test_views_that_broke_long_ago_do_not_delay_the_replacement_of_a_broken_view():
    job, waited = running(A, B), []
    for applied in range(3, 900, 100):
        broken(job, A, B, applied=applied)
        waited.append(job.again - job.now)
        job.decides(after=waited[-1])
        assert job.view.cause is Cause.BROKEN
        job.goes_on(A, B, applied=applied)
    assert max(waited) <= 2 * BLAMELESS_S + 1e-6


def test_a_members_death_is_recorded_as_the_cause_of_replacing_a_broken_view():
    job = broken(running(A, B), A).dies(B).decides()
    assert job.view.cause is Cause.DEATH


def test_a_member_that_asks_to_leave_is_removed_only_if_another_holds_the_state():
    job = running(A, B)
    job.says(A, applied=Step(3), view=ViewNumber(1), leaving=True).decides()
    assert job.members == (B,)
    assert (job.view.cause, job.places()[A]) == (Cause.LEAVE, IncarnationState.LEAVING)
    job.says(B, applied=Step(3), view=ViewNumber(2), opened=ViewNumber(2)).decides()
    assert (job.cluster_state.formed, job.places()[A]) == (2, IncarnationState.GONE)
    job.says(B, applied=Step(3), view=ViewNumber(2), leaving=True).decides()
    assert job.members == (B,)
    assert job.places()[B] is IncarnationState.LEAVING


def test_a_worker_that_leaves_voluntarily_counts_as_neither_a_failure_nor_a_restart():
    job = running(A, B).says(A, applied=Step(3), view=ViewNumber(1), leaving=True).decides().goes_on(B)
    job.dies(A, code=0).decides().ready(A2).decides()
    assert job.members == (B, A2)
    assert [v.cause for v in job.cluster_state.views] == [Cause.START, Cause.LEAVE, Cause.JOIN]
    assert job.cluster_state.restarts == 0


def test_a_leaving_member_is_readmitted_if_the_remaining_members_die_before_their_new_view_has_formed():
    job = running(A, B)
    job.says(A, applied=Step(3), view=ViewNumber(1), leaving=True).decides()
    assert job.members == (B,)
    job.dies(B).decides()
    assert (job.members, job.view.fresh, job.view.cause) == ((A,), True, Cause.RESTART)
    job.goes_on(A, leaving=True)
    assert (job.cluster_state.formed, job.cluster_state.lost_steps) == (3, 0)
    assert job.places()[A] is IncarnationState.LEAVING


def test_after_a_leaving_member_is_readmitted_a_silent_peer_is_kept_because_it_may_have_newer_training_state():
    job = running(A, B, C)
    job.says(A, applied=Step(3), view=ViewNumber(1), leaving=True).dies(C).decides().ready(C2).decides()
    job.goes_on(B).decides()
    assert job.members == (B, C2)
    job = running(A, B).ready(C)
    job.cluster_state = replace(job.cluster_state, wanted=3)
    job.says(A, applied=Step(3), view=ViewNumber(1), leaving=True).decides()
    assert job.members == (B, C)
    job.dies(B).decides()
    assert job.members == (A, C)
    job.goes_on(A, leaving=True).reports(C, ProcessState.STOPPED)
    assert job.decides(after=SILENCE_S + 1).members == (A, C)
    job.says(C, applied=Step(9), view=job.view.number).agent().decides(after=0.1)
    assert job.dies(A, code=0).decides().members == (C,)
    assert not job.view.fresh


def test_if_all_members_ask_to_leave_the_one_whose_slot_will_get_a_new_worker_is_removed_first():
    job = running(A, B)
    job.cluster_state = command(job.cluster_state, "drain", {"worker": A, "replace": "yes"}, 0.0)
    job.cluster_state = command(job.cluster_state, "scale", {"workers": "1"}, 0.0)
    job.says(B, applied=Step(3), view=ViewNumber(1), leaving=True).decides()
    assert job.members == (A, B)
    job.says(A, applied=Step(3), view=ViewNumber(1), leaving=True).decides()
    assert job.members == (B,)
    job.goes_on(B, leaving=True).dies(A, code=0).ready(A2).decides()
    assert job.members == (B, A2)
    job.goes_on(A2, B, leaving=False).goes_on(B, leaving=True)
    assert job.members == (A2,)


def test_a_leaving_member_does_not_block_the_admission_of_a_joiner():
    job = running(A, B).dies(A).decides().goes_on(B)
    job.cluster_state = command(job.cluster_state, "scale", {"workers": "1"}, 0.0)
    job.decides()
    assert (job.members, job.places()[B]) == ((B,), IncarnationState.LEAVING)
    job.goes_on(B, leaving=True).ready(A2).decides()
    assert job.members == (B, A2)
    job.goes_on(A2, B, leaving=False).goes_on(B, leaving=True)
    assert job.members == (A2,)


def test_a_worker_that_is_drained_before_it_is_a_member_does_not_count_as_failed():
    job = running(A).ready(B)
    job.cluster_state = replace(job.cluster_state, wanted=2, draining=(B,))
    assert job.decides().members == (A,)
    job.dies(B, code=-15).decides()
    assert job.places()[B] is IncarnationState.GONE
    assert job.cluster_state.draining == ()
    job.ready(B2).decides()
    assert (job.members, job.cluster_state.restarts) == ((A, B2), 0)
    assert "died" not in {e.kind for e in job.cluster_state.events}


def test_training_continues_with_a_new_member_that_has_the_training_state_if_all_older_members_die():
    job = running(A, B).dies(B).decides().goes_on(A).ready(B2).decides()
    job.says(B2, applied=Step(3), view=job.view.number).dies(A).decides()
    assert job.members == (B2,)
    assert not job.view.fresh


def test_if_no_member_has_a_state_training_restarts_with_all_living_members():
    job = running(A, B).dies(B).decides().goes_on(A).ready(B2).decides()
    job.says(B2, view=job.view.number).dies(A).decides()
    assert (job.members, job.view.fresh, job.view.cause) == ((B2,), True, Cause.RESTART)


def test_if_all_members_die_their_replacements_start_over_and_the_lost_steps_are_counted():
    job = running(A, B, applied=7).dies(A).dies(B).decides()
    job.ready(A2, B2).decides()
    assert (job.members, job.view.fresh, job.view.at_step) == ((A2, B2), True, 8)
    assert job.cluster_state.formed == 1
    for worker in (A2, B2):
        job.says(worker, applied=Step(-1), view=job.view.number, opened=job.view.number, opened_step=Step(0))
    job.decides()
    assert (job.cluster_state.formed, job.cluster_state.lost_steps) == (job.view.number, 8)


def test_steps_lost_in_a_restart_of_training_are_not_counted_again_when_another_worker_dies():
    job = running(A, B, applied=7).dies(A).dies(B).decides().ready(A2, B2).decides()
    for worker in (A2, B2):
        number = job.view.number
        job.says(worker, applied=Step(0), view=number, opened=number, opened_step=Step(0))
    job.decides().dies(A2).decides()
    assert job.cluster_state.lost_steps == 8
    assert job.view.at_step == 1


def test_the_count_of_steps_lost_in_a_restart_is_not_reduced_by_steps_that_the_new_view_has_already_redone():
    job = running(A, applied=7).dies(A).decides().ready(A2).decides()
    number = job.view.number
    job.says(A2, applied=Step(2), view=number, opened=number, opened_step=Step(0)).decides()
    assert job.cluster_state.lost_steps == 8


def test_a_job_below_min_workers_has_the_status_waiting():
    job = running(A, B, min_workers=2)
    assert job.cluster_state.status is JobStatus.RUNNING
    assert job.dies(B).decides().cluster_state.status is JobStatus.WAITING


# ---------------------------------------------------------------- the end


def finished(job, *workers, steps=10):
    for worker in workers:
        job.says(worker, Phase.DONE, applied=Step(steps - 1), view=job.view.number, done=done(steps))
    return job.decides()


def test_the_leader_commits_the_end_of_training_when_all_members_are_done():
    job = finished(running(A, B), A)
    assert job.cluster_state.finished is None
    assert finished(job, B).cluster_state.finished == done()


def test_training_is_not_finished_if_members_report_different_final_steps():
    job = finished(running(A, B), A, steps=9)
    assert finished(job, B, steps=10).cluster_state.finished is None


def test_the_job_fails_if_members_finish_with_different_state_hashes():
    job = running(A, B)
    job.says(A, Phase.DONE, done=done(digest="one")).says(B, Phase.DONE, done=done(digest="other")).decides()
    assert job.cluster_state.status is JobStatus.FAILED
    assert "different states" in job.cluster_state.failure.message


def test_a_job_whose_main_worker_died_does_not_finish_until_the_replacement_has_joined():
    job = running(A, B).dies(A).decides().goes_on(B)
    assert finished(job, B).cluster_state.finished is None
    job.says(A2, Phase.FOLLOWING, reached=(B,)).runs(A2).decides()
    assert job.members == (B, A2), "there are no steps to follow"
    assert finished(job, B, A2).cluster_state.finished == done()


def test_a_job_that_was_stopped_does_not_wait_for_the_main_worker():
    job = running(A, B).dies(A).decides().goes_on(B)
    job.cluster_state = command(job.cluster_state, "stop", {}, 0.0)
    assert finished(job, B).cluster_state.finished == done()


def test_the_job_is_finished_when_every_process_has_ended():
    job = finished(running(A, B), A, B).dies(A, code=0).decides()
    assert job.cluster_state.ended == (A,)
    assert job.cluster_state.status is JobStatus.RUNNING
    assert job.dies(B, code=0).decides().cluster_state.status is JobStatus.FINISHED


@pytest.mark.parametrize(("code", "warnings"), [(0, 0), (-9, 1)])
def test_a_job_finishes_with_a_warning_if_its_main_worker_is_killed_after_training(code, warnings):
    job = finished(running(A, B), A, B).dies(A, code=code).decides().dies(B, code=0).decides()
    assert job.cluster_state.status is JobStatus.FINISHED
    assert [event.kind for event in job.cluster_state.events].count("incomplete") == warnings


def test_no_joiner_is_admitted_after_training_has_ended():
    job = finished(running(A, B), A, B).dies(A, code=0).dies(B).decides()
    cluster_state = finished(running(A, B), A, B).dies(A, code=0).ready(B2).decides().cluster_state
    assert cluster_state.view.number == 1
    assert job.cluster_state.status is JobStatus.FINISHED


def test_if_all_workers_die_after_the_last_step_new_workers_repeat_the_training_up_to_that_same_step():
    job = finished(running(A, B), A, B).dies(A).dies(B).decides()
    assert (job.cluster_state.finished, job.cluster_state.end_at) == (None, 10)
    assert job.ready(A2, B2).decides().members == (A2, B2)


def test_if_all_members_die_after_the_last_step_training_is_repeated_even_though_a_new_worker_is_alive():
    job = finished(running(A, B), A, B).ready(A2).dies(A).dies(B).decides()
    assert job.cluster_state.finished is None
    assert job.ready(B2).decides().members == (A2, B2)


@pytest.mark.parametrize("code", [0, 75])
def test_the_exit_of_a_worker_that_started_after_training_ended_does_not_finish_the_job(code):
    job = finished(running(A, B), A, B).dies(B).runs(B2).dies(B2, code=code).decides()
    assert job.cluster_state.ended == ()
    assert job.cluster_state.finished == done()
    job.dies(A).decides()
    assert (job.cluster_state.finished, job.cluster_state.end_at) == (None, 10)


def test_the_cluster_state_of_a_finished_job_does_not_change_when_a_new_worker_reports():
    job = finished(running(A), A).dies(A, code=0).decides()
    before = job.cluster_state
    assert job.ready(B).decides().cluster_state is before


@pytest.mark.parametrize(("how", "status"), [("stopped", JobStatus.STOPPED), ("interrupted", JobStatus.INTERRUPTED)])
def test_the_final_status_shows_how_the_job_was_stopped(how, status):
    job = running(A).agent(stop=how).decides()
    assert job.cluster_state.stop == how
    assert finished(job, A).dies(A, code=0).decides().cluster_state.status is status


def test_a_job_that_is_stopped_before_it_began_ends_at_once():
    assert Job(2).ready(A).agent(stop="stopped").decides().cluster_state.status is JobStatus.STOPPED


def test_a_repeated_stop_command_is_carried_out_once():
    cluster_state = command(running(A).cluster_state, "stop", {}, 0.0)
    assert cluster_state.stop == "stopped"
    assert command(cluster_state, "stop", {"how": "interrupted"}, 0.0) is cluster_state


def test_an_unknown_command_is_refused():
    with pytest.raises(ConfigurationError, match="'dance'"):
        command(running(A).cluster_state, "dance", {}, 0.0)


# ---------------------------------------------------------------- failures


def test_if_two_workers_report_script_errors_the_job_fails_with_the_earlier_error():
    job = running(A, B)
    job.says(A, failure=Failure(A, "script", "later", at=2.0)).says(B, failure=Failure(B, "script", "first", at=1.0))
    job.decides()
    assert (job.cluster_state.status, job.cluster_state.failure.message) == (JobStatus.FAILED, "first")


def test_after_a_script_error_the_job_ends_only_when_the_first_worker_to_fail_has_saved_the_training_state():
    job, failure = running(A, B), Failure(A, "script", "first", at=1000.0)
    job.says(A, failure=failure, is_saving=True).decides()
    assert (job.cluster_state.failure, job.cluster_state.status) == (failure, JobStatus.RUNNING)
    job.says(B, failure=Failure(B, "script", "it follows", at=1001.0)).decides()
    assert job.cluster_state.failure == failure
    assert job.says(A, failure=failure).decides().cluster_state.status is JobStatus.FAILED


@pytest.mark.parametrize("dies", [False, True])
def test_after_a_script_error_the_job_ends_anyway_if_the_worker_that_saves_the_state_dies_or_times_out(dies):
    job = running(A, B)
    job.says(A, failure=Failure(A, "script", "first", at=1000.0), is_saving=True).decides()
    assert job.again == SAVING_S
    ended = job.dies(A).decides() if dies else job.decides(after=SAVING_S)
    assert ended.cluster_state.status is JobStatus.FAILED


def test_a_shard_that_kills_three_workers_fails_the_job():
    job = running(A, B, C)
    note = CrashNote(Step(4), Shard(2))
    job.dies(A, note=note).decides()
    assert job.cluster_state.failure is None
    job.dies(B, note=note).dies(C, note=note).decides()
    assert job.cluster_state.status is JobStatus.FAILED
    assert "shard 2 of step 4" in job.cluster_state.failure.message


def test_deaths_on_one_shard_are_reported_and_counted_even_if_the_agent_replaces_each_worker_at_once():
    job, note = running(A, B), CrashNote(Step(4), Shard(2))
    lives = [WorkerId(f"w1.{life}") for life in range(1, 5)]
    for life, following in pairwise(lives):
        assert job.cluster_state.failure is None
        job.processes[life] = ProcessReport(life, 1, ProcessState.EXITED, exit_code=-9, note=note)
        job.runs(following).decides()  # one word of the agent about both
        job.goes_on(A).ready(following).decides()
        job.goes_on(A, following)
    assert job.cluster_state.failure.kind == "poison"
    assert "shard 2 of step 4" in job.cluster_state.failure.message
    assert [e.worker for e in job.cluster_state.events if e.kind == "died"] == lives[:3]


def test_deaths_on_different_shards_do_not_fail_the_job():
    job = running(A, B, C)
    for worker, shard in ((A, 0), (B, 1), (C, 2)):
        job.dies(worker, note=CrashNote(Step(4), Shard(shard))).decides()
    assert job.cluster_state.failure is None


def test_if_members_exit_the_training_loop_at_different_steps_the_job_fails_with_an_error_naming_them():
    job = running(A, B)
    job.says(A, applied=Step(4), left=Step(4)).says(B, applied=Step(4), entered=Step(5)).decides()
    assert (job.cluster_state.failure.kind, job.cluster_state.failure.exit_code) == ("configuration", 2)
    assert A in job.cluster_state.failure.message
    assert B in job.cluster_state.failure.message


@pytest.mark.parametrize("late", [(A,), (B,), (A, B)])
def test_if_two_members_are_at_different_points_in_the_script_one_that_joined_mid_epoch_is_evicted(late):
    job = running(A, B)
    job.says(A, applied=Step(4), newcomer=A in late, astray=B).says(B, applied=Step(4), newcomer=B in late).decides()
    assert job.cluster_state.dead == (late[-1],)
    assert job.cluster_state.failure is None


def test_members_at_different_points_in_the_script_are_both_kept_if_neither_joined_mid_epoch():
    job = running(A, B)
    job.says(A, applied=Step(4), astray=B).says(B, applied=Step(4)).decides()
    assert (job.cluster_state.dead, job.cluster_state.failure) == ((), None)


@pytest.mark.parametrize("newcomer", [A, B])
def test_if_members_exit_the_training_loop_at_different_steps_the_one_that_joined_mid_epoch_is_evicted(newcomer):
    job = running(A, B)
    job.says(A, applied=Step(4), left=Step(4), newcomer=newcomer == A)
    job.says(B, applied=Step(4), entered=Step(5), newcomer=newcomer == B).decides()
    assert job.cluster_state.failure is None
    assert job.cluster_state.dead == (newcomer,)
    (event,) = [event for event in job.cluster_state.events if event.kind == "evict"]
    assert event.text.startswith(f"{newcomer} is replaced: it joined within an epoch")


def test_the_job_does_not_fail_if_a_member_exits_the_training_loop_while_a_peer_is_finishing_the_last_step():
    job = running(A, B)
    job.says(A, applied=Step(4), left=Step(4)).says(B, applied=Step(3), entered=Step(4)).decides()
    assert job.cluster_state.failure is None


def test_the_job_does_not_fail_at_once_if_a_member_exits_the_training_loop_while_a_peer_is_exchanging_state():
    job = running(A, B)
    job.says(A, applied=Step(4), left=Step(4)).says(B, applied=Step(4), entered=Step(5), exchanges=True).decides()
    assert job.cluster_state.failure is None


def test_the_job_fails_if_a_member_waits_too_long_to_exchange_state_with_a_peer_that_exited_the_training_loop():
    job = running(A, B)
    waits = {"applied": Step(4), "entered": Step(5), "exchanges": True}
    job.says(A, applied=Step(4), left=Step(4)).says(B, **waits).decides()
    job.now += EXCHANGE_S
    job.says(A, applied=Step(4), left=Step(4)).says(B, **waits).decides()
    assert job.cluster_state.failure.message.startswith("w0.1 left its loops after step 4, but w1.1 continued")


@pytest.mark.parametrize(("applied", "evaluations"), [(3, 1), (5, 2)], ids=["at once", "after more steps"])
def test_evaluations_that_are_repeated_after_a_restart_from_a_checkpoint_do_not_count_as_lost_steps(
    applied, evaluations
):
    job = running(A).says(A, applied=Step(5), view=1, opened=1, cursor=Cursor(2, evaluations=2)).decides()
    job.dies(A).decides().says(A2, Phase.READY, applied=Step(3), cursor=Cursor(2, evaluations=1)).runs(A2)
    job.decides(after=START_PATIENCE_S)
    assert (job.view.fresh, job.view.at_step) == (True, 4)
    opened = {"view": 2, "opened": 2, "opened_step": Step(4), "opened_evaluations": 1}
    job.says(A2, applied=Step(applied), cursor=Cursor(2, evaluations=evaluations), **opened).decides()
    assert job.cluster_state.formed == 2
    assert job.cluster_state.lost_steps == 1, "one of the two that are made again is an evaluation"


def test_a_late_status_does_not_change_the_recorded_step_of_a_workers_death():
    job = running(A).says(A, applied=Step(99), view=1, opened=1, cursor=Cursor(2, evaluations=50)).decides()
    job.dies(A, step=60).decides().says(A, applied=Step(111), view=1, opened=1, cursor=Cursor(2, evaluations=56))
    job.says(A2, Phase.READY).runs(A2).decides(after=START_PATIENCE_S)
    assert job.view.at_step == 60


@pytest.mark.parametrize(("drained", "patience_s"), [(False, 3.0), (True, HAND_OVER_S)])
def test_a_leaving_member_that_still_holds_sync_strategy_state_is_removed_only_after_a_timeout(drained, patience_s):
    job = running(A, B, grace_s=12.0)
    if drained:
        job.cluster_state = command(job.cluster_state, "drain", {"worker": B, "replace": "yes"}, 0.0)
    job.says(B, applied=Step(3), leaving=True, has_shard_state=True).decides()
    assert (job.members, job.view.leaving) == ((A, B), (B,))
    while job.members == (A, B):
        job.now += 0.5
        job.says(A, applied=Step(3), view=2, opened=2).runs(A).runs(B)
        job.says(B, applied=Step(3), view=2, opened=2, leaving=True, has_shard_state=True).decides()
    assert (job.members, job.now) == ((A,), patience_s)


def test_a_leaving_member_is_removed_as_soon_as_it_holds_no_state_of_the_sync_strategy():
    job = running(A, B).says(B, applied=Step(3), leaving=True, has_shard_state=True).decides()
    assert job.members == (A, B)
    job.says(B, applied=Step(5), view=2, opened=2, leaving=True).decides()
    assert job.members == (A,)


def test_the_progress_report_takes_its_step_and_metrics_from_the_member_at_the_highest_step():
    job = running(A, B, applied=3)
    job.says(A, applied=Step(5), means={"loss": 1.0})
    shown = progress(job.cluster_state, job.observed, 0.0)
    assert (shown.step, shown.means) == (6, {"loss": 1.0})


# ---- partitions


def partitions(job):
    """Return the kind, subject and duration of each event about a network partition."""
    return [
        (e.kind, e.text.partition(":")[0], e.took_s)
        for e in job.cluster_state.events
        if e.kind in ("partition", "healed")
    ]


def test_a_partitioned_host_is_reported_and_so_is_its_return_with_the_duration():
    job = running(A, B).on_another_host(A)
    for _ in range(5):
        job.now += 0.5
        job.says(A, applied=Step(3), view=ViewNumber(1), opened=ViewNumber(1)).decides()
    assert job.members == (A,)
    assert partitions(job) == [("partition", "w1.1 on host has not reported for 2 s", None)]
    assert "waiting" not in {event.kind for event in job.cluster_state.events}
    job.goes_on(A)
    job.now += 3.0
    job.goes_on(A)
    job.reports(B, ProcessState.EXITED, exit_code=75).runs(B2).ready(B2).decides()
    job.goes_on(A, B2)
    assert job.members == (A, B2)
    kind, text, took_s = partitions(job)[-1]
    assert (kind, text) == ("healed", f"w1.2 has replaced w1.1 after {took_s:.1f} s")
    assert took_s == pytest.approx(3.0, abs=0.6)
    assert job.cluster_state.partitions == ()


def test_a_new_leader_reports_a_partition_as_healed_only_after_it_hears_from_the_disconnected_worker():
    job = running(A).decides(after=3.0)
    job.unheard = frozenset({"c1"})
    assert [kind for kind, _, _ in partitions(job.decides())] == ["partition", "partition"]
    job.statuses, job.agents, job.now, job.unheard = {}, {}, 0.0, frozenset()
    assert len(partitions(job.decides())) == 2
    assert [text.partition(" after")[0] for _, text, _ in partitions(job.goes_on(A))[2:]] == ["w0 is back"]


def test_the_evict_command_is_suggested_if_the_last_state_holders_are_unreachable():
    job = running(A, B)
    job.now += 40.0
    job.decides()
    evict_hint = "if you know that it is dead, type orch evict w1.1 --dead"
    assert job.members == (A, B)
    assert [e.text.partition("; ")[2] for e in job.cluster_state.events if e.kind == "waiting"][1:] == [evict_hint]
    assert progress(job.cluster_state, job.observed, job.now).workers[1].doing == f"is not heard: {evict_hint}"


def test_a_network_partition_between_two_workers_is_reported_as_healed_when_their_slots_share_a_view_again():
    job = running(A, B, C)
    job.says(A, applied=Step(3), view=ViewNumber(1), unreachable=(C,)).says(C, view=ViewNumber(1)).decides()
    assert job.members == (A, B)
    assert partitions(job) == [("partition", "w0.1 and w2.1 cannot reach each other", None)]
    job.goes_on(A, B).dies(C, code=75).runs(C2).ready(C2).decides()
    job.goes_on(A, B, C2)
    assert [kind for kind, _, _ in partitions(job)] == ["partition", "healed"]


def test_the_leaders_progress_report_lists_the_peers_that_each_worker_can_and_cannot_reach():
    job = running(A, B, C)
    job.says(A, view=ViewNumber(1), unreachable=(C,)).says(C, view=ViewNumber(1))
    assert [worker.unreachable for worker in progress(job.cluster_state, job.observed, 0.0).workers] == [(C,), (), ()]
    job.decides()
    job.dies(C, code=75).says(C2, Phase.READY, reached=(B,)).decides()
    shown = progress(job.cluster_state, job.observed, 0.0).workers
    assert [worker.unreachable for worker in shown] == [(), (), ()]  # reports from another view no longer count
    assert [worker.reached for worker in shown] == [(), (), (B,)]


def test_an_unresponsive_coordinator_is_reported_and_so_is_its_return():
    job = running(A, B)
    job.unheard = frozenset({CoordinatorId("c2")})
    job.decides(after=1.0)
    job.unheard = frozenset()
    job.says(A, view=ViewNumber(1)).says(B, view=ViewNumber(1)).decides(after=1.0)
    told = partitions(job)
    assert told == [
        ("partition", "coordinator c2 does not answer the leader", None),
        ("healed", "coordinator c2 answers again after 1.0 s", 1.0),
    ]


def test_a_coordinator_without_its_log_is_reported_once_and_again_when_it_regains_its_vote():
    job = running(A, B)
    job.refused = frozenset({CoordinatorId("c2")})
    job.decides()
    job.refused = frozenset()
    job.decides(after=0.1)  # it has not reported to the new leader yet
    assert [event.kind for event in job.cluster_state.events].count("refused") == 1
    assert job.cluster_state.refused == ("c2",)
    job.unheard = frozenset({CoordinatorId("c2")})
    job.says(A).says(B).decides(after=2.0)
    assert job.cluster_state.refused == ("c2",)
    job.unheard = frozenset()
    job.decides()
    assert job.cluster_state.refused == ()
    assert job.cluster_state.events[-1].text == "coordinator c2 has a vote again"


@pytest.mark.parametrize("end", ["dies", "stopped"])
def test_no_network_partition_is_reported_for_a_silent_worker_that_its_agent_reports_as_dead_or_suspended(end):
    job = running(A, B)
    if end == "dies":
        job.dies(B)
    for _ in range(6):
        job.now += 0.5
        if end == "stopped":
            job.reports(B, ProcessState.STOPPED)
        job.says(A, applied=Step(3), view=ViewNumber(1)).decides()
    assert job.members == (A,)
    assert partitions(job) == []


def test_a_network_partition_is_reported_as_healed_when_scaling_down_removes_the_unreachable_slot():
    job = running(A, B).on_another_host(A)
    for _ in range(5):
        job.now += 0.5
        job.says(A, applied=Step(3), view=ViewNumber(1), opened=ViewNumber(1)).decides()
    job.cluster_state = command(job.cluster_state, "scale", {"workers": "1"}, 1000.0)
    job.decides()
    assert partitions(job)[-1][:2] == ("healed", "w1")
