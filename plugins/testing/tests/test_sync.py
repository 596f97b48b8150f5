"""Strategies that break a rule: the suite names the rule, and shows the line. Those lines end with `# here`."""

import functools
import os
import random
import sys
import threading
import time
from collections.abc import Callable

import numpy as np
import pytest
import torch

from orch_core.dataplane import Bucket, Comm, GradientSync, Group, Tensor
from orch_testing import sync_runner
from orch_testing.sync import AllReduce, SyncSuite
from orch_testing.sync_rules import RuleBroken


class HiddenState(GradientSync):
    """keep state with comm.stage, so that it moves with its shard"""

    def __init__(self) -> None:
        self.velocity = 0.0

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        mean = await comm.mean(bucket.grad)
        self.velocity = 0.9 * self.velocity + mean.sum().item()  # here
        return mean * self.velocity


class HiddenInAList(GradientSync):
    """reduce changes self.seen: keep state"""

    seen: list[int] = []  # noqa: RUF012

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        self.seen.append(bucket.index)  # here
        return await comm.mean(bucket.grad)


class UnkeyedDice(GradientSync):
    """reduce draws from torch's global generator: draw with generator=comm.rng"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        dice = torch.rand(bucket.grad.shape)  # here
        return await comm.mean(bucket.grad * (dice < 0.5))


class PythonsDice(GradientSync):
    """reduce draws from the global generator of random"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad * random.random())  # here


class NumpysDice(GradientSync):
    """reduce draws from numpy's global generator"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad * np.random.rand())  # here


class FewerRounds(GradientSync):
    """shard 3 returned after 1 round, but shard 0 goes on; every shard must issue the same rounds"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        mean = await comm.mean(bucket.grad)
        if comm.shard == 3:
            return mean  # here
        return await comm.mean(mean)


class RoundsByGradient(GradientSync):
    """shard 1 asks for a sum of int64\\[\\] in round 0, but another shard for a mean"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        if not bucket.grad.any():
            await comm.sum(torch.tensor(1))  # here
        return await comm.mean(bucket.grad)


class ScaledGradient(GradientSync):
    """reduce changes bucket.grad in place: copy it first"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        bucket.parameters[0].grad.div_(2)  # here
        return await comm.mean(bucket.grad)


class ClippedByNumpy(GradientSync):
    """reduce changes bucket.grad in place"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        np.clip(bucket.grad.numpy(), -0.1, 0.1, out=bucket.grad.numpy())  # here
        return await comm.mean(bucket.grad)


class ScaledResult(GradientSync):
    """reduce changes a round's result in place"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        mean = await comm.mean(bucket.grad)
        mean *= 2  # here
        return mean


class StateInPlace(GradientSync):
    """reduce changes comm.state\\('residual'\\) in place"""

    lossy = True

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        residual = comm.state("residual", like=bucket.grad)
        residual += bucket.grad  # here
        comm.stage("residual", residual / 2)
        return await comm.mean(residual)


class KnowsItsWorker(GradientSync):
    """reduce asks os.getpid\\(\\), which every worker answers differently: address shards"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad * (os.getpid() % 2))  # here


class Raises(GradientSync):
    """shard 0: ZeroDivisionError: division by zero"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad / self.scale(comm))

    def scale(self, comm: Comm) -> float:
        return 1 / comm.shard  # here


class WrongShape(GradientSync):
    """shard 0 returned torch.float32 of shape \\(2,"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return (await comm.mean(bucket.grad))[:2]  # here


class NotTheSame(GradientSync):
    """shard 1 returned something else than shard 0"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        mean = await comm.mean(bucket.grad)
        return mean * comm.shard  # here


class Sleeps(GradientSync):
    """shard 0 may await only comm.sum"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        await _anything()  # here
        return await comm.mean(bucket.grad)


class _anything:  # noqa: N801
    def __await__(self) -> object:
        yield self


class OnlyFloat32(GradientSync):
    """with float64 parameters shard 0 returned torch.float32"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return (await comm.mean(bucket.grad)).float()  # here


class Undeclared(GradientSync):
    """a death may lose the state that a shard stages here: declare lossy = True"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        grad = bucket.grad + comm.state("residual", like=bucket.grad)
        comm.stage("residual", grad * 0.1)  # here
        return await comm.mean(grad)


class ReadsLater(GradientSync):
    """reduce reads bucket.grad after its first await: leave out reads_grad_later = False"""

    reads_grad_later = False

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        most = await comm.sum(bucket.grad.abs().max())
        return await comm.mean(bucket.grad / most)  # here


class NoMean(GradientSync):
    """reduce returns something else than comm.mean\\(bucket.grad\\): leave out is_mean = True"""

    is_mean = True

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return (await comm.mean(bucket.grad)).clamp(-0.1, 0.1)  # here


class ByTheClock(GradientSync):
    """other bits than with one worker; no gradient may depend on time.perf_counter\\(\\)"""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad * time.perf_counter())  # here


IN_A_STEP = "test_reduce_keeps_the_rules"


@pytest.mark.parametrize(
    ("strategy", "promise"),
    [
        *((strategy, IN_A_STEP) for strategy in (HiddenState, HiddenInAList, UnkeyedDice, PythonsDice, NumpysDice)),
        *((strategy, IN_A_STEP) for strategy in (FewerRounds, RoundsByGradient, ScaledGradient, ClippedByNumpy)),
        *((strategy, IN_A_STEP) for strategy in (ScaledResult, StateInPlace, KnowsItsWorker, Raises, WrongShape)),
        *((strategy, IN_A_STEP) for strategy in (NotTheSame, Sleeps)),
        (OnlyFloat32, "test_every_kind_of_parameter_goes_through"),
        (Undeclared, "test_a_death_in_the_step_gives_the_same_bits_unless_shard_state_was_lost"),
        (ReadsLater, "test_it_is_what_its_class_says"),
        (NoMean, "test_it_is_what_its_class_says"),
        (ByTheClock, "test_any_deal_gives_the_same_bits"),
    ],
)
def test_a_broken_rule_is_named_and_its_line_is_shown(strategy: type[GradientSync], promise: str) -> None:
    assert strategy.__doc__
    with pytest.raises(RuleBroken, match=strategy.__doc__) as caught:
        getattr(sync_runner.Suite(strategy), promise)()
    [broken] = caught.value.broken
    assert broken.line is not None
    assert broken.line.source.endswith("# here"), broken


class Unusual(GradientSync):
    """Nothing of this is forbidden: a table that is made once, measuring, other dtypes, a result with gaps."""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        began = time.perf_counter()
        signs = _signs(bucket.grad.numel())
        half = await comm.mean((bucket.grad * signs).bfloat16())
        spread = torch.stack([half.to(bucket.grad.dtype) * signs, half], dim=1)
        assert time.perf_counter() >= began
        return spread[:, 0]


@functools.cache
def _signs(size: int) -> Tensor:
    return torch.ones(size).index_fill_(0, torch.arange(0, size, 2), -1)


class TestUnusual(SyncSuite):
    most_sent = 1.0

    def make(self) -> Unusual:
        return Unusual()


def test_all_is_checked_and_measured_where_nothing_is_broken() -> None:
    said = list(sync_runner.check(AllReduce))
    assert [one["broken"] for one in said if "ended" in one] == [[]] * 10
    assert said[-1] == {"sent": 1.0}


class ClipsEachBucket(GradientSync):
    """The suite's ordinary gradients never reach this limit."""

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad * (1000 / bucket.grad.norm()).clamp(max=1))


class ClipsTheWhole(ClipsEachBucket):
    whole_gradient = True


@pytest.mark.parametrize(("strategy", "notes"), [(ClipsEachBucket, 1), (ClipsTheWhole, 0), (AllReduce, 0)])
def test_a_result_that_depends_on_the_buckets_is_noted_and_passes(strategy: type[GradientSync], notes: int) -> None:
    said = list(sync_runner.check(strategy))
    assert ["whole_gradient = True" in one["note"] for one in said if "note" in one] == [True] * notes
    assert "sent" in said[-1]


class Waits(GradientSync):
    entered, release = threading.Event(), threading.Event()

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        self.entered.set()
        self.release.wait()  # here
        return await comm.mean(bucket.grad)


def test_a_strategy_that_hangs_is_shown_with_its_line(monkeypatch: pytest.MonkeyPatch) -> None:
    class Thread(threading.Thread):
        def join(self, timeout: float | None = None) -> None:
            """The limit is over when it hangs."""
            Waits.entered.wait()

    monkeypatch.setattr(threading, "Thread", Thread)
    said = [one for one in sync_runner.check(Waits) if "begins" not in one]
    Waits.release.set()
    [broken] = said[0]["broken"]
    assert broken["sentence"] == "reduce hangs: it has not come back for 30 s"
    assert broken["source"].endswith("# here")
    assert said[1] == {"left_out": 9}


class Exits(GradientSync):
    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        sys.exit("enough")  # here


def test_a_strategy_that_exits_is_shown_with_its_line() -> None:
    [_, ended, _] = sync_runner.check(Exits)
    [broken] = ended["broken"]
    assert broken["sentence"] == "enough"
    assert broken["source"].endswith("# here")


@pytest.mark.parametrize("trace", [sys.settrace, sys.setprofile])
def test_a_debugger_or_a_coverage_tool_goes_on_after_it(trace: Callable[..., None]) -> None:
    before = sys.gettrace(), sys.getprofile()

    def tool(*_: object) -> None:
        return None

    trace(tool)
    try:
        sync_runner.Suite(AllReduce).observe()
        assert tool in (sys.gettrace(), sys.getprofile())
    finally:
        sys.settrace(before[0])
        sys.setprofile(before[1])


def by_call_count(self, peers):
    self.calls = getattr(self, "calls", 0) + 1
    return [Group(peers, adders=[peers[self.calls % len(peers)]])]


@pytest.mark.parametrize(
    ("routes", "sentence"),
    [
        (lambda self, peers: [Group(peer for peer in peers if not peer.serves)], r"1 server\(s\)\): tree 0 lacks Peer"),
        (lambda self, peers: [Group([*peers[:7], peers[7]])], "with 2 peers .* raised IndexError"),
        (lambda self, peers: [Group(peers, [peers[os.getpid() % len(peers)]])], r"routes\(\) asks os.getpid"),
        (by_call_count, "different trees for the same peers"),
    ],
)
def test_routes_that_fail_for_some_jobs_or_depend_on_earlier_calls_are_found(routes, sentence):
    suite = SyncSuite()
    suite.make = type("Routed", (AllReduce,), {"routes": routes, "__module__": __name__})
    with pytest.raises(RuleBroken, match=sentence):
        suite.test_its_routes_are_valid()
