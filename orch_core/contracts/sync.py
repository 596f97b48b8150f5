"""The interface of gradient sync plugins.

A strategy is a coroutine that runs once per shard, as if each shard had its own worker. A shard is a fixed part of the
global batch, that is, a micro-batch. For example::

    class TopK(GradientSync[Tensor]):
        lossy = True

        async def reduce(self, bucket, comm):
            grad = bucket.grad + comm.state("residual", like=bucket.grad)
            kept = top(grad, self.k)
            comm.stage("residual", grad - kept)
            return await comm.mean(kept)

A *round* is one call of :meth:`Comm.sum`, :meth:`Comm.mean` or :meth:`Comm.gather` by all shards. A strategy is fault
tolerant without further work if it follows these rules:

* Change state only through :meth:`Comm.stage`. Never modify ``bucket.grad`` or the result of a round.
* Take random numbers only from :meth:`Comm.rng`.
* Refer to shards, never to workers.
* Issue the same rounds with the same shapes on every shard, and return the same tensor from all of them. (The values
  passed to :meth:`Comm.gather` may differ in their first dimension.)

The results of rounds are kept until the step is applied, so a surviving worker can replay a lost shard.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, Literal, TypeVar, final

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
    """One shard's gradients for a group of parameters that are synchronized together.

    `grad` is flat, contiguous, 64-byte aligned and never empty. It is float32 for float32, bfloat16 and float16
    parameters (which are summed in float32) and float64 for float64 parameters. Complex parameters appear as pairs of
    reals.
    """

    index: int
    grad: T
    parameters: Sequence[BucketParameter[T]]


@dataclass(frozen=True, slots=True)
class Keeper:
    """The description of one member that :meth:`GradientSync.owners` receives."""

    host: str
    serves: bool = False  # a dedicated server: it computes no gradients
    leaves: bool = False  # it was asked to leave, and exits once others have taken over its state


class Comm(ABC, Generic[T]):
    """The collectives, state and random numbers available to a strategy for one shard, bucket and step."""

    step: GlobalStep  # the global step; evaluations do not count
    shard: Shard
    shards: int  # the shard count

    @abstractmethod
    async def sum(self, value: T) -> T:
        """Sum a tensor over all shards, in a fixed order that does not depend on the workers.

        Args:
            value: This shard's contribution, with the same shape on every shard.

        Returns:
            The sum. Shards share this tensor, so do not modify it.
        """

    @abstractmethod
    async def mean(self, value: T) -> T:
        """Average a tensor over all shards: :meth:`sum` multiplied by ``1 / shards``.

        Args:
            value: This shard's contribution, with the same shape on every shard. An integer tensor is an error.

        Returns:
            The mean. Do not modify it.
        """

    async def gather(self, value: T) -> Sequence[T]:
        """Collect a tensor from every shard.

        Every value is sent to every other worker, so the traffic grows with the shard count.

        Args:
            value: This shard's contribution. Its first dimension may differ between shards.

        Returns:
            The values of all shards, in shard order. Do not modify them.
        """
        raise NotImplementedError(f"{type(self).__name__} cannot gather")

    @abstractmethod
    def state(self, name: str, *, like: T | None = None, scope: Literal["shard", "job"] = "shard") -> T:
        """Return strategy state that an earlier step stored with :meth:`stage`.

        Args:
            name: The name under which the state was staged.
            like: A template: if nothing was staged yet, the result is zeros shaped like this tensor. Without a
                template, reading state that no shard has ever staged raises StrategyError.
            scope: "shard" for state that belongs to this shard and moves with it between workers, or "job" for state
                that is the same for all shards.

        Returns:
            The stored tensor. Do not modify it.
        """

    @abstractmethod
    def stage(self, name: str, value: T, *, scope: Literal["shard", "job"] = "shard") -> None:
        """Store strategy state for later steps. The change takes effect only if the current step is applied.

        Args:
            name: The name by which :meth:`state` returns the value.
            value: The new state.
            scope: As for :meth:`state`. With "job", every shard must stage a bitwise identical value, so derive it only
                from the results of rounds and from ``rng("step")``.
        """

    @abstractmethod
    def rng(self, scope: Literal["shard", "step"]) -> Any:
        """Return a CPU ``torch.Generator`` that is seeded from the job's seed, the step and the bucket.

        Args:
            scope: "step" for the same numbers on all shards, or "shard" to include the shard in the seed.
        """


class GradientSync(ABC, Generic[T]):
    """The base class of gradient sync strategies.

    Each worker process has one instance. Keep training state in :meth:`Comm.stage`, not in the instance. The module's
    docstring has an example and the rules.
    """

    lossy: ClassVar[bool] = False  # a worker's death may reset shard state; the summary then has bit_exact: false
    deterministic: ClassVar[bool] = True  # same inputs, same bits
    # reduce() reads bucket.grad after its first await. False saves a copy per shard, unless there is shard state, whose
    # loss makes the step's coroutines run again.
    reads_grad_later: ClassVar[bool] = True
    is_mean: ClassVar[bool] = False  # reduce() only returns comm.mean(bucket.grad), so orch may skip calling it
    adds_bfloat16: bool = False  # with `is_mean`: each shard's gradient, and each sum of two, is rounded to bfloat16

    def __init_subclass__(cls, **arguments: Any) -> None:
        """Reset the inherited flags that describe another :meth:`reduce` than the one of the new class."""
        super().__init_subclass__(**arguments)
        for flag, default in (("is_mean", False), ("reads_grad_later", True)):
            declaring = next(base for base in cls.__mro__ if flag in vars(base))
            if getattr(cls, flag) != default and getattr(declaring, "reduce", None) is not cls.reduce:
                setattr(cls, flag, default)

    @property
    @final
    def supports_sharded_models(self) -> bool:
        """Whether each process of a worker can exchange its part of a model: for a plain mean without owners."""
        return self.is_mean and type(self).owners is GradientSync.owners

    @abstractmethod
    async def reduce(self, bucket: Bucket[T], comm: Comm[T]) -> T:
        """Combine one shard's gradients with those of the other shards. Called for each shard, bucket and step.

        Args:
            bucket: This shard's gradients.
            comm: The collectives and state for this shard, bucket and step.

        Returns:
            The gradient to apply, shaped like ``bucket.grad`` and identical on all shards.
        """

    def owners(
        self, sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]]
    ) -> Sequence[Collection[int]]:
        """Choose the members that own each parameter. By default every member owns every parameter.

        Only a parameter's owners keep its optimizer state and update it; they send the new value to the other members.
        All members call this method when a view begins and must get the same result, so it must be a pure function.

        Args:
            sizes: The size of each parameter in bytes.
            members: The members of the view.
            held: For each parameter, the indices of the members that hold its optimizer state now. Moving that state
                takes time.

        Returns:
            For each parameter, the indices of its owners: at least one, or two if the job should continue when an owner
            dies.
        """
        return [range(len(members))] * len(sizes)
