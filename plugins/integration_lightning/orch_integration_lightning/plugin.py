"""The entry points ``orch.integration:lightning`` and ``orch.integration:pytorch_lightning``."""

import functools
import sys
from collections.abc import Callable
from typing import Any

from orch_core.hookspecs import hookimpl
from orch_integration_lightning import unsupported_settings


@hookimpl
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    """Patch the Trainer of `lightning` and of `pytorch_lightning` on import. Each package has its own copy."""
    after_import("lightning.pytorch.trainer.trainer", lambda: _adopt("lightning.pytorch"))
    after_import("pytorch_lightning.trainer.trainer", lambda: _adopt("pytorch_lightning"))
    after_import("lightning.fabric.fabric", lambda: _guard_fabric("lightning.fabric.fabric"))
    after_import("lightning_fabric.fabric", lambda: _guard_fabric("lightning_fabric.fabric"))


@functools.cache
def _adopt(framework: str) -> None:
    from orch_integration_lightning import trainer

    trainer.adopt(framework)


@functools.cache
def _guard_fabric(module: str) -> None:
    fabric = sys.modules[module].Fabric
    plain_launch = fabric.launch

    @functools.wraps(plain_launch)
    def launch(self: Any, *args: Any, **options: Any) -> Any:
        unsupported_settings.check_fabric(self.world_size)
        return plain_launch(self, *args, **options)

    fabric.launch = launch
