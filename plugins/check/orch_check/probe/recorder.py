"""Recording of one process's optimizer steps and logged values, and stopping or killing it at a given step."""

import json
import os
import signal
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from orch_check.trace_files import ACCELERATED, FIRST_PID, MAIN, PLAIN, SAVED, Instructions, Position, Sketch
from orch_runtime.api import probe as runtime
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "torch.optim.optimizer.register_optimizer_step_{pre,post}_hook",
    "torch.{autocast.__init__,save}",
    "safetensors.torch.save_file",
    reason="Under orch check, records the script's steps, precision and saves.",
)


class Recorder:
    """The writer of a process's trace. It observes all optimizers through torch's global hooks."""

    def __init__(self, instructions: Instructions) -> None:
        self._instructions = instructions
        self._steps = 0
        self._steps_at: Counter[int] = Counter()  # by the job's step
        self._facts: set[str] = set()
        self._initial: weakref.WeakKeyDictionary[Any, list[Sketch]] = weakref.WeakKeyDictionary()

    def attach(self, torch: Any) -> None:
        """Register the hooks, once torch has been imported."""
        from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

        PATCH.hook(register_optimizer_step_pre_hook, self._before_step)
        PATCH.hook(register_optimizer_step_post_hook, self._after_step)
        PATCH.wrap(torch.autocast, "__init__", self._note_autocast)
        PATCH.wrap(torch, "save", self._note_save)

    def log(self, source: str, values: Mapping[str, Any]) -> None:
        """Write the numeric entries of `values` to the trace, each labelled with `source`, the API that logged it."""
        numbers = {f"{name} ({source})": _number(value) for name, value in values.items()}
        self._write(logged={name: number for name, number in numbers.items() if number is not None})

    def note(self, fact: str) -> None:
        """Write a fact about the script, such as "batch norm" or "16 bits", to the trace, once."""
        if fact not in self._facts:
            self._facts.add(fact)
            self._write(fact=fact)

    def note_mistake(self, name: str, message: str) -> None:
        self._write(mistake=name, message=message)

    def attach_safetensors(self, module: Any) -> None:
        PATCH.wrap(module, "save_file", self._note_save)

    def _note_save(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if self._steps:
            self.note(SAVED)

    def _note_autocast(self, original: Callable[..., None], context: Any, *args: Any, **kwargs: Any) -> None:
        import torch

        original(context, *args, **kwargs)
        if not torch.compiler.is_compiling() and context._enabled and context.fast_dtype.itemsize < 4:
            self.note("16 bits")

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        from orch_check.probe.tensor_sketch import sketch

        if not process_name() or runtime.in_pass():
            return
        stop_at, position = self._instructions.stop_at, self._position()
        if position >= tuple(stop_at) if stop_at else self._steps >= self._instructions.steps:
            self._write(stopped_at=position)
            threading.Event().wait()  # an exit would look like a failure to the other worker
        if optimizer not in self._initial:
            self._initial[optimizer] = [sketch(parameter) for parameter in _parameters(optimizer)]

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Record a step. Gradients are read only now, because a closure computes them within the step."""
        from orch_check.probe.tensor_sketch import sketch

        if not process_name() or runtime.in_pass():
            return
        parameters, position, names = _parameters(optimizer), self._position(), runtime.parameter_names()
        self._note_precision([*parameters, *runtime.parameters()])
        if any(name.endswith("running_mean") for name in runtime.buffer_names()):
            self.note("batch norm")
        self._write(
            position=position,
            names=[names.get(id(parameter), f"parameter {index}") for index, parameter in enumerate(parameters)],
            gradients=[sketch(parameter.grad) for parameter in parameters],
            weights=[sketch(parameter) for parameter in parameters],
            initial=self._initial[optimizer],
        )
        self.log("optimizer", {f"lr of group {at}": group.get("lr") for at, group in enumerate(optimizer.param_groups)})
        self.log("run.log", runtime.step_means())
        self._steps += 1
        self._steps_at[position[0]] += 1
        if self._steps == self._instructions.kill_after and process_name() == MAIN:
            os.kill(os.getpid(), signal.SIGKILL)

    def _note_precision(self, parameters: list[Any]) -> None:
        import torch

        if not all(parameter.is_cpu for parameter in parameters):
            self.note(ACCELERATED)
        if any(parameter.is_floating_point() and parameter.element_size() < 4 for parameter in parameters):
            self.note("16 bits")
        if any(parameter.is_cuda for parameter in parameters) and torch.cuda.get_device_capability() >= (8, 0):
            self.note("tf32")  # cuDNN uses it by default

    def _position(self) -> Position:
        made = runtime.steps_made()
        return made, self._steps_at[made]

    def _write(self, **record: Any) -> None:
        if name := process_name():
            with open(os.path.join(self._instructions.folder, f"{name}.jsonl"), "a") as file:
                file.write(json.dumps(record) + "\n")


def process_name() -> str:
    """Return the name of this process's trace, or "" in a process that the script itself has started."""
    if runtime.is_worker():
        return os.environ["ORCH_WORKER"]
    return PLAIN if os.environ.get(FIRST_PID) == str(os.getpid()) else ""


def _parameters(optimizer: Any) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _number(value: Any) -> float | None:
    if isinstance(value, str):
        return None
    try:
        return float(value.detach() if hasattr(value, "detach") else value)
    except (TypeError, ValueError, RuntimeError):
        return None
