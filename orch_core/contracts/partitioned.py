"""The interface for weights that are too large for one process, such as an embedding table. It is provisional.

Such a *partitioned state* consists of *blocks*, each of which only a few processes hold. A plugin knows what the blocks
contain and how to update them. The runtime places, copies and stores them, and carries the plugin's messages::

    forward pass        holders.ask(request)  ->  answer(request) on one holder of each block
    backward pass       holders.collect(gradient)
    end of the step     add(gradients of all shards) on every holder
    optimizer.step()    update(sum) on every holder

A *message* is a sequence of CPU tensors that only the plugin interprets. In the signatures, `T` is ``torch.Tensor``.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from math import prod
from typing import Any

_FLOAT_BYTES = 4
_omits_blocks = ContextVar("omits_blocks", default=False)
_warning_recipient: Callable[[str], None] | None = None


@dataclass(frozen=True, slots=True)
class BlockLayout:
    """The float32 tensors of a partitioned state, and their division into blocks along the first dimension.

    Attributes:
        names: The name of each tensor. The first one holds the weights, and the others the optimizer's state.
        shape: The shape that all whole tensors have.
        block_length: The extent of a block in the first dimension. The last block may be shorter.
    """

    names: tuple[str, ...]
    shape: tuple[int, ...]
    block_length: int

    @property
    def count(self) -> int:
        """The number of blocks."""
        return -(-self.shape[0] // self.block_length)

    def span(self, block: int) -> range:
        """Return the indices in the first dimension that belong to `block`."""
        return range(block * self.block_length, min(self.shape[0], (block + 1) * self.block_length))

    def bytes_of(self, block: int) -> int:
        """Return the size of `block` in all tensors together."""
        return len(self.span(block)) * prod(self.shape[1:]) * len(self.names) * _FLOAT_BYTES


class Holders[T](ABC):
    """The runtime's connection from a partitioned state to the processes that hold its blocks."""

    @abstractmethod
    def ask(self, request: Sequence[T], blocks: Collection[int]) -> Sequence[tuple[Sequence[T], Sequence[T]]] | None:
        """Read from the blocks in the version that this process's script has reached, even if holders fail meanwhile.

        Args:
            request: The message that says what to read.
            blocks: The blocks that the request concerns.

        Returns:
            Pairs of a part of the request and its answer, or None if the caller should use the initial values.
        """

    @abstractmethod
    def collect(self, gradient: Sequence[T], norm: float) -> T:
        """Add a gradient to the current backward pass.

        Args:
            gradient: The message with the gradient, which must not change afterwards.
            norm: The gradient's 2-norm.

        Returns:
            The gradient that autograd must pass to the state's handle.
        """


class PartitionedState[T](ABC):
    """Weights whose blocks are spread over a job's processes. A module offers them as its `partitioned_state`.

    Each result must be bit-identical on all processes, whichever other blocks a process holds or a message concerns.
    The runtime calls :meth:`answer` from any thread, but never while it changes the blocks in question.

    Attributes:
        layout: The tensors and their blocks.
        holders: The connection to the blocks' holders. It is None until the training loop begins.
        arrangement: A text that says which rows stand for what, or "". A checkpoint with another text is refused.
    """

    layout: BlockLayout
    holders: Holders[T] | None = None
    arrangement: str = ""

    @property
    @abstractmethod
    def handle(self) -> T:
        """The module's float32 parameter of two elements that stands for the weights in the script's optimizer.

        After a step, its gradient has the norm of the weights' gradient. So clipping and loss scaling take the weights
        into account, and the runtime learns by which factor they have scaled the gradient.
        """

    def check_setup(self) -> None:
        """Raise ConfigurationError if the script's set-up has done something that cannot apply to the blocks."""

    def check_handle(self) -> None:
        """Raise ConfigurationError if the script has written to the handle. Each process calls this after a step."""

    def accept_handle(self) -> None:
        """Take note that the writes to the handle so far were not the script's, as when a checkpoint is restored."""

    def check_options(self, options: Mapping[str, Any]) -> None:
        """Raise ConfigurationError for settings that :meth:`update` cannot apply. This precedes every update.

        Args:
            options: The handle's parameter group in the script's optimizer.
        """

    @abstractmethod
    def tensors(self, block: int) -> Sequence[T]:
        """Return the contiguous memory of `block` in each of the layout's tensors, and allocate it if necessary."""

    @abstractmethod
    def initialize(self, block: int) -> None:
        """Give `block` the values with which training begins."""

    @abstractmethod
    def drop(self, block: int) -> None:
        """Free the memory of `block`."""

    @abstractmethod
    def select(self, message: Sequence[T], blocks: Collection[int]) -> Sequence[T]:
        """Return the part of `message`, a request or a gradient, that concerns `blocks`."""

    @abstractmethod
    def answer(self, request: Sequence[T], undo: Sequence[Sequence[T]]) -> Sequence[T]:
        """Return the weights for `request` as they were before the updates with the `undo` records, newest first."""

    @abstractmethod
    def add(self, gradients: Sequence[Sequence[T]], factor: float = 1.0) -> Sequence[T]:
        """Return `factor` times the sum of one or more `gradients`, added in the given order."""

    @abstractmethod
    def squares(self, gradient: Sequence[T]) -> Sequence[float]:
        """Return the sum of squares of `gradient` in each block that it concerns."""

    @abstractmethod
    def update(self, gradient: Sequence[T], factor: float, options: Mapping[str, Any], number: int) -> Sequence[T]:
        """Update the weights and the optimizer's state.

        Args:
            gradient: The step's gradient for the blocks in this process.
            factor: The factor by which the gradient must be multiplied first.
            options: The handle's parameter group in the script's optimizer, with the learning rate.
            number: The number of this update, counted from 1.

        Returns:
            An undo record, with which :meth:`answer` can still read the previous weights.
        """

    def changed_rows(self, gradient: Sequence[T]) -> T | None:
        """Return the int64 indices in the first dimension at which :meth:`update` with `gradient` changes anything.

        Checkpoints then store only the rows that have changed. The default is None, with which they store all rows.
        """
        return None


@contextmanager
def omitting_blocks() -> Iterator[None]:
    """Allow ``state_dict()`` of modules with a partitioned state, for a caller who knows that it lacks the blocks."""
    token = _omits_blocks.set(True)
    try:
        yield
    finally:
        _omits_blocks.reset(token)


def may_omit_blocks() -> bool:
    """Return whether the caller runs within :func:`omitting_blocks`."""
    return _omits_blocks.get()


def warn(text: str) -> None:
    """Give a notice about a partitioned state, even an unprepared one. If the result would be wrong, raise instead.

    Args:
        text: A sentence with a remedy. A job prints each text once, and lists it in its status and its summary.
    """
    (_warning_recipient or _print_once)(text)


def send_warnings_to(recipient: Callable[[str], None] | None) -> None:
    """Let the runtime's function `recipient` handle all further calls of :func:`warn` in this process."""
    global _warning_recipient
    _warning_recipient = recipient


@cache
def _print_once(text: str) -> None:
    print(f"orch: {text}", file=sys.stderr, flush=True)
