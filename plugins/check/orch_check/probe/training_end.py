"""Control over the end of training: ending a long training early, and holding a script before its final code.

orch's own loops, the Trainer and Lightning can be ended early, and announce their end. Any other loop does neither, so
it has to be held as soon as it leaves a DataLoader, because that may have been its last epoch.
"""

import dis
import sys
import traceback
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

from orch_check.probe.imports import IMPORTS, LIGHTNING_LOGGING, after_import, after_lightning_import
from orch_runtime.api import probe as runtime
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "transformers.trainer_callback.CallbackHandler.{on_step_begin,on_step_end,on_train_end}",
    "lightning.Trainer._logger_connector.on_batch_end",
    "lightning.Trainer.fit_loop.{on_advance_start,on_run_end}",
    "accelerate.Accelerator.end_training",
    "torch.utils.data.DataLoader.__iter__",
    "sys.settrace",
    reason="Under orch check, ends a long training early, or keeps the code after training from running.",
)

OWN_MODULES = ("orch_", "runpy")  # they also continue after the script has failed


class TrainingEnd:
    """The end of the training loop in one process."""

    def __init__(self) -> None:
        self._has_trainer = False  # of transformers or Lightning
        self._is_requested = False

    def attach(self) -> None:
        """Patch each framework when the script imports it."""
        after_import("transformers.trainer_callback", self._attach_transformers)
        after_lightning_import("loops.fit_loop", lambda loops: self._watch(loops._FitLoop, "on_advance_start"))
        after_lightning_import(
            LIGHTNING_LOGGING, lambda module: PATCH.wrap(module._LoggerConnector, "on_batch_end", self._end_lightning)
        )

    def request(self) -> bool:
        """Make the current batch the last one of training, and return whether the script's loop offers that."""
        if runtime.has_own_loop():
            runtime.end_training()
            return True
        self._is_requested = self._has_trainer
        return self._has_trainer

    def guard(self, hold: Callable[[], None], count_steps: Callable[[], int]) -> None:
        """Call `hold` before the script can reach its code after training."""

        def before(owner: Any, name: str) -> None:
            def held(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
                hold()
                return original(*args, **kwargs)

            PATCH.wrap(owner, name, held)

        def leave_loader(steps_before: int) -> None:
            announces_end = self._has_trainer or runtime.has_run()
            if count_steps() > steps_before and not announces_end:
                _call_at_next_line(hold)

        def iterate(original: Callable[..., Any], loader: Any) -> Any:
            iterator = original(loader)
            if not (self._has_trainer or runtime.has_run()):
                loader._iterator = None  # persistent workers would keep the iterator alive after its loop
                weakref.finalize(iterator, leave_loader, count_steps()).atexit = False
            return iterator

        runtime.report_training_end(IMPORTS, hold, lambda: _call_at_next_line(hold))
        after_import("transformers.trainer_callback", lambda module: before(module.CallbackHandler, "on_train_end"))
        after_lightning_import("loops.fit_loop", lambda module: before(module._FitLoop, "on_run_end"))
        after_import("accelerate.accelerator", lambda module: before(module.Accelerator, "end_training"))
        after_import("torch", lambda torch: PATCH.wrap(torch.utils.data.DataLoader, "__iter__", iterate))

    def _attach_transformers(self, module: Any) -> None:
        self._watch(module.CallbackHandler, "on_step_begin")
        PATCH.wrap(module.CallbackHandler, "on_step_end", self._end_transformers)

    def _watch(self, owner: Any, name: str) -> None:
        """Take a call of the method `name` as the sign that a framework's trainer runs the loop."""

        def note_trainer(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            self._has_trainer = True
            return original(*args, **kwargs)

        PATCH.wrap(owner, name, note_trainer)

    def _end_transformers(
        self, original: Callable[..., Any], handler: Any, args: Any, state: Any, *rest: Any, **kwargs: Any
    ) -> Any:
        if self._is_requested:
            state.max_steps = state.global_step  # unlike `should_training_stop`, this causes the final checkpoint
        return original(handler, args, state, *rest, **kwargs)

    def _end_lightning(self, original: Callable[..., None], connector: Any) -> None:
        original(connector)
        trainer = connector.trainer
        if self._is_requested and trainer.training:
            trainer.fit_loop.min_epochs = 0
            trainer.fit_loop.epoch_loop.min_steps = None
            trainer.should_stop = True  # unlike `max_steps`, this causes a validation, on which saves may depend


def _call_at_next_line(callback: Callable[[], None]) -> None:
    """Call `callback` before the next line of any running function, outside of exception handlers.

    When a script leaves a loop, the loop's iterator cannot tell a `break` from an exception. The next line can.
    """

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        enters_handler = dis.opname[frame.f_code.co_code[frame.f_lasti]] == "PUSH_EXC_INFO"
        if event == "line" and not enters_handler and sys.exception() is None:
            callback()
        return trace

    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not getattr(frame.f_globals.get("__spec__"), "name", "").startswith(OWN_MODULES):
            frame.f_trace = trace
    PATCH.hook(sys.settrace, lambda *_: None)  # activates `f_trace`, and traces no new calls
