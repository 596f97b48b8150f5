"""Adversarial schedules around a lost disk.

Numbers are sections of Ongaro's dissertation. `c1` is the replica that loses its disk.
"""

from collections.abc import Callable

import pytest

from membership_mutants import ChangesTwoAtOnce
from orch_consensus_raft.events import (
    Accept,
    Lead,
    PeerConnected,
    Proposal,
    Received,
    Refuse,
    Replace,
)
from orch_consensus_raft.membership import PRESUMED_DEAD_S
from orch_consensus_raft.messages import (
    LEGACY_DISK,
    NO_DISK,
    AppendReply,
    DiskId,
    VoteReply,
    VoteRequest,
)
from orch_consensus_raft.node import Node, Role
from orch_core.contracts.ids import CoordinatorId, Term
from simulation import InvariantBroken

HEARTBEAT_S = 0.1
C0, C1, C2 = (CoordinatorId(f"c{number}") for number in range(3))


def commit(cluster: Callable, document: bytes, *among: int) -> None:
    """Propose `document` on the leader c0, and deliver messages among the given replicas."""
    cluster.feed(0, Proposal(cluster[0].term, document))
    cluster.deliver(*among)


def documents(node: Node) -> bytes | None:
    return None if node.log.base.document is None else node.log.base.document.document


def send_heartbeats(cluster: Callable, seconds: float, *among: int) -> None:
    """Let c0 send heartbeats to the given replicas for `seconds`."""
    for _ in range(round(seconds / HEARTBEAT_S)):
        cluster.wait(0, HEARTBEAT_S)
        cluster.deliver(*among)


def replace_c1(cluster: Callable) -> None:
    """Make c1 lose its disk, and have the leader accept a request to replace it."""
    cluster.elect(0, 1, 2)
    commit(cluster, b"known to all")
    cluster.wipe(1)
    send_heartbeats(cluster, 0.2)
    assert isinstance(cluster.feed(0, Replace(cluster[0].term, C1))[-1], Accept)


# ---- the first start -------------------------------------------------------------------------------------------------


def test_replicas_elect_a_leader_after_the_bootstrap(make_cluster: Callable) -> None:
    three = make_cluster(3, bootstrapped=False)
    three.connect(0, 1, 2)
    assert [node.role for node in three.nodes.values()] == [Role.LEADER, Role.FOLLOWER, Role.FOLLOWER]
    assert three[2].log.configuration.voters == {me: f"{me}'s first" for me in three.ids}


def test_the_bootstrap_waits_for_all_replicas_and_reports_the_missing_ones(make_cluster: Callable) -> None:
    three = make_cluster(3, bootstrapped=False)
    three.connect(0, 1)
    assert [three[0].missing, three[1].missing] == [(C2,), (C2,)]
    assert three[0].term == 0
    three.connect(0, 1, 2)
    assert three[0].role is Role.LEADER
    assert three[0].missing == ()


def test_a_single_replica_bootstraps_alone(make_cluster: Callable) -> None:
    one = make_cluster(1, bootstrapped=False)
    one.wait(0, 0.1)
    assert any(isinstance(effect, Lead) for _, effect in one.outputs)
    assert one.disks[C0].read().snapshot.configuration.voters == {C0: "c0's first"}


@pytest.mark.parametrize("crashed", [0, 1, 2])
def test_the_bootstrap_resumes_after_a_crash(make_cluster: Callable, crashed: int) -> None:
    three = make_cluster(3, bootstrapped=False)
    for number in range(3):
        for peer in set(three.ids) - {three.ids[number]}:
            three.feed(number, PeerConnected(peer))
    for _ in range(5):  # enough messages for some replicas to persist their peers' disk ids
        sender, receiver, message = three.wire.pop(0)
        three.feed(three.ids.index(receiver), Received(sender, message, three.disks[sender].name))
    three.restart(three.ids[crashed])
    three.connect(0, 1, 2)
    assert [node.role for node in three.nodes.values()].count(Role.LEADER) == 1


def test_the_disk_id_of_a_disconnected_peer_is_not_persisted(make_cluster: Callable) -> None:
    """Minutes may pass until the last host starts, and a user may clear a replica's folder in that time."""
    three = make_cluster(3, bootstrapped=False)
    three.connect(0, 1)
    three.wipe(1)
    three.connect(0, 1, 2)
    assert three[0].role is Role.LEADER
    assert three[0].log.configuration.voters[C1] == "c1's next"


def test_a_replica_that_never_started_and_one_that_lost_its_disk_begin_no_second_job(make_cluster: Callable) -> None:
    """The bootstrap needs all replicas, because c1 and c2 form a majority although neither has a record of c0."""
    three = make_cluster(3, bootstrapped=False)
    three.connect(0, 1)
    three.wipe(1)
    three.connect(1, 2)
    assert [three[1].role, three[2].role] == [Role.FOLLOWER, Role.FOLLOWER]
    assert three[1].missing == (C0,)


# ---- refused ---------------------------------------------------------------------------------------------------------


def test_one_replica_with_its_log_prevents_a_second_bootstrap(make_cluster: Callable) -> None:
    three = make_cluster(3, bootstrapped=False)
    three.connect(0, 1, 2)
    commit(three, b"committed")
    three.wipe(1)
    three.wipe(2)
    three.restart(C0)
    for _ in range(4):
        three.connect(0, 1, 2)
    assert {node.role for node in three.nodes.values()} <= {Role.FOLLOWER, Role.PRECANDIDATE}
    assert [three[0].refused, three[1].refused, three[2].refused] == [(C1, C2), (C1,), (C2,)]
    assert three[0].log.tail[-1].document == b"committed"


def test_a_vote_that_was_forgotten_is_not_given_twice(make_cluster: Callable) -> None:
    three = make_cluster(3)
    three.elect(0, 1, only=(VoteRequest, VoteReply))
    term = three[0].term
    assert (three[0].role, three[1].vote) == (Role.LEADER, C0)
    three.wipe(1)
    three.elect(2, 1, only=(VoteRequest, VoteReply))
    assert three[2].role is Role.PRECANDIDATE
    assert (three[2].term, term) == (0, 1)


def test_a_refused_replica_gets_the_log_and_counts_for_no_commit(make_cluster: Callable) -> None:
    three = make_cluster(3)
    three.elect(0, 1, 2)
    commit(three, b"known to all")
    three.wipe(1)
    send_heartbeats(three, 0.2)
    assert documents(three[1]) == b"known to all"
    assert (three[0].refused, three[1].refused) == ((C1,), (C1,))
    commit(three, b"on c0 and c1", 0, 1)
    assert documents(three[0]) == b"known to all"


def test_a_wiped_replica_is_refused_by_replicas_whose_logs_predate_disk_ids(make_cluster: Callable) -> None:
    three = make_cluster(3)
    assert set(three[0].log.configuration.voters.values()) == {LEGACY_DISK}
    three.wipe(1)
    three.connect(0, 1)
    assert three[1].refused == (C1,)
    assert three[0].role is not Role.LEADER


# ---- replaced --------------------------------------------------------------------------------------------------------


def test_an_empty_replica_counts_after_its_old_disk_was_removed(make_cluster: Callable) -> None:
    three = make_cluster(3)
    replace_c1(three)
    send_heartbeats(three, 0.2)
    assert three[0].log.base.configuration.voters == {C0: LEGACY_DISK, C1: "c1's next", C2: LEGACY_DISK}
    assert (three[0].refused, three[1].refused) == ((), ())
    commit(three, b"without c2", 0, 1)
    assert documents(three[0]) == b"without c2"
    three.elect(1, 2)
    assert three[1].role is Role.LEADER


def test_a_disk_may_be_removed_before_its_replacement_exists(make_cluster: Callable) -> None:
    three = make_cluster(3)
    three.elect(0, 1, 2)
    send_heartbeats(three, PRESUMED_DEAD_S + 0.2, 0, 2)
    three.feed(0, Replace(three[0].term, C1))
    three.deliver(0, 2)
    assert three[0].log.base.configuration.voters[C1] == NO_DISK
    three.wipe(1)
    send_heartbeats(three, 0.3)
    assert three[0].log.base.configuration.voters[C1] == "c1's next"


def test_a_disk_that_was_removed_by_mistake_is_added_again(make_cluster: Callable) -> None:
    three = make_cluster(3)
    three.elect(0, 1, 2)
    send_heartbeats(three, PRESUMED_DEAD_S + 0.2, 0, 2)
    three.feed(0, Replace(three[0].term, C1))
    three.deliver(0, 2)
    send_heartbeats(three, 0.3)
    assert three[0].log.base.configuration.voters == dict.fromkeys(three.ids, LEGACY_DISK)


def test_a_late_reply_of_the_old_disk_does_not_put_it_back(make_cluster: Callable) -> None:
    three = make_cluster(3)
    replace_c1(three)
    late = AppendReply(three[0].term, True, three[0].log.base.index, three[0].configuration.group)
    three.deliver(0, 2)
    three.feed(0, Received(C1, late, LEGACY_DISK))
    assert three[0].log.configuration.voters[C1] == NO_DISK
    send_heartbeats(three, 0.3)
    assert three[0].log.configuration.voters[C1] == "c1's next"


def test_a_replaced_replica_that_still_runs_does_not_disrupt_the_leader(make_cluster: Callable) -> None:
    """The old c1 runs again while its successor runs on another host. c2 is down, so every reply of c1 is needed."""
    three = make_cluster(3)
    replace_c1(three)
    send_heartbeats(three, 0.3)
    request = VoteRequest(Term(three[0].term + 1), 9, Term(1), pre=True)
    for _ in range(20):
        three.feed(0, Received(C1, request, LEGACY_DISK))
        send_heartbeats(three, HEARTBEAT_S, 0, 1)
    assert three[0].role is Role.LEADER
    commit(three, b"without c2", 0, 1)
    assert documents(three[0]) == b"without c2"


def test_a_replica_whose_old_disk_is_found_again_counts_at_once(make_cluster: Callable) -> None:
    three = make_cluster(3)
    three.elect(0, 1, 2)
    old = three.disks[C1]
    three.wipe(1)
    send_heartbeats(three, 0.2)
    assert three[1].refused == (C1,)
    three.disks[C1] = old
    three.restart(C1)
    send_heartbeats(three, 0.2)
    commit(three, b"without c2", 0, 1)
    assert documents(three[0]) == b"without c2"


def test_4_2_1_a_new_disk_is_not_added_and_does_not_campaign_until_it_has_caught_up(make_cluster: Callable) -> None:
    three = make_cluster(3)
    replace_c1(three)
    three.deliver(0, 2)
    assert three[0].log.base.configuration.voters[C1] == NO_DISK
    three.wait(1, 1.0)
    assert three[1].role is Role.FOLLOWER
    assert not any(isinstance(message, VoteRequest) for sender, _, message in three.wire if sender == C1)
    three.feed(0, Received(C1, AppendReply(three[0].term, True, 1, three[0].configuration.group), DiskId("c1's next")))
    assert three[0].log.configuration.voters[C1] == NO_DISK


@pytest.mark.parametrize(
    ("which", "reason"),
    [(C1, "has just answered"), (C0, "leads"), (CoordinatorId("c7"), "has c0, c1, c2")],
)
def test_a_live_or_unknown_replica_is_not_replaced(make_cluster: Callable, which: CoordinatorId, reason: str) -> None:
    three = make_cluster(3)
    three.elect(0, 1, 2)
    answer = three.feed(0, Replace(three[0].term, which))[-1]
    assert isinstance(answer, Refuse)
    assert answer.is_leader
    assert reason in answer.reason


def test_only_a_leader_replaces(make_cluster: Callable) -> None:
    three = make_cluster(3)
    three.elect(0, 1, 2)
    answer = three.feed(1, Replace(three[1].term, C2))[-1]
    assert isinstance(answer, Refuse)
    assert not answer.is_leader


def both_disks_live(make_cluster: Callable, make: Callable[..., Node]) -> Node:
    """Partition the group while c0 replaces the disk of c1, and return c0 once c2 has become a leader (thesis 4.1).

    The old disk of c1 is on the side of c2, and the new disk is on the side of c0.
    """
    three = make_cluster(3, make)
    three.elect(0, 1, 2)
    commit(three, b"known to all")
    send_heartbeats(three, PRESUMED_DEAD_S + 0.2, 0, 2)
    old_disk, old = three.disks[C1], three[1]
    three.feed(0, Replace(three[0].term, C1))
    three.wire.clear()  # c2 is cut off from c0 now
    three.wipe(1)
    send_heartbeats(three, 0.2, 0, 1)
    commit(three, b"on one side", 0, 1)
    three.disks[C1], three.nodes[C1] = old_disk, old
    three.elect(2, 1)
    assert three[2].role is Role.LEADER
    leader: Node = three[0]
    return leader


def test_4_1_two_disks_of_one_replica_make_no_two_quorums(make_cluster: Callable) -> None:
    assert documents(both_disks_live(make_cluster, Node)) == b"known to all"


def test_4_1_two_changes_at_a_time_lose_a_commit(make_cluster: Callable) -> None:
    with pytest.raises(InvariantBroken, match="Leader Completeness"):
        both_disks_live(make_cluster, ChangesTwoAtOnce)
