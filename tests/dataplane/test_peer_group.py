import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial

import pytest
import torch

from orch_core.contracts.errors import MalformedMessage, ViewBroken
from orch_core.network import tls
from orch_runtime.dataplane.wire.link_ends import Link
from orch_runtime.dataplane.wire.peer_group import OFFERED_FROM, Blob, LinkLost, PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Fill, Header, Key, Kind, UnexpectedFrame, bytes_of
from orch_runtime.dataplane.wire.tree_exchange import all_gather_messages
from orch_testing.sync import connect, side_by_side


def sealed_pair() -> tuple[socket.socket, socket.socket]:
    async def seal() -> tuple[socket.socket, socket.socket]:
        token, ends = "0123456789abcdef" * 2, socket.socketpair()
        for end in ends:
            end.setblocking(False)
        dialled, accepted = await asyncio.gather(*(tls.encrypt(end, token, accepted=end is ends[1]) for end in ends))
        return dialled, accepted

    return asyncio.run(seal())


@pytest.fixture(params=[socket.socketpair, sealed_pair], ids=["plain", "tls"])
def pair(request: pytest.FixtureRequest) -> Iterator[list[PeerGroup]]:
    groups = connect(2, request.param)
    yield groups
    for group in groups:
        group.close()


def into(buffer: bytearray) -> Callable[[Header], Fill]:
    def fill(header: Header) -> Fill:
        yield [memoryview(buffer)[: header.length]]

    return fill


@pytest.mark.parametrize("make_pair", [socket.socketpair, sealed_pair], ids=["plain", "tls"])
def test_an_all_to_all_exchange_larger_than_the_socket_buffers_completes(
    make_pair: Callable[[], tuple[socket.socket, socket.socket]],
) -> None:
    groups = connect(4, make_pair)
    size = 3_000_001
    got = {(me, peer): bytearray(size) for me in range(4) for peer in range(4) if me != peer}
    for me, group in enumerate(groups):
        for peer in group.peers:
            group.send(peer, Header(Kind.SUM, 5, length=size), [memoryview(bytes([me]) * size)])
            group.expect(peer, Key(Kind.SUM, 5), into(got[me, peer]))
    assert side_by_side([group.run for group in groups]) == [None] * 4
    assert all(data == bytes([peer]) * size for (_, peer), data in got.items())
    for group in groups:
        group.close()


class TestPeersOnTheSameHost:
    """Members on one host tell each other where large values are."""

    size = OFFERED_FROM + 1

    def meet(self, pair: list[PeerGroup]) -> None:
        """Each learns from the other's first frame that it can read its memory."""
        for me, one in enumerate(pair):
            one.send(1 - me, Header(Kind.BARRIER, 0))
            one.expect(1 - me, Key(Kind.BARRIER, 0), into(bytearray()))
        assert side_by_side([one.run for one in pair]) == [None, None]

    def test_a_large_value_is_read_directly_from_the_peers_memory(self, pair: list[PeerGroup]) -> None:
        self.meet(pair)
        first, second = torch.arange(self.size, dtype=torch.uint8), torch.ones(5, dtype=torch.uint8)
        got, on_the_wire = bytearray(self.size + 5), pair[0].ends.senders[1]._queue
        pair[0].send(1, Header(Kind.SUM, 1, length=self.size + 5), [bytes_of(first), bytes_of(second)])
        assert sum(map(len, on_the_wire)) < 200
        pair[1].expect(0, Key(Kind.SUM, 1), into(got))
        assert side_by_side([one.run for one in pair]) == [None, None]
        assert got == bytes(first.numpy()) + bytes(second.numpy())
        assert pair[0].bytes_sent > self.size

    @pytest.mark.parametrize("kind", [Kind.STATE, Kind.RESULTS])
    def test_data_that_the_script_may_soon_modify_is_sent_through_the_socket(
        self, pair: list[PeerGroup], kind: Kind
    ) -> None:
        self.meet(pair)
        pair[0].send(1, Header(kind, 1, length=self.size), [bytes_of(torch.ones(self.size, dtype=torch.uint8))])
        assert sum(map(len, pair[0].ends.senders[1]._queue)) > self.size

    def test_a_message_made_of_too_many_memory_pieces_for_one_system_call_arrives_intact(
        self, pair: list[PeerGroup]
    ) -> None:
        self.meet(pair)
        pieces, got = (
            [bytes_of(torch.full((100,), i % 251, dtype=torch.uint8)) for i in range(1500)],
            bytearray(150_000),
        )
        pair[0].send(1, Header(Kind.SUM, 1, length=150_000), pieces)
        pair[1].expect(0, Key(Kind.SUM, 1), into(got))
        assert side_by_side([one.run for one in pair]) == [None, None]
        assert got == b"".join(pieces)

    def test_reading_the_memory_of_a_peer_that_left_the_view_fails(self, pair: list[PeerGroup]) -> None:
        self.meet(pair)
        pair[0].send(1, Header(Kind.SUM, 1, length=self.size), [bytes_of(torch.ones(self.size, dtype=torch.uint8))])
        pair[0].run()
        pair[0].abort()
        pair[1].expect(0, Key(Kind.SUM, 1), into(bytearray(self.size)))
        with pytest.raises(LinkLost, match="has changed meanwhile"):
            pair[1].run()


def test_a_receive_handler_may_send_and_frames_may_arrive_in_any_order(pair: list[PeerGroup]) -> None:
    left, right = pair
    echoed, first, second = bytearray(3), bytearray(1), bytearray(1)

    def echo(header: Header) -> Fill:
        data = bytearray(header.length)
        yield [memoryview(data)]
        right.send(0, Header(Kind.SUM, 0, length=3), [memoryview(data)])

    left.send(1, Header(Kind.PARTIALS, 0, part=1, length=1), [memoryview(b"b")])
    left.send(1, Header(Kind.PARTIALS, 0, part=0, length=1), [memoryview(b"a")])
    left.send(1, Header(Kind.STATE, 0, length=3), [memoryview(b"abc")])
    left.expect(1, Key(Kind.SUM, 0), into(echoed))
    right.expect(0, Key(Kind.PARTIALS, 0, part=0), into(first))
    right.expect(0, Key(Kind.PARTIALS, 0, part=1), into(second))
    right.expect(0, Key(Kind.STATE, 0), echo)
    assert side_by_side([left.run, right.run]) == [None, None]
    assert (bytes(echoed), bytes(first), bytes(second)) == (b"abc", b"a", b"b")


def test_a_message_that_a_peer_sends_one_step_early_is_delivered_in_the_next_step(pair: list[PeerGroup]) -> None:
    left, right = pair
    now, later = bytearray(1), bytearray(1)
    left.send(1, Header(Kind.SUM, 1, length=1), [memoryview(b"1")])
    left.send(1, Header(Kind.SUM, 2, length=1), [memoryview(b"2")])
    left.run()
    right.expect(0, Key(Kind.SUM, 1), into(now))
    right.run()
    right.expect(0, Key(Kind.SUM, 2), into(later))
    right.run()
    assert (now, later) == (b"1", b"2")


def test_an_unexpected_frame_error_names_the_received_and_the_expected_frame(pair: list[PeerGroup]) -> None:
    left, right = pair
    left.send(1, Header(Kind.BARRIER, 7, length=0))
    left.run()
    right.expect(0, Key(Kind.SUM, 7, bucket=2, round=1), into(bytearray()))
    with pytest.raises(
        UnexpectedFrame, match="sent the barrier of step 7, but round 1 of bucket 2 in step 7 was expected"
    ):
        right.run()


def test_a_frame_may_arrive_before_the_receiver_asks_for_it() -> None:
    """Member 2 gets round 1 from member 0 while round 0 of member 1 is still missing."""
    groups = connect(3)
    got = {key: bytearray(1) for key in ("first", "second", "last")}
    begun, second = threading.Event(), Key(Kind.SUM, 0, round=1)
    for header, data in (
        (Header(Kind.SUM, 0, round=1, length=1), b"2"),
        (Header(Kind.SUM, 0, bucket=1, length=1), b"3"),
    ):
        groups[0].send(2, header, [memoryview(data)])
    groups[0].run()

    def first(header: Header) -> Fill:
        yield [memoryview(got["first"])]
        groups[2].expect(0, second, into(got["second"]))

    def to_come(key: Key) -> bool:
        begun.set()
        return key == second

    def late() -> None:
        assert begun.wait(30), "member 2 has seen the early frame"
        groups[1].send(2, Header(Kind.SUM, 0, length=1), [memoryview(b"1")])
        groups[1].run()

    groups[2].expect(1, Key(Kind.SUM, 0), first)
    groups[2].expect(0, Key(Kind.SUM, 0, bucket=1), into(got["last"]))
    assert side_by_side([late, lambda: groups[2].run(to_come=to_come)]) == [None, None]
    assert got == {"first": b"1", "second": b"2", "last": b"3"}
    for group in groups:
        group.close()


@pytest.mark.parametrize("size", [1, 100_000], ids=["sent", "offered"])
def test_a_message_that_arrives_too_early_does_not_block_later_messages_on_the_same_link(size: int) -> None:
    """Each link holds one bucket's second round in front of the first round that the other link's bucket needs."""
    groups, got = connect(3), {(bucket, at): bytearray(size) for bucket in (0, 1) for at in (0, 1)}
    side_by_side(
        [partial(all_gather_messages, group, Kind.BARRIER, 0, b"") for group in groups]
    )  # they learn to offer memory
    sent = {(bucket, at): bytearray([1 + 2 * bucket + at]) * size for bucket, at in got}

    def send(peer: int) -> None:
        for bucket, at in ((peer, 1), (1 - peer, 0)):
            groups[peer].send(2, Header(Kind.SUM, 1, bucket, at, length=size), [memoryview(sent[bucket, at])])
        groups[peer].run()

    def first(bucket: int, header: Header) -> Fill:
        yield [memoryview(got[bucket, 0])]
        groups[2].expect(bucket, Key(Kind.SUM, 1, bucket, 1), into(got[bucket, 1]))

    for bucket in (0, 1):
        groups[2].expect(1 - bucket, Key(Kind.SUM, 1, bucket), partial(first, bucket))
    receive = partial(groups[2].run, to_come=lambda key: key.round == 1)
    assert side_by_side([partial(send, 0), partial(send, 1), receive]) == [None] * 3
    assert got == sent
    for group in groups:
        group.close()


def test_receiving_round_1_of_a_reduction_while_round_0_is_due_from_that_peer_is_an_error_not_a_hang(
    pair: list[PeerGroup],
) -> None:
    left, right = pair
    left.send(1, Header(Kind.SUM, 0, round=1))
    left.run()
    right.expect(0, Key(Kind.SUM, 0), into(bytearray()))
    with pytest.raises(UnexpectedFrame, match="sent round 1 of bucket 0 in step 0, but round 0"):
        right.run(to_come=lambda key: True)


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n" * 2, b"\0" * 64])
def test_an_invalid_frame_raises_an_error_that_names_the_peer(data: bytes) -> None:
    ours, theirs = socket.socketpair(), socket.socketpair()
    group = PeerGroup(0, {3: Link(ours[0], theirs[1])})
    group.expect(3, Key(Kind.SUM, 0), into(bytearray()))
    theirs[0].send(data)
    with pytest.raises(MalformedMessage, match="member 3: a data frame starts with"):
        group.run()
    group.close()
    ours[1].close()
    theirs[0].close()


def test_a_closed_link_raises_an_error_that_names_the_peer() -> None:
    groups = connect(3)
    groups[0].expect(1, Key(Kind.SUM, 0), into(bytearray(1)))
    groups[0].expect(2, Key(Kind.SUM, 0), into(bytearray(1)))
    groups[2].close()
    with pytest.raises(LinkLost) as caught:
        groups[0].run()
    assert caught.value.peer == 2
    assert isinstance(caught.value, ViewBroken)
    for group in groups:
        group.close()


def test_sending_to_a_closed_link_names_the_peer(pair: list[PeerGroup]) -> None:
    pair[1].close()
    pair[0].send(1, Header(Kind.SUM, 0, length=1 << 24), [memoryview(bytes(1 << 24))])
    with pytest.raises(LinkLost) as caught:
        pair[0].run()
    assert caught.value.peer == 1


def test_aborting_a_peer_group_wakes_a_thread_that_is_waiting_for_a_message(pair: list[PeerGroup]) -> None:
    pair[0].expect(1, Key(Kind.SUM, 0), into(bytearray(1)))
    outcome: list[BaseException] = []
    waiting = threading.Event()

    def wait() -> None:
        waiting.set()
        try:
            pair[0].run()
        except ViewBroken as error:
            outcome.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    assert waiting.wait(30)
    pair[0].abort()
    thread.join(30)
    assert not thread.is_alive()
    assert not isinstance(outcome[0], LinkLost)


def test_aborting_a_peer_group_ends_its_wait_for_a_device_even_if_the_wake_up_signal_is_missed(
    pair: list[PeerGroup], monkeypatch: pytest.MonkeyPatch
) -> None:
    group, callbacks = pair[0], pair[0].callbacks
    pump = callbacks.pump

    def abort_and_pump() -> None:
        group.abort()  # as the control thread may, just after the loop has checked for an abort
        pump()

    monkeypatch.setattr(callbacks, "pump", abort_and_pump)
    monkeypatch.setattr(callbacks, "check", lambda: pytest.fail("the group still waits after its abort"))
    callbacks.expect()  # a job that never answers, because the abort makes the wait thread drop it
    with pytest.raises(ViewBroken, match="is closed"):
        group.run()


def test_an_aborted_peer_group_refuses_to_communicate_and_its_peer_sees_a_broken_link(pair: list[PeerGroup]) -> None:
    pair[0].abort()
    pair[0].abort()
    assert pair[0].aborted
    with pytest.raises(ViewBroken):
        pair[0].run()
    pair[1].expect(0, Key(Kind.SUM, 0), into(bytearray(1)))
    with pytest.raises(LinkLost):
        pair[1].run()


def test_tensors_and_their_json_header_arrive_unchanged_when_sent_to_a_peer(pair: list[PeerGroup]) -> None:
    tensors = [
        torch.randn(3, 4).bfloat16(),
        torch.tensor([float("nan"), -0.0]),
        torch.tensor(True),
        torch.zeros(0, 3),
        torch.randn(2, dtype=torch.complex128),
        torch.randn(4, 6).t(),
        torch.arange(400_000),
        *(torch.tensor(float(i)) for i in range(300)),
    ]
    blob = Blob({"name": "ä", "numbers": [1, 2.5, None]}, tensors)
    got, back = side_by_side(
        [
            lambda: pair[0].exchange_blobs(Kind.STATE, 3, {1: blob}, [1]),
            lambda: pair[1].exchange_blobs(Kind.STATE, 3, {0: Blob("thanks")}, [0]),
        ]
    )
    assert not isinstance(got, Exception)
    assert not isinstance(back, Exception)
    assert got[1] == Blob("thanks", [])
    assert back[0].header == blob.header
    for sent, received in zip(tensors, back[0].tensors, strict=True):
        assert sent.dtype == received.dtype
        assert sent.shape == received.shape
        assert bytes(bytes_of(sent.contiguous())) == bytes(bytes_of(received))


def test_a_receiver_refuses_a_message_whose_tensors_exceed_its_size_limit(pair: list[PeerGroup]) -> None:
    _, outcome = side_by_side(
        [
            lambda: pair[0].exchange_blobs(Kind.STATE, 3, {1: Blob(None, [torch.zeros(100)])}, []),
            lambda: pair[1].exchange_blobs(Kind.STATE, 3, {}, [0], limit=399),
        ]
    )
    assert isinstance(outcome, MalformedMessage)
    assert "member 0" in str(outcome)
    assert "400 bytes" in str(outcome)


@pytest.mark.parametrize(
    "text", [b"{", b"[]", b'{"header":1,"tensors":[["float32",[-1]]]}', b'{"header":1,"tensors":[["thing",[1]]]}']
)
def test_a_corrupt_tensor_message_from_a_peer_is_rejected_as_malformed(pair: list[PeerGroup], text: bytes) -> None:
    pair[0].send(1, Header(Kind.STATE, 0, length=len(text)), [memoryview(text)])
    pair[0].run()
    with pytest.raises(MalformedMessage):
        pair[1].exchange_blobs(Kind.STATE, 0, {}, [0])


def test_received_bytes_update_the_time_of_a_peers_last_activity(pair: list[PeerGroup]) -> None:
    before = pair[1].last_received_at[0]
    pair[0].send(1, Header(Kind.SUM, 0, length=1), [memoryview(b"x")])
    pair[0].run()
    pair[1].expect(0, Key(Kind.SUM, 0), into(bytearray(1)))
    pair[1].run()
    assert pair[1].last_received_at[0] > before
    assert pair[0].bytes_sent > 1
