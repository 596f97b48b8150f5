"""The CPU time and traffic of one view change and of one barrier on the busiest member, from the real code.

    python benchmarks/scale_member_costs.py [--workers 64 256 1024] [--per-host 8] [--json]

Only the first root runs. Its neighbours' messages are prepared beforehand, so any number of workers fits into one
process. The view change follows a death in a barrier, and the model has 300 tensors. The stall is calculated from these
measurements; it lasts until the step continues, and excludes the leader's decision and the repeated pass and exchange.
"""

import argparse
import asyncio
import json
import socket
import statistics
import struct
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Cause, View, ViewMember
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import GlobalStep, Shard, Step, ViewNumber, WorkerId
from orch_core.network import tls
from orch_runtime.dataplane.step import barrier
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.wire.link_ends import Link
from orch_runtime.dataplane.wire.peer_group import Blob, PeerGroup, pack_blob, read_specs
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind
from orch_runtime.dataplane.wire.tree_exchange import all_gather_messages
from orch_runtime.protocol.sharding.member_tree import MemberTree, member_tree, together
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker import member_events as events
from orch_runtime.protocol.worker.hello_exchange import Hello, Introduction, Wave
from orch_runtime.protocol.worker.member import Member
from orch_runtime.worker.view.greetings import Greeting

TENSORS = 300
STEP = Step(1000)
REPEATS = 5
MODEL = tuple(f"transformer.layers.{index}.attention.weight float32 (4096, 4096)" for index in range(TENSORS))
TOKEN = "0123456789abcdef" * 2
LATENCY_S = 50e-6
WAKE_S = 0.5e-3  # for a control thread to notice a frame or a closed link and to act on it


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of one exchange for the busiest member."""

    cpu_s: float
    bytes: int  # sent and received
    links: int  # its neighbours, with two connections each
    hops: int  # on the longest path through the tree
    relay_s: float  # the part of `cpu_s` before the member passes the result down, which each level adds in turn


def view_change(workers: int, per_host: int = 8) -> Cost:
    """Measure a view change, from a new view to the adopted plan, without TLS handshakes."""
    runs = [_change_view(workers, per_host) for _ in range(REPEATS)]
    return sorted(runs, key=lambda cost: cost.cpu_s)[REPEATS // 2]


def one_barrier(workers: int, per_host: int = 8) -> Cost:
    """Measure a barrier over local sockets without TLS, and the evaluation of its parts."""
    runs = [_run_barrier(workers, per_host) for _ in range(REPEATS)]
    return sorted(runs, key=lambda cost: cost.cpu_s)[REPEATS // 2]


def late_result(workers: int, per_host: int = 8) -> Cost:
    """Measure how a member that is a step behind receives the last barrier's result, passes it on and reads it."""
    tree = _tree(workers, per_host)
    decision = Decision(STEP, workers, tuple(map(_part, range(workers))), 1)
    encode_s, (text, _) = _timed(lambda: pack_blob(decision.encode()))
    relay_s, _ = _timed(lambda: pack_blob(Blob(read_specs(text, 0, "", seldom=True)[0])))
    decode_s, _ = _timed(lambda: Decision.decode(Blob(json.loads(text)["header"])))
    links = len(tree.neighbours(0))
    return Cost(encode_s + relay_s + decode_s, len(text) * (1 + links), links, _depth(tree) + 1, relay_s)


def handshake_s() -> float:
    """Measure the CPU time of one end of a TLS handshake."""

    async def shake() -> None:
        ends = socket.socketpair()
        for end in ends:
            end.setblocking(False)
        for sealed in await asyncio.gather(*(tls.encrypt(end, TOKEN, accepted=end is ends[1]) for end in ends)):
            sealed.close()

    tls.prepare(TOKEN)
    return _timed(lambda: asyncio.run(shake()))[0] / 2


def stall_s(workers: int, per_host: int = 8, latency_s: float = LATENCY_S) -> float:
    """Calculate the stall after a death in a barrier, as if every member on the way were as busy as the busiest."""
    hellos = view_change(workers, per_host)
    late = late_result(workers, per_host)
    end = one_barrier(workers, per_host)
    levels = hellos.hops // 2
    hop_s = latency_s + WAKE_S
    links_s = 2 * hellos.links * handshake_s() + 4 * latency_s
    hops_s = hop_s * (2 * hellos.hops + late.hops + end.hops)  # the old view's end crosses the tree, too
    return links_s + hops_s + sum(cost.cpu_s + levels * cost.relay_s for cost in (hellos, late, end))


def _change_view(workers: int, per_host: int) -> Cost:
    names = [WorkerId(f"w{index}.1") for index in range(workers)]
    members = tuple(
        ViewMember(name, f"{host}:40000") for name, host in zip(names, _hosts(workers, per_host), strict=True)
    )
    view = View(ViewNumber(2), members, Cause.DEATH, "a worker has died", GlobalStep(STEP), 0.0, origin=tuple(names))
    tree = _tree(workers, per_host)
    shards = tuple(map(Shard, range(workers + 1)))

    def position(index: int) -> Position:
        held = ((Shard(index),),)
        summed = ViewNumber(1)
        return Position(STEP, held, None, shards, 100_000 + index, (), len(shards), summed, summed)

    arriving = [
        (
            codec.encode(Greeting(Introduction(view, names[peer], "", MODEL))),
            codec.encode(Wave(tuple(Hello.of(names[one], position(one)) for one in tree.branch(peer)))),
        )
        for peer in tree.neighbours(0)
    ]
    member = Member(names[0], len(shards), model=MODEL)
    traffic = sum(len(a) + len(b) for a, b in arriving)
    is_open = False

    def handle(*happened: events.Event) -> None:
        nonlocal traffic, is_open
        for effect in [effect for event in happened for effect in member.handle(event, 0.0)]:
            match effect:
                case events.Greet(introduction, peers):
                    traffic += len(codec.encode(Greeting(introduction))) * len(peers)
                case events.Relay(_, peers, wave):
                    traffic += len(codec.encode(wave)) * len(peers)
                case events.OpenGroup(plan):
                    is_open = bool(plan.shard_assignments().at(plan.step)[plan.index])

    member_tree.cache_clear()
    began = time.thread_time()
    handle(events.ViewSeen(view), events.GroupClosed(position(0)))
    for first, second in arriving:
        theirs = codec.decode(Greeting, first).introduction
        assert theirs is not None
        handle(events.Introduced(theirs), events.LinkOpened(view.number, theirs.sender))
        handle(events.HellosReceived(view.number, theirs.sender, codec.decode(Wave, second)))
    handle(*(events.HellosDelivered(view.number, names[peer]) for peer in tree.neighbours(0)))
    cpu_s = time.thread_time() - began
    assert is_open
    whole = codec.encode(Wave(tuple(Hello.of(name, position(index)) for index, name in enumerate(names))))
    relay_s, _ = _timed(lambda: codec.encode(codec.decode(Wave, whole)))
    return Cost(cpu_s, traffic, len(arriving), 2 * _depth(tree) + 1, relay_s)


def _run_barrier(workers: int, per_host: int) -> Cost:
    tree = _tree(workers, per_host)
    pairs = {peer: (socket.socketpair(), socket.socketpair()) for peer in tree.neighbours(0)}
    group = PeerGroup(0, {peer: Link(out[0], back[0]) for peer, (out, back) in pairs.items()}, tree)
    frames = {peer: _frame(tree.branch(peer)) for peer in pairs}

    def answer(peer: int) -> None:
        (_, reading), (_, writing) = pairs[peer]
        with reading, writing:
            writing.sendall(frames[peer])
            while reading.recv(1 << 20):
                pass

    with ThreadPoolExecutor(len(pairs)) as pool:
        answers = [pool.submit(answer, peer) for peer in pairs]
        try:
            began = time.thread_time()
            told = all_gather_messages(group, Kind.BARRIER, STEP, barrier.pack(_part(0)))
            relay_s = time.thread_time() - began
            parts = tuple(sorted(map(barrier.unpack, told), key=lambda part: part.member))
            one = Decision(STEP, workers, parts, 1)
            assert not (barrier.uncovered(parts, workers) or one.strays or one.stop or one.difference or one.inexact)
            assert (one.means and one.costs and one.presence and one.correction and one.resharding) is not None
            cpu_s = time.thread_time() - began
        finally:
            group.close()
        for answered in answers:
            answered.result()
    return Cost(cpu_s, group.bytes_sent + sum(map(len, frames.values())), len(pairs), 2 * _depth(tree) + 1, relay_s)


def _frame(members: Iterable[int]) -> bytes:
    packed = [barrier.pack(_part(member)) for member in members]
    payload = b"".join(struct.pack("<I", len(part)) + part for part in packed)
    return Header(Kind.BARRIER, STEP, length=len(payload)).pack() + payload


def _part(member: int) -> BarrierPart:
    shard = Shard(member)
    presence = (1 << TENSORS) - 1
    return BarrierPart(member, (shard,), {shard: {"loss": 2.5}}, presence=presence, pass_us=100_000, cursor=Cursor(1))


def _hosts(workers: int, per_host: int) -> list[str]:
    return [f"10.0.{index // per_host // 256}.{index // per_host % 256}" for index in range(workers)]


def _tree(workers: int, per_host: int) -> MemberTree:
    return member_tree(together(_hosts(workers, per_host)))


def _depth(tree: MemberTree) -> int:
    depths: list[int] = []
    for parent in tree.parents:  # a parent comes before its children
        depths.append(0 if parent is None else depths[parent] + 1)
    return max(depths)


def _timed[T](act: Callable[[], T]) -> tuple[float, T]:
    """Return the median CPU time of `act`, and its result."""
    times = []
    for _ in range(REPEATS):
        began = time.thread_time()
        result = act()
        times.append(time.thread_time() - began)
    return statistics.median(times), result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, nargs="+", default=[64, 256, 1024])
    parser.add_argument("--per-host", type=int, default=8)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.workers) < 2 or options.per_host < 1:
        parser.error("give at least 2 workers, and at least 1 per host")
    rows = []
    for workers in options.workers:
        costs = {one.__name__: one(workers, options.per_host) for one in (view_change, one_barrier, late_result)}
        stall = stall_s(workers, options.per_host)
        rows.append({"workers": workers, **{name: asdict(one) for name, one in costs.items()}, "stall_s": stall})
        if not options.json:
            measured = ", ".join(
                f"{name} {1e3 * one.cpu_s:.1f} ms {one.bytes / 1e6:.2f} MB" for name, one in costs.items()
            )
            print(f"{workers} workers: {measured}; calculated stall {stall:.2f} s", flush=True)
    if options.json:
        print(json.dumps({"version": 1, "rows": rows}))


if __name__ == "__main__":
    main()
