"""The entry points ``orch.integration:lightning`` and ``orch.integration:pytorch_lightning``."""

import functools
from collections.abc import Callable

from orch_core.hookspecs import hookimpl


@hookimpl
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Patch the Trainer of `lightning` and of `pytorch_lightning` on import. Each package has its own copy."""
    after_import("lightning.pytorch.trainer.trainer", lambda: _adopt("lightning.pytorch"))
    after_import("pytorch_lightning.trainer.trainer", lambda: _adopt("pytorch_lightning"))


@functools.cache
def _adopt(framework: str) -> None:
    from orch_integration_lightning import trainer

    trainer.adopt(framework)
