import signal
from copy import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from orch_core.contracts.cluster_state import (
    Assignment,
    Cause,
    ClusterState,
    Ending,
    Finished,
    IncarnationState,
    Slot,
    Training,
    View,
    ViewMember,
)
from orch_core.contracts.ids import AgentId, SlotId, Step, ViewNumber, WorkerId, slot_and_incarnation
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.protocol.agent import worker_restarts
from orch_runtime.protocol.agent.worker_restarts import (
    Intent,
    Kill,
    Process,
    Signal,
    Start,
    inherited,
    observe,
    prune,
    reconcile,
)
from orch_runtime.protocol.worker.member import EVICTED

SPEC = JobSpec(name="job", workers=2, max_restarts=2)
DOCUMENT = ClusterState(job=SPEC, started_at=0.0, wanted=2)
FINISHED = Finished(3, "d", "w", {}, Training(1, 3, 1))
LONG = 1000.0  # this process ran long enough not to count as a failed start


def process(worker, pid=100, started_at=0.0, **more):
    return Process(WorkerId(worker), pid, started_at, **more)


def dead(worker, code, at=LONG, started_at=0.0, **more):
    return process(worker, started_at=started_at, exited_at=at, exit_code=code, **more)


def alive(worker, pid=100):
    return process(worker, pid)


def with_place(worker, state, cluster_state=DOCUMENT, ended=None):
    return replace(cluster_state, places=(Slot(slot_and_incarnation(worker)[0], worker, state, ended=ended),))


def with_view(*workers, cluster_state=DOCUMENT):
    view = View(ViewNumber(1), tuple(ViewMember(w, "") for w in workers), Cause.START, "start", Step(0), 0.0)
    return replace(cluster_state, views=(view,), status=JobStatus.RUNNING)


OTHER = alive("w1.1", 101)  # fills the second slot


def test_a_new_job_starts_the_first_worker_of_each_slot():
    assert reconcile(None, SPEC, (), 0.0).actions == (Start("w0.1"), Start("w1.1"))


def test_no_action_is_taken_while_all_slots_are_filled():
    assert reconcile(DOCUMENT, SPEC, (alive("w0.1"), OTHER), 5.0) == worker_restarts.Reconciliation()


def test_the_first_restart_is_immediate_and_uses_the_slots_next_worker_id():
    assert reconcile(DOCUMENT, SPEC, (dead("w0.1", -9, at=3.0), OTHER), 3.0).actions == (Start("w0.2"),)


def test_a_worker_id_in_the_cluster_state_is_never_reused():
    cluster_state = with_place("w0.7", IncarnationState.GONE)
    assert reconcile(cluster_state, SPEC, (dead("w0.1", -9), OTHER), LONG).actions == (Start("w0.8"),)


def test_repeated_early_deaths_delay_the_restart_increasingly_up_to_a_limit():
    spec = replace(SPEC, max_restarts=100)
    lives, now, waits = [], 0.0, []
    for life in range(1, 15):
        lives.append(dead(f"w0.{life}", -9, at=now + 0.1, started_at=now))
        now += 0.1
        verdict = reconcile(DOCUMENT, spec, (*lives, OTHER), now)
        waits.append(0.0 if verdict.actions else verdict.next_look - now)
        now += waits[-1]
        assert reconcile(DOCUMENT, spec, (*lives, OTHER), now).actions == (Start(f"w0.{life + 1}"),)
    assert waits[:4] == [0.0, 0.5, 1.0, 2.0] or [round(w, 6) for w in waits[:4]] == [0.0, 0.5, 1.0, 2.0]
    assert max(waits) <= worker_restarts.LONGEST_DELAY_S + 1e-9


def test_short_lived_workers_that_were_asked_to_leave_do_not_delay_the_restart():
    spec = replace(SPEC, max_restarts=0)
    left = [dead(f"w0.{life}", 0, at=life + 0.9, started_at=float(life), left=True) for life in range(1, 6)]
    asked = [
        dead(f"w0.{life}", -15, at=life + 0.9, started_at=float(life), asked_at=life + 0.5) for life in range(6, 9)
    ]
    assert reconcile(DOCUMENT, spec, (*left, *asked, OTHER), 8.9).actions == (Start("w0.9"),)


def test_exceeding_the_restart_limit_fails_the_job_and_names_the_worker_and_its_exit_code():
    lives = [dead(f"w0.{life}", 17, at=life * 10.0, started_at=life * 10.0 - 9) for life in (1, 2, 3)]
    assert reconcile(DOCUMENT, SPEC, (*lives[:2], OTHER), 21.0).actions == (Start("w0.3"),)
    failure = reconcile(DOCUMENT, SPEC, (*lives, OTHER), 31.0).failure
    assert failure.worker == "w0.3"
    assert failure.exit_code == 1
    assert "w0.3 ended with exit code 17" in failure.message
    assert "2 restarts" in failure.message


def test_the_error_for_exceeding_the_restart_limit_names_the_signal_that_killed_the_worker():
    spec = replace(SPEC, max_restarts=0)
    assert "SIGSEGV" in reconcile(DOCUMENT, spec, (dead("w0.1", -signal.SIGSEGV), OTHER), LONG).failure.message


def test_evictions_do_not_count_against_the_restart_limit():
    lives = [dead(f"w0.{life}", 75, at=life * 10.0, started_at=life * 10.0 - 9) for life in range(1, 20)]
    verdict = reconcile(DOCUMENT, SPEC, (*lives, OTHER), 200.0)
    assert verdict.failure is None
    assert verdict.actions == (Start("w0.20"),)


def test_worker_deaths_more_than_ten_minutes_ago_do_not_count_against_the_restart_limit():
    lives = [dead(f"w0.{i + 1}", 1, at=i * 400.0 + 100, started_at=i * 400.0) for i in range(6)]
    assert reconcile(DOCUMENT, SPEC, (*lives, OTHER), 2101.0).failure is None


def test_a_slots_restart_count_is_reset_once_its_worker_has_trained_a_hundred_steps():
    lives = [dead(f"w0.{i}", 1, at=i * 10.0, started_at=i * 10.0 - 9) for i in (1, 2)]
    good = dead("w0.3", 1, at=40.0, started_at=21.0, steps=100)
    assert reconcile(DOCUMENT, SPEC, (*lives, replace(good, steps=99), OTHER), 41.0).failure is not None
    assert reconcile(DOCUMENT, SPEC, (*lives, good, OTHER), 41.0).actions == (Start("w0.4"),)


def test_the_progress_of_other_workers_does_not_reset_a_slots_restart_count():
    """A worker that dies during import would otherwise restart forever while the others train."""
    cluster_state = with_place("w0.1", IncarnationState.STARTING)
    seen = observe((alive("w0.1"),), cluster_state, Step(5000), 1.0)
    assert seen[0].steps == 0


def test_the_agent_counts_only_the_steps_that_a_worker_has_trained_since_it_became_a_member():
    cluster_state = with_place("w0.1", IncarnationState.MEMBER)
    (one,) = observe((alive("w0.1"),), cluster_state, Step(40), 1.0)
    (one,) = observe((one,), cluster_state, Step(141), 2.0)
    assert one.steps == 101


def test_the_agent_does_not_restart_a_worker_that_recorded_an_error_and_lets_the_leader_decide():
    verdict = reconcile(DOCUMENT, SPEC, (dead("w0.1", 1, failed=True), OTHER), LONG)
    assert verdict == worker_restarts.Reconciliation()


def test_a_worker_that_exits_with_code_zero_fails_the_job_unless_the_leader_soon_confirms_the_end_of_training():
    lives = (dead("w0.1", 0, at=10.0), OTHER)
    early = reconcile(DOCUMENT, SPEC, lives, 10.0, heard_at=10.0)
    assert early.failure is None
    assert early.actions == ()
    failure = reconcile(DOCUMENT, SPEC, lives, early.next_look, heard_at=early.next_look).failure
    assert "w0.1 ended with exit code 0 before training was finished" in failure.message
    cluster_state = replace(with_view("w0.1", "w1.1"), finished=FINISHED)
    assert reconcile(cluster_state, SPEC, lives, 99.0) == worker_restarts.Reconciliation()


def test_an_early_exit_with_code_zero_is_not_treated_as_an_error_while_the_leader_is_unreachable():
    lives = (dead("w0.1", 0, at=10.0), OTHER)
    for heard_at in (None, 9.0, 14.9):
        assert reconcile(DOCUMENT, SPEC, lives, 99.0, heard_at=heard_at) == worker_restarts.Reconciliation()
    assert reconcile(DOCUMENT, SPEC, lives, 99.0, heard_at=98.0).failure is not None


def test_a_leaving_worker_is_not_killed_while_the_others_may_need_its_state():
    (leaver,) = observe((alive("w0.1"),), with_place("w0.1", IncarnationState.LEAVING), Step(3), 1.0)
    assert leaver.left
    assert leaver.doomed_at is None
    (leaver,) = observe((leaver,), with_place("w0.1", IncarnationState.GONE, ended=Ending.LEFT), Step(3), 2.0)
    assert leaver.doomed_at == 2.0


def test_a_worker_that_has_left_is_replaced_unless_its_slot_was_drained():
    cluster_state = with_place("w0.1", IncarnationState.GONE, ended=Ending.LEFT)
    (leaver,) = observe((dead("w0.1", 0),), cluster_state, Step(3), 1.0)
    spec = replace(SPEC, max_restarts=0)
    assert reconcile(cluster_state, spec, (leaver, OTHER), LONG).actions == (Start("w0.2"),)
    drained = replace(cluster_state, wanted=1, drained=("w0",))
    assert reconcile(drained, spec, (leaver, OTHER), LONG) == worker_restarts.Reconciliation()


def test_no_worker_is_started_after_training_has_ended():
    cluster_state = replace(with_view("w0.1", "w1.1"), finished=FINISHED)
    assert reconcile(cluster_state, SPEC, (dead("w0.1", -9), OTHER), LONG).actions == ()


def test_the_agent_restarts_workers_after_training_has_ended_if_all_workers_with_the_final_state_died():
    cluster_state = with_view("w0.1", "w1.1")  # the leader has taken "finished" back
    assert reconcile(cluster_state, SPEC, (dead("w0.1", -9), dead("w1.1", -9)), LONG).actions == (
        Start("w0.2"),
        Start("w1.2"),
    )


def test_the_agent_replaces_both_dead_and_evicted_workers_when_finished_training_has_to_be_repeated():
    cluster_state = replace(with_view("w0.1"), end_at=3)
    lives = (dead("w0.1", -9), dead("w1.2", EVICTED))
    verdict = reconcile(
        cluster_state,
        SPEC,
        lives,
        LONG + worker_restarts.EXPLAIN_S,
        heard_at=LONG + worker_restarts.EXPLAIN_S,
    )
    assert (verdict.actions, verdict.failure) == ((Start("w0.2"), Start("w1.3")), None)


def test_a_worker_that_the_cluster_state_lists_as_gone_is_killed_a_second_later():
    cluster_state = with_place("w0.1", IncarnationState.GONE, ended=Ending.EVICTED)
    seen = observe((alive("w0.1"), OTHER), cluster_state, Step(3), 10.0)
    seen = observe(seen, cluster_state, Step(3), 10.5)
    early = reconcile(cluster_state, SPEC, seen, 10.5)
    assert early.actions == ()
    assert early.next_look == 11.0
    assert reconcile(cluster_state, SPEC, seen, 11.0).actions == (Kill(100),)


def test_the_agent_waits_before_it_kills_a_suspended_worker_that_has_already_been_replaced():
    cluster_state = with_place("w0.2", IncarnationState.STARTING)
    seen = observe((process("w0.1", stopped=True), OTHER), cluster_state, Step(3), 10.0)
    assert reconcile(cluster_state, SPEC, seen, 15.0).actions == ()
    assert reconcile(cluster_state, SPEC, seen, 10.0 + worker_restarts.FROZEN_S).actions == (Kill(100),)


def test_the_death_of_an_evicted_worker_does_not_count_as_a_restart():
    spec = replace(SPEC, max_restarts=0)
    assert reconcile(DOCUMENT, spec, (dead("w0.1", -9, doomed_at=5.0), OTHER), LONG).actions == (Start("w0.2"),)


def test_at_the_end_of_the_job_workers_get_sigterm_and_are_killed_three_seconds_later():
    for status in (JobStatus.FINISHED, JobStatus.FAILED, JobStatus.STOPPED, JobStatus.INTERRUPTED):
        cluster_state = replace(DOCUMENT, status=status)
        verdict = reconcile(cluster_state, SPEC, (alive("w0.1"),), 10.0)
        assert verdict.actions == (Signal(100, signal.SIGTERM),)
        asked = (process("w0.1", asked_at=10.0),)
        assert reconcile(cluster_state, SPEC, asked, 12.9).actions == ()
        assert reconcile(cluster_state, SPEC, asked, 13.0).actions == (Kill(100),)


def test_stopping_a_job_before_training_begins_terminates_all_workers():
    for cluster_state in (None, DOCUMENT, replace(with_view("w0.1"), status=JobStatus.WAITING)):
        assert reconcile(cluster_state, SPEC, (alive("w0.1"),), 1.0, Intent.DRAIN).actions == (
            Signal(100, signal.SIGTERM),
        )
    asked = replace(DOCUMENT, stop="stopped")
    assert reconcile(asked, SPEC, (alive("w0.1"),), 1.0).actions == (Signal(100, signal.SIGTERM),)


def test_a_leaving_agent_gives_the_members_of_a_paused_job_the_full_grace_period_before_killing_them():
    spec, asked = replace(SPEC, grace_s=20.0), (process("w0.1", asked_at=1.0),)
    paused = replace(with_view("w0.1"), status=JobStatus.WAITING)
    assert reconcile(paused, spec, asked, 20.9, Intent.LEAVE).actions == ()
    assert reconcile(paused, spec, asked, 21.0, Intent.LEAVE).actions == (Kill(100),)
    nobody_lives = replace(paused, dead=paused.view.workers)
    assert reconcile(nobody_lives, spec, asked, 1.0 + worker_restarts.TERM_S, Intent.LEAVE).actions == (Kill(100),)


def test_stopping_a_job_during_training_lets_the_step_finish_and_starts_no_workers():
    cluster_state = with_view("w0.1", "w1.1")
    assert reconcile(cluster_state, SPEC, (alive("w0.1"), dead("w1.1", -9)), LONG, Intent.DRAIN).actions == ()


def test_an_agent_that_is_told_to_kill_its_workers_does_so_even_before_it_has_received_a_cluster_state():
    assert reconcile(None, SPEC, (alive("w0.1"), dead("w1.1", 1)), 1.0, Intent.KILL).actions == (Kill(100),)


def test_after_scaling_down_a_joiner_in_a_removed_slot_gets_one_sigterm_and_is_killed_if_it_does_not_exit():
    cluster_state = replace(DOCUMENT, wanted=1)
    assert reconcile(cluster_state, SPEC, (alive("w0.1"), OTHER), 1.0).actions == (Signal(101, signal.SIGTERM),)
    asked = (alive("w0.1"), process("w1.1", 101, asked_at=1.0))
    assert reconcile(cluster_state, SPEC, asked, 2.0).actions == ()
    assert reconcile(cluster_state, SPEC, asked, 1.0 + worker_restarts.TERM_S).actions == (Kill(101),)


def test_after_scaling_down_the_agent_sends_no_signal_to_a_worker_in_a_removed_slot_that_is_still_a_member():
    cluster_state = replace(with_place("w1.1", IncarnationState.MEMBER), wanted=1)
    assert reconcile(cluster_state, SPEC, (alive("w0.1"), OTHER), 1.0).actions == ()


def test_the_agent_leaves_a_drained_slot_empty_and_uses_a_higher_slot_to_reach_the_wanted_worker_count():
    cluster_state = replace(DOCUMENT, drained=("w0",))
    assert reconcile(cluster_state, SPEC, (), 1.0).actions == (Start("w1.1"), Start("w2.1"))


def test_the_agent_forgets_long_dead_workers_except_for_the_newest_worker_of_each_slot():
    lives = (dead("w0.1", 1, at=0.0), dead("w0.2", 1, at=900.0), alive("w0.3"), dead("w1.1", 0, at=1.0))
    assert [p.worker for p in prune(lives, 1000.0)] == ["w0.2", "w0.3", "w1.1"]


CODES = st.sampled_from([0, 1, 2, 17, 75, -9, -11, -15])


@settings(deadline=None)
@given(
    codes=st.lists(CODES, max_size=30),
    lengths=st.lists(st.floats(0.01, 100), min_size=30, max_size=30),
    allowed=st.integers(0, 4),
)
def test_the_agent_restarts_a_dying_worker_up_to_the_restart_limit_and_never_reuses_a_worker_id(
    codes, lengths, allowed
):
    """Act as the agent: start each requested process, let it die, and reconcile again at the requested time."""
    spec = replace(SPEC, workers=1, max_restarts=allowed)
    cluster_state = replace(DOCUMENT, job=spec, wanted=1)
    now, lives = 0.0, ()
    used, ids = 0, set()
    for code, length in zip(codes, lengths, strict=False):
        verdict = reconcile(cluster_state, spec, lives, now, heard_at=now)
        while not verdict.actions and verdict.failure is None and verdict.next_look is not None:
            assert verdict.next_look > now
            now = verdict.next_look
            verdict = reconcile(cluster_state, spec, lives, now, heard_at=now)
        recent = [p for p in lives if p.counts and now - p.exited_at < worker_restarts.WINDOW_S]
        if verdict.failure is not None:
            assert lives[-1].exit_code == 0 or len(recent) > allowed
            return
        assert len(recent) <= allowed
        (start,) = verdict.actions
        assert isinstance(start, Start)
        assert start.worker not in ids
        ids.add(start.worker)
        running = process(start.worker, started_at=now)
        assert reconcile(cluster_state, spec, (*lives, running), now).actions == ()
        now += length
        lives = (*lives, replace(running, exited_at=now, exit_code=code))
        used += lives[-1].counts


WORKERS = st.builds(lambda i, life: WorkerId(f"w{i}.{life}"), st.integers(0, 3), st.integers(1, 4))
PROCESSES = st.builds(
    lambda worker, exited, code, stopped, asked, failed: Process(
        worker,
        hash(worker) % 1000 + 1,
        0.0,
        exited_at=exited,
        exit_code=None if exited is None else code,
        stopped=stopped,
        asked_at=asked,
        failed=failed,
    ),
    WORKERS,
    st.none() | st.floats(0, 50),
    CODES,
    st.booleans(),
    st.none() | st.floats(0, 50),
    st.booleans(),
)
DOCUMENTS = st.none() | st.builds(
    lambda status, wanted, stop, places: replace(
        DOCUMENT,
        status=status,
        wanted=wanted,
        stop=stop,
        places=tuple({p.id: p for p in places}.values()),
    ),
    st.sampled_from(list(JobStatus)),
    st.integers(0, 4),
    st.sampled_from(["", "stopped", "interrupted"]),
    st.lists(
        st.builds(lambda w, s: Slot(slot_and_incarnation(w)[0], w, s), WORKERS, st.sampled_from(list(IncarnationState)))
    ),
)


@settings(deadline=None)
@given(
    cluster_state=DOCUMENTS,
    processes=st.lists(PROCESSES, unique_by=lambda p: p.worker, max_size=8).map(tuple),
    now=st.floats(50, 200),
    order=st.sampled_from(list(Intent)),
)
def test_for_any_input_the_agent_starts_workers_only_in_empty_slots_and_signals_only_live_processes(
    cluster_state, processes, now, order
):
    processes = observe(processes, cluster_state, Step(3), now)
    verdict = reconcile(cluster_state, SPEC, processes, now, order)
    living = {p.pid for p in processes if p.alive}
    filled = {slot_and_incarnation(p.worker)[0] for p in processes if p.alive}
    ids = {p.worker for p in processes} | {p.worker for p in (cluster_state.places if cluster_state else ())}
    for action in verdict.actions:
        match action:
            case Start(worker):
                assert order is Intent.RUN
                assert cluster_state is None or not (cluster_state.status.final or cluster_state.stop)
                assert slot_and_incarnation(worker)[0] not in filled
                assert worker not in ids
            case Signal(pid, _) | Kill(pid):
                assert pid in living
    assert verdict.next_look is None or verdict.next_look > now
    if order is Intent.KILL:
        assert {a.pid for a in verdict.actions} == living


def test_a_slot_is_filled_again_only_when_its_dying_process_is_reaped():
    """A dying process holds its memory and devices until it is reaped."""
    dying = process("w0.1", dying_of=signal.SIGKILL)
    gone = with_place("w0.1", IncarnationState.GONE, ended=Ending.DIED)
    (dying,) = observe((dying,), gone, Step(5), LONG)
    assert reconcile(gone, SPEC, (dying, OTHER), LONG).actions == ()
    reaped = replace(dying, exited_at=LONG, exit_code=-9)
    assert reaped.counts, "the document shows it as gone because it was killed, not the other way round"
    assert reconcile(gone, SPEC, (reaped, OTHER), LONG).actions == (Start("w0.2"),)


ONE_OF_TWO = replace(DOCUMENT, assignments=(Assignment(SlotId("w1"), AgentId("a"), 3),))


def test_in_a_multi_host_job_an_agent_starts_only_the_workers_assigned_to_it():
    assert reconcile(None, SPEC, (), 0.0, agent=AgentId("a")).actions == ()
    assert reconcile(ONE_OF_TWO, SPEC, (), 0.0, agent=AgentId("a")).actions == (Start("w1.3"),)
    assert reconcile(ONE_OF_TWO, SPEC, (), 0.0, agent=AgentId("b")).actions == ()


def test_in_a_multi_host_job_an_agent_restarts_a_worker_only_after_the_leader_knows_of_its_death():
    ended = (dead("w1.3", -9),)
    assert reconcile(ONE_OF_TWO, SPEC, ended, LONG, agent=AgentId("a")).actions == ()
    after = replace(ONE_OF_TWO, assignments=(Assignment(SlotId("w1"), AgentId("a"), 4),))
    assert reconcile(after, SPEC, ended, LONG, agent=AgentId("a")).actions == (Start("w1.4"),)


def test_an_agent_kills_its_worker_if_the_leader_has_given_that_slot_to_a_newer_worker():
    assert reconcile(ONE_OF_TWO, SPEC, (process("w1.2", 7),), 1.0, agent=AgentId("b")).actions == (Kill(7),)


def test_the_workers_of_a_leaving_agent_get_one_sigterm_and_are_not_replaced():
    training = with_view("w1.3", cluster_state=with_place("w1.3", IncarnationState.MEMBER, ONE_OF_TWO))
    (one,) = (process("w1.3", 7),)
    asked = reconcile(training, SPEC, (one,), 1.0, Intent.LEAVE, agent=AgentId("a"))
    assert asked.actions == (Signal(7, signal.SIGTERM),)
    assert reconcile(training, SPEC, (replace(one, asked_at=1.0),), 9.0, Intent.LEAVE, agent=AgentId("a")).actions == ()
    after = replace(ONE_OF_TWO, assignments=(Assignment(SlotId("w1"), AgentId("a"), 4),))
    assert reconcile(after, SPEC, (dead("w1.3", 0),), LONG, Intent.LEAVE, agent=AgentId("a")).actions == ()


def test_a_restarted_agent_considers_its_earlier_workers_dead():
    assert inherited(ONE_OF_TWO, AgentId("b"), 5.0) == ()
    (left,) = inherited(ONE_OF_TWO, AgentId("a"), 5.0)
    assert (left.worker, left.alive) == ("w1.3", False)
