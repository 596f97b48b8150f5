"""The engine, mostly several of them in one process over real sockets."""

import itertools
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from orch_core.contracts.errors import StrategyError, ViewBroken
from orch_core.contracts.ids import Shard, Step
from orch_core.contracts.sync import GradientSync
from orch_core.dataplane import Bucket, Comm
from orch_runtime.dataplane.reduce import rounds
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.gradient_reducer import GradientReducer
from orch_runtime.dataplane.step.step_results import Decision, Results
from orch_runtime.dataplane.strategy.comm import generator
from orch_runtime.dataplane.tensors import bucket_layout as layouts
from orch_runtime.dataplane.tensors.bucket_layout import Layout
from orch_runtime.dataplane.tensors.model_buffers import BufferLayout
from orch_runtime.dataplane.wire import peer_group as group_module
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind
from orch_testing.sync import Cluster, connect, even, random_gradients, same_bits, side_by_side

ShardAssignment = Sequence[Collection[int]]


class Mean(GradientSync[Tensor]):
    reads_grad_later = False

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad)


class PlainMean(Mean):
    is_mean = True


class MeanOfKept(Mean):
    reads_grad_later = True


class TwoRounds(GradientSync[Tensor]):
    """The second round depends on the first, and the state of the shard on both."""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        grad = bucket.grad + comm.state("memory", like=bucket.grad)
        first = await comm.sum(grad.abs().amax().reshape(()) if grad.numel() else torch.zeros(()))
        noise = torch.rand(grad.shape, generator=comm.rng("shard"))
        second = await comm.mean(grad / (first + 1) + noise)
        comm.stage("memory", grad - second)
        comm.stage("common", second * 2, scope="job")
        return second + comm.state("common", like=second, scope="job")


class Feedback(GradientSync[Tensor]):
    """Top-k with error feedback: what a shard has not sent yet dies with the worker that carries it."""

    lossy = True

    def __init__(self, summed: Callable[[int], object] = lambda step: None) -> None:
        self._summed = summed

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        grad = bucket.grad + comm.state("residual", like=bucket.grad)
        kept = torch.where(grad.abs() > grad.abs().median(), grad, 0.0)
        comm.stage("residual", grad - kept)
        mean = await comm.mean(kept)
        self._summed(comm.step)
        velocity = mean + comm.state("velocity", like=mean, scope="job") / 2
        comm.stage("velocity", velocity, scope="job")
        return velocity


class FeedbackOfOverwritten(Feedback):
    reads_grad_later = False


class Custom(GradientSync[Tensor]):
    def __init__(self, reduce: Callable[[Bucket, Comm], Any]) -> None:
        self._reduce = reduce

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await self._reduce(bucket, comm)  # type: ignore[no-any-return]


def shards_of(deal: ShardAssignment) -> list[list[Shard]]:
    return [[Shard(shard) for shard in carried] for carried in deal]


def engine(sync: GradientSync[Tensor], shards: int, shape: tuple[int, ...] = (40,), **rest: Any) -> GradientReducer:
    layout = Layout.of([("w", torch.zeros(shape))], 1 << 20, aligned=sync.is_mean)
    return GradientReducer(sync, "tested", layout, seed=7, shards=shards, **rest)


def contribute(one: GradientReducer, step: int, grads: dict[int, Tensor | None]) -> None:
    if one.step != step:
        one.open(Step(step))
    for shard, grad in grads.items():
        one.contribute(Shard(shard), [grad])


def finish_all(engines: Sequence[GradientReducer], deal: ShardAssignment, **rest: Any) -> list[Any]:
    groups = connect(len(engines))

    def finish(me: int) -> Results:
        try:
            return engines[me].finish(shards_of(deal), me, groups[me], **rest)
        except BaseException:
            groups[me].abort()
            raise

    outcomes = side_by_side([lambda me=me: finish(me) for me in range(len(engines))])  # type: ignore[misc]
    for group in groups:
        group.close()
    return outcomes


def reference(values: Sequence[np.ndarray[Any, Any]]) -> np.ndarray[Any, Any]:
    """The canonical sum in numpy, from the words of the design."""
    if len(values) == 1:
        return values[0]
    left = max(2**k for k in range(5) if 2**k < len(values))
    return np.add(reference(values[:left]), reference(values[left:]))


@pytest.fixture(params=["one trip", "chunks", "neighbours"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param != "one trip":
        use_chunks(monkeypatch)
    if request.param == "neighbours":
        monkeypatch.setattr(group_module, "OFFERED_FROM", 0)
    return str(request.param)


def use_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if every value were big."""
    monkeypatch.setattr(rounds, "SMALL_BYTES", 0)
    monkeypatch.setattr(rounds, "CHUNK_BYTES", 64)


@st.composite
def deals(draw: st.DrawFn) -> list[list[int]]:
    shards = draw(st.integers(1, 16))
    members = draw(st.integers(1, 5))
    owners = draw(st.lists(st.integers(0, members - 1), min_size=shards, max_size=shards))
    return [[shard for shard, owner in enumerate(owners) if owner == member] for member in range(members)]


@pytest.mark.parametrize("chunks", [False, True])
@pytest.mark.parametrize("sync", [Mean, MeanOfKept, PlainMean])
def test_every_shard_assignment_gives_exactly_the_reference_gradient(chunks: bool, sync: type[Mean]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layouts, "LARGE", 0)
        patch.setattr("orch_runtime.dataplane.reduce.widening.BLOCK", 7)
        if chunks:
            use_chunks(patch)

        @settings(max_examples=40, deadline=None)
        @given(deal=deals(), dtype=st.sampled_from([torch.float32, torch.float64, torch.bfloat16, torch.float16]))
        def check(deal: list[list[int]], dtype: torch.dtype) -> None:
            shards = sum(len(carried) for carried in deal)
            source = torch.Generator().manual_seed(shards)
            grads = [(torch.randn(40, generator=source) * 10 ** (shard % 3 * 2)).to(dtype) for shard in range(shards)]
            layout = Layout.of([("w", torch.zeros(40, dtype=dtype))], 1 << 20, aligned=sync.is_mean)
            engines = [GradientReducer(sync(), "tested", layout, seed=7, shards=shards) for _ in deal]
            for one, carried in zip(engines, deal, strict=True):
                contribute(one, 0, {shard: grads[shard].clone() for shard in reversed(carried)})
            added_in = np.float64 if dtype == torch.float64 else np.float32
            exact = reference([grad.double().numpy().astype(added_in) for grad in grads]) * added_in(1.0 / shards)
            for outcome in finish_all(engines, deal):
                assert isinstance(outcome, Results), outcome
                [mean] = outcome.gradients
                expected = torch.from_numpy(exact.astype(added_in))
                expected = expected.to(dtype) if sync.is_mean else expected  # as `.grad` rounds it
                assert same_bits(mean.view(torch.uint8), expected.view(torch.uint8))

        check()


def test_the_gradient_mean_preserves_nan_infinity_and_negative_zero(way: str) -> None:
    values = torch.tensor([float("nan"), float("inf"), -float("inf"), -0.0, 1e-45, 3e38])
    for outcome in _finish_with([values.clone() for _ in range(4)], [[0], [1, 3], [2]]):
        mean = outcome.gradients[0]
        assert torch.isnan(mean[0])
        assert mean[1:5].tolist() == [float("inf"), -float("inf"), 0.0, pytest.approx(1e-45, abs=1e-45)]
        assert torch.signbit(mean[3])
        assert mean[5] == float("inf"), "summed in float32, as written"


def _finish_with(
    grads: Sequence[Tensor], deal: ShardAssignment, sync: Callable[[], GradientSync[Tensor]] = Mean
) -> list[Results]:
    engines = [engine(sync(), len(grads), tuple(grads[0].shape)) for _ in deal]
    for one, carried in zip(engines, deal, strict=True):
        contribute(one, 0, {shard: grads[shard] for shard in carried})
    outcomes = finish_all(engines, deal)
    errors = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    for error in sorted(errors, key=lambda error: isinstance(error, ViewBroken)):  # the cause before its consequences
        raise error
    return outcomes


def test_a_single_member_averages_the_gradients_of_its_shards_without_any_network_connection() -> None:
    one = engine(Mean(), 2)
    contribute(one, 0, {0: torch.ones(40), 1: torch.full((40,), 3.0)})
    results = one.finish(shards_of([[0, 1]]), 0)
    assert results.gradients[0].tolist() == [2.0] * 40
    assert isinstance(results, Results)
    one.apply(results, keep=True)
    assert one.results is results
    one.apply(results)
    assert one.results is None


def test_a_gradient_bucket_is_reduced_even_while_the_messages_for_another_bucket_are_delayed() -> None:
    """Member 1 sends nothing of bucket 1 before bucket 0 has come to its end there."""
    groups, kept = connect(2), []
    send = groups[1].send

    def send_later(peer: int, header: Header, views: Sequence[memoryview] = ()) -> None:
        if header.bucket == 1:
            kept.append((peer, header, views))
        else:
            send(peer, header, views)

    async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
        for _ in range(3 if bucket.index == 0 else 1):
            mean = await comm.mean(bucket.grad)
        if (bucket.index, comm.shard) == (0, 1):
            for frame in kept:
                send(*frame)
        return mean

    groups[1].send = send_later  # type: ignore[method-assign]
    layout = Layout.of([("a", torch.zeros(4)), ("b", torch.zeros(4))], bucket_bytes=1)
    engines = [GradientReducer(Custom(reduce), "tested", layout, seed=7, shards=2) for _ in range(2)]
    for shard, one in enumerate(engines):
        one.open(Step(0))
        one.contribute(Shard(shard), [torch.full((4,), float(shard))] * 2)
    acts = [lambda me=me: engines[me].finish(shards_of([[0], [1]]), me, groups[me]) for me in range(2)]  # type: ignore[misc]
    for outcome in side_by_side(acts):
        assert isinstance(outcome, Results), outcome
        assert [mean.tolist() for mean in outcome.gradients] == [[0.5] * 4] * 2
    assert kept
    for group in groups:
        group.close()


def test_members_without_shards_receive_the_same_gradients(way: str) -> None:
    cluster = Cluster(
        TwoRounds, 4, shards=2, parameters=[("w", torch.zeros(30, 30))], gradients=random_gradients({"w": (30, 30)})
    )
    alone = Cluster(
        TwoRounds, 1, shards=2, parameters=[("w", torch.zeros(30, 30))], gradients=random_gradients({"w": (30, 30)})
    )
    for deal in ([[], [0], [1], []], [[], [0, 1], [], []], [[1], [], [], [0]]):
        assert all(map(same_bits, cluster.train(deal), alone.train([[0, 1]])))
    assert not cluster.reset


def test_many_tiny_parameters_travel_in_one_bucket_and_one_round() -> None:
    parameters = [(str(i), torch.tensor(float(i))) for i in range(2000)]
    one = GradientReducer(Mean(), "tested", Layout.of(parameters, 1 << 20), seed=0, shards=1)
    one.open(Step(0))
    one.contribute(Shard(0), [tensor for _, tensor in parameters])
    results = one.finish(shards_of([[0]]), 0)
    assert list(results.rounds) == [(0, 0)]
    targets = [torch.nn.Parameter(torch.tensor(0.0)) for _ in parameters]
    one.write(results, targets, [None] * 2000)
    assert [target.grad.item() for target in targets if target.grad is not None] == list(range(2000))


def test_the_reducer_completes_steps_for_a_model_without_parameters(way: str) -> None:
    engines = [GradientReducer(Mean(), "tested", Layout.of([], 1), seed=0, shards=2) for _ in range(2)]
    for shard, one in enumerate(engines):
        one.open(Step(0))
        one.contribute(Shard(shard), [], logged={"loss": float(shard)})
    for outcome in finish_all(engines, [[0], [1]]):
        assert outcome.means == {"loss": 0.5}


def test_a_sync_strategy_never_sees_an_empty_bucket(way: str) -> None:
    async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
        assert bucket.grad.numel()
        return await comm.mean(bucket.grad)

    for shape in ((0, 3), (2,)):
        for outcome in _finish_with([torch.ones(shape)] * 3, [[0, 2], [], [1]], lambda: Custom(reduce)):
            assert outcome.gradients[0].tolist() == torch.ones(shape).flatten().tolist()


@pytest.mark.parametrize(
    ("dtype", "total"),
    [
        (torch.int64, 6),
        (torch.int32, 6),
        (torch.uint8, 6),
        (torch.float16, 6.0),
        (torch.bfloat16, 6.0),
        (torch.complex64, 6 + 6j),
        (torch.float64, 6.0),
    ],
)
def test_summing_a_tensor_across_shards_preserves_its_shape_and_dtype(
    dtype: torch.dtype, total: complex, way: str
) -> None:
    async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
        value = torch.full((2, 3), comm.shard + 1).to(dtype)
        got = await comm.sum(value * (1 + 1j) if dtype.is_complex else value)
        assert got.dtype == dtype
        assert got.tolist() == [[total] * 3] * 2
        scalar = await comm.sum(torch.tensor(1.0))
        assert scalar.shape == ()
        nothing = await comm.sum(torch.zeros(0, 4))
        assert nothing.shape == (0, 4)
        return torch.zeros_like(bucket.grad)

    assert _finish_with([torch.ones(2)] * 3, [[0, 2], [1]], lambda: Custom(reduce))


class TestInvalidSyncStrategies:
    """A clear error that names the strategy, bucket and shard, and never a hang."""

    def raises(self, reduce: Callable[[Bucket, Comm], Any], match: str, deal: ShardAssignment = ((0, 1),)) -> None:
        shards = sum(len(carried) for carried in deal)
        with pytest.raises(StrategyError, match=match):
            _finish_with([torch.ones(2)] * shards, deal, lambda: Custom(reduce))

    def test_shards_with_different_numbers_of_communication_rounds_are_an_error(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            mean = await comm.mean(bucket.grad)
            return mean if comm.shard == 0 else await comm.mean(mean)

        self.raises(reduce, "tested, bucket 0, shard 0, step 0: it returned after 1 round, but shard 1 goes on")

    def test_shards_that_contribute_different_shapes_are_an_error(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return await comm.mean(torch.zeros(2 + comm.shard))

        self.raises(reduce, r"bucket 0, shard 1, .* a mean of float32\[3\] in round 0, but another .* of float32\[2\]")

    @pytest.mark.parametrize("members", [2, 3])
    def test_members_that_contribute_different_shapes_are_an_error(self, members: int, way: str) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return await comm.mean(torch.zeros(2 + (comm.shard == 1)))

        self.raises(
            reduce, "strategy tested: members . and . disagree in bucket 0, round 0", [[v] for v in range(members)]
        )

    @pytest.mark.parametrize("members", [2, 3])
    def test_members_with_different_numbers_of_communication_rounds_are_an_error(self, members: int, way: str) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            mean = await comm.mean(bucket.grad)
            return mean if comm.shard == 1 else await comm.mean(mean)

        self.raises(reduce, "members do not issue the same rounds in step 0: it sent", [[v] for v in range(members)])

    def test_it_is_an_error_if_a_sync_strategy_returns_different_results_for_different_shards(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return await comm.mean(bucket.grad) + comm.shard

        self.raises(reduce, "shard 1, step 0: it returned something else than shard 0")

    def test_a_sync_strategy_must_return_the_shape_of_the_gradient(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return (await comm.mean(bucket.grad)).sum()

        self.raises(reduce, r"returned torch.float32 of shape \(\)")

    def test_a_sync_strategy_must_return_a_tensor(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> None:
            await comm.mean(bucket.grad)

        self.raises(reduce, "it returned NoneType, not a tensor")

    def test_a_mean_of_integers_is_an_error(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return await comm.mean(torch.tensor([1]))

        self.raises(reduce, "there is no mean of torch.int64")

    def test_a_mean_of_a_non_tensor_is_an_error(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return await comm.mean(3.0)  # type: ignore[arg-type]

        self.raises(reduce, "comm.mean takes a dense tensor, not float")

    def test_an_exception_in_a_strategy_is_reported_with_its_bucket_shard_and_step(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            raise ZeroDivisionError("oh")

        self.raises(reduce, "tested, bucket 0, shard 0, step 0: ZeroDivisionError: oh")

    def test_a_sync_strategy_may_await_only_comm_operations(self) -> None:
        class Foreign:
            def __await__(self) -> Iterator[int]:
                yield 3

        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            await Foreign()
            return bucket.grad

        self.raises(reduce, r"it may await only comm\.sum\(\), comm\.mean\(\) and")

    def test_it_is_an_error_if_a_sync_strategy_modifies_a_tensor_in_place_after_submitting_it_for_averaging(
        self,
    ) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            value = bucket.grad * 2
            mean = await comm.mean(value)
            value.sub_(mean)
            return mean

        self.raises(
            reduce, "tested, bucket 0, shard 0, step 0: it changed its contribution or a round's result in place"
        )

    def test_a_sync_strategy_that_modifies_the_result_of_a_collective_in_place_gets_an_error(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return (await comm.mean(bucket.grad)).mul_(2)

        self.raises(
            reduce, "tested, bucket 0, shard 0, step 0: it changed its contribution or a round's result in place"
        )

    def test_it_is_an_error_if_a_sync_strategy_zeroes_the_gradient_after_submitting_it_for_averaging(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            mean = await comm.mean(bucket.grad)
            bucket.grad.zero_()
            return mean

        self.raises(reduce, "shard 0, step 0: it changed its contribution or a round's result in place")

    def test_reading_sync_strategy_state_that_does_not_exist_yet_is_an_error(self) -> None:
        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            return comm.state("momentum")

        self.raises(reduce, "no state 'momentum' yet: pass like=")

    def test_duplicate_and_missing_shard_contributions_are_errors(self) -> None:
        one = engine(Mean(), 2)
        contribute(one, 0, {0: torch.ones(40)})
        with pytest.raises(StrategyError, match="shard 0 has contributed"):
            contribute(one, 0, {0: torch.ones(40)})
        with pytest.raises(StrategyError, match=r"shards \[1\] have not contributed"):
            one.finish(shards_of([[0, 1]]), 0)
        with pytest.raises(StrategyError, match="does not match 2 shards"):
            one.finish(shards_of([[0]]), 0)


@pytest.mark.slow
class TestDeaths:
    """A member dies at some instant of a step's exchanges. The others finish the same step, with the same bits."""

    shards = 6
    shape = (50, 30)

    def grads(self, step: int) -> list[Tensor]:
        draw = random_gradients({"w": self.shape})
        return [grad for shard in range(self.shards) for grad in draw(step, shard) if grad is not None]

    def undisturbed(self, sync: Callable[[], GradientSync[Tensor]], steps: int) -> list[Results]:
        one, found = engine(sync(), self.shards, self.shape), []
        for step in range(steps):
            contribute(one, step, dict(enumerate(self.grads(step))))
            found.append(one.finish(shards_of([range(self.shards)]), 0))
            one.apply(found[-1])
        return found

    @pytest.mark.parametrize("sync", [Mean, MeanOfKept, PlainMean, TwoRounds])
    @pytest.mark.parametrize("instant", [*range(12), 16, 24])
    def test_the_first_step_survives_a_death_at_any_instant(
        self, sync: type[GradientSync[Tensor]], instant: int, way: str
    ) -> None:
        told = ("the decision", "everything")[instant % 2]  # to whom the barrier did not end
        expected = self.undisturbed(Mean if sync is PlainMean else sync, 2)
        engines = [engine(sync(), self.shards, self.shape) for _ in range(3)]
        deal: ShardAssignment = [[0, 1, 5], [2], [3, 4]]
        for one, carried in zip(engines, deal, strict=True):
            contribute(one, 0, {shard: self.grads(0)[shard] for shard in carried})
        outcomes = self.die_at(engines, deal, victim=1, instant=instant)
        survivors, done = [engines[0], engines[2]], [outcomes[0], outcomes[2]]
        later: ShardAssignment = [[0, 1, 5, 2], [3, 4]]
        if not any(isinstance(outcome, Results) for outcome in done):
            contribute(survivors[0], 0, {2: self.grads(0)[2]})
            done = finish_all(survivors, later)
        [donor, *_] = [outcome for outcome in done if isinstance(outcome, Results)]
        for one, outcome in zip(survivors, done, strict=True):
            if isinstance(outcome, Results):
                one.apply(outcome, keep=True)
            elif told == "everything":
                assert isinstance(outcome, ViewBroken), outcome
                one.apply(one.adopt_results(Results.decode(donor.encode())), keep=True)
            else:
                assert isinstance(outcome, ViewBroken), outcome
                one.apply(one.adopt_decision(Decision.decode(Decision.encode(donor))), keep=True)
            assert one.results is not None
            assert same_bits(one.results.gradients[0], expected[0].gradients[0])
        if sync is TwoRounds and 2 not in survivors[0].state_shards:
            return  # the second step would start from a lost state: told elsewhere
        for one, carried in zip(survivors, later, strict=True):
            contribute(one, 1, {shard: self.grads(1)[shard] for shard in carried})
        for outcome in finish_all(survivors, later):
            assert isinstance(outcome, Results), outcome
            assert same_bits(outcome.gradients[0], expected[1].gradients[0])
            assert not outcome.reset

    @pytest.mark.parametrize("sync", [Mean, PlainMean, TwoRounds])
    def test_a_survivor_that_takes_over_shards_after_the_gradients_were_summed_still_gets_the_same_sum(
        self, sync: type[GradientSync[Tensor]]
    ) -> None:
        """Member 0 has applied the step and died; a follower has told member 1 what the barrier decided."""
        expected = self.undisturbed(Mean if sync is PlainMean else sync, 1)
        engines, deal = [engine(sync(), self.shards, self.shape) for _ in range(2)], [[0, 1, 2], [3, 4, 5]]
        for one, carried in zip(engines, deal, strict=True):
            contribute(one, 0, {shard: self.grads(0)[shard] for shard in carried})
        decision = finish_all(engines, deal)[0]
        contribute(engines[1], 0, {shard: self.grads(0)[shard] for shard in deal[0]})
        assert same_bits(engines[1].adopt_decision(decision).gradients[0], expected[0].gradients[0])

    def die_at(self, engines: Sequence[GradientReducer], deal: ShardAssignment, victim: int, instant: int) -> list[Any]:
        """The victim's sockets end after it has served `instant` ready ends of links."""
        groups = connect(len(engines))
        served, pump = itertools.count(), groups[victim]._pump

        def pump_or_die(end: Any) -> None:
            if next(served) == instant:
                groups[victim].close()
            pump(end)

        groups[victim]._pump = pump_or_die  # type: ignore[method-assign]

        def finish(me: int, group: PeerGroup) -> Results:
            try:
                return engines[me].finish(shards_of(deal), me, group)
            finally:
                if me != victim and group.aborted:
                    group.close()

        def finish_or_leave(me: int) -> Results:
            try:
                return finish(me, groups[me])
            except ViewBroken:
                groups[me].abort()
                raise

        outcomes = side_by_side([lambda me=me: finish_or_leave(me) for me in range(len(engines))])  # type: ignore[misc]
        for group in groups:
            group.close()
        return outcomes

    def test_a_gradient_exchange_that_is_interrupted_repeatedly_still_gives_the_exact_mean_gradient(self) -> None:
        expected = self.undisturbed(TwoRounds, 1)[0]
        engines = [engine(TwoRounds(), self.shards, self.shape) for _ in range(2)]
        deal: ShardAssignment = [[0, 1, 2], [3, 4, 5]]
        for one, carried in zip(engines, deal, strict=True):
            contribute(one, 0, {shard: self.grads(0)[shard] for shard in carried})
        for instant in range(10):
            if all(isinstance(outcome, Results) for outcome in self.die_at(engines, deal, 1, instant)):
                break
        for outcome in finish_all(engines, deal):
            assert same_bits(outcome.gradients[0], expected.gradients[0])

    def test_a_member_keeps_the_shards_that_it_has_summed_together_and_drops_one_that_was_reassigned(self) -> None:
        expected = self.undisturbed(Mean, 1)[0]
        engines = [engine(Mean(), self.shards, self.shape) for _ in range(2)]
        contribute(engines[0], 0, dict(enumerate(self.grads(0)[:5])))
        contribute(engines[1], 0, dict(enumerate(self.grads(0)[4:], 4)))
        assert engines[0].held == ((0, 1, 2, 3), (4,))
        for outcome in finish_all(engines, [[0, 1, 2, 3], [4, 5]]):
            assert same_bits(outcome.gradients[0], expected.gradients[0])
        assert engines[0].held == ((0, 1, 2, 3),)

    def test_it_is_an_error_to_assign_two_shards_to_different_members_after_their_gradients_were_summed(self) -> None:
        one = engine(Mean(), 2, self.shape)
        contribute(one, 0, dict(enumerate(self.grads(0)[:2])))
        with pytest.raises(StrategyError, match="dealt to two members"):
            one.finish(shards_of([[1], [0]]), 0)

    def test_a_member_refuses_reduced_gradients_that_belong_to_a_step_other_than_its_current_one(self) -> None:
        results = self.undisturbed(Mean, 2)[1]
        one = engine(Mean(), self.shards, self.shape)
        contribute(one, 0, dict(enumerate(self.grads(0))))
        with pytest.raises(StrategyError, match="results of step 1 were given to a member that is at step 0"):
            one.adopt_results(results)

    def test_a_member_without_shards_updates_its_sync_strategy_state_from_another_members_step_results(self) -> None:
        [results] = self.undisturbed(TwoRounds, 1)
        spare = engine(TwoRounds(), self.shards, self.shape)
        spare.open(Step(0))
        spare.apply(spare.adopt_results(Results.decode(results.encode())))
        assert torch.equal(spare.export_state().tensors[0], results.gradients[0] * 2)


class WholeTwoRounds(TwoRounds):
    whole_gradient = True


@pytest.mark.parametrize("sync", [TwoRounds, WholeTwoRounds])
@pytest.mark.parametrize("deal", [[[0, 1], [2, 3]], [[0, 1, 2, 3], []]], ids=["had shards", "had none"])
@pytest.mark.parametrize("step", [0, 1], ids=["first state", "imported state"])
class TestShardTakeoverWhileUnfreezingParameters:
    """Member 0 applies the step and dies. Member 1 computes its shards, and then gets the decision from a follower."""

    def reducer(self, sync: type[TwoRounds]) -> GradientReducer:
        layout = Layout.of([("trained", torch.zeros(5)), ("frozen", torch.zeros(3))], 1 << 20)
        reducer = GradientReducer(sync(), "tested", layout, seed=7, shards=4)
        reducer.leave_out_frozen([True, False])
        return reducer

    def compute(self, reducer: GradientReducer, shards: Collection[int], *, unfreezes: bool = True) -> None:
        for shard in shards:
            trained, frozen = random_gradients({"trained": (5,), "frozen": (3,)})(reducer.step, shard)
            reducer.contribute(Shard(shard), [trained, frozen if unfreezes else None])

    def before_applying(
        self, sync: type[TwoRounds], deal: ShardAssignment, last: int
    ) -> tuple[list[GradientReducer], list[Results]]:
        """Train until the second barrier of step `last`, which unfreezes a parameter."""
        reducers = [self.reducer(sync) for _ in deal]
        for step in range(last + 1):
            for reducer, shards in zip(reducers, deal, strict=True):
                reducer.open(Step(step))
                self.compute(reducer, shards, unfreezes=step == last)
            outcomes = finish_all(reducers, deal)
            if step < last:
                for reducer, outcome in zip(reducers, outcomes, strict=True):
                    reducer.apply(outcome)
        return reducers, outcomes

    @pytest.mark.parametrize("views", [1, 2])  # a view may end between finishing the step and applying it
    def test_a_survivor_keeps_the_sync_strategy_state_of_shards_taken_over_from_a_dead_member(
        self, sync: type[TwoRounds], deal: ShardAssignment, step: int, views: int
    ) -> None:
        [undisturbed], [expected] = self.before_applying(sync, [range(4)], step)
        undisturbed.apply(expected)
        (dead, survivor), (decided, _) = self.before_applying(sync, deal, step)
        for shard in deal[0] if step else ():
            survivor.import_shard(dead.export_shard(Shard(shard)))
        self.compute(survivor, deal[0])
        for _ in range(views):
            results = survivor.adopt_decision(Decision.decode(Decision.encode(decided)))
        survivor.apply(results)

        torch.testing.assert_close(results.gradients, expected.gradients, rtol=0, atol=0)
        assert results.rounds.keys() == expected.rounds.keys()  # lagging members get them from here
        assert survivor.state_shards == (0, 1, 2, 3)
        pairs = [(survivor.export_shard(shard), undisturbed.export_shard(shard)) for shard in survivor.state_shards]
        for got, wanted in (*pairs, (survivor.export_state(), undisturbed.export_state())):
            assert got.header == wanted.header
            torch.testing.assert_close(got.tensors, wanted.tensors, rtol=0, atol=0)


class TestLostSyncStrategyState:
    """Member 2 dies in step 1, and its shards' state with it. Member 0 has the round's sum by then; member 1 does not,
    and can only get one that is made without that state."""

    deal: ShardAssignment = ((0, 1), (2, 3), (4, 5))
    later: ShardAssignment = ((0, 1, 4), (2, 3, 5))

    def grads(self, step: int, shards: Collection[int]) -> dict[int, Tensor | None]:
        return {shard: random_gradients({"w": (40,)})(step, shard)[0] for shard in shards}

    def survivors(self, sync: type[Feedback], way: str) -> list[GradientReducer]:
        summed = threading.Event()
        engines = [engine(sync(lambda step: step == 1 and summed.set()), 6), engine(sync(), 6), engine(sync(), 6)]
        for step in range(2):
            for one, carried in zip(engines, self.deal, strict=True):
                contribute(one, step, self.grads(step, carried))
            if step == 0:
                for one, outcome in zip(engines, finish_all(engines, self.deal), strict=True):
                    one.apply(outcome)
        groups = connect(3)
        send = groups[2].send

        def send_no_sum_to_1(peer: int, header: Header, views: Sequence[memoryview] = ()) -> None:
            if peer != 1 or header.kind is Kind.ROUTES or (way != "one trip" and header.kind is Kind.PARTIALS):
                send(peer, header, views)

        groups[2].send = send_no_sum_to_1  # type: ignore[method-assign]

        def die() -> None:
            assert summed.wait(30), "member 0 has the sum"
            groups[2].abort()

        def finish(me: int) -> None:
            try:
                engines[me].finish(shards_of(self.deal), me, groups[me])
            finally:
                groups[me].abort()

        outcomes = side_by_side([die, *(lambda me=me: finish(me) for me in range(3))])  # type: ignore[misc]
        assert outcomes[0] is None
        assert all(isinstance(outcome, ViewBroken) for outcome in outcomes[1:]), outcomes
        for group in groups:
            group.close()
        return engines[:2]

    @pytest.mark.parametrize("sync", [Feedback, FeedbackOfOverwritten])
    def test_all_members_restart_the_step_when_the_sync_strategy_loses_its_state(
        self, sync: type[Feedback], way: str
    ) -> None:
        undisturbed = engine(Feedback(), 6)
        contribute(undisturbed, 0, self.grads(0, range(6)))
        undisturbed.apply(undisturbed.finish(shards_of([range(6)]), 0))
        contribute(undisturbed, 1, self.grads(1, range(6)))
        undisturbed.restart_strategy(shards_of([[4, 5]])[0])
        expected = undisturbed.finish(shards_of([range(6)]), 0)
        assert expected.reset == (4, 5)
        survivors = self.survivors(sync, way)
        for one, shard in zip(survivors, (4, 5), strict=True):
            one.restart_strategy(shards_of([[4, 5]])[0])
            contribute(one, 1, self.grads(1, [shard]))
        states = []
        for one, outcome in zip(survivors, finish_all(survivors, self.later), strict=True):
            assert isinstance(outcome, Results), outcome
            assert outcome.reset == (4, 5)
            assert same_bits(outcome.gradients[0], expected.gradients[0])
            one.apply(outcome)
            states.append(one.export_state().tensors[0])
        assert same_bits(*states)


class TestTheBarrier:
    def members(self) -> list[GradientReducer]:
        engines = [engine(Mean(), 3, (2,)) for _ in range(2)]
        for one in engines:
            one.open(Step(4))
        engines[0].contribute(Shard(0), [None], logged={"loss": 1.0, "rare": 5.0})
        engines[0].contribute(Shard(1), [None], logged={"loss": 2.0})
        engines[1].contribute(Shard(2), [torch.ones(2)], logged={"loss": 6.0})
        return engines

    def test_all_members_end_a_step_with_the_same_logged_means_and_flags(self) -> None:
        left, right = finish_all(self.members(), [[0, 1], [2]], report=BarrierPart(digests=(1, 2, 3)))
        assert left.parts == right.parts
        assert left.means == {"loss": 3.0, "rare": 5.0}
        assert left.presence == 1
        assert left.difference is None
        assert not left.stop

    def test_one_members_stop_flag_and_differing_state_hash_reach_all_members(self) -> None:
        engines, groups = self.members(), connect(2)
        deal = shards_of([[0, 1], [2]])
        outcomes = side_by_side(
            [
                lambda: engines[0].finish(deal, 0, groups[0], BarrierPart(stop=False, digests=(1, 2))),
                lambda: engines[1].finish(deal, 1, groups[1], BarrierPart(stop=True, digests=(1, 7))),
            ]
        )
        for group in groups:
            group.close()
        for outcome in outcomes:
            assert isinstance(outcome, Results)
            assert outcome.stop
            assert [part.stop for part in outcome.parts] == [False, True]
            assert outcome.difference is not None
            assert outcome.difference.index == 1

    def test_encoded_step_results_hold_one_copy_of_the_gradient_and_let_another_member_finish_the_step(self) -> None:
        [results, _] = finish_all(self.members(), [[0, 1], [2]])
        blob = results.encode()
        assert len(blob.tensors) == 1, "a gradient that is a round's result travels once"
        read = Results.decode(blob)
        assert read.parts == results.parts
        member = engine(Mean(), 3, (2,))
        member.open(results.step)
        fed = member.adopt_results(read)
        assert fed.gradients[0] is read.rounds[0, 0]


class TestBuffers:
    def step(
        self, deal: ShardAssignment, passes: Callable[[int, list[Tensor]], None], start: Sequence[Tensor]
    ) -> list[Tensor]:
        """The buffers after a step in which `passes(shard, buffers)` ran for each shard; all members must agree."""
        shards = sum(len(carried) for carried in deal)
        layout = BufferLayout.of([(f"{i}.running_mean", tensor) for i, tensor in enumerate(start)])
        engines = [engine(Mean(), shards, (2,), buffer_layout=layout) for _ in deal]
        present = [[tensor.clone() for tensor in start] for _ in deal]
        for one, mine, carried in zip(engines, present, deal, strict=True):
            one.open(Step(0), mine)
            for shard in carried:
                one.restore_buffers(mine, mine.__setitem__)
                assert all(map(same_bits, mine, start)), "every pass starts from the step's start"
                passes(shard, mine)
                one.contribute(Shard(shard), [torch.ones(2)], mine)
        for one, mine, outcome in zip(engines, present, finish_all(engines, deal), strict=True):
            assert isinstance(outcome, Results), outcome
            one.write_buffers(outcome, mine, mine.__setitem__)
            one.apply(outcome)
        for mine in present[1:]:
            assert all(map(same_bits, mine, present[0]))
        return present[0]

    def test_float_buffers_are_averaged_and_other_buffers_come_from_shard_0(self, way: str) -> None:
        def passes(shard: int, buffers: list[Tensor]) -> None:
            mean, double, count, flag, half = buffers
            mean.add_(shard)
            double.sub_(shard)
            count.add_(1 + shard)
            flag.fill_(shard == 0)
            half.fill_(shard)

        start = [torch.zeros(3), torch.zeros((), dtype=torch.float64), torch.tensor(5), torch.tensor(False)]
        for deal in ([[0, 1, 2]], [[1], [0, 2], []], [[2], [1], [0]]):
            got = self.step(deal, passes, [*start, torch.zeros(2).half()])
            assert [tensor.tolist() for tensor in got] == [[1, 1, 1], -1, 6, True, [1, 1]]

    def test_a_buffer_that_is_not_a_running_average_comes_from_shard_0(self) -> None:
        codes = torch.zeros(4)
        layout = BufferLayout.of([("codes", codes), ("steps", torch.tensor(0))])
        engines = [engine(Mean(), 3, (2,), buffer_layout=layout) for _ in range(2)]
        deal = [[1, 2], [0]]
        for one, carried in zip(engines, deal, strict=True):
            one.open(Step(0), [codes, torch.tensor(0)])
            for shard in carried:
                one.contribute(Shard(shard), [torch.ones(2)], [codes + shard + 5, torch.tensor(1)])
        for one, results in zip(engines, finish_all(engines, deal), strict=True):
            present = [torch.ones(4), torch.tensor(0)]
            one.write_buffers(results, present, present.__setitem__)
            assert [tensor.tolist() for tensor in present] == [[5.0] * 4, 1]

    @pytest.mark.parametrize(
        "new", [torch.tensor(0.1).double(), torch.empty(0, 3), torch.rand(2, 3).half().T, torch.rand(20_000) * 1j]
    )
    @pytest.mark.parametrize("reshaping", [0, 1])
    def test_if_a_pass_reshapes_a_model_buffer_all_members_take_that_buffer_from_shard_0(
        self, new: Tensor, reshaping: int
    ) -> None:
        def passes(shard: int, buffers: list[Tensor]) -> None:
            assert buffers[1].tolist() == [0]
            buffers[0].add_(shard)
            buffers[1] = new.clone() if shard == reshaping else torch.tensor([7])

        for deal in ([[0, 1, 2]], [[1], [0, 2], []]):
            got = self.step(deal, passes, [torch.zeros(1), torch.tensor([0])])
            torch.testing.assert_close(got[1], torch.tensor([7]) if reshaping else new, rtol=0, atol=0)
            assert got[0].tolist() == [1]

    def test_changing_the_shape_of_a_running_mean_buffer_in_a_pass_is_an_error(self) -> None:
        one = engine(Mean(), 2, (2,), buffer_layout=BufferLayout.of([("running_mean", torch.zeros(1))]))
        one.open(Step(0), [torch.zeros(1)])
        with pytest.raises(StrategyError, match="running_mean has changed its shape"):
            one.contribute(Shard(0), [torch.ones(2)], [torch.zeros(2)])

    def test_a_buffer_that_no_pass_changed_stays_bit_identical(self) -> None:
        table = torch.tensor([0.1, -0.0, float("nan"), 1e-40])

        def passes(shard: int, buffers: list[Tensor]) -> None:
            buffers[1].add_(1.0)

        got = self.step([[0, 2, 4], [1, 3, 5, 6]], passes, [table, torch.zeros(1)])
        assert same_bits(got[0], table)
        assert got[1].tolist() == [1.0]

    def test_a_buffer_average_uses_the_initial_value_for_shards_that_did_not_change_it(self) -> None:
        def passes(shard: int, buffers: list[Tensor]) -> None:
            if shard == 1:
                buffers[0].fill_(9.0)
                buffers[1].fill_(9)

        got = self.step([[0], [1], [2]], passes, [torch.tensor([3.0]), torch.tensor([3])])
        assert [tensor.tolist() for tensor in got] == [[5.0], [3]]

    def test_batch_norm_statistics_do_not_depend_on_the_shard_assignment(self) -> None:
        def passes(shard: int, buffers: list[Tensor]) -> None:
            source = torch.Generator().manual_seed(shard)
            buffers[0].mul_(0.9).add_(torch.randn(8, generator=source))
            buffers[1].add_(1)

        start = [torch.zeros(8), torch.tensor(0)]
        expected = self.step([range(6)], passes, start)
        for deal in ([[5, 0], [1, 4], [2, 3]], even(4, 6)):
            assert all(map(same_bits, self.step(deal, passes, start), expected))

    def test_unchanged_buffers_are_not_sent(self) -> None:
        table = torch.zeros(100_000)
        one = engine(Mean(), 1, (2,), buffer_layout=BufferLayout.of([("table", table)]))
        one.open(Step(0), [table])
        one.contribute(Shard(0), [torch.ones(2)], [table])
        results = one.finish(shards_of([[0]]), 0)
        assert {key: tensor.numel() for key, tensor in results.rounds.items()} == {(0, 0): 2, (1, 0): 1}


class TestSyncStrategyState:
    def test_a_sync_strategys_state_changes_only_when_the_step_is_applied(self) -> None:
        seen = []

        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            seen.append(comm.state("count", like=torch.zeros(1)).item())
            comm.stage("count", torch.tensor([float(comm.step) + 1]))
            return await comm.mean(bucket.grad)

        one = engine(Custom(reduce), 1, (2,))
        contribute(one, 0, {0: torch.ones(2)})
        one.open(Step(0))  # given up: the next plan begins the step anew
        contribute(one, 0, {0: torch.ones(2)})
        one.apply(one.finish(shards_of([[0]]), 0))
        contribute(one, 1, {0: torch.ones(2)})
        assert seen == [0.0, 0.0, 1.0]

    @pytest.mark.parametrize(
        ("sync", "after"), [(Mean, [(0, 1, 2), (0, 1, 2), (0, 1, 2)]), (TwoRounds, [(0, 2), (1,), ()])]
    )
    def test_a_member_knows_before_applying_a_step_which_shards_sync_strategy_state_it_will_hold_afterwards(
        self, sync: type[GradientSync[Tensor]], after: list[tuple[int, ...]]
    ) -> None:
        engines, deal = [engine(sync(), 3, (2,)) for _ in range(3)], [[0, 2], [1], []]
        for one, carried in zip(engines, deal, strict=True):
            contribute(one, 0, {shard: torch.ones(2) for shard in carried})
        engines[2].open(Step(0))
        outcomes = finish_all(engines, deal)
        assert [one.state_shards for one in engines] == [(0, 1, 2)] * 3
        assert [one.state_shards_when_applied for one in engines] == after
        for one, outcome in zip(engines, outcomes, strict=True):
            one.apply(outcome)
        assert [one.state_shards for one in engines] == after

    def test_a_gradient_that_a_sync_strategy_stores_and_returns_is_not_overwritten_by_the_next_step(self) -> None:
        class Lazy(GradientSync[Tensor]):
            reads_grad_later = False

            async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
                comm.stage("first", bucket.grad)
                return bucket.grad

        one = engine(Lazy(), 1, (2,))
        contribute(one, 0, {0: torch.ones(2)})
        results = one.finish(shards_of([[0]]), 0)
        one.apply(results)
        contribute(one, 1, {0: torch.zeros(2)})
        assert results.gradients[0].tolist() == [1, 1]
        assert one.export_shard(Shard(0)).tensors[0].tolist() == [1, 1]

    def test_a_sync_strategys_random_generators_use_the_documented_seeds_and_advance_between_calls(self) -> None:
        drawn = {}

        async def reduce(bucket: Bucket, comm: Comm) -> Tensor:
            drawn[comm.shard] = [torch.rand(2, generator=comm.rng(scope)) for scope in ("shard", "step", "shard")]  # type: ignore[arg-type]
            return await comm.mean(bucket.grad)

        contribute(engine(Custom(reduce), 2, (2,)), 3, {0: torch.ones(2), 1: torch.ones(2)})
        for shard, (first, common, second) in drawn.items():
            own = torch.rand(4, generator=generator(f"orch/1/sync/7/3/0/{shard}"))
            assert torch.equal(torch.cat([first, second]), own)
            assert torch.equal(common, torch.rand(2, generator=generator("orch/1/sync/7/3/0/step")))

    def test_the_random_generator_for_sync_strategies_gives_fixed_known_values_for_a_given_seed(self) -> None:
        made = generator("orch/1/sync/7/3/0/step")
        assert made.initial_seed() == 9052513742798858935
        assert torch.randint(0, 1000, (4,), generator=made).tolist() == [643, 769, 303, 593]
