"""The settings of a table's optimizer, which come from its layer and from the script's optimizer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_sync_paramserver.row_optimizers import SGD, Adagrad, LazyAdam, RowOptimizer

DEFAULTS: Mapping[str, Mapping[str, Any]] = {
    "sgd": {},
    "adagrad": {"eps": 1e-10, "lr_decay": 0.0, "initial_accumulator_value": 0.0},
    "adam": {"eps": 1e-8, "betas": (0.9, 0.999)},
}
KIND_MARKS = {"adagrad": "lr_decay", "adam": "betas"}  # a key that the parameter groups of that kind of optimizer have
UNSUPPORTED = ("momentum", "weight_decay")

LACKED = (
    "the optimizer's {name} cannot apply to the rows of an orch_sync_paramserver table, because a step changes only "
    "the rows that it has read: give the layer {name}=0 to train them without it, or use nn.Embedding"
)
NO_AMSGRAD = (
    "the optimizer's amsgrad cannot apply to the rows of an orch_sync_paramserver table: put the layer's "
    "parameters() into a group with amsgrad=False to train them without it, or use nn.Embedding"
)


@dataclass(frozen=True, slots=True)
class RowSettings:
    """The arguments of a layer that concern its rows' optimizer. None stands for one that the script has left out.

    Raises ConfigurationError if an argument is invalid.
    """

    optimizer: str
    eps: float | None = None
    betas: Sequence[float] | None = None
    lr_decay: float | None = None
    initial_accumulator_value: float | None = None
    momentum: float | None = None
    weight_decay: float | None = None

    def __post_init__(self) -> None:
        if self.optimizer not in DEFAULTS:
            raise ConfigurationError(f'a table has no optimizer {self.optimizer!r}: choose "sgd", "adagrad" or "adam"')
        if self.eps is not None and not self.eps > 0:
            raise ConfigurationError(f"a table's eps must be positive, not {self.eps}")
        if self.betas is not None and not (len(self.betas) == 2 and all(0 <= beta < 1 for beta in self.betas)):
            raise ConfigurationError(f"a table's betas must be two numbers from 0 to below 1, not {self.betas}")
        for name in ("lr_decay", "initial_accumulator_value"):
            if (value := getattr(self, name)) and not (value > 0 and self.optimizer == "adagrad"):
                raise ConfigurationError(f'a table\'s {name} needs optimizer="adagrad", and must not be negative')
        for name in UNSUPPORTED:
            if getattr(self, name):
                raise ConfigurationError(f"a table's rows cannot have {name}: give {name}=0, or use nn.Embedding")

    def make_optimizer(self, group: Mapping[str, Any]) -> RowOptimizer:
        """Return the rows' optimizer. The parameter `group` supplies the settings that the layer was not given.

        Another kind of optimizer may use a name for something else, so its `eps`, for example, is not taken.
        """
        inherited = group if self._is_same_kind(group) else {}
        values = {
            name: inherited.get(name, default) if (given := getattr(self, name)) is None else given
            for name, default in DEFAULTS[self.optimizer].items()
        }
        if self.optimizer == "adam":
            beta1, beta2 = values["betas"]
            return LazyAdam(values["eps"], (float(beta1), float(beta2)))
        if self.optimizer == "adagrad":
            stored_start = self.initial_accumulator_value or 0.0  # the rows exist before their optimizer is known
            offset = values["initial_accumulator_value"] - stored_start
            return Adagrad(values["eps"], values["lr_decay"], stored_start, offset)
        return SGD()

    def check(self, group: Mapping[str, Any]) -> None:
        """Raise ConfigurationError if the parameter `group` has a setting that the rows cannot follow."""
        for name in UNSUPPORTED:
            if group.get(name) and getattr(self, name) is None:
                raise ConfigurationError(LACKED.format(name=name))
        if self._is_same_kind(group) and group.get("amsgrad"):
            raise ConfigurationError(NO_AMSGRAD)

    def _is_same_kind(self, group: Mapping[str, Any]) -> bool:
        return KIND_MARKS.get(self.optimizer) in group
