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
from orch_consensus_raft.membership import SILENT_S
from orch_consensus_raft.messages import (
    NO_DISK,
    UNNAMED,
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


def commit(table: Callable, document: bytes, *among: int) -> None:
    """Propose `document` on the leader c0, and deliver messages among the given replicas."""
    table.feed(0, Proposal(table[0].term, document))
    table.deliver(*among)


def documents(node: Node) -> bytes | None:
    return None if node.log.base.document is None else node.log.base.document.document


def talk(table: Callable, seconds: float, *among: int) -> None:
    """Let c0 send heartbeats to the given replicas for `seconds`."""
    for _ in range(round(seconds / HEARTBEAT_S)):
        table.wait(0, HEARTBEAT_S)
        table.deliver(*among)


def replaced(table: Callable) -> None:
    """Make c1 lose its disk, and have the leader accept a request to replace it."""
    table.elect(0, 1, 2)
    commit(table, b"known to all")
    table.wipe(1)
    talk(table, 0.2)
    assert isinstance(table.feed(0, Replace(table[0].term, C1))[-1], Accept)


# ---- the first start -------------------------------------------------------------------------------------------------


def test_replicas_that_meet_for_the_first_time_elect_one(table: Callable) -> None:
    three = table(3, begun=False)
    three.meet(0, 1, 2)
    assert [node.role for node in three.nodes.values()] == [Role.LEADER, Role.FOLLOWER, Role.FOLLOWER]
    assert three[2].log.configuration.voters == {me: f"{me}'s first" for me in three.ids}


def test_a_first_start_waits_for_all_and_names_who_is_missing(table: Callable) -> None:
    three = table(3, begun=False)
    three.meet(0, 1)
    assert [three[0].missing, three[1].missing] == [(C2,), (C2,)]
    assert three[0].term == 0
    three.meet(0, 1, 2)
    assert three[0].role is Role.LEADER
    assert three[0].missing == ()


def test_a_lone_replica_needs_nobody(table: Callable) -> None:
    one = table(1, begun=False)
    one.wait(0, 0.1)
    assert any(isinstance(effect, Lead) for _, effect in one.news)
    assert one.disks[C0].read().snapshot.configuration.voters == {C0: "c0's first"}


@pytest.mark.parametrize("crashed", [0, 1, 2])
def test_a_first_start_goes_on_after_a_crash_half_way(table: Callable, crashed: int) -> None:
    three = table(3, begun=False)
    for number in range(3):
        for peer in set(three.ids) - {three.ids[number]}:
            three.feed(number, PeerConnected(peer))
    for _ in range(5):  # some have written the others down by now
        sender, receiver, message = three.wire.pop(0)
        three.feed(three.ids.index(receiver), Received(sender, message, three.disks[sender].name))
    three.restart(three.ids[crashed])
    three.meet(0, 1, 2)
    assert [node.role for node in three.nodes.values()].count(Role.LEADER) == 1


def test_what_was_heard_before_a_connection_broke_is_not_written_down(table: Callable) -> None:
    """On several hosts minutes may pass until the last one starts, and a person may clear a folder meanwhile."""
    three = table(3, begun=False)
    three.meet(0, 1)
    three.wipe(1)
    three.meet(0, 1, 2)
    assert three[0].role is Role.LEADER
    assert three[0].log.configuration.voters[C1] == "c1's next"


def test_a_replica_that_never_started_and_one_that_lost_its_disk_begin_no_second_job(table: Callable) -> None:
    """Why a first start needs all: these two have a majority, and neither remembers c0."""
    three = table(3, begun=False)
    three.meet(0, 1)
    three.wipe(1)
    three.meet(1, 2)
    assert [three[1].role, three[2].role] == [Role.FOLLOWER, Role.FOLLOWER]
    assert three[1].missing == (C0,)


# ---- refused ---------------------------------------------------------------------------------------------------------


def test_a_single_replica_that_remembers_keeps_all_others_from_beginning_anew(table: Callable) -> None:
    three = table(3, begun=False)
    three.meet(0, 1, 2)
    commit(three, b"committed")
    three.wipe(1)
    three.wipe(2)
    three.restart(C0)
    for _ in range(4):
        three.meet(0, 1, 2)
    assert {node.role for node in three.nodes.values()} <= {Role.FOLLOWER, Role.PRECANDIDATE}
    assert [three[0].refused, three[1].refused, three[2].refused] == [(C1, C2), (C1,), (C2,)]
    assert three[0].log.tail[-1].document == b"committed"


def test_a_vote_that_was_forgotten_is_not_given_twice(table: Callable) -> None:
    three = table(3)
    three.elect(0, 1, only=(VoteRequest, VoteReply))
    term = three[0].term
    assert (three[0].role, three[1].vote) == (Role.LEADER, C0)
    three.wipe(1)
    three.elect(2, 1, only=(VoteRequest, VoteReply))
    assert three[2].role is Role.PRECANDIDATE
    assert (three[2].term, term) == (0, 1)


def test_a_refused_replica_gets_the_log_and_counts_for_no_commit(table: Callable) -> None:
    three = table(3)
    three.elect(0, 1, 2)
    commit(three, b"known to all")
    three.wipe(1)
    talk(three, 0.2)
    assert documents(three[1]) == b"known to all"
    assert (three[0].refused, three[1].refused) == ((C1,), (C1,))
    commit(three, b"on c0 and c1", 0, 1)
    assert documents(three[0]) == b"known to all"


def test_a_disk_that_lost_its_log_is_refused_by_replicas_whose_logs_are_older_than_names(table: Callable) -> None:
    three = table(3)
    assert set(three[0].log.configuration.voters.values()) == {UNNAMED}
    three.wipe(1)
    three.meet(0, 1)
    assert three[1].refused == (C1,)
    assert three[0].role is not Role.LEADER


# ---- replaced --------------------------------------------------------------------------------------------------------


def test_an_empty_replica_counts_after_its_old_disk_was_given_up(table: Callable) -> None:
    three = table(3)
    replaced(three)
    talk(three, 0.2)
    assert three[0].log.base.configuration.voters == {C0: UNNAMED, C1: "c1's next", C2: UNNAMED}
    assert (three[0].refused, three[1].refused) == ((), ())
    commit(three, b"without c2", 0, 1)
    assert documents(three[0]) == b"without c2"
    three.elect(1, 2)
    assert three[1].role is Role.LEADER


def test_a_disk_may_be_given_up_before_the_next_one_is_there(table: Callable) -> None:
    three = table(3)
    three.elect(0, 1, 2)
    talk(three, SILENT_S + 0.2, 0, 2)
    three.feed(0, Replace(three[0].term, C1))
    three.deliver(0, 2)
    assert three[0].log.base.configuration.voters[C1] == NO_DISK
    three.wipe(1)
    talk(three, 0.3)
    assert three[0].log.base.configuration.voters[C1] == "c1's next"


def test_a_replica_that_was_given_up_by_mistake_comes_back_with_its_disk(table: Callable) -> None:
    three = table(3)
    three.elect(0, 1, 2)
    talk(three, SILENT_S + 0.2, 0, 2)
    three.feed(0, Replace(three[0].term, C1))
    three.deliver(0, 2)
    talk(three, 0.3)
    assert three[0].log.base.configuration.voters == dict.fromkeys(three.ids, UNNAMED)


def test_a_late_reply_of_the_old_disk_does_not_put_it_back(table: Callable) -> None:
    three = table(3)
    replaced(three)
    late = AppendReply(three[0].term, True, three[0].log.base.index, three[0].configuration.group)
    three.deliver(0, 2)
    three.feed(0, Received(C1, late, UNNAMED))
    assert three[0].log.configuration.voters[C1] == NO_DISK
    talk(three, 0.3)
    assert three[0].log.configuration.voters[C1] == "c1's next"


def test_a_replaced_disk_that_lives_on_disturbs_nobody(table: Callable) -> None:
    """Its host was repaired, say, while its successor runs on another one. c2 is down, so each reply is needed."""
    three = table(3)
    replaced(three)
    talk(three, 0.3)
    asks = VoteRequest(Term(three[0].term + 1), 9, Term(1), pre=True)
    for _ in range(20):
        three.feed(0, Received(C1, asks, UNNAMED))
        talk(three, HEARTBEAT_S, 0, 1)
    assert three[0].role is Role.LEADER
    commit(three, b"without c2", 0, 1)
    assert documents(three[0]) == b"without c2"


def test_a_replica_whose_old_disk_is_found_again_counts_at_once(table: Callable) -> None:
    three = table(3)
    three.elect(0, 1, 2)
    old = three.disks[C1]
    three.wipe(1)
    talk(three, 0.2)
    assert three[1].refused == (C1,)
    three.disks[C1] = old
    three.restart(C1)
    talk(three, 0.2)
    commit(three, b"without c2", 0, 1)
    assert documents(three[0]) == b"without c2"


def test_4_2_1_a_new_disk_is_put_in_when_it_has_the_log_and_campaigns_after_that(table: Callable) -> None:
    three = table(3)
    replaced(three)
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
def test_who_cannot_be_dead_is_not_replaced(table: Callable, which: CoordinatorId, reason: str) -> None:
    three = table(3)
    three.elect(0, 1, 2)
    answer = three.feed(0, Replace(three[0].term, which))[-1]
    assert isinstance(answer, Refuse)
    assert answer.leads
    assert reason in answer.reason


def test_only_a_leader_replaces(table: Callable) -> None:
    three = table(3)
    three.elect(0, 1, 2)
    answer = three.feed(1, Replace(three[1].term, C2))[-1]
    assert isinstance(answer, Refuse)
    assert not answer.leads


def both_disks_live(table: Callable, make: Callable[..., Node]) -> Node:
    """4.1: c1's old disk lives with c2, its new one with c0, and the operator has told c0 that the old one is gone.

    Returns c0 as it was when c2 began to lead."""
    three = table(3, make)
    three.elect(0, 1, 2)
    commit(three, b"known to all")
    talk(three, SILENT_S + 0.2, 0, 2)
    old_disk, old = three.disks[C1], three[1]
    three.feed(0, Replace(three[0].term, C1))
    three.wire.clear()  # c2 is cut off from c0 now
    three.wipe(1)
    talk(three, 0.2, 0, 1)
    commit(three, b"on one side", 0, 1)
    three.disks[C1], three.nodes[C1] = old_disk, old
    three.elect(2, 1)
    assert three[2].role is Role.LEADER
    leader: Node = three[0]
    return leader


def test_4_1_two_disks_of_one_replica_make_no_two_quorums(table: Callable) -> None:
    assert documents(both_disks_live(table, Node)) == b"known to all"


def test_4_1_two_changes_at_a_time_lose_a_commit(table: Callable) -> None:
    with pytest.raises(InvariantBroken, match="Leader Completeness"):
        both_disks_live(table, ChangesTwoAtOnce)
