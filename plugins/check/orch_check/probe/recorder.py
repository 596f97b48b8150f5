"""Recording of one process's optimizer steps and logged values."""

import json
import os
import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any

from orch_check.probe import reference_ranks
from orch_check.probe.batch_sizes import BatchSizes
from orch_check.trace_files import (
    ACCELERATED,
    ADAPTIVE_RATE,
    FIRST_PID,
    FRAMEWORK,
    PLAIN,
    RESUMED,
    SAVED,
    Instructions,
    Position,
    Sketch,
    Step,
)
from orch_runtime.api import probe as runtime
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "torch.{autocast.__init__,save}",
    "torch.optim.lr_scheduler.ReduceLROnPlateau.step",
    "safetensors.torch.save_file",
    reason="Under orch check, records the script's precision and saves, and whether its rate follows a metric.",
)


class Recorder:
    """The writer of a process's trace."""

    def __init__(self, instructions: Instructions) -> None:
        self._instructions = instructions
        self.steps = 0
        self._has_computed = False  # since the last step
        self._batch_sizes = BatchSizes()
        self._steps_at: Counter[int] = Counter()  # by the job's step
        self._facts: set[str] = set()
        self._label_lists: list[list[str]] = []
        self._initial: weakref.WeakKeyDictionary[Any, list[Sketch]] = weakref.WeakKeyDictionary()

    @property
    def position(self) -> Position:
        """The position of the next optimizer step that will be recorded."""
        made = runtime.steps_made()
        return made, self._steps_at[made]

    def attach(self, torch: Any) -> None:
        """Apply the patches, once torch has been imported."""
        if not self._instructions.workers:
            self._batch_sizes.attach(torch)
        PATCH.wrap(torch.optim.lr_scheduler.ReduceLROnPlateau, "step", self._note_adaptive_rate)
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

    def note_pass(self) -> None:
        self._has_computed = True

    def note_hold(self) -> None:
        self._write(held_at=self.position, warnings=runtime.result_warnings())

    def begin_step(self, optimizer: Any) -> None:
        """Remember the initial weights before an optimizer's first step."""
        from orch_check.probe.tensor_sketch import sketch

        if optimizer not in self._initial:
            self._initial[optimizer] = [sketch(parameter) for parameter in _parameters(optimizer)]
            self._write(ranks=reference_ranks.count())

    def end_step(self, optimizer: Any) -> None:
        """Record a step. Gradients are read only now, because a closure computes them within the step."""
        self._note_precision([*_parameters(optimizer), *runtime.parameters()])
        if any(name.endswith("running_mean") for name in runtime.buffer_names()):
            self.note("batch norm")
        if not runtime.has_own_loop():
            self.note(FRAMEWORK)
        step = self._step_of(optimizer)
        self._write_step(step, _checksums(optimizer, step) if runtime.is_worker() else {})
        self.log("optimizer", {f"lr of group {at}": group.get("lr") for at, group in enumerate(optimizer.param_groups)})
        self.log("run.log", runtime.step_means())
        self.steps += 1
        self._steps_at[step.position[0]] += 1
        self._has_computed = False

    def attach_safetensors(self, module: Any) -> None:
        PATCH.wrap(module, "save_file", self._note_save)

    def _note_save(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        try:
            original(*args, **kwargs)
        except Exception as error:
            _add_reason(error, args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename")))
            raise
        if self.steps:
            self.note(SAVED)

    def _note_adaptive_rate(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self.note(ADAPTIVE_RATE)
        original(*args, **kwargs)

    def _note_autocast(self, original: Callable[..., None], context: Any, *args: Any, **kwargs: Any) -> None:
        import torch

        original(context, *args, **kwargs)
        if not torch.compiler.is_compiling() and context._enabled and context.fast_dtype.itemsize < 4:
            self.note("16 bits")

    def _step_of(self, optimizer: Any) -> Step:
        from orch_check.probe.tensor_sketch import sketch

        parameters = _parameters(optimizer)
        names = runtime.parameter_names()
        batches = self._batch_sizes.take()
        return Step(
            position=self.position,
            names=[names.get(id(parameter), f"parameter {index}") for index, parameter in enumerate(parameters)],
            gradients=[sketch(parameter.grad) for parameter in parameters],
            weights=[sketch(parameter) for parameter in parameters],
            initial=self._initial[optimizer],
            epoch=runtime.epoch(),
            samples=runtime.samples_read(),
            batches=[] if runtime.has_run() else batches,
            has_computed=self._has_computed,
        )

    def _write_step(self, step: Step, checksums: Mapping[str, int]) -> None:
        labels = [*checksums]
        if labels not in self._label_lists:
            self._label_lists.append(labels)
            self._write(label_list=labels)
        if self.steps >= self._instructions.detailed_steps:
            step = step.summed()
        record = {field.name: getattr(step, field.name) for field in fields(step)}
        self._write(**record | {"labels": self._label_lists.index(labels), "checksums": [*checksums.values()]})

    def _note_precision(self, parameters: list[Any]) -> None:
        import torch

        if not all(parameter.is_cpu for parameter in parameters):
            self.note(ACCELERATED)
        if any(parameter.is_floating_point() and parameter.element_size() < 4 for parameter in parameters):
            self.note("16 bits")
        if any(parameter.is_cuda for parameter in parameters) and torch.cuda.get_device_capability() >= (8, 0):
            self.note("tf32")  # cuDNN uses it by default

    def _write(self, **record: Any) -> None:
        if name := process_name():
            suffix = RESUMED if self._instructions.is_resumed else ""
            path = os.path.join(self._instructions.folder, f"{name}{suffix}.jsonl")
            with runtime.unobserved_files(), open(path, "a") as file:
                file.write(json.dumps(record) + "\n")


def process_name() -> str:
    """Return the name of this process's trace, or "" in a helper process of the script."""
    if runtime.is_worker():
        return os.environ["ORCH_WORKER"]
    rank = reference_ranks.rank()
    if rank is not None:
        return f"rank{rank}" if rank else PLAIN
    return PLAIN if os.environ.get(FIRST_PID) == str(os.getpid()) else ""


def _add_reason(error: Exception, target: object) -> None:
    """Add a note with the path and the system's error to a failed save, because native writers leave out either."""
    if not (isinstance(target, str | os.PathLike) and os.path.isdir(os.path.dirname(target) or ".")):
        return
    is_new = not os.path.lexists(target)
    try:
        with runtime.unobserved_files():
            os.close(os.open(target, os.O_WRONLY | os.O_NONBLOCK | (os.O_CREAT | os.O_EXCL if is_new else 0)))
            if is_new:
                os.unlink(target)
    except OSError as reason:
        error.add_note(str(reason))


def _checksums(optimizer: Any, step: Step) -> dict[str, int]:
    """Return a checksum for each part of a worker's state after `step`, with possible causes before their effects."""
    from orch_check.probe.tensor_sketch import sketch
    from orch_runtime.api.training import adapter_session

    parts: dict[str, object] = {}
    for index, group in enumerate(optimizer.param_groups):
        for name in sorted(group.keys() - {"params"}):
            values = group[name] if isinstance(group[name], tuple | list) else [group[name]]
            parts[f"the optimizer's {name} in group {index}"] = [*map(_number, values)]
    parts |= {f"the buffer {buffer.name}": sketch(buffer.tensor) for buffer in adapter_session().prepared.buffers}
    parts |= {f"the gradient of {name}": found for name, found in zip(step.names, step.gradients, strict=True)}
    parts |= {f"the parameter {name}": found for name, found in zip(step.names, step.weights, strict=True)}
    return {label: zlib.crc32(repr(numbers).encode()) for label, numbers in parts.items()}


def _parameters(optimizer: Any) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _number(value: Any) -> float | None:
    if isinstance(value, str):
        return None
    try:
        return float(value.detach() if hasattr(value, "detach") else value)
    except TypeError, ValueError, RuntimeError:
        return None
