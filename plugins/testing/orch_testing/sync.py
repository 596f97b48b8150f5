"""Test support for gradient sync strategies: a conformance suite, and a cluster of workers in one process.

Example::

    from orch_core.testing.sync import SyncSuite

    class TestTopK(SyncSuite):
        def make(self):
            return TopK(k=0.1)

A broken rule raises :class:`~orch_testing.sync_rules.RuleBroken`, with the line of code that breaks it.
`orch plugins check` runs the same tests without pytest.

A :class:`Cluster` is a job without scripts, processes or coordinators: real gradient reducers, one thread each,
connected by real sockets. It uses the shard assignment that the test gives, moves state, kills members in the middle of
a step, and adds members.
"""

import socket
import sys
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import combinations, pairwise

import torch
from torch import Tensor

from orch_core.contracts.errors import ViewBroken
from orch_core.contracts.ids import Shard, Step
from orch_core.contracts.sync import Bucket, Comm, GradientSync
from orch_runtime.api.dataplane import (
    BufferLayout,
    GradientReducer,
    Kind,
    Layout,
    Link,
    PeerGroup,
    Results,
    Window,
    reach,
)
from orch_testing.polling import hang_limit
from orch_testing.sync_routes import check_routes
from orch_testing.sync_rules import Gradients, Observation, RuleBroken, observe
from orch_testing.violations import Broken

JOIN_S = hang_limit(60.0)  # a bound on hangs, not on speed
BUCKET_BYTES = 80_000  # small enough that the suite's model has several buckets
ROUNDING = 1e-5  # of the largest entry of a gradient
WEIGHTS_SEED = 2**31  # differs from the seeds of the gradients


def connect(
    members: int, make_pair: Callable[[], tuple[socket.socket, socket.socket]] = socket.socketpair
) -> list[PeerGroup]:
    """Connect the members of a view within this process.

    As on a single host, the members read large values directly from each other's memory.

    Args:
        members: The number of members.
        make_pair: A function that returns two connected sockets.

    Returns:
        One group per member, which the caller must close.
    """
    links: list[dict[int, Link]] = [{} for _ in range(members)]
    here = Window.open()
    for low, high in combinations(range(members), 2):
        up = make_pair()
        down = make_pair()
        links[low][high] = Link(up[0], down[1], reach(here))
        links[high][low] = Link(down[0], up[1], reach(here))
    return [PeerGroup(me, one) for me, one in enumerate(links)]


def side_by_side[T](acts: Sequence[Callable[[], T]]) -> list[T | Exception]:
    """Call functions concurrently, each in its own thread.

    Args:
        acts: The functions to call.

    Returns:
        Each function's result or exception, in order. A function that hangs gets a TimeoutError after at least JOIN_S.
    """
    outcomes: list[T | Exception] = [TimeoutError("it hangs") for _ in acts]

    def do(index: int) -> None:
        try:
            outcomes[index] = acts[index]()
        except Exception as error:  # noqa: BLE001  (handed to the caller)
            outcomes[index] = error

    threads = [threading.Thread(target=do, args=(index,), daemon=True) for index in range(len(acts))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(JOIN_S)
    return outcomes


def even(members: int, shards: int) -> list[range]:
    """Return an assignment of `shards` shards to `members` members, as contiguous ranges of nearly equal size.

    For example, ``even(2, 5)`` is ``[range(0, 2), range(2, 5)]``.
    """
    cuts = [shards * member // members for member in range(members + 1)]
    return [range(lo, hi) for lo, hi in pairwise(cuts)]


class Cluster:
    """The workers of one job, simulated in one process, for running a sync strategy step by step.

    Args:
        make: A function that returns a new strategy. It is called once per worker.
        members: The initial number of workers, which the methods call *members*.
        shards: The shard count.
        parameters: The model's parameters, as (name, tensor) pairs.
        gradients: A function of (step, shard) that returns a gradient, or None, for each parameter.
        seed: The job's seed.
        bucket_bytes: The bucket size.

    Attributes:
        step: The number of the next step.
        reset: The shards that have lost their state in any step so far.
        logged: The values that the strategy has logged in the last step, by their names in a job's curves.
        sent: The bytes sent over all links by the completed steps.
        engines: Each member's gradient reducer.

    Example::

        class Mean(GradientSync):
            async def reduce(self, bucket, comm):
                return await comm.mean(bucket.grad)

        shapes = {"weight": (4, 3)}
        parameters = [("weight", torch.zeros(4, 3))]
        cluster = Cluster(Mean, 2, shards=4, parameters=parameters, gradients=random_gradients(shapes))
        gradients = cluster.train([[0, 1], [2, 3]])  # each worker computes two shards
    """

    def __init__(
        self,
        make: Callable[[], GradientSync[Tensor]],
        members: int,
        *,
        shards: int,
        parameters: Sequence[tuple[str, Tensor]],
        gradients: Gradients,
        seed: int = 7,
        bucket_bytes: int = 1 << 20,
    ) -> None:
        self.shards = shards
        self.step = Step(0)
        self.reset: tuple[Shard, ...] = ()
        self.logged: dict[str, float] = {}
        self.sent = 0
        self._make = make
        self._layout = Layout.of(parameters, bucket_bytes)
        self._weights = [parameter for _, parameter in parameters]
        self._gradients = gradients
        self._seed = seed
        self.engines = [self._engine() for _ in range(members)]

    def train(self, deal: Sequence[Collection[int]]) -> list[Tensor]:
        """Run one step without failures.

        Args:
            deal: The shard assignment: the shards of each member.

        Returns:
            The reduced gradients, one per bucket.

        Raises:
            AssertionError: If the members' results differ.
        """
        self._begin(deal)
        return self._apply(self._finish(deal))

    def train_through_death(
        self, deal: Sequence[Collection[int]], victim: int, later: Callable[[int], Sequence[Collection[int]]]
    ) -> list[Tensor]:
        """Run one step in which a member dies before the gradient exchange, and the survivors finish the step.

        Args:
            deal: The shard assignment at the start of the step: the shards of each member.
            victim: The index of the member that dies.
            later: A function that takes the number of survivors and returns their new shard assignment. Every survivor
                must keep the shards that it had.

        Returns:
            The reduced gradients, one per bucket.

        Raises:
            AssertionError: If a survivor does not notice the death, or the survivors' results differ.
        """
        self._begin(deal)
        groups = connect(len(self.engines))
        outcomes = side_by_side(
            [
                groups[me].abort if me == victim else lambda me=me: self._finish_one(me, deal, groups[me])
                for me in range(len(self.engines))
            ]
        )
        for me, outcome in enumerate(outcomes):
            if me != victim and not isinstance(outcome, ViewBroken):
                raise AssertionError(f"member {me} should have left the view, but: {outcome!r}")
        for group in groups:
            group.close()
        self.kill(victim)
        deal = later(len(self.engines))
        if lost := self._move_state(deal):
            for engine in self.engines:
                engine.restart_strategy(lost)
        self._compute(deal)
        return self._apply(self._finish(deal))

    def kill(self, member: int) -> None:
        """Remove the member at index `member`, with all its state, between two steps or during one."""
        del self.engines[member]

    def join(self) -> None:
        """Append a new member, with a copy of the strategy state that all shards share."""
        donor = self.engines[0]
        joiner = self._engine()
        groups = connect(2)
        sends = {1: donor.export_state()}
        _, got = _good(
            side_by_side(
                [
                    lambda: groups[0].exchange_blobs(Kind.STATE, self.step, sends, []),
                    lambda: groups[1].exchange_blobs(Kind.STATE, self.step, {}, [0]),
                ]
            )
        )
        joiner.import_state(got[0])
        for group in groups:
            group.close()
        self.engines.append(joiner)

    def _engine(self) -> GradientReducer:
        return GradientReducer(
            self._make(),
            "tested",
            self._layout,
            BufferLayout(),
            seed=self._seed,
            shards=self.shards,
            weights=self._weights,
        )

    def _begin(self, deal: Sequence[Collection[int]]) -> None:
        self._move_state(deal)
        for engine in self.engines:
            engine.open(self.step)
        self._compute(deal)

    def _move_state(self, deal: Sequence[Collection[int]]) -> list[Shard]:
        """Copy each shard's state to its member in `deal`, and return the shards whose state no member holds."""
        lost = []
        for engine, carried in zip(self.engines, deal, strict=True):
            for shard in map(Shard, carried):
                source = next((other for other in self.engines if shard in other.state_shards), None)
                if source is None:
                    lost.append(shard)
                elif source is not engine and shard not in engine.state_shards:
                    engine.import_shard(source.export_shard(shard))
        return lost

    def _compute(self, deal: Sequence[Collection[int]]) -> None:
        for engine, carried in zip(self.engines, deal, strict=True):
            held = {shard for partial in engine.held for shard in partial}
            for shard in map(Shard, carried):
                if shard not in held:
                    engine.contribute(shard, self._gradients(self.step, shard), logged={"shard": float(shard)})

    def _finish(self, deal: Sequence[Collection[int]]) -> list[Results]:
        groups = connect(len(self.engines))
        try:
            return _good(
                side_by_side([lambda me=me: self._finish_one(me, deal, groups[me]) for me in range(len(groups))])
            )
        finally:
            self.sent += sum(group.bytes_sent for group in groups)
            for group in groups:
                group.close()

    def _finish_one(self, me: int, deal: Sequence[Collection[int]], group: PeerGroup) -> Results:
        try:
            carriers = [[Shard(shard) for shard in carried] for carried in deal]
            results = self.engines[me].finish(carriers, me, group, keep=True)
            assert isinstance(results, Results)
            return results
        except BaseException:
            group.abort()
            raise

    def _apply(self, results: Sequence[Results]) -> list[Tensor]:
        first = results[0]
        for engine, one in zip(self.engines, results, strict=True):
            assert len(one.gradients) == len(first.gradients)
            for mine, reference in zip(one.gradients, first.gradients, strict=True):
                assert same_bits(mine, reference), "members disagree about the gradient"
            engine.apply(one)
        self.reset = tuple(sorted({*self.reset, *first.reset}))
        self.logged = first.sync_means
        self.step = Step(self.step + 1)
        return [gradient.clone() for gradient in first.gradients]


def same_bits(left: Tensor, right: Tensor) -> bool:
    """Return whether the CPU tensors `left` and `right` have the same dtype, shape and bytes."""
    return left.dtype == right.dtype and left.shape == right.shape and bytes(left.numpy()) == bytes(right.numpy())


def random_gradients(shapes: Mapping[str, tuple[int, ...]]) -> Gradients:
    """Return a function of (step, shard) that draws reproducible, normally distributed gradients.

    Args:
        shapes: The shape of each parameter, by name.
    """

    def draw(step: int, shard: int) -> list[Tensor | None]:
        source = torch.Generator().manual_seed(1_000_003 * step + shard)
        return [torch.randn(shape, generator=source) for shape in shapes.values()]

    return draw


def _random_weights(shapes: Mapping[str, tuple[int, ...]]) -> list[tuple[str, Tensor]]:
    """Return reproducible parameters. With zeros, a strategy that scales by the weights would pass every test."""
    source = torch.Generator().manual_seed(WEIGHTS_SEED)
    return [(name, torch.randn(shape, generator=source)) for name, shape in shapes.items()]


def _good[T](outcomes: Sequence[T | Exception]) -> list[T]:
    """Return the results from :func:`side_by_side`, or raise one of its errors, preferring any other to ViewBroken."""
    errors = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    for error in sorted(errors, key=lambda error: isinstance(error, ViewBroken)):  # the cause before its consequences
        raise error
    return [outcome for outcome in outcomes if not isinstance(outcome, Exception)]


class AllReduce(GradientSync[Tensor]):
    """The plain averaging strategy, which is the reference for other strategies' results and traffic."""

    async def reduce(self, bucket: Bucket[Tensor], comm: Comm[Tensor]) -> Tensor:
        return await comm.mean(bucket.grad)


def traffic(make: Callable[[], GradientSync[Tensor]], *, size: int = 1_000_000, steps: int = 3) -> float:
    """Measure a strategy's traffic between two workers with one shard each, relative to all-reduce.

    Args:
        make: A function that returns a new strategy.
        size: The number of elements of the test parameter, rounded down to a multiple of 1000.
        steps: The number of steps to measure, after one warm-up step.

    Returns:
        The bytes that the strategy sends, divided by the bytes that all-reduce sends.
    """

    def sent(make: Callable[[], GradientSync[Tensor]]) -> int:
        shapes = {"weight": (size // 1000, 1000)}
        cluster = Cluster(make, 2, shards=2, parameters=_random_weights(shapes), gradients=random_gradients(shapes))
        cluster.train(even(2, 2))  # the first step may send more
        before = cluster.sent
        for _ in range(steps):
            cluster.train(even(2, 2))
        return cluster.sent - before

    return sent(make) / sent(AllReduce)


class SyncSuite:
    """The pytest conformance suite for gradient sync strategies, with a test for each guarantee of the contract.

    Subclass it under a name that begins with ``Test``, and define :meth:`make`.

    Attributes:
        most_sent: The most that the strategy may send, as a fraction of all-reduce's traffic, or None for no limit.
        shards: The shard count of the tests.
        steps: The number of steps per test.
        shapes: The shapes of the test model's parameters, by name.
    """

    most_sent: float | None = None
    shards = 6
    steps = 4
    shapes: Mapping[str, tuple[int, ...]] = {"bias": (3,), "embedding": (40, 7), "scale": (), "weight": (150, 200)}

    def make(self) -> GradientSync[Tensor]:
        """Return a new instance of the strategy under test, as each worker process would create one."""
        raise NotImplementedError

    def cluster(self, members: int, gradients: Gradients | None = None) -> Cluster:
        """Return a simulated cluster that runs the strategy on the suite's test model.

        Args:
            members: The number of workers.
            gradients: A function of (step, shard) that returns each parameter's gradient. By default they are random.
        """
        return Cluster(
            self.make,
            members,
            shards=self.shards,
            parameters=_random_weights(self.shapes),
            gradients=gradients or random_gradients(self.shapes),
            bucket_bytes=BUCKET_BYTES,
        )

    def alone(self, gradients: Gradients | None = None) -> list[list[Tensor]]:
        """Return the reference gradients that a single worker computes, by step and bucket.

        `gradients` supplies the shards' gradients, which are random by default.
        """
        cluster = self.cluster(1, gradients)
        return [cluster.train(even(1, self.shards)) for _ in range(self.steps)]

    def observe(self, make: Callable[[], GradientSync[Tensor]] | None = None, **flags: bool) -> Observation:
        """Trace the strategy line by line for a few steps on one worker.

        In each step, a different shard has no gradients.

        Args:
            make: A function that returns the strategy to trace. By default, :meth:`make`.
            **flags: Overrides for the strategy's class attributes, such as `reads_grad_later`.

        Returns:
            The rule violations and the reduced gradients.
        """
        draw = random_gradients(self.shapes)

        def some(step: int, shard: int) -> Sequence[Tensor | None]:
            return [None] * len(self.shapes) if shard == step + 1 else draw(step, shard)

        return observe(
            make or self.make,
            _random_weights(self.shapes),
            some,
            shards=self.shards,
            steps=self.steps,
            bucket_bytes=BUCKET_BYTES,
            **flags,
        )

    def depends_on_buckets(self) -> bool:
        """Return whether the test model's gradients in one bucket give another result than in several, beyond rounding.

        That is no error: top-k, for example, selects entries in each bucket. The gradients grow from step to step, so
        that they cross a threshold such as that of clipping.
        """
        draw = random_gradients(self.shapes)
        weights = _random_weights(self.shapes)

        def growing(step: int, shard: int) -> list[Tensor | None]:
            return [None if one is None else one * 100.0 ** (step - 2) for one in draw(step, shard)]

        def results(size: int) -> list[Tensor]:
            cluster = Cluster(
                self.make, 1, shards=self.shards, parameters=weights, gradients=growing, bucket_bytes=size
            )
            return [torch.cat(cluster.train(even(1, self.shards))).nan_to_num().double() for _ in range(self.steps)]

        pairs = zip(results(BUCKET_BYTES), results(sys.maxsize), strict=True)
        return any((several - one).abs().max() > ROUNDING * one.abs().max() for several, one in pairs)

    def test_reduce_keeps_the_rules(self) -> None:
        if broken := self.observe().broken:
            raise RuleBroken(*broken)

    def test_every_kind_of_parameter_goes_through(self) -> None:
        for dtype in (torch.bfloat16, torch.float64, torch.complex64):
            parameter = torch.zeros(9, 2, dtype=dtype)

            def draw(step: int, shard: int, parameter: Tensor = parameter) -> list[Tensor | None]:
                return [torch.full_like(parameter, shard - step)]

            seen = observe(self.make, [("weight", parameter)], draw, shards=3, steps=2)
            if seen.broken:
                name = str(dtype).removeprefix("torch.")
                raise RuleBroken(*(Broken(f"with {name} parameters {b.sentence}", b.line) for b in seen.broken))

    def test_it_is_what_its_class_says(self) -> None:
        strategy = self.make()
        if not strategy.reads_grad_later and strategy.deterministic:
            sentence = "reduce reads bucket.grad after its first await: leave out reads_grad_later = False"
            self._compare(self.observe(reads_grad_later=True).gradients, self.observe().gradients, sentence)
        if strategy.is_mean:
            sentence = "reduce returns something else than comm.mean(bucket.grad): leave out is_mean = True"
            self._compare(self.observe(AllReduce).gradients, self.observe().gradients, sentence)

    def test_its_routes_are_valid(self) -> None:
        check_routes(self.make)

    def test_any_number_of_workers_gives_the_same_bits(self) -> None:
        expected = self.alone()
        for members in (2, 3, self.shards + 1):
            cluster = self.cluster(members)
            got = [cluster.train([*even(min(members, self.shards), self.shards), []][:members]) for _ in expected]
            self._compare(got, expected)

    def test_any_deal_gives_the_same_bits(self) -> None:
        expected = self.alone()
        cluster = self.cluster(3)
        deals = [
            [[shard for shard in range(self.shards) if (shard * 5 + step) % 3 == member] for member in range(3)]
            for step in range(self.steps)
        ]
        self._compare([cluster.train(deal) for deal in deals], expected)

    def test_a_death_in_the_step_gives_the_same_bits_unless_shard_state_was_lost(self) -> None:
        expected = self.alone()
        cluster = self.cluster(3)
        deal = even(3, self.shards)

        def later(survivors: int) -> list[list[int]]:
            return [[*deal[0], deal[1][0]], [*deal[2], *deal[1][1:]]]

        got = [cluster.train(deal)]
        has_state = cluster.engines[0].has_shard_state
        got.append(cluster.train_through_death(deal, 1, later))
        got.extend(cluster.train(even(2, self.shards)) for _ in expected[2:])
        if has_state and not self.make().lossy:
            sentence = "a death may lose the state that a shard stages here: declare lossy = True"
            raise RuleBroken(Broken(sentence, self.observe().staged))
        elif has_state:
            assert cluster.reset == tuple(deal[1])
        else:
            self._compare(got, expected)

    def test_a_joining_worker_gives_the_same_bits(self) -> None:
        expected = self.alone()
        cluster = self.cluster(1)
        got = [cluster.train(even(1, self.shards))]
        cluster.join()
        got.extend(cluster.train(even(2, self.shards)) for _ in expected[1:])
        self._compare(got, expected)
        assert not cluster.reset

    def test_a_step_without_gradients_goes_through(self) -> None:
        def none(step: int, shard: int) -> list[Tensor | None]:
            return [None] * len(self.shapes)

        cluster = self.cluster(2, none)
        for gradient in cluster.train(even(2, self.shards)):
            assert bool(torch.isfinite(gradient).all())

    def test_the_same_inputs_give_the_same_bits(self) -> None:
        if self.make().deterministic:
            self._compare(self.alone(), self.alone())

    def test_it_sends_as_little_as_it_says(self) -> None:
        if self.most_sent is not None:
            share = traffic(self.make)
            assert share <= self.most_sent, f"it sends {share:.1%} of what all-reduce sends, not {self.most_sent:.1%}"

    def _compare(
        self, got: Sequence[Sequence[Tensor]], expected: Sequence[Sequence[Tensor]], sentence: str | None = None
    ) -> None:
        """Raise RuleBroken if `got` and `expected` differ in any bit.

        `sentence` is the error message. The default blames a dependence on which worker computes which shard.
        """
        for step, (mine, reference) in enumerate(zip(got, expected, strict=True)):
            for bucket, (left, right) in enumerate(zip(mine, reference, strict=True)):
                if not same_bits(left, right):
                    seen = self.observe()
                    where = f"step {step}, bucket {bucket}: other bits than with one worker"
                    why = f"no gradient may depend on {next(iter(seen.clocks), 'anything but shards and comm')}"
                    raise RuleBroken(Broken(sentence or f"{where}; {why}", seen.suspect))
