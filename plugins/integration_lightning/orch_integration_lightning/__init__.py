"""Scripts with Lightning's Trainer train on orch, unchanged. To name the strategy yourself, also under plain Python::

from orch_integration_lightning import OrchStrategy

trainer = L.Trainer(strategy=OrchStrategy())
"""

import sys
from typing import Any

__all__ = ["OrchStrategy"]


def __getattr__(name: str) -> Any:
    """Return `OrchStrategy` for the package that the script has imported, `lightning` or `pytorch_lightning`."""
    if name != "OrchStrategy":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from orch_integration_lightning.strategy import strategy_of

    is_older = "pytorch_lightning" in sys.modules and "lightning" not in sys.modules
    return strategy_of("pytorch_lightning" if is_older else "lightning.pytorch")
