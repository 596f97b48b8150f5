from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_core.contracts.cluster_state import Cause, ClusterState, Ending, IncarnationState, Slot, View, ViewMember
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.hello_exchange import Hello, Introduction, Wave
from orch_runtime.protocol.worker.link_deadlines import FORMING_DEADLINE_S, ON_DEMAND_DEADLINE_S, SLOW_PEER_S
from orch_runtime.protocol.worker.member import CATCHING_DEADLINE_S, EVICTED, Member
from orch_runtime.protocol.worker.member_events import (
    CloseGroup,
    ClusterStateSeen,
    Dial,
    Ended,
    Exit,
    Fed,
    FormedSeen,
    Greet,
    GroupClosed,
    HellosDelivered,
    HellosReceived,
    Introduced,
    Leave,
    LinkAccepted,
    LinkBroken,
    LinkOpened,
    LinkUnanswered,
    LinkWanted,
    OpenGroup,
    Relay,
    Rest,
    SendStatus,
    StateHeld,
    Tick,
    ViewSeen,
)
from orch_runtime.protocol.worker.view_plan import Standing, make_plan, stand

A, B, C = WorkerId("w0.1"), WorkerId("w1.1"), WorkerId("w2.1")
SHARDS = 4
START = Position(Step(-1))


def view(number, *workers, fresh=False, origin=()):
    members = tuple(ViewMember(w, f"{w}:1") for w in workers)
    return View(ViewNumber(number), members, Cause.START, "a reason", Step(0), 0.0, fresh, origin)


def hello(seen, sender, position=START, **more):
    """Return the events of a root's link that arrives with its introduction and its own hello."""
    wave = Wave((Hello.of(sender, position),))
    return [Introduced(Introduction(seen, sender, **more)), HellosReceived(seen.number, sender, wave)]


def delivered(number, peer):
    return [LinkOpened(number, peer), HellosDelivered(number, peer)]


def fed(member, *events, now=0.0):
    """Pass `events` to the member, and return the effects of the last one. A list of events counts as one."""
    effects = []
    for event in events:
        effects = [e for one in (event if isinstance(event, list) else [event]) for e in member.handle(one, now)]
    return effects


def waited(member, until):
    """Send a Tick at each of the member's deadlines up to `until`, and return all effects."""
    effects = []
    while member.deadline is not None and member.deadline <= until:
        effects += member.handle(Tick(), member.deadline)
    return effects


def greeting(me=A, seen=None, position=START):
    member = Member(me, SHARDS)
    fed(member, ViewSeen(seen or view(1, A, B)), GroupClosed(position))
    return member


def opened(me=A, seen=None, position=START):
    seen = seen or view(1, A, B)
    member = greeting(me, seen, position)
    for other in seen.workers:
        if other != me:
            fed(member, hello(seen, other), delivered(seen.number, other))
    return member


def kinds(effects):
    return [type(effect) for effect in effects]


def plan_in(effects):
    return next(e.plan for e in effects if isinstance(e, OpenGroup))


def test_a_member_stops_its_collectives_before_it_sends_any_message_in_a_new_view():
    assert fed(Member(A, SHARDS), ViewSeen(view(1, A, B))) == [CloseGroup()]


def test_a_member_sends_its_handshake_to_all_peers_after_stopping_the_old_views_collectives():
    effects = fed(Member(A, SHARDS), ViewSeen(view(1, A, B, C)), GroupClosed(START))
    assert effects == [Greet(Introduction(view(1, A, B, C), A), (B, C)), Relay(1, (B, C), Wave((Hello(A, START),)))]


def test_collectives_start_once_a_member_has_received_all_handshakes_and_delivered_its_own():
    seen = view(1, A, B, C)
    member = greeting(seen=seen)
    assert not any(isinstance(e, OpenGroup) for e in fed(member, hello(seen, B), delivered(seen.number, B)))
    assert not any(isinstance(e, OpenGroup) for e in fed(member, hello(seen, C)))
    assert plan_in(fed(member, delivered(seen.number, C))).step == 0


def test_a_view_with_one_member_starts_training_at_once():
    member = Member(A, SHARDS)
    effects = fed(member, ViewSeen(view(1, A)), GroupClosed(START))
    assert plan_in(effects).first_assignment == ((0, 1, 2, 3),)


def test_a_member_can_learn_a_new_view_from_a_peers_handshake():
    member = Member(A, SHARDS)
    assert fed(member, hello(view(1, A, B), B)) == [CloseGroup()]
    effects = fed(member, GroupClosed(START), delivered(ViewNumber(1), B))
    assert plan_in(effects).donor == A


def test_a_member_may_skip_views_but_never_returns_to_an_older_one():
    member = opened(seen=view(1, A, B))
    assert fed(member, ViewSeen(view(5, A, B))) == [CloseGroup()]
    assert fed(member, ViewSeen(view(4, A, B))) == []
    assert fed(member, ViewSeen(view(5, A, B))) == []
    assert member.view.number == 5


def test_a_member_ignores_handshakes_and_other_events_that_belong_to_an_earlier_view():
    old, new = view(1, A, B), view(2, A, B)
    member = greeting(seen=new)
    assert fed(member, hello(old, B)) == []
    assert fed(member, delivered(old.number, B)) == []
    assert fed(member, LinkBroken(old.number, B)) == []
    assert fed(member, StateHeld(old.number)) == []
    assert member.broken is None


def test_only_the_first_handshake_of_a_peer_counts():
    seen = view(1, A, B)
    member = greeting(seen=seen, position=Position(BEFORE_FIRST_STEP, summed_in=1))
    fed(member, hello(seen, B, Position(Step(0), ended_in=1)))
    fed(member, hello(seen, B, Position(Step(9))))
    assert plan_in(fed(member, delivered(seen.number, B))).step == 1


def test_a_handshake_from_a_worker_that_is_not_a_peer_is_ignored():
    seen = view(1, A, B)
    member = greeting(seen=seen)
    assert fed(member, hello(seen, C)) == []
    assert fed(member, hello(seen, A)) == []


def test_a_broken_link_ends_the_view_and_is_reported():
    member = opened()
    effects = fed(member, LinkBroken(ViewNumber(1), B))
    assert kinds(effects) == [CloseGroup, SendStatus]
    assert (member.broken, member.broken_peers) == (1, (B,))


def test_each_broken_link_is_reported_once():
    member = opened(seen=view(1, A, B, C))
    fed(member, LinkBroken(ViewNumber(1), B))
    assert fed(member, LinkBroken(ViewNumber(1), B)) == []
    assert kinds(fed(member, LinkBroken(ViewNumber(1), C))) == [SendStatus]
    assert member.broken_peers == (B, C)


def test_a_silent_link_marks_its_peer_as_unreachable():
    member = opened()
    fed(member, LinkBroken(ViewNumber(1), B))
    assert member.unreachable == ()
    assert kinds(fed(member, LinkBroken(ViewNumber(1), B, silent=True))) == [SendStatus]
    assert (member.broken_peers, member.unreachable) == ((B,), (B,))
    assert fed(member, LinkBroken(ViewNumber(1), B, silent=True)) == []
    fed(member, ViewSeen(view(2, A, B, C)))
    assert member.unreachable == ()


def test_a_member_never_starts_training_in_a_view_with_a_broken_link():
    seen = view(1, A, B, C)
    member = greeting(seen=seen)
    fed(member, LinkBroken(seen.number, B))
    for peer in (B, C):
        assert not any(isinstance(e, OpenGroup) for e in fed(member, hello(seen, peer)))
        assert not any(isinstance(e, OpenGroup) for e in fed(member, delivered(seen.number, peer)))


def test_a_member_does_not_enter_a_new_view_if_a_link_breaks_while_it_is_still_closing_the_old_view():
    member = Member(A, SHARDS)
    seen = view(1, A, B)
    fed(member, hello(seen, B), LinkBroken(seen.number, B))
    assert member.broken == 1
    assert fed(member, GroupClosed(START)) == []


def test_a_new_view_clears_the_record_of_broken_links():
    member = opened()
    fed(member, LinkBroken(ViewNumber(1), B))
    fed(member, ViewSeen(view(2, A, B)))
    assert (member.broken, member.broken_peers) == (None, ())


def test_a_peer_whose_handshake_misses_the_deadline_is_reported_as_unreachable():
    seen = view(1, A, B, C)
    member = greeting(seen=seen)
    fed(member, hello(seen, B), delivered(seen.number, B))
    assert waited(member, FORMING_DEADLINE_S / 2) == []
    assert waited(member, FORMING_DEADLINE_S) == [SendStatus()]
    assert member.unreachable == (C,)
    assert waited(member, 3 * FORMING_DEADLINE_S) == []


def test_a_peer_is_no_longer_reported_as_unreachable_once_its_handshake_arrives():
    seen = view(1, A, B, C)
    member = greeting(seen=seen)
    waited(member, FORMING_DEADLINE_S)
    fed(member, delivered(seen.number, B))
    assert member.unreachable == (B, C)
    assert SendStatus() in fed(member, hello(seen, B))
    assert member.unreachable == (C,)


def test_each_received_handshake_restarts_the_timeout_for_forming_a_view():
    seen = view(1, A, B, C)
    member = greeting(seen=seen)
    fed(member, hello(seen, B), now=0.75)
    assert waited(member, FORMING_DEADLINE_S) == []
    assert waited(member, 0.75 + FORMING_DEADLINE_S) == [SendStatus()]


def test_a_peer_whose_host_accepts_connections_is_reported_as_late_and_never_as_unreachable():
    member = greeting()
    fed(member, LinkAccepted(1, B))
    assert waited(member, SLOW_PEER_S - 1) == []
    assert member.late == ()
    waited(member, 2 * SLOW_PEER_S)
    assert (member.late, member.unreachable) == ((B,), ())


def test_a_late_peer_becomes_unreachable_when_its_host_stops_accepting_connections():
    member = greeting()
    fed(member, LinkAccepted(1, B), LinkUnanswered(1, B))
    waited(member, FORMING_DEADLINE_S)
    assert member.unreachable == (B,)


def test_time_in_which_a_member_itself_is_stalled_does_not_count_towards_its_peers_timeouts():
    member = greeting()
    assert fed(member, Tick(), now=10.0) == []
    assert fed(member, Tick(), now=20.0) == []
    assert waited(member, 20.0 + FORMING_DEADLINE_S) == [SendStatus()]


def leaf():
    """Return the last of eight members on one host, after it has greeted, and the view."""
    workers = [WorkerId(f"w{number}.1") for number in range(8)]
    seen = replace(view(1), members=tuple(ViewMember(w, f"host:{w}") for w in workers))
    member = greeting(workers[7], seen)
    return member, seen


def test_a_member_does_not_report_a_peer_as_unreachable_just_because_handshakes_relayed_through_it_are_late():
    member, seen = leaf()
    (parent,) = member.tree.neighbours(member.me)
    fed(member, Introduced(Introduction(seen, parent)), delivered(1, parent))
    assert waited(member, 2 * SLOW_PEER_S) == []


def test_if_a_view_forms_slowly_a_member_probes_other_hosts_and_reports_the_unreachable_peers():
    members = tuple(ViewMember(WorkerId(f"w{i}.1"), f"host{i // 8}:{i}") for i in range(64))
    member = greeting(members[-1].worker, replace(view(1), members=members))
    (parent,) = member.tree.neighbours(member.me)
    fed(member, LinkAccepted(1, parent))
    cut, *others = [knock.peer for knock in waited(member, FORMING_DEADLINE_S)]
    assert len({witness.address[:5] for witness in (cut, *others)} - {"host7"}) == 7
    fed(member, *(LinkAccepted(1, witness.worker) for witness in others), now=1.0)
    waited(member, 1.0 + FORMING_DEADLINE_S)
    assert member.unreachable == (cut.worker,)


def test_failing_to_open_a_link_on_demand_ends_the_view_and_reports_the_peer():
    member, seen = leaf()
    (parent,) = member.tree.neighbours(member.me)
    everybody = Wave(tuple(Hello(w, START) for w in seen.workers))
    fed(member, Introduced(Introduction(seen, parent)), delivered(1, parent), HellosReceived(1, parent, everybody))
    assert fed(member, LinkWanted(1, A)) == [Dial(1, seen.members[0])]
    fed(member, LinkWanted(1, B), LinkOpened(1, B))
    assert kinds(waited(member, ON_DEMAND_DEADLINE_S)) == [CloseGroup, SendStatus]
    assert (member.broken, member.unreachable) == (1, (A,))


def test_the_short_form_of_a_handshake_omits_the_list_of_shards_whose_sync_strategy_state_the_member_holds():
    position = Position(Step(3), shard_state=tuple(range(1024)))
    assert Hello.of(A, position).short_position.shard_state == ()
    assert Hello.of(A, position).position == position


def test_a_steps_result_is_relayed_to_lagging_members_along_the_tree_of_links():
    workers = [WorkerId(f"w{number}.1") for number in range(64)]
    seen = replace(view(2), members=tuple(ViewMember(w, f"host{i // 8}:{i}") for i, w in enumerate(workers)))
    positions = dict.fromkeys(workers, Position(Step(4), summed_in=1)) | {workers[9]: Position(Step(5), ended_in=1)}
    plans = {w: make_plan(seen, w, positions, 64) for w in workers}
    informed = [workers[9]]
    for worker in informed:
        assert all(plans[other].informer == worker for other in plans[worker].informs)
        informed += plans[worker].informs
    assert sorted(informed) == sorted(workers)
    assert max(len(plan.informs) for plan in plans.values()) < 10


def test_the_handshake_timeout_no_longer_applies_once_a_view_has_formed():
    assert opened().deadline is None


def test_a_member_reports_the_view_number_and_first_step_once_it_has_the_training_state_in_a_new_view():
    member = opened()
    assert member.opened is None
    assert fed(member, StateHeld(ViewNumber(1))) == [SendStatus()]
    assert (member.opened, member.opened_step) == (1, 0)


def test_a_member_that_is_removed_from_the_view_exits_as_evicted():
    member = opened()
    effects = fed(member, ViewSeen(view(2, B)))
    assert kinds(effects) == [CloseGroup, Exit]
    assert effects[1].code == EVICTED
    assert "a reason" in effects[1].reason


def test_a_worker_that_is_not_yet_a_member_ignores_a_view_without_it():
    assert fed(Member(C, SHARDS), ViewSeen(view(1, A, B))) == []


def test_a_leaving_member_exits_only_after_the_others_have_formed_a_view_without_it():
    member = opened()
    assert fed(member, Leave()) == [SendStatus()]
    assert member.leaving
    assert fed(member, ViewSeen(view(2, B))) == [CloseGroup()]
    assert fed(member, FormedSeen(ViewNumber(1))) == []
    assert fed(member, FormedSeen(ViewNumber(2)))[0].code == 0


def test_a_leaving_member_rejoins_if_a_later_view_needs_its_training_state():
    member = opened()
    fed(member, Leave(), ViewSeen(view(2, B)))
    again = view(3, A, C, fresh=True)
    assert fed(member, ViewSeen(again)) == [CloseGroup()]
    fed(member, GroupClosed(Position(Step(4))), hello(again, C, Position(None)))
    assert plan_in(fed(member, delivered(again.number, C))).without_state == (C,)
    assert fed(member, FormedSeen(ViewNumber(3))) == []


def test_a_leaving_member_that_is_readmitted_with_outdated_training_state_exits_before_the_view_trains():
    seen = view(3, A, C, fresh=True)
    late = greeting(A, seen, Position(Step(4)))
    fed(late, Leave(), hello(seen, C, Position(Step(6))))
    effects = fed(late, delivered(seen.number, C))
    assert (kinds(effects), effects[1].code) == ([CloseGroup, Exit], EVICTED), "perhaps no leader knows that it leaves"
    ahead = greeting(C, seen, Position(Step(6)))
    assert fed(ahead, hello(seen, A, Position(Step(4))), delivered(seen.number, A)) == []


def test_a_worker_that_leaves_before_it_is_a_member_exits_at_once():
    assert fed(Member(A, SHARDS), Leave())[0].code == EVICTED


def test_a_member_ignores_events_after_training_has_ended():
    member = opened()
    assert fed(member, Ended()) == [CloseGroup(), Rest()]
    assert fed(member, ViewSeen(view(2, A, B)), LinkBroken(ViewNumber(1), B), Tick()) == []


def test_a_member_of_the_first_view_may_use_its_initial_weights_even_if_it_first_sees_a_later_view():
    seen = view(2, A, origin=(A, B))
    member = Member(A, SHARDS)
    effects = fed(member, ViewSeen(seen), GroupClosed(Position(None)))
    assert plan_in(effects).without_state == ()


def test_members_without_training_state_start_from_step_zero_only_if_the_leader_allows_that_for_the_view():
    member = Member(A, SHARDS)
    assert not any(isinstance(e, OpenGroup) for e in fed(member, ViewSeen(view(2, A)), GroupClosed(Position(None))))
    fresh = view(3, A, fresh=True)
    assert plan_in(fed(member, ViewSeen(fresh), GroupClosed(Position(None)))).step == 0


def test_a_view_that_may_restart_from_step_zero_continues_from_a_members_training_state_if_one_exists():
    plan = make_plan(view(3, A, B, fresh=True), A, {A: Position(None), B: Position(Step(7))}, SHARDS)
    assert (plan.step, plan.donor, plan.without_state) == (8, B, (A,))


def test_a_member_exits_if_a_peer_uses_different_compute_kernels():
    seen = view(1, A, B)
    member = Member(A, SHARDS, fingerprint="avx2")
    fed(member, ViewSeen(seen), GroupClosed(START))
    effects = fed(member, hello(seen, B, fingerprint="avx512"))
    assert effects[0].code == 2
    assert "avx512" in effects[0].reason


@pytest.mark.parametrize(
    ("theirs", "words"),
    [(("w float32 [3]",), "w float32 [3]"), (("w float32 [2]", "b float32 [1]"), "only w1.1 has b")],
)
def test_a_member_exits_and_names_the_first_differing_tensor_if_a_peer_has_another_model(theirs, words):
    seen = view(1, A, B)
    member = Member(A, SHARDS, model=("w float32 [2]",))
    fed(member, ViewSeen(seen), GroupClosed(START))
    exits = fed(member, hello(seen, B, model=theirs))
    assert exits[0].code == 2
    assert words in exits[0].reason


def test_training_pauses_in_a_view_with_too_few_members():
    plan = make_plan(view(2, A), A, {A: Position(Step(3))}, SHARDS, min_workers=2)
    assert plan.paused


def test_in_a_new_view_the_first_member_that_has_reached_the_highest_step_is_chosen_to_send_its_state():
    positions = {A: Position(Step(4), summed_in=1), B: Position(Step(5), ended_in=1), C: Position(Step(5), ended_in=1)}
    plan = make_plan(view(2, A, B, C), A, positions, SHARDS)
    assert (plan.donor, plan.behind, plan.without_state, plan.step) == (B, (A,), (), 6)


class TestLaggingMembers:
    ahead = Position(Step(5), ended_in=3)
    summed, other_sums, none = (Position(Step(4), summed_in=number) for number in (3, 2, 0))

    def test_a_member_that_is_one_step_behind_but_has_the_gradient_sums_does_not_need_them_sent_again(self):
        assert stand({A: self.summed, B: self.ahead}) == Standing(behind=(A,))

    @pytest.mark.parametrize("late", [other_sums, none])
    def test_a_lagging_member_gets_the_gradient_sums_from_a_member_that_has_kept_them(self, late):
        keeps = replace(self.ahead, keeps=True)
        assert stand({A: late, B: self.ahead, C: keeps}) == Standing(lagging=(A,), feeder=C)

    def test_a_lagging_member_can_get_the_gradient_sums_from_another_lagging_member(self):
        assert stand({A: self.none, B: self.summed, C: self.ahead}) == Standing((B,), (A,), B)

    @pytest.mark.parametrize("late", [other_sums, none])
    def test_a_lagging_member_cannot_finish_its_step_if_no_member_has_the_gradient_sums(self, late):
        assert stand({A: late, B: self.ahead}) == Standing(overtaken=(A,))

    def test_a_member_that_is_two_steps_behind_cannot_catch_up_from_gradient_sums(self):
        far = Position(Step(3), summed_in=3)
        assert stand({A: far, B: replace(self.ahead, keeps=True)}) == Standing(overtaken=(A,))


any_position = st.builds(
    Position,
    st.sampled_from([Step(4), Step(5), None]),
    st.just(()),
    st.none() | st.integers(0, SHARDS - 1).map(Shard),
    st.frozensets(st.integers(0, SHARDS - 1).map(Shard)).map(lambda s: tuple(sorted(s))),
)


@given(st.tuples(any_position, any_position, any_position))
def test_all_members_compute_the_same_plan_for_resuming_in_a_new_view(said):
    seen = view(2, A, B, C)
    positions = dict(zip(seen.workers, said, strict=True))
    plans = [make_plan(seen, me, positions, SHARDS) for me in seen.workers]
    if all(p.applied is None for p in said):
        assert plans == [None, None, None]
        return
    assert {replace(plan, me=A) for plan in plans} == {plans[0]}
    carried = sorted(v for part in plans[0].first_assignment for v in part)
    assert carried == list(range(SHARDS))
    assert {plans[0].donor}.isdisjoint((*plans[0].behind, *plans[0].without_state))


events = st.one_of(
    st.builds(
        lambda n, ws: ViewSeen(view(n, *ws)), st.integers(1, 4), st.sampled_from([(A, B), (A,), (B,), (A, B, C)])
    ),
    st.builds(
        lambda n, s, p: hello(view(n, A, B), s, p),
        st.integers(1, 4),
        st.sampled_from([A, B, C]),
        any_position,
    ),
    st.builds(lambda n, p: delivered(ViewNumber(n), p), st.integers(1, 4), st.sampled_from([B, C])),
    st.builds(lambda n, p: LinkBroken(ViewNumber(n), p), st.integers(1, 4), st.sampled_from([B, C])),
    st.builds(lambda n: StateHeld(ViewNumber(n)), st.integers(1, 4)),
    st.builds(lambda n: FormedSeen(ViewNumber(n)), st.integers(1, 4)),
    st.builds(GroupClosed, any_position),
    st.sampled_from([Tick(), Leave(), Ended()]),
)


@given(st.lists(events, max_size=30))
def test_messages_from_peers_never_crash_a_member_or_lower_its_view_number(happening):
    member = Member(A, SHARDS)
    number, greeted, now = 0, set(), 0.0
    for event in happening:
        now += 0.3
        for effect in fed(member, event, now=now):
            if isinstance(effect, Greet):
                assert effect.introduction.view.number not in greeted, "one hello per view"
                greeted.add(effect.introduction.view.number)
            if isinstance(effect, OpenGroup):
                assert effect.plan.view.number in greeted, "no group without a hello"
        seen = member.view.number if member.view is not None else 0
        assert seen >= number
        number = seen


def taken_in(had=3):
    """Return a joiner with results up to step `had`, and the view that admits it alongside A and B."""
    seen = replace(view(2, A, B, C), joined=1)
    member = Member(C, SHARDS)
    fed(member, Fed(Step(had)))
    assert kinds(fed(member, ViewSeen(seen))) == [Greet, Relay]
    return member, seen


def test_an_admitted_joiner_sends_its_handshake_once_the_members_handshakes_show_that_it_has_caught_up():
    member, seen = taken_in(had=3)
    assert fed(member, hello(seen, A, Position(Step(4), keeps=True))) == []
    assert kinds(fed(member, hello(seen, B, Position(Step(4))))) == [CloseGroup]
    effects = fed(member, GroupClosed(Position(Step(3))))
    assert effects == [Relay(seen.number, (A, B), Wave((Hello(C, Position(Step(3))),)))]


def test_an_admitted_joiner_that_is_several_steps_behind_catches_up_before_it_enters_the_view():
    member, seen = taken_in(had=1)
    for peer in (A, B):
        assert fed(member, hello(seen, peer, Position(Step(4), keeps=True))) == []
    assert fed(member, Fed(Step(2))) == []
    assert kinds(fed(member, Fed(Step(3)))) == [CloseGroup]


def test_an_admitted_joiner_that_is_a_step_ahead_of_the_members_enters_the_view_after_their_handshakes():
    member, seen = taken_in(had=4)
    assert fed(member, hello(seen, A, Position(Step(3)))) == []
    assert kinds(fed(member, hello(seen, B, Position(Step(3))))) == [CloseGroup]


def test_an_admitted_joiner_waits_for_the_last_steps_results_if_no_member_can_send_them_again_in_the_new_view():
    member, seen = taken_in(had=3)
    for peer in (A, B):
        assert fed(member, hello(seen, peer, Position(Step(4)))) == []
    assert kinds(fed(member, Fed(Step(4)))) == [CloseGroup]


def test_an_admitted_joiner_stops_catching_up_and_enters_the_view_if_no_new_step_arrives_before_a_timeout():
    member, seen = taken_in(had=0)
    for peer in (A, B):
        fed(member, hello(seen, peer, Position(Step(4))), delivered(seen.number, peer), now=5.0)
    assert member.deadline == 5.0 + CATCHING_DEADLINE_S
    fed(member, Fed(Step(1)), now=5.25)
    fed(member, Fed(Step(1)), now=5.5)
    assert member.deadline == 5.25 + CATCHING_DEADLINE_S
    assert kinds(fed(member, Tick(), now=member.deadline)) == [CloseGroup]


def test_an_admitted_joiner_waits_longer_for_the_next_steps_results_if_earlier_transfers_were_slow():
    member, seen = taken_in(had=2)
    fed(member, Fed(Step(2), transfer_s=2.0))
    for peer in (A, B):
        fed(member, hello(seen, peer, Position(Step(4), keeps=True)), delivered(seen.number, peer), now=5.0)
    assert fed(member, Tick(), now=7.5) == []
    assert kinds(fed(member, Fed(Step(3), transfer_s=2.5), now=7.5)) == [CloseGroup]


def test_a_joiner_does_not_wait_for_the_handshake_of_another_joiner():
    seen = replace(view(2, A, B, C), joined=2)
    member = Member(C, SHARDS)
    fed(member, Fed(Step(3)), ViewSeen(seen))
    fed(member, Introduced(Introduction(seen, B)), HellosReceived(seen.number, B, Wave((), last=False)))
    assert kinds(fed(member, hello(seen, A, Position(Step(3))))) == [CloseGroup]


def test_a_joiner_keeps_catching_up_when_the_view_that_admits_it_breaks():
    member, seen = taken_in(had=1)
    assert kinds(fed(member, LinkBroken(seen.number, A))) == [SendStatus]
    later = replace(view(3, B, C), joined=0)
    assert CloseGroup() not in fed(member, ViewSeen(later))
    assert fed(member, hello(later, B, Position(Step(3), keeps=True))) == []
    assert kinds(fed(member, Fed(Step(2)))) == [CloseGroup]


def test_after_its_first_handshake_a_joiner_handles_new_views_like_any_member():
    member, seen = taken_in(had=3)
    for peer in (A, B):
        fed(member, hello(seen, peer, Position(Step(3))))
    fed(member, GroupClosed(Position(Step(3))))
    assert fed(member, Fed(Step(4))) == [], "what it applies as a member was not fed"
    assert kinds(fed(member, ViewSeen(view(3, A, C)))) == [CloseGroup]


def cluster_state(present, *places, **more):
    return ClusterStateSeen(ClusterState(JobSpec("job"), 0.0, views=(present,), places=places, **more))


def test_a_member_that_learns_of_its_draining_and_its_removal_at_the_same_time_exits_with_code_zero():
    member = opened()
    leaving = Slot("w0", A, IncarnationState.LEAVING)
    assert fed(member, cluster_state(view(2, B), leaving)) == [SendStatus(), CloseGroup()]
    assert fed(member, cluster_state(view(2, B), leaving, formed=ViewNumber(2)))[0].code == 0


def test_a_leaving_member_exits_when_the_cluster_state_lists_it_as_gone():
    for ending, code in ((Ending.LEFT, 0), (Ending.DIED, EVICTED)):
        member = opened()
        fed(member, Leave())
        gone = Slot("w0", A, IncarnationState.GONE, ended=ending, why="it was slow")
        [end] = [effect for effect in fed(member, cluster_state(view(1, A, B), gone)) if isinstance(effect, Exit)]
        assert (end.code, end.reason) == (code, "w0.1 is not part of the job any more: it was slow")


def test_after_loading_an_outdated_checkpoint_a_joiner_exits_but_a_member_enters_its_view():
    seen = replace(cluster_state(view(1, A, B)), is_outdated=True)
    assert fed(Member(C, SHARDS), seen)[-1].code == EVICTED
    assert fed(Member(A, SHARDS), seen) == [CloseGroup()]
