"""The check of a sync strategy's routes, and the calculation of the traffic that they cause."""

import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.routes import Peer
from orch_core.contracts.sync import GradientSync
from orch_runtime.api.dataplane import by_trees, choose_trees, leaf
from orch_testing.sync_rules import OF_A_WORKER, RuleBroken, author_of
from orch_testing.violations import Broken, line_of, raised_in

PEERS = (*range(2, 34), 64)
PER_HOST = (1, 2, 3, 64)
EXAMPLE_WORKERS = 8  # of the job whose traffic is calculated
EXAMPLE_PER_HOST = 2
EXAMPLE_CHUNKS = 840  # divisible by every number of adders up to 8


def check_routes(make: Callable[[], GradientSync[Tensor]]) -> None:
    """Raise RuleBroken unless the strategy's routes are valid and repeatable for many arrangements of peers.

    Valid routes cannot change a sum, so nothing has to be sent.
    """
    first = make()
    _check_calls(first)
    for peers in PEERS:
        for per_host in PER_HOST:
            for servers in (set(), {peers - 1}, set(range(1, peers, 2))):
                hosts = _hosts(peers, per_host)
                arrangement = f"{len(set(hosts))} host(s), {len(servers)} server(s)"
                try:
                    # A worker that has just joined must agree with one that has seen earlier views.
                    answers = {choose_trees(one, "tested", hosts, servers).checksum for one in (first, make())}
                except StrategyError as error:
                    line = raised_in((error.__cause__ or error).__traceback__, author_of(first))
                    reason = str(error).partition(": ")[2]
                    raise RuleBroken(Broken(f"with {peers} peers ({arrangement}): {reason}", line)) from error
                if len(answers) > 1:
                    raise RuleBroken(Broken("routes() gives different trees for the same peers: use only its argument"))


def _check_calls(strategy: GradientSync[Tensor]) -> None:
    """Raise RuleBroken if `routes` calls a function whose result differs between processes.

    Comparing trees cannot show that, because all of them are computed in this process.
    """
    broken = []

    def note(frame: FrameType, event: str, called: object) -> None:
        name = OF_A_WORKER.get(called) if event == "c_call" else None
        if name is not None and (line := line_of(frame, author_of(strategy))) is not None:
            broken.append(Broken(f"routes() asks {name}, which every worker answers differently", line))

    earlier_profiler = sys.getprofile()
    sys.setprofile(note)
    try:
        with suppress(StrategyError):  # reported with its arrangement of peers
            choose_trees(strategy, "tested", _hosts(EXAMPLE_WORKERS, EXAMPLE_PER_HOST))
    finally:
        sys.setprofile(earlier_profiler)
    if broken:
        raise RuleBroken(broken[0])


def describe_traffic(strategy: GradientSync[Tensor]) -> str:
    """Return a sentence about the load that the strategy's routes put on the workers and hosts of a small job.

    Return "" if the strategy has no routes of its own for that job.
    """
    hosts = _hosts(EXAMPLE_WORKERS, EXAMPLE_PER_HOST)
    if strategy.routes([Peer(rank, host) for rank, host in enumerate(hosts)]) is None:
        return ""
    routes = choose_trees(strategy, "tested", hosts)
    held = tuple((leaf(worker),) for worker in range(EXAMPLE_WORKERS))
    by_worker = Counter[int]()  # in chunks
    by_host = Counter[str]()
    for worker, host in enumerate(hosts):
        for *_, route in by_trees(EXAMPLE_CHUNKS, 1, held, routes, worker, EXAMPLE_WORKERS, 0):
            receivers = [*route.down, *(() if route.up is None else [route.up] * len(route.sums))]
            by_worker[worker] += len(receivers)
            by_host[host] += sum(hosts[receiver] != host for receiver in receivers)
    return (
        f"with {EXAMPLE_WORKERS} workers on {len(set(hosts))} hosts, the routes of a large sum make the busiest worker "
        f"send {max(by_worker.values()) / EXAMPLE_CHUNKS:.2f} times its size, and the busiest host "
        f"{max(by_host.values()) / EXAMPLE_CHUNKS:.2f} times to other hosts"
    )


def _hosts(peers: int, per_host: int) -> list[str]:
    return [f"10.0.0.{1 + peer // per_host}" for peer in range(peers)]
