"""The rule that keeps a `BasePredictionWriter` from writing each sample once for every worker.

Every worker predicts all samples, so only the main worker may write them. The others cannot just skip the writer,
because the script may read its output next. After training the job no longer needs them, so they end instead.
"""

import sys
from collections.abc import Callable
from typing import Any

from orch_runtime.api.patches import Patch
from orch_runtime.api.training import adapter_session

PATCH = Patch(
    "lightning.Trainer.predict",
    reason="Leaves predictions with a BasePredictionWriter, and the rest of the script, to the main worker.",
    off="--no-integrations",
)


def adopt(package: Any) -> None:
    """Patch the Trainer of `package`, which is `lightning.pytorch` or `pytorch_lightning`."""

    def predict(original: Callable[..., Any], trainer: Any, /, *args: Any, **options: Any) -> Any:
        for callback in trainer.callbacks:
            if isinstance(callback, package.callbacks.BasePredictionWriter):
                _leave_to_main(type(callback).__name__, getattr(trainer.strategy, "processes", 1))
        return original(trainer, *args, **options)

    PATCH.wrap(package.Trainer, "predict", predict)


def _leave_to_main(writer: str, processes: int) -> None:
    session = adapter_session()
    if session.is_main:
        if processes > 1:
            session.warn(
                f"{writer} writes all predictions as rank 0, not a share for each of the script's {processes} ranks: "
                "read the files that exist, and do not expect one for each rank"
            )
    elif session.is_in_setup or session.is_training:
        session.refuse(
            f"trainer.predict() runs before training has ended, so {writer} would write all samples on every worker: "
            "call it under `if trainer.is_global_zero:` or after fit(), or use `orch torchrun`"
        )
    else:
        print(f"orch: this worker ends here, so that only the main worker's {writer} writes", file=sys.stderr)
        sys.exit(0)
