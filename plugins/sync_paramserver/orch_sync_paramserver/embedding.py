"""The embedding layers for one feature, whose rows live on a job's parameter servers."""

from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from orch_core.contracts.partitioned import omitting_blocks
from orch_sync_paramserver.distinct_ids import distinct_ids, position_of
from orch_sync_paramserver.initial_rows import Init, RowRange
from orch_sync_paramserver.row_settings import RowSettings
from orch_sync_paramserver.table_layer import TableLayer
from orch_sync_paramserver.weight_stand_in import WeightStandIn


class _Lookup(NamedTuple):
    """A small table of the distinct rows that one call needs, and the call's ids as indices into it."""

    indices: Tensor
    rows: Tensor
    padding_idx: int | None


class _OneFeature(TableLayer):
    """The common part of :class:`Embedding` and :class:`EmbeddingBag`.

    Both derive from PyTorch's layers, so that code which initializes modules by their type reaches them.
    """

    def __init__(
        self,
        num_embeddings: int,
        embedding_dim: int,
        padding_idx: int | None = None,
        *,
        optimizer: Literal["sgd", "adagrad", "adam"],
        init: Init | None = None,
        eps: float | None = None,
        betas: tuple[float, float] | None = None,
        lr_decay: float | None = None,
        initial_accumulator_value: float | None = None,
        momentum: float | None = None,
        weight_decay: float | None = None,
    ) -> None:
        rows = RowRange.checked(num_embeddings, init, padding_idx)
        settings = RowSettings(optimizer, eps, betas, lr_decay, initial_accumulator_value, momentum, weight_decay)
        super().__init__([rows], embedding_dim, settings)
        self.padding_idx = rows.padding_idx
        # Code that inspects PyTorch's layers reads these. The gradient of the handle is dense.
        vars(self).update(sparse=False, max_norm=None, norm_type=2.0, scale_grad_by_freq=False)

    @property
    def weight(self) -> Tensor:
        """A tensor without values, through which the script may initialize or freeze the rows before training."""
        return WeightStandIn(self.partitioned_state)

    def _look_up(self, ids: Tensor) -> _Lookup:
        distinct, indices = distinct_ids(ids, self.num_embeddings, self)
        return _Lookup(indices, self._pull(distinct), position_of(self.padding_idx, distinct))


class Embedding(_OneFeature, nn.Embedding):  # type: ignore[override]
    """A replacement for ``nn.Embedding(sparse=True)`` whose rows are partitioned and replicated over the servers.

    A call pulls only the rows that it needs. The layer's one small parameter stands for the table: give it to your
    optimizer as usual. That optimizer's ``step()`` then updates the rows, with the learning rate of the parameter's
    group. If that optimizer is of the rows' kind, the group also supplies the settings that the layer was not given.

    Args:
        num_embeddings: The number of rows.
        embedding_dim: The number of values in a row.
        padding_idx: The id of a row that gets no gradient, and that is zero unless `init` is a function.
        optimizer: The rows' optimizer: "sgd", "adagrad", or "adam", which is like ``torch.optim.SparseAdam``.
        init: The standard deviation of uniformly distributed initial values, or a function that returns the initial
            rows for a tensor of ids. Each row must depend only on its id. By default the deviation is 1.
            Calls such as ``nn.init.normal_(layer.weight)`` work too, before training.
        eps: The term that Adagrad or Adam adds to the denominator.
        betas: Adam's decay rates.
        lr_decay: The decay of Adagrad's learning rate.
        initial_accumulator_value: The value with which Adagrad's sums begin.
        momentum: Only 0, which confirms that the rows train without the momentum of the script's optimizer.
        weight_decay: Only 0, which confirms that the rows train without the weight decay of the script's optimizer.

    Raises:
        ConfigurationError: If an argument is invalid, or the table is larger than 1 TiB with its optimizer's state.

    Example::

        self.items = Embedding(100_000_000, 64, optimizer="adagrad", init=0.01)
    """

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, input: Tensor) -> Tensor:
        """Return one row for each id in `input`. Raises IndexError for an id that is out of range."""
        return F.embedding(*self._look_up(input))


class EmbeddingBag(_OneFeature, nn.EmbeddingBag):  # type: ignore[override]
    """A replacement for ``nn.EmbeddingBag(sparse=True)`` whose rows are partitioned and replicated over the servers.

    Args:
        num_embeddings: The number of rows.
        embedding_dim: The number of values in a row.
        mode: How the rows of a bag are combined: "sum", "mean" or "max".
        include_last_offset: Whether `offsets` ends with the end of the last bag.
        **options: The other arguments of :class:`Embedding`.
    """

    def __init__(
        self,
        num_embeddings: int,
        embedding_dim: int,
        *,
        mode: Literal["sum", "mean", "max"] = "mean",
        include_last_offset: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(num_embeddings, embedding_dim, **options)
        self.mode = mode
        self.include_last_offset = include_last_offset

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        """Return each bag's combined rows. `input`, `offsets` and `per_sample_weights` are as in PyTorch's layer."""
        lookup = self._look_up(input)
        return F.embedding_bag(
            lookup.indices,
            lookup.rows,
            offsets,
            mode=self.mode,
            per_sample_weights=per_sample_weights,
            include_last_offset=self.include_last_offset,
            padding_idx=lookup.padding_idx,
        )


def dense_state_dict(model: nn.Module) -> dict[str, Any]:
    """Return the state dict of `model` without the tables that live on the servers."""
    with omitting_blocks():
        return model.state_dict()
