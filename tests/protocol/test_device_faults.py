"""Tests of the agent's and the leader's rules for failed devices and for joiners that do not fit."""

import signal
from copy import replace

import pytest

from orch_core.contracts.cluster_state import Assignment, Cause, ClusterState, IncarnationState, Slot, View, ViewMember
from orch_core.contracts.device_messages import Device, DeviceReport, DeviceState, OutOfService
from orch_core.contracts.job import NEWEST, JobSpec, JobStatus
from orch_runtime.messages.status import AgentProgress, AgentStatus, Offer, Phase, WorkerStatus
from orch_runtime.protocol.agent import device_pool
from orch_runtime.protocol.agent.device_pool import DevicePool, free_device_for_main, reduced
from orch_runtime.protocol.agent.fleet_size import with_lost_room
from orch_runtime.protocol.agent.worker_restarts import Kill, Process, Signal, Start, reconcile
from orch_runtime.protocol.leader import admission, device_faults, views
from orch_runtime.protocol.leader.failure_detector import Observed, hear
from orch_runtime.protocol.leader.next_cluster_state import decide
from orch_runtime.protocol.leader.slot_assignment import assign

SPEC = JobSpec(name="job", script="train.py", workers=4, shards=4, max_restarts=0)
OUT = OutOfService("a", "one", "1", "w1.2", "it burns")


def pool(count, workers):
    made = DevicePool("a", "one", wanted=workers)
    assert [made.give(f"w{number}.1") for number in range(workers)] == list(range(workers))
    made.on_report("w0.1", DeviceReport(devices=tuple(Device(str(number)) for number in range(count))), 0.0)
    return made


def job(*gone, spec=SPEC, **fields):
    """Return a running job in which the first workers of the slots `gone` have died."""
    state = {False: IncarnationState.MEMBER, True: IncarnationState.GONE}
    places = tuple(Slot(f"w{n}", f"w{n}.1", state[f"w{n}" in gone]) for n in range(spec.workers))
    members = tuple(ViewMember(slot.worker, "h:1") for slot in places if slot.id not in gone)
    view = View(2, members, Cause.DEATH, "", 5, 1.0)
    return ClusterState(spec, 0.0, JobStatus.RUNNING, wanted=spec.workers, places=places, views=(view,), **fields)


def observed(*statuses):
    workers = {s.worker: hear(None, s, 0.0) for s in statuses if isinstance(s, WorkerStatus)}
    return Observed(workers, {s.agent: hear(None, s, 0.0) for s in statuses if isinstance(s, AgentStatus)})


def agent(name="a", **fields):
    return AgentStatus(name, 1, name, **fields)


def test_a_new_worker_gets_the_lowest_free_device_index():
    made = pool(2, 3)
    made.release("w0.1")
    assert [made.give("w0.2"), made.give("w7.1")] == [0, 3]
    assert made.room is None


@pytest.mark.parametrize(("count", "workers", "index", "room"), [(4, 3, 3, 3), (4, 4, None, 3), (0, 4, None, 3)])
def test_after_a_device_fails_the_replacement_worker_gets_a_device_only_if_the_host_has_a_spare(
    count, workers, index, room
):
    made = pool(count, workers)
    made.on_report("w1.1", DeviceReport(DeviceState.UNFIT, "it burns"), 0.0)
    made.release("w1.1")
    made.expect(8)
    assert (made.give("w1.2"), made.room) == (index, room)
    assert made.brief("", joins=True).troubled


@pytest.mark.parametrize(("apart_s", "room"), [(1.0, 1), (device_pool.FAULTS_WINDOW_S / 2, None)])
def test_a_device_on_which_workers_keep_failing_goes_out_of_service(apart_s, room):
    made = pool(2, 2)
    for life in range(1, device_pool.FAULTS + 1):
        assert made.room is None
        for _ in range(3):  # the agent reads each report several times
            made.on_report(f"w1.{life}", DeviceReport(DeviceState.FAILED, "it burns"), life * apart_s)
        made.release(f"w1.{life}")
        made.give(f"w1.{life + 1}")
    assert made.room == room


def test_a_device_check_times_out_but_time_spent_suspended_does_not_count():
    made, checking = pool(2, 2), DeviceReport(DeviceState.CHECKING)
    made.check_s = 2.5
    for now in (0.0, 1000.0, 1001.0):
        made.on_report("w1.1", checking, now)
    assert not made.is_blamed("w1.1")
    made.on_report("w1.1", checking, 1002.0)
    assert [(one.device, one.worker) for one in made.out_of_service] == [("1", "w1.1")]


def test_a_device_failure_does_not_count_against_the_restart_limit():
    dead = Process("w0.1", 1, 0.0, exited_at=60.0, exit_code=-signal.SIGABRT)
    assert reconcile(None, SPEC, [dead], 60.0).failure is not None
    verdict = reconcile(None, SPEC, [replace(dead, device_failed=True)], 60.0)
    assert verdict.failure is None
    assert Start("w0.2") in verdict.actions


def test_an_agent_that_loses_devices_offers_fewer_slots_but_keeps_the_slots_of_its_running_workers():
    assert reduced(Offer(2), 3, ()) == Offer(2)
    assert reduced(Offer(4), 3, ()) == Offer(3)
    assert reduced(Offer(2, ("w1", "w2")), 1, ["w2.1"]) == Offer(1, ("w2",))


@pytest.mark.parametrize(
    ("gone", "wanted_slots", "draining"), [("w1", ("w0", "w2", "w3"), ()), ("w0", ("w0", "w1", "w2"), ("w3.1",))]
)
def test_a_single_host_job_that_loses_a_device_removes_one_slot_but_never_the_main_workers_slot(
    gone, wanted_slots, draining
):
    heard = observed(agent(out_of_service=(OUT,), room=3))
    new = device_faults.respond(job(gone), heard, 0.0, 0.0)
    assert (new.wanted_slots, new.draining, new.cut, new.out_of_service) == (wanted_slots, draining, None, (OUT,))
    assert [event.kind for event in new.events] == ["device", "drain"]
    assert device_faults.respond(new, heard, 0.0, 0.0) == new
    assert device_faults.respond(new, observed(), 0.0, 0.0) == new  # a new leader


def test_when_a_device_failure_kills_a_worker_the_job_removes_that_workers_slot_and_keeps_the_healthy_ones():
    new = device_faults.respond(job(dead=("w1.1",)), observed(agent(out_of_service=(OUT,), room=3)), 0.0, 0.0)
    assert new.wanted_slots == ("w0", "w2", "w3")


@pytest.mark.parametrize(("room", "text"), [(0, "no device is left"), (2, "only 2 of --min-workers 3")])
def test_a_job_on_one_host_fails_without_enough_devices(room, text):
    state = job("w1", spec=replace(SPEC, min_workers=3))
    new = decide(state, observed(agent(out_of_service=(OUT,), room=room)), 0.0, 100.0).cluster_state
    assert new.status is JobStatus.FAILED
    assert text in new.failure.message
    assert "it burns" in new.failure.message


def test_the_agent_terminates_the_last_member_once_it_is_draining_if_the_main_worker_needs_its_device():
    state, last = job("w0", "w1", "w2", spec=replace(SPEC, checkpoint="there")), Process("w3.1", 7, 0.0)
    assert free_device_for_main("w0.2", state, [last], 0.0) == ()
    state = replace(state, draining=("w3.1",))
    assert free_device_for_main("w1.2", state, [last], 0.0) == ()
    assert free_device_for_main("w0.2", state, [last], 0.0) == (Signal(7, signal.SIGTERM),)
    asked = [replace(last, asked_at=0.0)]
    assert free_device_for_main("w0.2", state, asked, 1.0) == ()
    assert free_device_for_main("w0.2", state, asked, device_pool.HAND_OVER_S) == (Kill(7),)


def on_one_agent(gone):
    return job(gone, assignments=tuple(Assignment(f"w{n}", "a", 1) for n in range(4)))


@pytest.mark.parametrize("gone", ["w0", "w1"])
def test_the_slot_of_a_failed_device_moves_to_another_host_with_spare_capacity(gone):
    heard = observed(agent(offer=Offer(3), room=3, lost_room=1), agent("b", offer=Offer(1)))
    new, _ = assign(on_one_agent(gone), heard, 0.0, 0.0)
    assert [one for one in new.assignments if one.agent == "b"] == [Assignment(gone, "b", 2)]


def test_if_the_main_workers_device_fails_and_none_is_spare_another_worker_is_told_to_leave_at_once():
    new, _ = assign(on_one_agent("w0"), observed(agent(offer=Offer(3), room=3, lost_room=1)), 0.0, 0.0)
    assert new.draining == ("w3.1",)


@pytest.mark.parametrize(("lost_room", "starts"), [(0, False), (1, True)])
def test_an_auto_resumed_job_starts_without_waiting_for_a_worker_that_has_no_device_to_look_for_a_checkpoint(
    lost_room, starts
):
    state = ClusterState(
        replace(SPEC, resume=(NEWEST,), auto_resume=True),
        0.0,
        wanted=4,
        checkpoints=(NEWEST,),
        places=tuple(Slot(f"w{n}", f"w{n}.1", IncarnationState.READY) for n in range(3)),
        assignments=tuple(Assignment(f"w{n}", "a", 1) for n in range(3)),
    )
    ready = [WorkerStatus(slot.worker, 1, 1, "a", "h:1", Phase.READY, starts_anew=True) for slot in state.places]
    heard = observed(*ready)
    heard.agents["a"] = hear(None, agent(offer=Offer(3), lost_room=lost_room), 1.0)
    assert (views.next_view(state, heard, 1.0, 1.0)[0].view is not None) == starts


def test_a_job_requests_extra_capacity_to_replace_failed_devices_but_at_most_doubles_its_request():
    assert with_lost_room(8, [AgentProgress("a", 3, 3, 1), AgentProgress("b", 4, 4)]) == 9
    assert with_lost_room(8, [AgentProgress(str(n), 0, 0, 4) for n in range(5)]) == 16


@pytest.mark.parametrize("theirs", ["torch 2, H100", "torch 2, A100"])
def test_a_joiner_with_different_hardware_or_software_is_rejected_and_never_admitted(theirs):
    state = job("w3")
    state = replace(state, places=(*state.places[:3], Slot("w3", "w3.2", IncarnationState.READY)))
    joiner = WorkerStatus("w3.2", 1, 1, "a", "h:1", Phase.READY, fingerprint=theirs)
    heard = observed(replace(joiner, worker="w0.1", phase=Phase.TRAINING, fingerprint="torch 2, H100"), joiner)
    new, fits = device_faults.respond(state, heard, 0.0, 0.0), "H100" in theirs
    assert [one.why for one in new.rejected] == ([] if fits else ["w3.2 has A100, but the job has H100"])
    assert bool(admission.ready(new, heard)) == fits
    assert not admission.ready(state, observed(joiner))  # no member has reported to this leader yet
    assert device_faults.respond(new, heard, 0.0, 0.0) == new


def pool_of_pairs(count, workers):
    made = DevicePool("a", "one", wanted=workers, per_worker=2)
    assert [made.give(f"w{number}.1") for number in range(workers)] == list(range(0, 2 * workers, 2))
    made.on_report("w0.1", DeviceReport(devices=tuple(Device(str(number)) for number in range(count))), 0.0)
    return made


@pytest.mark.parametrize(("count", "room", "indices"), [(5, 2, (0, 4)), (4, 1, None)])
def test_a_worker_with_several_processes_loses_only_the_device_that_has_failed(count, room, indices):
    made = pool_of_pairs(count, workers=2)
    made.on_report("w0.1", DeviceReport(DeviceState.UNFIT, "it burns"), 1.0, local_rank=1)
    made.release("w0.1")
    assert ([out.device for out in made.out_of_service], made.room) == (["1"], room)
    assert (None if made.give("w0.2") is None else made.indices("w0.2")) == indices


def test_all_devices_of_a_worker_that_is_rejected_for_different_hardware_are_taken_out_of_service():
    made = pool_of_pairs(4, workers=2)
    made.retire("w1.1", "another kind")
    assert [out.device for out in made.out_of_service] == ["2", "3"]


def test_the_processes_of_one_worker_never_share_a_device():
    made = pool_of_pairs(2, workers=3)
    made.retire("w0.1", "it burns", local_rank=0)
    made.retire("w1.1", "it burns", local_rank=0)
    for worker in ("w0.1", "w1.1", "w2.1"):
        made.release(worker)
    made.give("w0.2")
    assert made.indices("w0.2") == (1, 4)
