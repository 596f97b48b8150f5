"""Tests of the rules for mixed hardware: routes of a copy, admission, and the leader's events."""

from collections import Counter
from copy import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_core.contracts.cluster_state import IncarnationState, Slot
from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader import device_faults, next_cluster_state, reported_events
from orch_runtime.protocol.worker.hello_exchange import Introduction, disagreement
from orch_runtime.protocol.worker.lineage import Lineage, Stamp, copy_routes, source_of
from tests.protocol.test_device_faults import job, observed


def status(worker, **fields):
    return WorkerStatus(worker, 1, 1, "a", "h:1", Phase.TRAINING, **fields)


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.booleans()), min_size=1).filter(lambda m: any(h for _, h in m)))
def test_a_state_broadcast_reaches_every_member_and_enters_each_host_at_most_once(members):
    hosts, has_state = zip(*members, strict=True)
    routes, reached = copy_routes(hosts, has_state), {member for member, has in enumerate(has_state) if has}
    for member, sender in routes.items():
        assert sender in reached
        assert member not in reached
        reached.add(member)
    assert len(reached) == len(members)
    entered = [hosts[member] for member, sender in routes.items() if hosts[member] != hosts[sender]]
    assert sorted(entered) == sorted({*hosts} - {host for host, has in members if has})
    assert max(Counter(routes.values()).values(), default=0) <= 2


def test_members_whose_training_states_have_drifted_apart_adopt_the_state_of_the_majority():
    assert source_of([Stamp(1, 5), Stamp(2, 7), Stamp(2, 7)]) == 7


def test_a_training_state_left_by_an_interrupted_copy_is_used_only_if_no_member_has_a_complete_one():
    interrupted = Lineage(may_drift=True, stamp=Stamp(1, 5))
    interrupted.begin_copy(7, "w0.1", 3)
    assert source_of([interrupted.stamp, Stamp(2, 7)]) == 7
    assert source_of([interrupted.stamp]) == interrupted.stamp.lineage


@pytest.mark.parametrize(("hardware", "was_mixed"), [(1, False), (2, True), (0, False)])
def test_by_default_receiving_training_state_from_different_hardware_only_sets_a_flag_that_hardware_was_mixed(
    hardware, was_mixed
):
    lineage = Lineage()
    lineage.receive(Stamp(hardware, 9), 1, 4, [Stamp(1, 9), Stamp(2, 8)])
    assert (lineage.stamp, lineage.drifts) == (Stamp(1, 0, was_mixed), False)


@pytest.mark.parametrize(
    ("theirs", "helps"),
    [
        ("torch 2, cpu AVX2, device H100", True),
        ("torch 2, cpu AVX512, device A100", True),
        ("torch 3, cpu AVX2", False),
    ],
)
def test_the_error_for_a_mismatched_worker_suggests_the_mixed_hardware_option_only_if_just_hardware_differs(
    theirs, helps
):
    ours, state = "torch 2, cpu AVX512, device H100", job("w3")
    state = replace(state, places=(*state.places[:3], Slot("w3", "w3.2", IncarnationState.READY)))
    heard = observed(status("w0.1", fingerprint=ours), status("w3.2", fingerprint=theirs))
    new = device_faults.respond(state, heard, 0.0, 0.0)
    at_start = disagreement(Introduction(state.view, "w0.1", ours), Introduction(state.view, "w3.2", theirs))
    assert {"--mixed-hardware" in text for text in (new.rejected[0].why, new.events[-1].text, at_start)} == {helps}


def test_the_leader_records_one_event_for_each_new_kind_of_hardware():
    state = replace(job(), formed=None)
    alike = observed(status("w0.1", hardware="a"), status("w1.1", hardware="a"))
    assert reported_events.add_mixed_hardware(state, alike, 0.0) == state
    heard = observed(*(status(f"w{number}.1", hardware=kind) for number, kind in enumerate("abb")))
    new = reported_events.add_mixed_hardware(reported_events.add_mixed_hardware(state, heard, 0.0), heard, 0.0)
    assert [(event.kind, event.worker) for event in new.events[len(state.events) :]] == [("mixed-hardware", "w1.1")]


@pytest.mark.parametrize(("kind", "end_at"), [(ExchangeKind.STEP, 9), (ExchangeKind.ALIGNMENT, 10)])
def test_when_one_members_script_asks_to_stop_the_leader_ends_the_job_at_the_end_of_a_training_step(kind, end_at):
    state = job()
    number = state.view.number
    ahead = status("w1.1", opened=number, entered=8, cursor=Cursor(4, trip=kind.value))
    assert next_cluster_state._stop(state, observed(status("w0.1", opened=number, stops=7), ahead)).end_at == end_at
