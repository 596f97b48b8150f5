"""The modes, rates and counters of the prepared objects, which a repeated statement must see as they were."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from orch_runtime.api.training import Prepared


class PreparedSettings:
    """The numbers in the prepared layers, optimizers and schedulers. They are read whenever a statement is due."""

    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        layers = (vars(layer) for model in prepared.models for layer in model.modules())
        self._of_layers = {
            f"layer {number} {name}": (attributes, name)
            for number, attributes in enumerate(layers)
            for name, value in attributes.items()
            if name == "training" or isinstance(value, float)
        }

    def read(self) -> dict[str, Any]:
        values = ((key, holder.get(name)) for key, (holder, name) in self._places().items())
        return {key: [*value] if isinstance(value, list) else value for key, value in values if _is_number(value)}

    @contextmanager
    def showing(self, earlier: Mapping[str, Any]) -> Iterator[None]:
        """Set an `earlier` result of `read` within the context. Afterwards all settings are as they were before it."""
        with ExitStack() as undo:
            for key, (holder, name) in self._places().items():
                if name in holder:
                    undo.callback(holder.__setitem__, name, holder[name])
                    holder[name] = earlier.get(key, holder[name])
            yield

    def _places(self) -> dict[str, tuple[dict[str, Any], str]]:
        groups = [group for optimizer in self._prepared.optimizers for group in optimizer.param_groups]
        holders = [*groups, *(vars(one) for one in self._prepared if isinstance(one, LRScheduler))]
        own = {
            f"{number} {name}": (one, name) for number, one in enumerate(holders) for name in one if name != "params"
        }
        return self._of_layers | own


def _is_number(value: object) -> bool:
    return type(value) in (bool, int, float) or (type(value) is list and all(type(one) is float for one in value))
