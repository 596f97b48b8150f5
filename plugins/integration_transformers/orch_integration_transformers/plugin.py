"""The entry points ``orch.integration:accelerate`` and ``:transformers``: a script may import either or both."""

import functools
from collections.abc import Callable

from orch_core.hookspecs import hookimpl


@hookimpl
def orch_integrate(after_import: Callable[[str, Callable[[], object]], None]) -> None:
    after_import("accelerate.accelerator", _adopt_loops)
    after_import("transformers.training_args", _order_preparations)
    after_import("transformers.trainer", _adopt_trainers)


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
def _order_preparations() -> None:
    from transformers.training_args import TrainingArguments

    from orch_core.adapters import main_first

    TrainingArguments.main_process_first = lambda self, *args, **options: main_first()
