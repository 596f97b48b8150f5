"""Directed schedules for membership changes, most of which a random run would seldom or never produce.

Numbers are sections of Ongaro's dissertation. Replicas are named by their index in the cluster.
"""

import itertools
from collections.abc import Callable

import pytest

from membership_mutants import (
    AdoptsTermsOfRemovedReplicas,
    ChangesBeforeItsFirstCommit,
    MixesGroups,
    SendsEntriesToLearners,
)
from orch_consensus_raft.bootstrap import first_configuration
from orch_consensus_raft.events import (
    Accept,
    AddLearner,
    Drop,
    PeerReset,
    Persisted,
    Postpone,
    Promote,
    Proposal,
    Received,
    Refuse,
    Remove,
    Replace,
    Resign,
    Tick,
    Transfer,
)
from orch_consensus_raft.messages import (
    Append,
    AppendReply,
    Configuration,
    Handover,
    Introduction,
    PersistentState,
    Snapshot,
    VoteReply,
    VoteRequest,
)
from orch_consensus_raft.node import TRANSFER_S, Node, Role
from simulation import InvariantBroken

HEARTBEAT_S = 0.1
VOTES = (VoteRequest, VoteReply)


def submit(cluster: Callable, leader: int, request: type, about: int) -> Accept | Postpone | Refuse:
    """Make a request about replica `about` to `leader`, and return the answer without delivering any message."""
    arguments = (f"n{about}:1",) if request is AddLearner else ()
    effects = cluster.feed(leader, request(cluster[leader].term, f"c{about}", *arguments))
    (answer,) = (effect for effect in effects if isinstance(effect, Accept | Postpone | Refuse))
    return answer


def change(cluster: Callable, leader: int, request: type, about: int, *among: int) -> None:
    """Make a change, and commit it by delivering messages among the given replicas."""
    answer = submit(cluster, leader, request, about)
    cluster.deliver(*among)
    assert isinstance(answer, Accept)
    assert cluster[leader].log.base.index >= answer.index


def send_heartbeats(cluster: Callable, leader: int, seconds: float, *among: int) -> None:
    for _ in range(round(seconds / HEARTBEAT_S)):
        cluster.wait(leader, HEARTBEAT_S)
        cluster.deliver(*among)


def run(cluster: Callable, seconds: float, *among: int) -> list[int]:
    """Let the given replicas run and talk to each other, and return those that then lead."""
    for _ in range(round(seconds / 0.05)):
        cluster.now += 0.05
        for number in among:
            cluster.tick(number)
            cluster.deliver(*among)
    return [number for number in among if cluster[number].role is Role.LEADER]


def started(make_cluster: Callable, voters: int, make: Callable[..., Node] = Node, *, learners: int = 0) -> Callable:
    """Return a cluster in which c0 leads `voters` voters, and `learners` learners have caught up."""
    group = make_cluster(voters, make, bootstrapped=False)
    group.connect(*range(voters))
    for number in range(voters, voters + learners):
        group.join()
        change(group, 0, AddLearner, number)
    assert group[0].role is Role.LEADER
    return group


# ---- joining and promotion -------------------------------------------------------------------------------------------


def test_a_joining_replica_does_not_bootstrap_and_sends_nothing(make_cluster: Callable) -> None:
    group = started(make_cluster, 1)
    joiner = group.join()
    group.wait(1, 2.0)
    group.restart("c1")
    group.wait(1, 2.0)
    assert (group.wire, joiner.term, joiner.has_quorum(group.now)) == ([], 0, False)
    assert not group.disks["c1"].read().snapshot.configuration.voters


def test_a_learner_receives_nothing_if_its_addition_is_overwritten(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    group.join()
    submit(group, 0, AddLearner, 3)
    send_heartbeats(group, 0, 0.2, 0, 3)
    assert run(group, 2.0, 1, 2, 3) == [1]
    run(group, 0.5, 0, 1, 2, 3)
    assert (group[0].peers, group[3].log.last_index, group[3].is_removed) == (("c1", "c2"), 0, False)


def test_a_sole_voter_with_a_learner_leads_again_at_once_and_does_not_resign(make_cluster: Callable) -> None:
    group = started(make_cluster, 1, learners=1)
    group.restart("c0")
    group.tick(0)
    group.feed(0, Resign(group[0].term))
    assert (group[0].role, group[0].peers) == (Role.LEADER, ("c1",))


def test_4_2_1_a_learner_that_is_always_one_commit_behind_is_promoted(make_cluster: Callable) -> None:
    group = started(make_cluster, 1, learners=1)
    for number in range(10):
        in_flight, group.wire = group.wire, []
        group.wait(0, 0.05)
        group.feed(0, Proposal(group[0].term, b"%d" % number))
        held, group.wire = group.wire, in_flight
        group.deliver()
        group.wire = held
    assert group[1].log.base.index < group[0].log.base.index
    assert isinstance(submit(group, 0, Promote, 1), Accept)


def test_4_2_1_a_learner_that_answers_while_its_disk_hangs_is_not_promoted(make_cluster: Callable) -> None:
    group = started(make_cluster, 1, learners=1)
    group.feed(0, Proposal(group[0].term, b"new"))
    group.disks_respond = False
    send_heartbeats(group, 0, 0.5)
    assert group[0].unresponsive_peers(0.2) == ()
    assert "has not caught up" in submit(group, 0, Promote, 1).reason


def test_a_learner_whose_connection_broke_is_not_promoted(make_cluster: Callable) -> None:
    group = started(make_cluster, 1, learners=1)
    group.feed(0, PeerReset("c1"))
    assert isinstance(submit(group, 0, Promote, 1), Refuse)


def test_a_learner_that_loses_its_disk_catches_up_again_and_is_promoted_with_the_new_one(
    make_cluster: Callable,
) -> None:
    group = started(make_cluster, 1, learners=1)
    group.wipe(1)
    group.wait(0, HEARTBEAT_S)
    group.deliver(only=(Append, AppendReply))
    assert group[0].refused == group[1].refused == ()
    change(group, 0, Promote, 1)
    assert group[1].log.base.configuration.voters["c1"] == "c1's next"


def test_a_joined_voter_that_loses_its_disk_is_refused_until_it_is_replaced(make_cluster: Callable) -> None:
    group = started(make_cluster, 2, learners=1)
    change(group, 0, Promote, 2)
    group.wipe(2)
    send_heartbeats(group, 0, 0.2)
    assert group[0].refused == group[2].refused == ("c2",)
    assert "no majority" in submit(group, 0, Remove, 1).reason
    change(group, 0, Replace, 2)
    assert group[2].is_voter


def test_a_disk_that_the_majority_needs_is_not_removed(make_cluster: Callable) -> None:
    """The replica c1 is only cut off when it is to be replaced, and c2 has just died for good."""
    group = started(make_cluster, 3)
    send_heartbeats(group, 0, 1.2, 0, 2)
    group.feed(0, PeerReset("c2"))
    answer = submit(group, 0, Replace, 1)
    assert len(run(group, 3.0, 0, 1)) == 1
    assert "no majority" in answer.reason


def test_a_sole_voter_whose_sync_outlasts_the_election_timeout_leads(make_cluster: Callable) -> None:
    group = started(make_cluster, 1, learners=1)
    group.restart("c0")
    group.disks_respond = False
    (ballot,) = group.feed(0, Tick())
    group.wait(0, 2.0)
    group.feed(0, Persisted(ballot.sequence))
    assert group[0].role is Role.LEADER


def test_a_promotion_that_is_overwritten_leaves_a_learner(make_cluster: Callable) -> None:
    group = started(make_cluster, 3, learners=1)
    submit(group, 0, Promote, 3)
    group.deliver(0, 3)
    assert group[3].is_voter
    assert run(group, 2.0, 1, 2) == [1]
    send_heartbeats(group, 1, 0.2)
    assert not group[3].is_voter
    assert not group.restart("c3").is_voter


def leaders_after_two_failures(make_cluster: Callable, make: Callable[..., Node]) -> list[int]:
    """Let c0 promote c3 without replicating the change, and let the next leader, c1, reach only c3 before it dies."""
    group = started(make_cluster, 3, make, learners=1)
    submit(group, 0, Promote, 3)
    group.restart("c0")
    group.elect(1, 2, only=VOTES)
    assert group[1].role is Role.LEADER
    send_heartbeats(group, 1, 0.2, 1, 3)
    return run(group, 5.0, 0, 2, 3)


def test_a_learner_does_not_block_the_election_of_a_candidate_that_has_promoted_it(make_cluster: Callable) -> None:
    assert leaders_after_two_failures(make_cluster, Node) == [0]
    assert leaders_after_two_failures(make_cluster, SendsEntriesToLearners) == []


# ---- one change at a time --------------------------------------------------------------------------------------------


def test_4_1_a_change_waits_for_the_previous_one_even_if_it_repeats_it(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    first = submit(group, 0, Remove, 2)
    assert submit(group, 0, Remove, 2) == submit(group, 0, Remove, 1) == Postpone(first.index)
    group.deliver()
    assert submit(group, 0, Remove, 2) == first


def two_leaders_remove_each_other(make_cluster: Callable, make: Callable[..., Node]) -> Callable:
    """Play the schedule of Ongaro's 2015 correction, in which {c0, c3} and {c1, c2} become majorities."""
    group = started(make_cluster, 4, make)
    submit(group, 0, Remove, 1)
    group.restart("c0")
    group.elect(1, 2, 3, only=VOTES)
    submit(group, 1, Remove, 0)
    send_heartbeats(group, 1, 0.2, 1, 2)
    run(group, 3.0, 0, 3)
    return group


def test_4_1_a_new_leader_changes_nothing_before_it_has_committed_an_entry(make_cluster: Callable) -> None:
    assert len(two_leaders_remove_each_other(make_cluster, Node)[1].configuration.voters) == 4
    with pytest.raises(InvariantBroken, match="after its removal"):
        two_leaders_remove_each_other(make_cluster, ChangesBeforeItsFirstCommit)


# ---- removal ---------------------------------------------------------------------------------------------------------


def test_a_removal_that_reached_no_other_voter_does_not_block_the_next_election(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    submit(group, 0, Remove, 1)
    send_heartbeats(group, 0, 0.2, 0, 1)
    assert len(run(group, 2.0, 1, 2)) == 1


@pytest.mark.parametrize("removed", [2, 3], ids=["voter", "learner"])
def test_a_removed_replica_learns_of_it_and_falls_silent(make_cluster: Callable, removed: int) -> None:
    group = started(make_cluster, 3, learners=1)
    change(group, 0, Remove, removed)
    assert not group[removed].is_removed
    assert run(group, 1.0, 0, 1, 2, 3) == [0]
    assert group.restart(f"c{removed}").is_removed
    group.wait(removed, 2.0)
    assert (group.wire, group[removed].refused) == ([], ())


def test_removed_replicas_that_are_a_majority_of_their_old_group_elect_nobody(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    term = group[0].term
    change(group, 0, Remove, 2, 0, 1)
    change(group, 0, Remove, 1, 0)
    assert run(group, 3.0, 1, 2) == []
    assert group[1].term == group[2].term == term


def terms_after_a_removed_candidate_returns(make_cluster: Callable, make: Callable[..., Node]) -> int:
    """Remove c2 while it is cut off in a higher term, reconnect it, and return how many terms that costs."""
    group = started(make_cluster, 3, make)
    term = group[0].term
    group.wait(2, 0.6)
    granted = VoteReply(term + 1, True, pre=True, group=group[2].configuration.group)
    group.feed(2, Received("c1", granted, group.disks["c1"].name))
    assert group[2].term > term
    group.wire.clear()
    send_heartbeats(group, 0, 0.1, 0, 1)
    change(group, 0, Remove, 2, 0, 1)
    run(group, 3.0, 0, 1, 2)
    return group[0].term - term


def test_4_2_3_a_removed_replica_with_a_higher_term_deposes_nobody(make_cluster: Callable) -> None:
    assert terms_after_a_removed_candidate_returns(make_cluster, Node) == 0
    assert terms_after_a_removed_candidate_returns(make_cluster, AdoptsTermsOfRemovedReplicas) > 0


def test_a_removed_replica_does_not_delay_the_failover_after_a_reset(make_cluster: Callable) -> None:
    group = started(make_cluster, 4)
    change(group, 0, Remove, 3, 0, 1, 2)
    group.feed(1, PeerReset("c0"))
    group.wait(3, 0.6)
    group.deliver(1, 2, 3, only=VoteRequest)
    group.feed(2, PeerReset("c0"))
    group.deliver(1, 2)
    assert group[1].role is Role.LEADER


# ---- founding and other groups ---------------------------------------------------------------------------------------


def test_a_founder_that_missed_the_end_of_the_bootstrap_follows_a_leader_that_joined_later(
    make_cluster: Callable,
) -> None:
    group = make_cluster(3, bootstrapped=False)
    group.connect(0, 1, 2)
    others = first_configuration({me: group.disks[me].name for me in ("c0", "c1")})
    group.restart("c2", PersistentState(snapshot=Snapshot(0, 0, None, others), disk=group.disks["c2"].name))
    group.join()
    change(group, 0, AddLearner, 3, 0, 1, 3)
    change(group, 0, Promote, 3, 0, 1, 3)
    submit(group, 0, Transfer, 3)
    group.deliver(0, 1, 3)
    send_heartbeats(group, 3, 0.2)
    assert (group[2].leader, group[2].is_voter) == ("c3", True)


def test_two_removed_founders_do_not_bootstrap_again_after_one_loses_its_disk(make_cluster: Callable) -> None:
    group = started(make_cluster, 2, learners=1)
    change(group, 0, Promote, 2)
    submit(group, 0, Transfer, 2)
    group.deliver()
    change(group, 2, Remove, 0)
    change(group, 2, Remove, 1)
    group.wipe(0)
    group.connect(0, 1)
    assert run(group, 3.0, 0, 1) == []
    assert not group[0].is_voter


def contact_between_groups(make_cluster: Callable, make: Callable[..., Node]) -> list[type]:
    """Let a sole founder lose its disk and bootstrap again, and return its reactions to its old group's leader."""
    old = started(make_cluster, 1, learners=2)
    change(old, 0, Promote, 1)
    change(old, 0, Promote, 2)
    old.elect(1, 2)
    new = make_cluster(1, make, bootstrapped=False)
    new.wipe(0)
    new.wait(0, 0.1)
    old.wait(1, HEARTBEAT_S)
    (heartbeat,) = (message for _, receiver, message in old.wire if receiver == "c0")
    return [type(effect) for effect in new[0].handle(Received("c1", heartbeat, old.disks["c1"].name), new.now)]


def test_a_replica_of_another_group_acknowledges_nothing(make_cluster: Callable) -> None:
    assert contact_between_groups(make_cluster, Node) == [Drop]
    assert Drop not in contact_between_groups(make_cluster, MixesGroups)


def founded_again(make_cluster: Callable) -> Callable:
    """Return a cluster whose only replica, c0, has bootstrapped on its second disk and has not campaigned yet."""
    new = make_cluster(1, bootstrapped=False)
    new.wipe(0)
    return new


def test_a_founder_without_entries_does_not_follow_the_leader_of_an_older_group(make_cluster: Callable) -> None:
    old = started(make_cluster, 3)
    old.elect(1, 2)
    old.feed(1, Proposal(old[1].term, b"of the old group"))
    old.deliver(1, 2)
    base, new = old[1].log.base, founded_again(make_cluster)
    snapshot = Append(old[1].term, base.index, base.term, (), base.index, True, base, base.configuration.group)
    new.feed(0, Received("c1", snapshot, old.disks["c1"].name))
    assert run(new, 1.0, 0) == [0]
    assert new[0].log.base.document is None


def test_an_acknowledgement_for_another_group_does_not_make_a_learner_current(make_cluster: Callable) -> None:
    old, new = started(make_cluster, 1, learners=1), founded_again(make_cluster)
    new.tick(0)
    change(new, 0, AddLearner, 1, 0)
    assert new[0].term == old[0].term
    old.wait(0, HEARTBEAT_S)
    (*_, heartbeat) = old.wire.pop()
    old.feed(1, Received("c0", heartbeat, old.disks["c0"].name))
    (*_, reply) = old.wire.pop()
    assert isinstance(reply, AppendReply)
    new.feed(0, Received("c1", reply, old.disks["c1"].name))
    assert isinstance(submit(new, 0, Promote, 1), Refuse)


@pytest.mark.parametrize("first", ["c0", "c1"])
def test_a_bootstrap_that_an_upgrade_interrupts_ends_in_one_group(make_cluster: Callable, first: str) -> None:
    """The replica c0 has finished the bootstrap without a group id, and the others finish it with one."""
    group = make_cluster(3, bootstrapped=False)
    voters = {me: disk.name for me, disk in group.disks.items()}
    for me, disk in group.disks.items():
        written = {one: name for one, name in voters.items() if one != me or me == "c0"}
        disk.snapshot = Snapshot(0, 0, None, Configuration(written))
        group.restart(me)
    for sender, receiver in itertools.permutations(range(3), 2):
        introduction = Introduction(group[sender].log.configuration.voters)
        group.feed(receiver, Received(f"c{sender}", introduction, voters[f"c{sender}"]))
    assert group[0].configuration.group != group[1].configuration.group
    one, other = (0, 1) if first == "c0" else (1, 0)
    group.elect(one, 2, only=(VoteRequest, VoteReply))
    assert group[one].log.last_index == 1
    assert len(run(group, 2.0, other, 2)) == 1
    (leader,) = run(group, 2.0, 0, 1, 2)
    assert group[one].log.base == group[leader].log.base


# ---- leadership transfer ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("voters", [2, 3, 5])
def test_3_10_the_successor_leads_without_any_timeout(make_cluster: Callable, voters: int) -> None:
    group = started(make_cluster, voters)
    submit(group, 0, Transfer, voters - 1)
    group.deliver()
    assert (group[voters - 1].role, group[0].leader) == (Role.LEADER, f"c{voters - 1}")


def test_3_10_a_voter_that_is_asked_before_the_handover_reaches_it_answers_again(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    submit(group, 0, Transfer, 2)
    group.deliver(0, 2, only=(Append, AppendReply))
    handover = Received("c0", Handover(group[0].term, "c2", group[0].configuration.group), group.disks["c0"].name)
    for number in (2, 1):
        group.feed(number, handover)
        group.deliver(1, 2)
    assert group[2].role is Role.LEADER
    for number in (1, 2):  # a duplicate, in the next term
        group.feed(number, handover)
    assert [group[1].leader, group[2].leader] == ["c2", "c2"]


def test_3_10_a_commit_in_flight_completes_before_the_handover(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    submit(group, 0, Transfer, 2)
    group.feed(0, Proposal(group[0].term, b"in flight"))
    group.deliver(0, 2, only=(Append, AppendReply))
    assert (group[0].role, group[0].log.base.document.document) == (Role.FOLLOWER, b"in flight")


def test_3_10_a_transfer_to_a_silent_voter_blocks_no_commit_and_is_abandoned(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    submit(group, 0, Transfer, 2)
    group.feed(0, Proposal(group[0].term, b"meanwhile"))
    group.deliver(0, 1)
    assert group[0].log.base.document.document == b"meanwhile"
    send_heartbeats(group, 0, TRANSFER_S + HEARTBEAT_S, 0, 1)
    send_heartbeats(group, 0, 0.2)
    assert group[0].role is Role.LEADER


def test_3_10_a_successor_that_is_removed_meanwhile_gets_no_leadership(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    submit(group, 0, Transfer, 2)
    change(group, 0, Remove, 2)
    assert group[0].role is Role.LEADER


def test_3_10_a_successor_that_dies_after_confirming_gets_no_leadership(make_cluster: Callable) -> None:
    group = started(make_cluster, 5)
    submit(group, 0, Transfer, 4)
    group.feed(0, Proposal(group[0].term, b"delays the handover"))
    group.deliver(0, 4)
    group.feed(0, PeerReset("c4"))
    send_heartbeats(group, 0, 0.2, 0, 1, 2)
    assert (group[0].role, group[0].log.tail) == (Role.LEADER, ())


def test_3_10_a_lost_handover_ends_in_an_ordinary_election(make_cluster: Callable) -> None:
    group = started(make_cluster, 3)
    submit(group, 0, Transfer, 2)
    group.deliver(only=(Append, AppendReply))
    assert group[0].role is Role.FOLLOWER
    assert len(run(group, 1.0, 0, 1)) == 1
