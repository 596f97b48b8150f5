"""Tests of control threads with a real leader and minimal scripts: views open, links break, members leave."""

import asyncio
import contextlib
import threading
from copy import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from orch_core.contracts.cluster_state import Cause, Finished, Training
from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import AgentId, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.dataplane.wire.tcp_framing import Kind
from orch_runtime.messages.status import AgentStatus, ProcessReport, ProcessState
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.protocol.worker.member import EVICTED
from orch_runtime.protocol.worker.stepper_tasks import EnterView, Open, ReceiveState, SendState
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view import control_thread, report_pace
from orch_runtime.worker.view.control_bridge import Announcement, ControlBridge
from orch_runtime.worker.view.control_thread import ControlThread, fail_on_callback_errors
from orch_runtime.worker.view.recovery_clock import RecoveryClock
from orch_runtime.worker.view.status_reporter import steps_per_s
from orch_testing.polling import await_until, hang_limit
from tests.support.control import ControlPlane

HANG_S = hang_limit(60.0)


class Member:
    """A worker whose script does nothing but hold State(0)."""

    def __init__(self, plane, worker, *, fingerprint="same", model=()):
        setting = WorkerSettings(
            plane.job.spec, WorkerId(worker), coordinators=tuple(plane.addresses), token=plane.token
        )
        self.worker = worker
        self.left = []
        self.bridge = ControlBridge(plane.job.spec.shards)
        self.keeper = ControlThread(setting, self.bridge, lambda code, reason: self.left.append((code, reason)))
        self.offers = []
        self.ended = threading.Event()
        self.announcement = Announcement(fingerprint, model, None)
        self._script = threading.Thread(target=self._run, daemon=True)

    def start(self):
        self.keeper.start()
        self._script.start()
        self.bridge.tell_now(announcement=self.announcement)

    def _run(self):
        with contextlib.suppress(Exception):
            while True:
                match self.bridge.next():
                    case EnterView() as entered:
                        self.offers.append(entered)
                    case SendState():
                        with self.bridge as stepper:
                            stepper.state_sent()
                    case ReceiveState(step):
                        with self.bridge as stepper:
                            stepper.adopt_state(step, stateful=False, end_reason="")
                    case Open():
                        with self.bridge as stepper:
                            stepper.loop.leave_loops("steps")  # from here on it serves its state
        self.ended.set()

    @property
    def offer(self) -> EnterView | None:
        return self.offers[-1] if self.offers else None

    def members(self):
        return () if self.offer is None else self.offer.plan.view.workers

    def stop(self):
        self.keeper.close(HANG_S)
        self.bridge.end()
        self.bridge.close()
        self._script.join(HANG_S)
        for offer in self.offers:
            if offer.links is not None:
                offer.links.close()


@contextlib.asynccontextmanager
async def job(*members, min_workers=1, **options):
    async with ControlPlane(1, workers=len(members), min_workers=min_workers) as plane:
        await plane.elect("c0")
        made = [Member(plane, worker, **options.get(worker, {})) for worker in members]
        for member in made:
            member.start()
        try:
            yield plane, made
        finally:
            for member in made:
                await asyncio.to_thread(member.stop)


def test_three_workers_form_the_first_view_and_can_send_each_other_messages_over_their_links():
    async def scenario():
        async with job("w0.1", "w1.1", "w2.1") as (_, members):
            await await_until(lambda: all(len(m.members()) == 3 for m in members))

            def talk(member):
                group = member.offer.links
                sends = {peer: Blob(f"from {group.me} to {peer}") for peer in group.peers}
                got = group.exchange_blobs(Kind.STATE, 0, sends, group.peers)
                return {peer: blob.header for peer, blob in got.items()}

            told = await asyncio.gather(*(asyncio.to_thread(talk, member) for member in members))
            for me, got in enumerate(told):
                assert got == {peer: f"from {peer} to {me}" for peer in range(3) if peer != me}

    asyncio.run(scenario())


def test_a_dead_member_is_removed_from_the_view_and_the_others_continue():
    async def scenario():
        async with job("w0.1", "w1.1", "w2.1") as (_, members):
            await await_until(lambda: all(len(m.members()) == 3 for m in members))
            await asyncio.to_thread(members[1].stop)
            rest = [members[0], members[2]]
            await await_until(lambda: all(m.members() == ("w0.1", "w2.1") for m in rest))
            assert all(m.offer.plan.step == 0 for m in rest)

    asyncio.run(scenario())


def test_an_unresponsive_member_is_evicted_even_if_the_view_ends_because_of_another_members_broken_link():
    """Ending the view closes all links, including those that would have timed out a second later."""

    async def scenario():
        async with job("w0.1", "w1.1", "w2.1") as (_, members):
            await await_until(lambda: all(len(m.members()) == 3 for m in members))
            first, silent, reset = members
            first.keeper._peers.silent = lambda view: {silent.worker}
            reset.offer.links.abort()
            await await_until(lambda: silent.left)
            assert silent.left[0][0] == EVICTED
            await await_until(lambda: first.members() == ("w0.1", "w2.1"))
            assert first.offer.plan.view.number == 2

    asyncio.run(scenario())


def test_an_unresponsive_member_is_evicted_even_if_the_training_thread_notices_the_link_failure_first():
    async def scenario():
        async with job("w0.1", "w1.1", "w2.1") as (_, members):
            await await_until(lambda: all(len(m.members()) == 3 for m in members))
            first, silent, _ = members

            def loses():  # in the keeper's own thread, so that it has seen nothing
                first.offer.links.close()
                first.bridge.lose(first.offer.plan.view.number, 2, quiet=frozenset({1}))

            first.keeper._loop.call_soon_threadsafe(loses)
            await await_until(lambda: silent.left or first.left)
            assert {code for code, _ in silent.left} == {EVICTED}
            await await_until(lambda: first.members() == ("w0.1", "w2.1"))
            assert first.left == []

    asyncio.run(scenario())


def test_an_agents_report_ends_the_wait_for_a_dead_member_whose_sockets_are_still_open():
    async def scenario():
        async with job("w0.1", "w1.1", "w2.1") as (plane, members):
            await await_until(lambda: all(len(m.members()) == 3 for m in members))
            dying, frees_memory = members[1], threading.Event()
            dying.keeper._loop.call_soon_threadsafe(frees_memory.wait)  # nothing of it moves, nothing is closed
            try:
                group = members[0].offer.links
                waiting = asyncio.create_task(asyncio.to_thread(group.exchange_blobs, Kind.STATE, 0, {}, [1]))
                report = ProcessReport(WorkerId("w1.1"), 1, ProcessState.EXITED, exit_code=-9)
                plane.coordinators["c0"].leader.post(AgentStatus(AgentId("agent"), 1, "host", (report,)))
                with pytest.raises(ViewBroken):
                    await asyncio.wait_for(waiting, HANG_S)
                rest = [members[0], members[2]]
                await await_until(lambda: all(m.members() == ("w0.1", "w2.1") for m in rest))
                assert [m.offer.plan.view.cause for m in rest] == [Cause.DEATH, Cause.DEATH]
            finally:
                frees_memory.set()

    asyncio.run(scenario())


def test_a_leaving_worker_exits_with_0_when_the_others_hold_the_state():
    async def scenario():
        async with job("w0.1", "w1.1") as (_, members):
            await await_until(lambda: all(len(m.members()) == 2 for m in members))
            members[0].keeper._loop.call_soon_threadsafe(members[0].keeper._shutdown.leave)
            await await_until(lambda: bool(members[0].left))
            assert members[0].left[0][0] == 0
            await await_until(lambda: members[1].members() == ("w1.1",))

    asyncio.run(scenario())


def test_if_two_members_differ_in_cpu_kernels_or_model_shapes_one_exits_with_an_error_that_names_both():
    async def scenario(options, words):
        async with job("w0.1", "w1.1", **options) as (_, members):
            await await_until(lambda: any(m.left for m in members))
            code, reason = next(m.left[0] for m in members if m.left)
            assert code == 2
            assert all(word in reason for word in ("w0.1", "w1.1", *words))

    kernels = {"w0.1": {"fingerprint": "AVX2"}, "w1.1": {"fingerprint": "AVX512"}}
    models = {"w0.1": {"model": ("weight float32 (2, 3)",)}, "w1.1": {"model": ("weight float32 (2, 4)",)}}
    asyncio.run(scenario(kernels, ("AVX2", "AVX512")))
    asyncio.run(scenario(models, ("(2, 3)", "(2, 4)")))


def test_a_late_worker_learns_that_the_job_is_running_and_is_admitted():
    async def scenario():
        async with job("w0.1", "w1.1", min_workers=2) as (plane, members):  # w0.1 alone does not go on: no one follows
            await await_until(lambda: all(len(m.members()) == 2 for m in members))
            await asyncio.to_thread(members[1].stop)
            members[0].bridge.tell_now(paused=True)
            late = Member(plane, "w1.2")
            late.keeper.start()
            assert await asyncio.to_thread(late.bridge.job_runs)
            late._script.start()
            late.bridge.tell_now(announcement=late.announcement)
            try:
                await await_until(lambda: late.members() == members[0].members() == ("w0.1", "w1.2"))
                assert late.offer.plan.without_state == ("w1.2",)
                assert late.offer.plan.donor == "w0.1"
            finally:
                await asyncio.to_thread(late.stop)

    asyncio.run(scenario())


def test_a_worker_that_starts_after_the_job_has_ended_exits_as_evicted():
    async def scenario():
        async with job("w0.1") as (plane, (member,)):
            await await_until(lambda: bool(member.members()))
            member.bridge.tell_now(done=Finished(0, "digest", "weights", {}, Training(1, 8, 8)))
            assert await asyncio.to_thread(member.ended.wait, HANG_S)  # the end is committed
            late = Member(plane, "w1.1")
            late.keeper.start()
            try:
                await await_until(lambda: bool(late.left))
                assert late.left[0] == (EVICTED, "the job has ended without this worker")
                assert member.left == []
            finally:
                late.keeper.close(HANG_S)
                late.bridge.end()

    asyncio.run(scenario())


def test_an_error_in_an_event_loop_callback_ends_the_worker_only_if_the_callback_belongs_to_orch():
    def poller_of_grpc():
        raise RuntimeError("Event loop is closed")

    async def scenario():
        failures, loop = [], asyncio.get_running_loop()
        fail_on_callback_errors(failures.append)
        loop.call_soon(poller_of_grpc)
        loop.call_soon(steps_per_s, None)
        await asyncio.sleep(0)
        return failures

    assert [type(error) for error in asyncio.run(scenario())] == [TypeError]


class TestRecoveryClock:
    @pytest.fixture
    def view(self):
        async def first():
            async with job("w0.1") as (_, members):
                await await_until(lambda: bool(members[0].members()))
                return members[0].offer.plan.view

        return asyncio.run(first())

    def test_recovery_time_is_split_into_its_four_phases(self, view):
        clock = RecoveryClock()
        clock.seen(view, 0.0, (), known=None)
        died = replace(view, number=view.number + 1, cause=Cause.DEATH)
        clock.broke(10.0, 9.9, (9.0, 9.5))
        clock.seen(died, 10.1, (9.0, 9.5), known=view)
        clock.formed(died.number, 10.3)
        assert clock.measured((9.0, 9.5)) is None
        got = clock.measured((9.0, 9.5, 10.6, 10.7))
        assert (got.detect_ms, got.agree_ms, got.reform_ms, got.redo_ms, got.total_ms) == (100, 100, 200, 300, 700)
        assert clock.measured((9.0, 9.5, 10.6, 10.7, 10.8)) is None

    def test_a_join_does_not_count_as_a_recovery_although_links_close(self, view):
        clock = RecoveryClock()
        clock.broke(10.0, 9.9, (9.5,))
        clock.seen(replace(view, number=view.number + 1, cause=Cause.JOIN), 10.1, (9.5,), known=view)
        assert clock.measured((9.5, 11.0)) is None

    def test_two_failures_in_a_row_count_as_one_recovery(self, view):
        clock = RecoveryClock()
        clock.broke(10.0, None, (9.5,))
        clock.seen(replace(view, number=view.number + 1, cause=Cause.DEATH), 10.1, (9.5,), known=view)
        clock.broke(10.2, None, (9.5,))
        clock.seen(replace(view, number=view.number + 2, cause=Cause.DEATH), 10.3, (9.5,), known=view)
        got = clock.measured((9.5, 10.5))
        assert (got.view, got.total_ms) == (view.number + 2, 1000)


@pytest.mark.parametrize(
    ("is_local", "options", "expected"),
    [(False, {}, [0, 1, 2, 3, 4]), (True, {}, [0, 2, 3]), (True, {"step_timeout_s": 0.4}, [0, 1, 2, 3, 4])],
)
def test_steps_without_communication_are_reported_with_the_next_heartbeat_but_other_status_changes_sooner(
    is_local, options, expected
):
    bridge, sent = ControlBridge(2), []
    control = ControlThread(
        WorkerSettings(JobSpec(name="job", **options), WorkerId("w0.1")), bridge, lambda code, why: None
    )
    control._reporter.stream, control._reporter.status = (
        SimpleNamespace(send=sent.append),
        lambda reading: reading.status.means["tick"],
    )
    for tick in range(5):
        bridge.tell(is_local=is_local, means={"tick": tick}, activity="saving" * (tick >= 3))
        control._reporter.send_if_due(0.25 * tick)
    assert sent == expected


def test_steps_without_communication_are_polled_less_often_except_for_a_heartbeat_recovery_or_shutdown(monkeypatch):
    monkeypatch.setattr(control_thread, "time", clock := SimpleNamespace(monotonic=lambda: 0.0))
    bridge = ControlBridge(2)
    control = ControlThread(WorkerSettings(JobSpec(name="job"), WorkerId("w0.1")), bridge, lambda code, why: None)
    control._reporter.stream, control._reporter.status, control._group = Mock(), Mock(), Mock()
    assert control._wait_s() == report_pace.POLL_S
    bridge.tell(is_local=True)
    control._reporter.send_if_due(0.0)
    assert control._wait_s() == report_pace.QUIET_POLL_S
    clock.monotonic = lambda: HEARTBEAT_S - 0.125
    assert control._wait_s() == 0.125
    control._clock.view = Mock()
    assert control._wait_s() == report_pace.POLL_S
    control._clock.view = None
    control._begin_shutdown()
    assert control._wait_s() == report_pace.POLL_S


def test_the_control_thread_polls_less_often_once_its_view_is_stable_and_until_that_view_ends(monkeypatch):
    monkeypatch.setattr(control_thread, "time", clock := SimpleNamespace(monotonic=lambda: 0.0))
    monkeypatch.setattr(control_thread, "journal", Mock())
    settings = WorkerSettings(JobSpec(name="job"), WorkerId("w0.1"))
    control = ControlThread(settings, Mock(read=ControlBridge(2).read), lambda code, why: None)
    control._reporter.stream, control._reporter.status, control._peers = Mock(), Mock(), Mock()
    plan = SimpleNamespace(view=SimpleNamespace(number=1, members=["w0.1"]), step=0)

    def wait_s_at(now):
        clock.monotonic = lambda: now
        control._reporter.send_if_due(now)
        return control._wait_s()

    control._open_group(plan)
    assert wait_s_at(1.0) == report_pace.POLL_S
    assert wait_s_at(100.0) == report_pace.QUIET_POLL_S
    control._close_group()
    control._open_group(plan)
    assert wait_s_at(101.0) == report_pace.POLL_S


def test_the_reported_speed_is_steps_divided_by_elapsed_time():
    assert steps_per_s(()) == steps_per_s((1.0,)) == 0.0
    assert steps_per_s((1.0, 1.5, 2.0)) == 2.0
