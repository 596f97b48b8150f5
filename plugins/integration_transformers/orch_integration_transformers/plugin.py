"""The entry points ``orch.integration:accelerate`` and ``:transformers``: a script may import either or both."""

import functools
import sys
from collections.abc import Callable

from orch_core.hookspecs import hookimpl


@hookimpl
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    after_import("accelerate.accelerator", _adopt_loops)
    after_import("transformers.training_args", _adopt_arguments)
    after_import("transformers.trainer", _adopt_trainers)
    after_import("trl.trainer.dpo_trainer", lambda: _keep_own_caches("trl.trainer.dpo_trainer", "DPOTrainer"))
    after_import("trl.trainer.kto_trainer", lambda: _keep_own_caches("trl.trainer.kto_trainer", "KTOTrainer"))


@functools.cache
def _adopt_loops() -> None:
    from orch_integration_transformers import accelerate_integration, process_identity

    process_identity.stand_alone()
    accelerate_integration.adopt()


@functools.cache
def _adopt_trainers() -> None:
    from orch_integration_transformers import trainer

    trainer.adopt()


@functools.cache
def _adopt_arguments() -> None:
    from transformers.training_args import TrainingArguments

    from orch_adapters import main_first

    TrainingArguments.main_process_first = lambda self, *args, **options: main_first()
    # These may ask for local process 0, but the local index names a device: see `process_identity`.
    TrainingArguments.should_log = TrainingArguments.should_save = property(lambda self: self.process_index == 0)


@functools.cache
def _keep_own_caches(module: str, name: str) -> None:
    """Let every worker write the cache of a reference model's log-probabilities, as a single process does.

    A worker cannot read the main worker's file if the data set is in memory, or on the disk of another host.
    """
    from orch_integration_transformers import process_identity

    kind = getattr(sys.modules.get(module), name, None)
    if kind is not None and hasattr(kind, "_precompute_ref_logps"):
        kind._precompute_ref_logps = process_identity.as_main()(kind._precompute_ref_logps)
