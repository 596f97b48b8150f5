"""A sync strategy's coroutine for one shard and bucket, and the `Comm` object through which it communicates."""

import hashlib
import weakref
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.contracts.sync import Comm
from orch_runtime.dataplane.reduce.gather_round import Gather
from orch_runtime.dataplane.reduce.rounds import Operation

Scope = Literal["shard", "job"]
type Result = Tensor | tuple[Tensor, ...]  # of a round: a sum, or what was gathered


class Request:
    """An awaitable with which a sync strategy requests one collective operation and receives its result."""

    def __init__(self, operation: Operation | Gather, given: Tensor) -> None:
        self.operation = operation
        self.given = given
        self.value = given.detach()

    def __await__(self) -> Generator[Request, Any, Any]:
        return (yield self)


class ShardComm(Comm[Tensor]):
    """The object through which a sync strategy communicates and keeps state, for one shard and gradient bucket.

    The strategy's changes to its state are collected in the dictionary `staged`, and committed when the step ends.

    `weights` is a function that returns the values of the bucket's parameters. It makes a new copy on each call, so a
    strategy that modifies the result affects neither the model nor another shard.
    """

    def __init__(
        self,
        *,
        step: GlobalStep,
        shard: Shard,
        shards: int,
        seed: int,
        bucket: int,
        read: Callable[[str, Shard | None, int, Tensor | None], Tensor],
        weights: Callable[[str | None], Tensor],
    ) -> None:
        self.step = step
        self.shard = shard
        self.shards = shards
        self.staged: dict[tuple[str, Scope], Tensor] = {}
        self.logged: dict[str, float] = {}
        self._weights = weights
        self._seed = seed
        self._bucket = bucket
        self._read = read
        self._generators: dict[str, torch.Generator] = {}

    async def sum(self, value: Tensor) -> Tensor:
        return await self._round("sum", value)

    async def mean(self, value: Tensor) -> Tensor:
        return await self._round("mean", value)

    async def gather(self, value: Tensor) -> Sequence[Tensor]:
        self._check("gather", value)
        gathered: tuple[Tensor, ...] = await Request(Gather.of(value), value)
        return gathered

    def weights(self, name: str | None = None) -> Tensor:
        return self._weights(name)

    def log(self, **values: Tensor | float) -> None:
        for name, value in values.items():
            try:
                self.logged[name] = float(value)
            except (TypeError, ValueError, RuntimeError) as error:
                raise StrategyError(f"comm.log({name}=...) takes a number or a tensor with one element") from error

    def state(self, name: str, *, like: Tensor | None = None, scope: Scope = "shard") -> Tensor:
        return self._read(name, self.shard if scope == "shard" else None, self._bucket, like)

    def stage(self, name: str, value: Tensor, *, scope: Scope = "shard") -> None:
        self.staged[name, scope] = value.detach()

    def rng(self, scope: Literal["shard", "step"]) -> torch.Generator:
        if scope not in self._generators:
            who = str(self.shard) if scope == "shard" else "step"
            self._generators[scope] = generator(f"orch/1/sync/{self._seed}/{self.step}/{self._bucket}/{who}")
        return self._generators[scope]

    async def _round(self, name: Literal["sum", "mean"], value: Tensor) -> Tensor:
        self._check(name, value)
        total: Tensor = await Request(Operation(name, value.dtype, tuple(value.shape)), value)
        return total

    def _check(self, name: str, value: Tensor) -> None:
        if getattr(value, "layout", None) != torch.strided:
            raise StrategyError(f"comm.{name} takes a dense tensor, not {type(value).__name__}")


async def mean_of(value: Tensor, comm: ShardComm) -> Tensor:
    return await comm.mean(value)


async def gather_carried(value: Tensor, comm: ShardComm) -> Tensor:
    """All-gather one shard's `value` through `comm`, and return `value` unchanged.

    The gathered tensors are not returned. The step stores the result of every collective operation, and the caller
    reads them there.
    """
    await comm.gather(value)
    return value


def generator(text: str) -> torch.Generator:
    """Return a torch generator seeded with the first 8 bytes of the SHA-256 of `text`."""
    generator = torch.Generator()
    generator.manual_seed(int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big"))
    return generator


Reducer = Callable[[ShardComm], Coroutine[Any, Any, Tensor]]  # a strategy, given one shard's part of a bucket


class Run:
    """One call of a sync strategy's coroutine for one shard. It is awaiting a collective operation or has returned."""

    def __init__(self, strategy: str, bucket: int, comm: ShardComm, reduce: Reducer) -> None:
        self.comm = comm
        self.rounds = 0  # requests made
        self.result: Tensor | None = None
        self._strategy = strategy
        self._bucket = bucket
        self._coroutine = reduce(comm)
        self._protected_tensors: list[tuple[weakref.ref[Tensor], int]] = []  # with the versions that they must keep

    @property
    def where(self) -> str:
        """A description of this coroutine for error messages: its strategy, bucket, shard and step."""
        return f"strategy {self._strategy}, bucket {self._bucket}, shard {self.comm.shard}, step {self.comm.step}"

    def advance(self, result: Result | None) -> Request | None:
        """Resume the sync strategy's coroutine with the result that it awaits, or start it with None.

        Return its next request, or None if it returned.
        """
        for value in () if result is None else (result,) if isinstance(result, Tensor) else result:
            self.protect(value)
        alive = [(tensor, version) for ref, version in self._protected_tensors if (tensor := ref()) is not None]
        request = self._resume(result)
        if any(tensor._version != version for tensor, version in alive):
            raise StrategyError(
                f"{self.where}: it changed its contribution or a round's result in place; both are needed again if a "
                f"worker dies, so copy them first"
            )
        if request is not None:
            self.rounds += 1
        return request

    def close(self) -> None:
        """Close the coroutine without finishing it."""
        self._coroutine.close()

    def protect(self, tensor: Tensor) -> None:
        """Forbid the sync strategy to modify `tensor`, which is an input or a result of a collective operation.

        If the strategy modifies it anyway, :meth:`advance` raises StrategyError.
        """
        self._protected_tensors.append((weakref.ref(tensor), tensor._version))

    def _resume(self, result: Result | None) -> Request | None:
        try:
            request = self._coroutine.send(result)
        except StopIteration as end:
            if not isinstance(end.value, Tensor):
                raise StrategyError(f"{self.where}: it returned {type(end.value).__name__}, not a tensor") from None
            self.result = end.value.detach() if end.value.requires_grad else end.value
            return None
        except StrategyError as error:
            raise StrategyError(f"{self.where}: {error}") from error
        except Exception as error:  # a plugin's code: whatever it raises is its error
            raise StrategyError(f"{self.where}: {type(error).__name__}: {error}") from error
        if not isinstance(request, Request):
            raise StrategyError(f"{self.where}: it may await only comm.sum(), comm.mean() and comm.gather()")
        return request
