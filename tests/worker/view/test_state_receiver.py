"""Tests of a joiner against fake members, each a socket that the test controls."""

import asyncio
import socket
import time
from copy import replace

import pytest
import torch

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ViewMember
from orch_core.contracts.ids import Step, WorkerId
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.wire.peer_group import Blob, pack_blob
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind
from orch_runtime.protocol.worker.stepper_tasks import ApplyCatchUpStep, LoadCatchUpState, Open, Pass
from orch_runtime.worker.view import control_bridge as module
from orch_runtime.worker.view.control_bridge import ControlBridge
from orch_runtime.worker.view.greetings import LENGTH, Greeting
from orch_runtime.worker.view.state_receiver import StateReceiver
from orch_runtime.worker.view.token_proof import admit
from orch_testing.polling import hang_limit, wait_until
from tests.worker.view.test_state_sender import snapshot

HANG_S = hang_limit(20.0)


class Member:
    """A fake member that accepts joiners' requests and sends what the test specifies."""

    def __init__(self, name):
        self.worker = WorkerId(name)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(HANG_S)
        self._files = []

    @property
    def row(self):
        return ViewMember(self.worker, f"127.0.0.1:{self._listener.getsockname()[1]}")

    def asked(self):
        """Accept the next joiner, and return the last step that it already has."""
        self._sock, _ = self._listener.accept()
        self._sock.setblocking(False)
        asyncio.run(asyncio.wait_for(admit(self._sock, "token", self.row.address), HANG_S))
        self._sock.settimeout(HANG_S)
        self._files += [self._sock, file := self._sock.makefile("rb")]
        greeting = codec.decode(Greeting, file.read(LENGTH.unpack(file.read(LENGTH.size))[0]))
        assert greeting.follower == "w9.1"
        return greeting.had

    def send_state(self, step):
        sent = replace(snapshot(step), decision=None, state=Blob({}, [torch.arange(4.0) + step]))
        self._send(Kind.FOLLOWED_STATE, step, sent.pack())

    def send_results(self, step, *, behind=0, but=0):
        """Send a step's results except for their last bytes, and return those."""
        results = Results(Step(step), 4, (BarrierPart(0, (0, 1, 2, 3)),), 1, (), {(0, 0): torch.ones(3)})
        return self._send(Kind.FOLLOWED_RESULTS, step, results.encode(), behind=behind, but=but)

    def send(self, data):
        self._sock.sendall(data)

    def hang_up(self):
        self._sock.shutdown(socket.SHUT_RDWR)

    def _send(self, kind, step, blob, but=0, behind=0):
        text, views = pack_blob(blob)
        data = b"".join([Header(kind, step, length=len(text), behind=behind).pack(), text, *views])
        self.send(data[: len(data) - but])
        return data[len(data) - but :]

    def close(self):
        for closable in (*self._files, self._listener):
            closable.close()


@pytest.fixture
def members():
    made = [Member("w0.1"), Member("w1.1")]
    yield made
    for member in made:
        member.close()


@pytest.fixture
def follow():
    started = []

    def make(view):
        following = StateReceiver(
            WorkerId("w9.1"), "token", lambda: [m.row for m in view], ControlBridge(4), lambda: None
        )
        started.append(following)
        following.start()
        return following

    yield make
    for following in started:
        following.stop()
        following._thread.join(HANG_S)


def install(bridge, step):
    """Install the state that has arrived, as the script would."""
    assert isinstance(bridge.next(), LoadCatchUpState)
    with bridge as stepper:
        stepper.resume_from(Step(step), stateful=False, end_reason="")


def apply(bridge, step):
    """Apply the results of a step that have arrived, as the script would."""
    task = bridge.next()
    assert isinstance(task, Open)
    assert task.step == step
    with bridge as stepper:
        stepper.enter()
    task = bridge.next()
    if isinstance(task, Pass):
        task = bridge.next()
    assert isinstance(task, ApplyCatchUpStep)
    with bridge as stepper:
        stepper.apply_catch_up_step(Step(step), (), stop=False, now=time.monotonic())
        stepper.begin()


def test_a_joiner_applies_the_received_training_state_and_then_the_results_of_later_steps_in_order(members, follow):
    bridge = follow(members).bridge
    assert members[1].asked() is None
    members[1].send_state(5)
    for step in (5, 6):
        members[1].send_results(step)
    install(bridge, 5)
    apply(bridge, 5)
    apply(bridge, 6)
    assert bridge.read().position.applied == 6


def test_a_joiner_restarts_from_another_member_if_its_source_dies_before_sending_the_state(members, follow):
    follow(members)
    assert members[1].asked() is None
    members[1].hang_up()
    assert members[0].asked() is None


def test_a_joiner_dropped_during_the_state_transfer_reconnects_to_the_same_member(members, follow):
    follow(members)
    members[1].asked()
    members[1].send(Header(Kind.FOLLOWED_STATE, 5, length=100).pack())
    members[1].hang_up()
    assert members[1].asked() is None


def test_a_joiner_whose_source_dies_asks_another_member_only_for_the_missing_steps(members, follow):
    following = follow(members)
    members[1].asked()
    members[1].send_state(5)
    members[1].send_results(5)
    wait_until(lambda: following.follower.had == 5)
    install(following.bridge, 5)
    members[1].hang_up()
    assert members[0].asked() == 5
    for step in (5, 6):
        members[0].send_results(step)
    wait_until(lambda: following.follower.had == 6)


def test_a_joiner_abandons_a_source_that_left_the_view_although_it_is_still_connected(members, follow):
    following = follow(members)
    members[1].asked()
    following.seen(["w0.1", "w1.1"])
    following.seen(["w0.1"])
    assert members[0].asked() is None


def test_a_joiner_that_has_received_the_state_stops_catching_up_when_no_member_is_left_to_send_it_steps(
    members, follow
):
    following = follow(members[:1])
    members[0].asked()
    members[0].send_state(5)
    wait_until(lambda: following.follower.had == 4)
    members[0].hang_up()
    following._thread.join(HANG_S)
    assert following.follower.lost


def test_a_joiner_told_to_stop_catching_up_while_it_connects_ends_its_receiver_thread_cleanly(members):
    """A joiner that is admitted while it dials no longer needs to catch up."""
    started = []

    def stops_in_between():
        started[0].stop()
        return [members[0].row]

    started.append(StateReceiver(WorkerId("w9.1"), "token", stops_in_between, ControlBridge(4), lambda: None))
    started[0].start()
    started[0]._thread.join(HANG_S)
    assert not started[0]._thread.is_alive()
    assert not started[0].follower.lost


def test_a_joiner_is_not_caught_up_while_results_are_still_arriving(members, follow):
    """If the joiner were admitted now, all members would wait for the rest of the transfer."""
    bridge = follow(members[:1]).bridge
    members[0].asked()
    members[0].send_state(5)
    members[0].send_results(5)
    left = members[0].send_results(6, but=1)
    wait_until(lambda: bridge._stepper.catch_up.expected == 6)
    install(bridge, 5)
    apply(bridge, 5)
    with bridge as stepper:
        stepper.next(time.monotonic())
        assert not stepper.catch_up.is_caught_up
    members[0].send(left)
    apply(bridge, 6)
    with bridge as stepper:
        stepper.next(time.monotonic())
        assert stepper.catch_up.is_caught_up


def test_a_joiner_that_is_told_it_is_too_slow_stops_catching_up_and_waits_for_admission_without_a_state(
    members, follow
):
    following = follow(members[:1])
    members[0].asked()
    members[0].send(Header(Kind.OUTPACED, 0).pack())
    following._thread.join(HANG_S)
    assert not following.follower.must_keep_catching_up(is_caught_up=False)
    assert not following.follower.lost
    assert following.bridge.read().position.applied is None


@pytest.mark.parametrize(("least", "spare"), [(20, 0), (0, 20)])  # one step's results have 12
def test_a_joiner_queues_only_a_bounded_amount_of_step_results_while_its_script_applies_none(
    members, follow, monkeypatch, least, spare
):
    monkeypatch.setattr(module, "ARRIVED_BYTES", least)
    monkeypatch.setattr(module, "spare_bytes", lambda: spare)
    bridge = follow(members[:1]).bridge
    members[0].asked()
    members[0].send_state(5)
    for step in range(5, 9):
        members[0].send_results(step)
    wait_until(lambda: bridge._stepper.catch_up.expected == 7)
    assert bridge.read().position.applied == 6, "step 7 waits outside"
    install(bridge, 5)
    for step in range(5, 9):
        apply(bridge, step)
