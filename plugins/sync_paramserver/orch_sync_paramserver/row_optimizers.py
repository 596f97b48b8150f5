"""The optimizers that update a table's rows, with the formulas of PyTorch's SGD, Adagrad and SparseAdam.

They use only element-wise NumPy operations, each of which rounds once. PyTorch's kernels may fuse a multiplication and
an addition for some elements of a tensor, so a row's bits would depend on which other rows its holder updates.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

type Rows = NDArray[np.float32]


class RowOptimizer(ABC):
    """An optimizer that changes only the rows that have a gradient."""

    state_names: ClassVar[tuple[str, ...]] = ()

    @property
    def initial_state(self) -> float:
        """The value with which every element of the state begins."""
        return 0.0

    @abstractmethod
    def descent(self, gradient: Rows, state: Sequence[Rows], rate: float, number: int) -> Rows:
        """Advance the rows' `state` in place, and return what update `number` subtracts from their weights."""


class SGD(RowOptimizer):
    """Stochastic gradient descent without momentum."""

    def descent(self, gradient: Rows, state: Sequence[Rows], rate: float, number: int) -> Rows:
        return gradient * np.float32(rate)


@dataclass(frozen=True)
class Adagrad(RowOptimizer):
    """Adagrad (Duchi et al., 2011), with one sum of squared gradients for each weight."""

    state_names = ("sum",)
    eps: float
    lr_decay: float
    initial_accumulator_value: float
    offset: float = 0.0  # a further initial value, which the stored sums do not include

    @property
    def initial_state(self) -> float:
        return self.initial_accumulator_value

    def descent(self, gradient: Rows, state: Sequence[Rows], rate: float, number: int) -> Rows:
        (squares,) = state
        squares += gradient * gradient
        sums = squares + np.float32(self.offset) if self.offset else squares
        return _normalized(gradient, sums, self.eps, rate / (1 + (number - 1) * self.lr_decay))


@dataclass(frozen=True)
class LazyAdam(RowOptimizer):
    """Adam (Kingma and Ba, 2015) whose moments decay only in the steps in which their row has a gradient."""

    state_names = ("exp_avg", "exp_avg_sq")
    eps: float
    betas: tuple[float, float]

    def descent(self, gradient: Rows, state: Sequence[Rows], rate: float, number: int) -> Rows:
        mean, squares = state
        beta1, beta2 = self.betas
        mean += (gradient - mean) * np.float32(1 - beta1)
        squares += (gradient * gradient - squares) * np.float32(1 - beta2)
        corrected_rate = rate * math.sqrt(1 - beta2**number) / (1 - beta1**number)
        return _normalized(mean, squares, self.eps, corrected_rate)


def _normalized(direction: Rows, squares: Rows, eps: float, rate: float) -> Rows:
    """Return ``rate * direction / (sqrt(squares) + eps)``, with only one new array."""
    result: Rows = np.sqrt(squares)
    result += np.float32(eps)
    np.divide(direction, result, out=result)
    result *= np.float32(rate)
    return result
