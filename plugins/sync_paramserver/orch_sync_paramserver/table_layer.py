"""The base class of the embedding layers: a module with a table, which refuses whatever would miss the rows."""

from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Self

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.partitioned import may_omit_blocks
from orch_sync_paramserver.handle import Handle
from orch_sync_paramserver.initial_rows import Ids, InitialRows, RowRange
from orch_sync_paramserver.row_optimizers import Rows
from orch_sync_paramserver.row_settings import RowSettings
from orch_sync_paramserver.table import TOO_LATE, Table

NO_WHOLE_TABLE = (
    "no process has all rows of an orch_sync_paramserver table: `orch checkpoint export` writes the whole model as "
    "nn.Embedding loads it, orch_sync_paramserver.dense_state_dict(model) returns the other weights, and calling the "
    "table returns any rows"
)
NOT_PREPARED = (
    "a backward pass has reached an orch_sync_paramserver table that orch does not train: give its model to "
    "run.prepare(), and call backward() only in the loop over run.epochs() or run.steps()"
)
NOT_LOADED = (
    "load_state_dict() cannot restore the rows of an orch_sync_paramserver table, so the model would mix two states: "
    "use --keep-best and `orch checkpoint export` for the best model, or load only the modules without a table"
)


class TableLayer(nn.Module):
    """A module whose table consists of the consecutive `ranges` of rows."""

    def __init__(self, ranges: Sequence[RowRange], embedding_dim: int, settings: RowSettings) -> None:
        nn.Module.__init__(self)  # a subclass may also be an `nn.Embedding`, which would allocate all rows
        self._dtype = torch.get_default_dtype()  # of the output
        # The handle's bits seed the rows, so the usual comparison of parameters finds workers whose seeds differ.
        self.weight_handle: nn.Parameter = Handle(1 + torch.rand(2, dtype=torch.float32))
        seed = int.from_bytes(self.handle.detach().cpu().numpy().tobytes(), "little")
        initial_rows = InitialRows(ranges, embedding_dim, seed)
        self.num_embeddings = initial_rows.length
        self.embedding_dim = initial_rows.width
        self.partitioned_state = Table(initial_rows, settings, lambda: self.handle)

    @property
    def handle(self) -> nn.Parameter:
        """The parameter that stands for the table.

        Its registered name contains "weight", so that code which selects parameters by name does not silently skip it.
        """
        return self.weight_handle

    def extra_repr(self) -> str:
        return f"{self.num_embeddings}, {self.embedding_dim}"

    def reset_parameters(self) -> None:
        """Leave the rows at their initial values. Raises ConfigurationError once training has begun."""
        if self.partitioned_state.holders is not None:
            raise ConfigurationError(TOO_LATE)

    def _pull(self, ids: Ids) -> Tensor:
        """Return the rows with the sorted, distinct `ids`, as a part of the autograd graph."""
        table = self.partitioned_state
        rows: Tensor = _Pulled.apply(self.handle, table, ids, table.pull(ids))
        return rows.to(self._dtype)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Let ``to()`` and similar methods set the device and the output's dtype. Rows and handle stay float32."""
        probe = fn(torch.empty(0, dtype=self._dtype, device=self.handle.device))
        self._dtype = probe.dtype
        self.partitioned_state.check_handle()
        super()._apply(lambda tensor: tensor.to(probe.device), recurse)  # type: ignore[no-untyped-call]
        self.partitioned_state.accept_handle()
        return self

    # Each of these operations would silently leave out the rows.

    def __getattr__(self, name: str) -> Any:
        if name == "weight":
            raise AttributeError(f"{self} has no weight, and gets its initial rows from init=; {NO_WHOLE_TABLE}")
        return super().__getattr__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        self._check_assignment(name, value)
        super().__setattr__(name, value)

    def register_parameter(self, name: str, param: nn.Parameter | None) -> None:
        """Add the parameter `param` under `name`. Raises ConfigurationError for "weight", which would miss the rows."""
        self._check_assignment(name, param)
        super().register_parameter(name, param)

    def register_buffer(self, name: str, tensor: Tensor | None, persistent: bool = True) -> None:
        """Add `tensor` as a buffer under `name`, `persistent` or not. Raises ConfigurationError for "weight"."""
        self._check_assignment(name, tensor)
        super().register_buffer(name, tensor, persistent)

    def _check_assignment(self, name: str, value: object) -> None:
        if name == "weight":
            raise ConfigurationError(
                f"assigning to the weight of {self} would not set its rows, which are on the servers: create the layer "
                "with init=weight.__getitem__, or use one layer in both places to share its rows"
            )
        if name in ("max_norm", "scale_grad_by_freq") and value:
            raise ConfigurationError(f"{self} does not support {name}: leave it out, or use nn.Embedding")

    def __getstate__(self) -> NoReturn:
        raise ConfigurationError(f"{self} cannot be copied or pickled, because {NO_WHOLE_TABLE}")

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        if not may_omit_blocks():
            raise ConfigurationError(f"state_dict() would lack {prefix}weight, because {NO_WHOLE_TABLE}")

    def _load_from_state_dict(
        self, state_dict: dict[str, Any], prefix: str, _metadata: Any, _strict: bool, missing_keys: list[str], *_: Any
    ) -> None:
        if f"{prefix}weight" in state_dict:
            raise ConfigurationError(
                f"load_state_dict() cannot set {prefix}weight, whose rows are on the servers: remove that entry, and "
                "give the table init=weight.__getitem__"
            )
        if self.partitioned_state.holders is not None:
            raise ConfigurationError(NOT_LOADED)
        missing_keys.append(f"{prefix}weight")


class _Pulled(torch.autograd.Function):
    """The autograd operation that puts pulled rows into the graph, and later hands their gradient to the runtime."""

    @staticmethod
    def forward(context: Any, handle: Tensor, table: Table, ids: Ids, rows: Rows) -> Tensor:
        context.table = table
        context.ids = ids
        return torch.from_numpy(rows).to(handle.device)

    @staticmethod
    @once_differentiable
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        holders = context.table.holders
        if holders is None:
            raise ConfigurationError(NOT_PREPARED)
        rows = gradient.contiguous().cpu()
        norm = float(torch.linalg.vector_norm(rows))
        return holders.collect((torch.from_numpy(context.ids), rows), norm), None, None, None
