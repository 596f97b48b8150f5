"""Records what scripts log through transformers' Trainer, Accelerate and Lightning."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from orch_check.probe.imports import LIGHTNING_LOGGING, after_import, after_lightning_import
from orch_check.probe.recorder import Recorder
from orch_check.trace_files import OF_ONE_RANK
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "transformers.trainer_callback.CallbackHandler.on_log",
    "accelerate.Accelerator.log",
    "lightning.Trainer._logger_connector.{on_batch_end,on_epoch_end}",
    reason="Under orch check, records the values that the script logs.",
)


def observe(recorder: Recorder) -> None:
    """Patch the logging of each framework when the script imports it."""

    def on_log(
        original: Callable[..., Any], handler: Any, args: Any, state: Any, control: Any, logs: Any, **options: Any
    ) -> Any:
        recorder.log("Trainer", logs)
        return original(handler, args, state, control, logs, **options)

    def log(original: Callable[..., Any], accelerator: Any, values: Mapping[str, Any], *args: Any, **kw: Any) -> Any:
        if accelerator.is_main_process:
            recorder.log("accelerator.log", values)
        return original(accelerator, values, *args, **kw)

    def on_end(original: Callable[..., None], connector: Any) -> None:
        before = dict(connector._callback_metrics)
        original(connector)
        after = connector._callback_metrics
        recorder.log("self.log", {name: value for name, value in after.items() if value is not before.get(name)})

    def on_batch_end(original: Callable[..., None], connector: Any) -> None:
        if connector.trainer.training:  # workers may share the batches of a validation
            on_end(original, connector)
        else:
            original(connector)

    def on_epoch_end(original: Callable[..., None], connector: Any) -> None:
        on_end(original, connector)
        if connector.trainer.evaluating:
            for name in _unreduced_names(connector.trainer._results):
                recorder.note(OF_ONE_RANK.format(f"{name} (self.log)"))

    def patch_lightning(module: Any) -> None:
        PATCH.wrap(module._LoggerConnector, "on_batch_end", on_batch_end)
        PATCH.wrap(module._LoggerConnector, "on_epoch_end", on_epoch_end)

    after_import("transformers.trainer_callback", lambda module: PATCH.wrap(module.CallbackHandler, "on_log", on_log))
    after_import("accelerate.accelerator", lambda module: PATCH.wrap(module.Accelerator, "log", log))
    after_lightning_import(LIGHTNING_LOGGING, patch_lightning)


def _unreduced_names(results: Any) -> Iterator[str]:
    """Yield the names of the numbers in Lightning's `results` that the script has logged without `sync_dist=True`."""
    for result in results.result_metrics:
        if result.is_tensor and not result.meta.sync.should:
            yield from results._forked_name(result, on_step=False)
