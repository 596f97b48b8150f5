"""The files between `orch check` and the probe: the instructions for a run, and what each process has recorded.

A process appends one JSON object per line to a file that is named after it. Steps are optimizer steps.
"""

import json
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

VARIABLE = "ORCH_CHECK"  # holds the Instructions as JSON, and marks every process of a run
FIRST_PID = "ORCH_CHECK_PID"  # holds the id of the process with which the run has begun
PLAIN = "plain"  # the name of the reference run's process, or of its rank 0
MAIN = "w0.1"  # the main worker, which is killed
RESUMED = ".resumed"  # ends the names of the workers of a resumed job
STOP_REQUEST = "stop-request"  # the file with which the main worker asks for `orch stop`
RATE = "(optimizer)"  # ends the names of learning rates among the logged values
ALL_PARAMETERS = "all parameters"
FIRST_STEPS = 10  # are always compared with the reference run, parameter by parameter

# Facts about a process.
SAVED = "saved"  # the script has saved tensors, after its first step
ACCELERATED = "accelerated"  # parameters are on an accelerator, whose kernels may vary
FRAMEWORK = "framework"  # the script does not call `orch.init()`
ADAPTIVE_RATE = "adaptive rate"  # a scheduler sets the learning rate by a metric
ENDED_EARLY = "ended early"  # the probe has asked the loop to end
OF_ONE_RANK = "of one rank: {}"  # Lightning has not reduced the validation result with this name across the ranks
HELD_AT_END = "held at end"  # the probe has kept the code after training from running

#: Identifies an optimizer step on every worker, also on one that has missed earlier steps: the number of steps that
#: the job has made (-1 outside of training), and the number of earlier optimizer steps at that number.
Position = tuple[int, int]
Sketch = list[float]  # a random projection of a tensor: see probe/tensor_sketch.py


@dataclass(frozen=True, slots=True)
class Instructions:
    """The settings that `orch check` passes to the probe (its code inside the script's processes) for one run."""

    folder: str  # for the traces
    workers: bool  # False: the reference run
    seed: int
    ranks: int = 0  # the number of torchrun's processes, if the reference run uses it
    steps: int | None = None  # hold the script before the optimizer step after this many
    hold_at: Position | None = None  # hold the script before this step
    end_after: int | None = None  # end training early after this many steps
    end_at: Position | None = None  # end training early after this step
    chooses_length: bool = False  # end training early, or hold the script, once the training turns out to be long
    runs_end: bool = True  # False: hold the script when its training ends, and end its process after a stop
    detailed_steps: int = FIRST_STEPS  # later steps of a process have one sketch for all parameters
    stop_after: int | None = None  # the main worker asks for `orch stop` after this many steps
    is_resumed: bool = False
    kill_after: int | None = None  # the main worker kills itself after this many steps
    other_random_numbers: bool = False  # keep the initial weights and the data order, and change what passes draw
    other_rounding: bool = False  # of matrix products, once the script has an optimizer
    weight_scale: float = 1.0  # multiplies the initial weights


@dataclass(slots=True)
class Step:
    """One optimizer step. There is a name and a sketch for each parameter of the optimizer, or one for all."""

    position: Position
    names: list[str]
    gradients: list[Sketch]
    weights: list[Sketch]  # after the step
    initial: list[Sketch]  # the weights before this optimizer's first step in this process
    logged: dict[str, float] = field(default_factory=dict)  # in this step, or between it and the next one
    epoch: int = 0
    samples: int | None = None  # in all steps so far, if orch reads the data
    batches: list[int] = field(default_factory=list)  # otherwise, the sizes of the batches read for this step
    has_computed: bool = True  # this worker has computed a part of the gradient
    labels: Sequence[str] = ()  # of the parts of a worker's state, in the order in which a step uses them
    checksums: Sequence[int] = ()  # one for each label; unlike the sketches, they are never summed

    def summed(self) -> Step:
        """Return this step with one sketch for all parameters, which keeps the trace of a long run small."""
        return replace(
            self,
            names=[ALL_PARAMETERS],
            gradients=_sum(self.gradients),
            weights=_sum(self.weights),
            initial=_sum(self.initial),
        )

    def with_logged(self, is_kept: Callable[[str], bool]) -> Step:
        """Return this step with only those logged values whose names `is_kept` accepts."""
        return replace(self, logged={name: value for name, value in self.logged.items() if is_kept(name)})


@dataclass(slots=True)
class Trace:
    """Everything that one process has recorded."""

    steps: list[Step] = field(default_factory=list)
    facts: dict[str, int] = field(default_factory=dict)  # name -> steps completed when it was first observed
    mistakes: dict[str, str] = field(default_factory=dict)  # the runtime's messages about a careless port, by name
    held_at: Position | None = None  # where the probe holds the script; None if it does not
    warnings: list[str] = field(default_factory=list)  # of a job that is held, and therefore writes no summary
    ranks: int = 1  # the size of a reference run's process group
    label_lists: list[list[str]] = field(default_factory=list)  # are written once, and steps refer to them by index

    def first(self, steps: int) -> Trace:
        """Return this trace as if the probe had held the script after `steps` steps."""
        if steps >= len(self.steps):
            return self
        return replace(self, steps=self.steps[:steps], held_at=self.steps[steps].position)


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


def successors_of_main(traces: Mapping[str, Trace]) -> Trace:
    """Return the steps of all later main workers of a job. orch may restart one during its set-up."""
    successors = sorted(worker for worker in traces if worker != MAIN and slot_of(worker) == slot_of(MAIN))
    return Trace([step for worker in successors for step in traces[worker].steps])


def _sum(sketches: Sequence[Sketch]) -> list[Sketch]:
    return [[sum(column) for column in zip(*sketches, strict=True)]]


def _add(trace: Trace, record: dict[str, Any]) -> None:
    match record:
        case {"position": [made, earlier]}:
            record["position"] = (made, earlier)
            record["labels"] = trace.label_lists[record["labels"]]
            record["checksums"] = array("I", record["checksums"])
            trace.steps.append(Step(**record))
        case {"label_list": labels}:
            trace.label_lists.append(labels)
        case {"logged": values} if trace.steps:
            trace.steps[-1].logged.update(values)
        case {"fact": name}:
            trace.facts.setdefault(name, len(trace.steps))
        case {"mistake": name, "message": message}:
            trace.mistakes[name] = message
        case {"held_at": [made, earlier], "warnings": warnings}:
            trace.held_at = made, earlier
            trace.warnings = warnings
        case {"ranks": ranks}:
            trace.ranks = ranks
