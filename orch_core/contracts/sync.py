"""The interface of gradient sync plugins. :class:`GradientSync` has an example and the rules."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, final

from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.contracts.routes import Group, Peer


@dataclass(frozen=True, slots=True)
class BucketParameter[T]:
    """The gradient of one model parameter within a :class:`Bucket`.

    Attributes:
        name: The parameter's name.
        shape: The parameter's shape.
        grad: A view into the bucket's flat gradient, in the parameter's shape.
        has_grad: Whether this shard has computed a gradient for the parameter. If not, `grad` is zero.
    """

    name: str
    shape: tuple[int, ...]
    grad: T
    has_grad: bool = True


@dataclass(frozen=True, slots=True)
class Bucket[T]:
    """The gradients that one shard (micro-batch) has produced for a group of parameters that are sent together.

    Attributes:
        index: The bucket's position among the model's buckets, counted from 0.
        grad: The gradients as one flat, contiguous, 64-byte aligned tensor, which is never empty. The dtype is float64
            if the bucket has a float64 parameter, and otherwise float32. Complex numbers appear as pairs of reals.
        parameters: The same gradients, split by parameter.
        absent: The ranges of `grad` that belong to parameters for which this shard has computed no gradient. If no
            shard has computed one, orch discards that part of the strategy's result, and the parameter's ``.grad``
            does not change. A strategy with error feedback must therefore not send its residual for these ranges.
    """

    index: int
    grad: T
    parameters: Sequence[BucketParameter[T]]
    absent: Sequence[slice] = ()


@dataclass(frozen=True, slots=True)
class Keeper:
    """A worker that :meth:`GradientSync.owners` can choose to keep a parameter's optimizer state.

    Attributes:
        host: The host on which the worker runs.
        serves: Whether the worker is a dedicated parameter server, which computes no gradients.
        leaves: Whether the worker is leaving the job. It exits when other workers have taken over its state.
        has_loaded: Whether the blocks that are listed for the worker are in its memory. When a job starts or resumes,
            every worker is listed for every block, because it could load any of them.
    """

    host: str
    serves: bool = False
    leaves: bool = False
    has_loaded: bool = True


class BlockPlacement(ABC):
    """The policy that chooses the processes which hold the blocks of partitioned weights, such as embedding tables.

    Attributes:
        copies: The number of holders that each block should have. The job's status reports missing copies.
        step_bytes: How many bytes of blocks a process receives before each step, while blocks move.
    """

    copies: int
    step_bytes: int

    @abstractmethod
    def place(
        self, sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]]
    ) -> Sequence[Collection[int]]:
        """Choose each block's holders from `sizes`, `members` and `held`, as in :meth:`GradientSync.owners`."""

    def expect_servers(self, count: int) -> None:
        """Note that the job should have `count` dedicated servers, which is fewer than at first after `orch drain`.

        orch calls this before each call of :meth:`place`. By default it does nothing.
        """


class Comm[T](ABC):
    """The collective operations, stored state and random numbers that :meth:`GradientSync.reduce` can use.

    Each object belongs to one shard (micro-batch), one bucket and one step.

    Attributes:
        step: The number of the training step. Evaluations do not count as steps.
        shard: The index of this shard, counted from 0.
        shards: The number of shards into which the global batch is split.

    Example::

        class Smoothed(GradientSync):
            async def reduce(self, bucket, comm):
                previous = comm.state("average", like=bucket.grad, scope="job")
                average = 0.9 * previous + 0.1 * await comm.mean(bucket.grad)
                comm.stage("average", average, scope="job")
                return average
    """

    step: GlobalStep
    shard: Shard
    shards: int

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

    def weights(self, name: str | None = None) -> T:
        """Return a new CPU copy of the bucket's weights, in the form of ``bucket.grad``.

        With the `name` of one of the bucket's parameters, return only its weights, in the form of its `grad`.
        """
        raise NotImplementedError(f"{type(self).__name__} has no weights")

    def log(self, **values: T | float) -> None:
        """Record `values` in the job's curves as ``sync/NAME``, each averaged over the step's shards and buckets."""
        raise NotImplementedError(f"{type(self).__name__} cannot log")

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
                from the results of collective operations and from ``rng("step")``.
        """

    @abstractmethod
    def rng(self, scope: Literal["shard", "step"]) -> Any:
        """Return a CPU ``torch.Generator`` that is seeded from the job's seed, the step and the bucket.

        Args:
            scope: "step" for the same numbers on all shards, or "shard" to include the shard in the seed.
        """


class GradientSync[T](ABC):
    """The base class of gradient sync strategies, which combine the gradients of a training step into one gradient.

    orch splits each global batch into *shards* (micro-batches), and calls :meth:`reduce` as if each shard had its own
    worker. If a worker dies, another worker repeats the calls for the lost shards. So a strategy needs no code for
    failures, provided that it follows these rules:

    * Store state only with :meth:`Comm.stage`. Never modify ``self``, ``bucket.grad`` or a tensor from `comm`.
    * Take random numbers only from :meth:`Comm.rng`.
    * Do not depend on the worker, for example on its process id, host name or clock.
    * Call the same collective operations with the same shapes for every shard, and return the same result. Only the
      first dimension of a tensor for :meth:`Comm.gather` may differ between shards.

    A subclass that overrides :meth:`reduce` does not inherit the values of `is_mean` and `reads_grad_later`. For a
    complete plugin, see docs/guide/writing-a-sync-plugin.md. In the signatures, `T` stands for ``torch.Tensor``.

    Attributes:
        lossy: Set this to True if the strategy stores state for each shard. A worker's death may reset that state, and
            the job's summary then has ``bit_exact: false``.
        deterministic: Set this to False if equal inputs may give results that are not bit-identical.
        reads_grad_later: Set this to False if :meth:`reduce` never reads ``bucket.grad`` after its first ``await``.
            That saves one copy of the gradient per shard, unless the strategy stores state for each shard.
        is_mean: Set this to True if :meth:`reduce` only returns ``comm.mean(bucket.grad)``. orch may then compute the
            mean without calling the method.
        whole_gradient: Set this to True to get all trained parameters in one bucket, as a norm or a distance needs.
        adds_bfloat16: Whether orch rounds each shard's gradient, and each partial sum, to bfloat16. Requires `is_mean`.
        adds_on_servers: Whether the job's dedicated servers compute all sums and means, as long as it has any. Small
            tensors and GPUs then use :meth:`routes` too, and by default the servers take turns at adding.

    Example::

        from orch_core.dataplane import GradientSync

        class Clipped(GradientSync):
            async def reduce(self, bucket, comm):
                return await comm.mean(bucket.grad.clamp(-1, 1))
    """

    lossy: ClassVar[bool] = False
    deterministic: ClassVar[bool] = True
    reads_grad_later: ClassVar[bool] = True
    is_mean: ClassVar[bool] = False
    whole_gradient: ClassVar[bool] = False
    adds_bfloat16: bool = False
    adds_on_servers: bool = False

    def __init_subclass__(cls, **arguments: Any) -> None:
        """Reset the inherited flags `is_mean` and `reads_grad_later` if the subclass overrides :meth:`reduce`."""
        super().__init_subclass__(**arguments)
        for flag, default in (("is_mean", False), ("reads_grad_later", True)):
            declaring = next(base for base in cls.__mro__ if flag in vars(base))
            if getattr(cls, flag) != default and getattr(declaring, "reduce", None) is not cls.reduce:
                setattr(cls, flag, default)

    @property
    @final
    def supports_sharded_models(self) -> bool:
        """Whether the strategy works for a model that `--procs-per-worker` splits over several processes.

        Such a strategy must set `is_mean`, and must neither override `owners` nor set `adds_on_servers`.
        """
        return self.is_mean and type(self).owners is GradientSync.owners and not self.adds_on_servers

    @abstractmethod
    async def reduce(self, bucket: Bucket[T], comm: Comm[T]) -> T:
        """Combine one shard's gradients with those of the other shards. Called for each shard, bucket and step.

        Args:
            bucket: This shard's gradients.
            comm: The collectives and state for this shard, bucket and step.

        Returns:
            The gradient to apply, shaped like ``bucket.grad`` and identical on all shards.
        """

    def routes(self, peers: Sequence[Peer]) -> Sequence[Group | Peer] | None:
        """Choose who sends what to whom in :meth:`Comm.sum` and :meth:`Comm.mean`. The choice never affects the result.

        orch splits a large tensor into chunks, which use the returned trees in turn. Every worker calls this method
        when the set of workers changes, so the result must depend only on the argument.

        Args:
            peers: At least two processes. Those of one host are adjacent, and neighbours usually compute consecutive
                shards. Only sums of consecutive shards can be added early, so groups of neighbours send the least.

        Returns:
            One or more trees, each of which contains every peer exactly once. With None, which is the default, orch
            uses the routes of the all-reduce plugin, or one flat group if that plugin is not installed.
        """
        return None

    def owners(
        self, sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]]
    ) -> Sequence[Collection[int]]:
        """Choose the workers that own each parameter. By default every worker owns every parameter.

        Only a parameter's owners keep its optimizer state and update it; they send the new value to the other workers.
        Every worker calls this method when the set of workers changes, so the result must depend only on the arguments.

        Args:
            sizes: The size of each parameter in bytes.
            members: The workers that train together.
            held: For each parameter, the indices in `members` of the workers that have its optimizer state now. Prefer
                these workers, because moving the state takes time.

        Returns:
            For each parameter, the indices of its owners in `members`. A parameter needs at least one owner, or two if
            the job should continue when an owner dies.
        """
        return [range(len(members))] * len(sizes)

    def block_placement(self) -> BlockPlacement | None:
        """Return the policy that places partitioned weights, or None if the strategy does not support such weights."""
        return None
