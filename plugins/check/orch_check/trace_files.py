"""The files between `orch check` and the probe: the instructions for a run, and what each process has recorded.

A process appends one JSON object per line to a file that is named after it. Steps are optimizer steps.
"""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

VARIABLE = "ORCH_CHECK"  # holds the Instructions as JSON, and marks every process of a run
FIRST_PID = "ORCH_CHECK_PID"  # holds the id of the process with which the run has begun
PLAIN = "plain"  # the name of the process under plain Python
MAIN = "w0.1"  # the main worker, which is killed
REPLACEMENT = "w0.2"
SAVED = "saved"  # the fact that the script has saved tensors, after its first step
ACCELERATED = "accelerated"  # the fact that parameters are on an accelerator, whose kernels may vary

#: Identifies an optimizer step on every worker, also on one that has missed earlier steps: the number of steps that
#: the job has made (-1 outside of training), and the number of earlier optimizer steps at that number.
Position = tuple[int, int]
Sketch = list[float]  # a random projection of a tensor: see probe/tensor_sketch.py


@dataclass(frozen=True, slots=True)
class Instructions:
    """The settings that `orch check` passes to the probe (its code inside the script's processes) for one run."""

    folder: str  # for the traces
    workers: bool  # False: plain Python
    seed: int
    steps: int  # stop before the optimizer step after this many
    stop_at: Position | None = None  # stop here instead
    kill_after: int | None = None  # the main worker kills itself after this many steps
    other_random_numbers: bool = False  # keep the initial weights and the data order, and change what passes draw
    other_rounding: bool = False  # of matrix products, once the script has an optimizer
    weight_scale: float = 1.0  # multiplies the initial weights


@dataclass(slots=True)
class Step:
    """One optimizer step. The lists have one entry for each parameter of the optimizer."""

    position: Position
    names: list[str]
    gradients: list[Sketch]
    weights: list[Sketch]  # after the step
    initial: list[Sketch]  # the weights before this optimizer's first step in this process
    logged: dict[str, float] = field(default_factory=dict)  # in this step, or between it and the next one


@dataclass(slots=True)
class Trace:
    """Everything that one process has recorded."""

    steps: list[Step] = field(default_factory=list)
    facts: dict[str, int] = field(default_factory=dict)  # name -> steps completed when it was first observed
    mistakes: dict[str, str] = field(default_factory=dict)  # the runtime's messages about a careless port, by name
    stopped_at: Position | None = None  # where the probe has stopped the script; None if it has not


class TraceReader:
    """Reads the traces of a run while they grow."""

    def __init__(self, folder: Path) -> None:
        self.traces: dict[str, Trace] = {}
        self.folder = folder
        self._offsets: dict[str, int] = {}

    def read(self) -> bool:
        """Read all new complete lines, and return whether there were any."""
        grew = False
        for path in self.folder.glob("*.jsonl"):
            with path.open("rb") as file:
                offset = file.seek(self._offsets.get(path.stem, 0))
                complete, newline, _ = file.read().rpartition(b"\n")
            self._offsets[path.stem] = offset + len(complete) + len(newline)
            for line in complete.splitlines():
                _add(self.traces.setdefault(path.stem, Trace()), json.loads(line))
                grew = True
        return grew


def slot_of(process: str) -> str:
    """Return a worker's slot, which is its name without the incarnation number: w0 for w0.2."""
    return process.partition(".")[0]


def _add(trace: Trace, record: dict[str, Any]) -> None:
    match record:
        case {"position": [made, earlier]}:
            trace.steps.append(Step(**record | {"position": (made, earlier)}))
        case {"logged": values} if trace.steps:
            trace.steps[-1].logged.update(values)
        case {"fact": name}:
            trace.facts.setdefault(name, len(trace.steps))
        case {"mistake": name, "message": message}:
            trace.mistakes[name] = message
        case {"stopped_at": [made, earlier]}:
            trace.stopped_at = made, earlier
