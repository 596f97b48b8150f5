"""Tests of the connectivity matrix and the history of network partitions."""

from dataclasses import replace
from typing import Any

from orch_core.contracts.cluster_state import Cause as ViewCause
from orch_core.contracts.cluster_state import ClusterState, IncarnationState, Partition, Slot, View, ViewMember
from orch_core.contracts.ids import CoordinatorId, SlotId, Step, ViewNumber, WorkerId
from orch_core.contracts.job import JobName, JobSpec
from orch_dashboard_panel.connectivity import NetworkPartition, compute_connectivity, open_partitions, partitions
from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.store import Event, Store
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader import partitions as protocol
from orch_runtime.protocol.leader.failure_detector import Heard, Observed

NOW = 1_800_000_000.0
A, B, C = "w0.1", "w1.1", "w2.1"


def status(*workers: dict[str, Any], **more: Any) -> dict[str, Any]:
    members = [{"worker": row["id"]} for row in workers if row["state"] == "member"]
    view = {"number": 5, "members": members, "at_s": 10.0}
    return {"leader": "c1", "workers": list(workers), "view": view, "started_at": NOW - 100, "partitions": [], **more}


def worker(name: str, state: str = "member", **more: Any) -> dict[str, Any]:
    return {"id": name, "state": state, "unreachable": [], "reached": [], **more}


def store_with(**metrics: dict[str, float]) -> Store:
    """Return a store with one fresh point per metric and worker."""
    store = Store(clock=lambda: NOW)
    for metric, values in metrics.items():
        for name, value in values.items():
            series = store.series_of(Metric(metric.replace("_", "."), Kind.GAUGE), "", (("orch_worker", name),))
            assert series
            store.add(series, NOW - 0.3, value)
    return store


def store_with_heartbeats(**ages: float) -> Store:
    all_ages = {A: 0.1, B: 0.1, C: 0.1, **{f"{name}.1": age for name, age in ages.items()}}
    return store_with(orch_worker_heartbeat_age=all_ages, orch_view_number=dict.fromkeys(all_ages, 5))


def test_all_links_are_up_if_no_process_reports_a_problem() -> None:
    found = compute_connectivity(status(worker(A), worker(B)), store_with_heartbeats(), NOW)
    assert (found.nodes, found.cut, found.unknown) == (("c1", A, B), {}, ())


def event(at_s: float, name: str, ends: str, **more: float) -> Event:
    return Event(
        at_s, name, f"{name} {ends}", attributes={"orch.ends": ends, **{f"orch.{k}": v for k, v in more.items()}}
    )


def test_a_one_way_failure_cuts_only_that_direction() -> None:
    found = compute_connectivity(status(worker(A, unreachable=[B]), worker(B)), store_with_heartbeats(), NOW)
    assert list(found.cut) == [(A, B)]
    assert found.unknown == ()


def test_a_partition_cuts_both_directions_unless_a_worker_reports_the_direction() -> None:
    open_pair = event(NOW - 3, "orch.partition", "w0,w1")
    store = store_with_heartbeats()
    store.add_event(open_pair)
    both = status(worker(A), worker(B), partitions=[{"ends": ["w0", "w1"], "since": NOW - 3}])
    assert set(compute_connectivity(both, store, NOW).cut) == {(A, B), (B, A)}
    one = status(worker(A, unreachable=[B]), worker(B), partitions=both["partitions"])
    assert set(compute_connectivity(one, store, NOW).cut) == {(A, B)}


def test_a_waiting_workers_unanswered_probe_cuts_one_direction_and_leaves_the_other_unknown() -> None:
    found = compute_connectivity(
        status(worker(A), worker(B), worker("w2.2", "ready", reached=[A])), store_with_heartbeats(), NOW
    )
    assert set(found.cut) == {("w2.2", B)}
    assert (B, "w2.2") in found.unknown
    assert not {(A, "w2.2"), ("w2.2", A)} & {*found.cut, *found.unknown}


def test_missed_heartbeats_cut_the_link_to_the_leader_and_leave_the_reverse_link_unknown() -> None:
    found = compute_connectivity(status(worker(A), worker(B)), store_with_heartbeats(w1=2.5), NOW)
    assert list(found.cut) == [("c1", B)]
    assert found.unknown == ((B, "c1"),)


def test_an_outdated_view_cuts_the_link_from_the_leader() -> None:
    store = store_with(orch_worker_heartbeat_age={A: 0.1, B: 0.1}, orch_view_number={A: 5, B: 4})
    job = status(worker(A), worker(B))
    assert compute_connectivity(job, store, NOW).cut == {(B, "c1"): "it still uses the old view 4"}
    assert (
        compute_connectivity({**job, "started_at": NOW - 11}, store, NOW).cut == {}
    )  # it may just not have reported yet


def test_the_leaders_links_are_unknown_without_metrics() -> None:
    found = compute_connectivity(status(worker(A)), Store(clock=lambda: NOW), NOW)
    assert set(found.unknown) == {("c1", A), (A, "c1")}
    assert compute_connectivity({"status": "starting"}, Store(), NOW).nodes == ()


def test_a_removed_worker_is_shown_while_its_slot_is_partitioned() -> None:
    store = store_with_heartbeats()
    store.add_event(event(NOW - 3, "orch.partition", "w2"))
    job = status(worker(A), worker(C, "gone"), partitions=[{"ends": ["w2"], "since": NOW - 3}])
    assert ("c1", C) in compute_connectivity(job, store, NOW).cut
    assert C not in compute_connectivity(status(worker(A), worker(C, "gone")), store, NOW).nodes


def test_partitions_have_a_beginning_an_end_and_a_duration() -> None:
    events = [
        event(10.0, "orch.partition", "w1,w3"),
        event(12.0, "orch.partition", "c2"),
        event(19.0, "orch.healed", "w1,w3", took_s=8.9),
    ]
    pair, replica = (
        NetworkPartition(("w1", "w3"), events[0].text, 10.0, 19.0, 8.9),
        NetworkPartition(("c2",), events[1].text, 12.0),
    )
    assert partitions(events, None) == (replica, pair)
    assert partitions(events, frozenset({("c2",)})) == (replica, pair)
    assert partitions(events, frozenset()) == (pair,)  # the heal event was lost
    assert partitions([events[2]], None) == ()


def test_an_agent_that_reaches_no_leader_is_a_separate_partition() -> None:
    far = {"host.name": "far", "orch.process": "agent"}
    events = [
        Event(1.0, "orch.partition", "no leading coordinator can be reached", resource=far),
        Event(4.0, "orch.healed", "a leader answers again after 3.0 s", resource=far),
    ]
    assert partitions(events, frozenset()) == (NetworkPartition(("agent on far",), events[0].text, 1.0, 4.0, 3.0),)


def test_open_partitions_are_unknown_if_the_status_is_stale() -> None:
    assert open_partitions({"stale": True, "partitions": []}) is None
    assert open_partitions({"status": "starting"}) is None
    assert open_partitions({"partitions": [{"ends": ["w1", "w3"], "since": 1.0}]}) == frozenset({("w1", "w3")})


# ---- events from plugins/runtime/orch_runtime/protocol/leader/partitions.py


def cluster_state(*ends: str) -> ClusterState:
    names = [WorkerId(name) for name in (A, B, C)]
    places = tuple(Slot(SlotId(name[:2]), name, IncarnationState.MEMBER) for name in names)
    view = View(ViewNumber(1), tuple(ViewMember(n, "") for n in names), ViewCause.START, "", Step(0), 0.0)
    made = ClusterState(JobSpec(JobName("job")), 0.0, places=places, views=(view,), formed=ViewNumber(1), wanted=3)
    return replace(made, partitions=(Partition(ends, 1.0),)) if ends else made


def observed(unreachable: tuple[str, ...] = (), silent: str = "", unheard: str = "") -> Observed:
    statuses = {
        WorkerId(name): Heard(
            WorkerStatus(WorkerId(name), 1, 1, "h", "", Phase.TRAINING, view=ViewNumber(1),
                         unreachable=tuple(WorkerId(other) for other in unreachable if name == A)),
            0.0 if name == silent else 10.0, 0.0,
        )
        for name in (A, B, C)
    }  # fmt: skip
    return Observed(statuses, unheard=frozenset({CoordinatorId(unheard)} if unheard else ()))


def reported_endpoints(before: ClusterState, seen: Observed) -> list[tuple[str, ...]]:
    """Return the endpoints in the partition and heal events that the leader emits when it observes `seen`."""
    after = protocol.watch(before, before, seen, 10.0, 10.0)
    return [each.ends for each in after.events if each.kind in ("partition", "healed")]  # the dashboard reads these


def test_the_leaders_partition_and_heal_events_name_their_endpoints() -> None:
    for ends, seen in (
        (("w0", "w2"), observed((C,))),
        (("w1",), observed(silent=B)),
        (("c2",), observed(unheard="c2")),
    ):
        assert reported_endpoints(cluster_state(), seen) == [ends]
        assert reported_endpoints(cluster_state(*ends), observed()) == [ends]
