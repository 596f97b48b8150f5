"""The gradient sync contract: a strategy is a coroutine over shards, written as if there were one worker per shard.

::

    class TopK(GradientSync[Tensor]):
        lossy = True

        async def reduce(self, bucket, comm):
            grad = bucket.grad + comm.state("residual", like=bucket.grad)
            kept = top(grad, self.k)
            comm.stage("residual", grad - kept)
            return await comm.mean(kept)

Rules that make fault tolerance free:

* no mutation except through :meth:`Comm.stage`, and never of ``bucket.grad`` or of a round's result;
* randomness from :meth:`Comm.rng` only;
* address shards, never workers;
* every shard issues the same rounds with the same shapes, and all of them return the same tensor. (What
  :meth:`Comm.gather` collects may differ in its first dimension.)

Results of rounds are kept until the step is applied, so a lost shard is replayed on a survivor.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, Literal, TypeVar

from orch_core.contracts.ids import GlobalStep, Shard

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class BucketParameter(Generic[T]):
    """One parameter's part of a bucket; `grad` is a view into the bucket's flat tensor, in the parameter's shape."""

    name: str
    shape: tuple[int, ...]
    grad: T


@dataclass(frozen=True, slots=True)
class Bucket(Generic[T]):
    """Parameters whose gradients travel together.

    `grad` is flat, contiguous and 64-byte aligned: float32 for parameters of float32, bfloat16 and float16 (they are
    added in float32), float64 for float64; complex parameters appear as pairs of reals. It is one shard's gradient,
    and never empty.
    """

    index: int
    grad: T
    parameters: Sequence[BucketParameter[T]]


@dataclass(frozen=True, slots=True)
class Keeper:
    """A member, as :meth:`GradientSync.owners` sees it."""

    host: str
    serves: bool = False  # a dedicated server: it computes no gradients
    leaves: bool = False  # it has been asked to go, and goes once others have what it has


class Comm(ABC, Generic[T]):
    """What a strategy may do, for one shard, bucket and step."""

    step: GlobalStep  # of the script: evaluations are none
    shard: Shard
    shards: int  # V

    @abstractmethod
    async def sum(self, value: T) -> T:
        """One round: the canonical sum of every shard's `value`. All shards get the same tensor: do not change it."""

    @abstractmethod
    async def mean(self, value: T) -> T:
        """:meth:`sum` times 1/V (for integers: an error)."""

    async def gather(self, value: T) -> Sequence[T]:
        """One round: every shard's `value`, in the order of shards. Their first dimensions may differ. Do not change
        them.

        Nothing is added up, so each value goes to every other worker: what is sent grows with the number of shards.
        """
        raise NotImplementedError(f"{type(self).__name__} cannot gather")

    @abstractmethod
    def state(self, name: str, *, like: T | None = None, scope: Literal["shard", "job"] = "shard") -> T:
        """The state staged under `name` in an earlier step; zeros shaped as `like` if there is none.

        Scope "shard" is this shard's own and travels with it; "job" is the same for all shards. Do not change it.
        """

    @abstractmethod
    def stage(self, name: str, value: T, *, scope: Literal["shard", "job"] = "shard") -> None:
        """Make `value` the state from the next step on, if this step is applied.

        With scope "job" every shard must stage the same bits (from results of rounds and rng("step")).
        """

    @abstractmethod
    def rng(self, scope: Literal["shard", "step"]) -> Any:
        """A generator (torch.Generator on the CPU) seeded from (seed, step, bucket) and, for "shard", the shard."""


class GradientSync(ABC, Generic[T]):
    """A gradient sync strategy. One instance per worker process; keep no state of training in it."""

    lossy: ClassVar[bool] = False  # shard state may be reset by a death; the summary then says bit_exact: false
    deterministic: ClassVar[bool] = True  # same inputs, same bits
    reads_grad_later: ClassVar[bool] = True  # after the first await; False saves a copy of bucket.grad per shard,
    # unless there is shard state: when that is lost, the step's coroutines run again
    is_mean: ClassVar[bool] = False  # reduce() returns comm.mean(bucket.grad) and does nothing else: it may be left out
    adds_bfloat16: bool = False  # with `is_mean`: each shard's gradient, and each sum of two, is rounded to bfloat16

    @abstractmethod
    async def reduce(self, bucket: Bucket[T], comm: Comm[T]) -> T:
        """Called once per shard, bucket and step. Returns the gradient to apply, shaped like bucket.grad."""

    def owners(
        self, sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]]
    ) -> Sequence[Collection[int]]:
        """Which members own each parameter: only they keep its optimizer state and update it, and they send the others
        its new value. A strategy that does not define this lets every member own everything.

        `sizes`: bytes of each parameter. `held`: who has its optimizer state now; what moves costs time. Members are
        given as their indices, and each parameter needs at least one. Two let a job go on when one dies. A pure
        function: all members call it when a view begins, and must come to the same answer.
        """
        return [range(len(members))] * len(sizes)
