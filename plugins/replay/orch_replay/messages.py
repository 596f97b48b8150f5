"""The messages between `orch replay` and its probe: the orders for one leg, and the probe's replies.

Messages are pickled, because JSON has no NaN. They travel through a pipe between two processes of the same user.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from orch_core.contracts.job import JobSpec

Phase = Literal["forward", "backward", "update"]
Measure = Literal["loss", "gradient_norm"]
Sample = Any  # a data set's index, or a position in the order in which a stream is read


@dataclass(frozen=True, slots=True)
class StoredState:
    """The address of a checkpoint."""

    url: str  # of its store
    name: str
    step: int


@dataclass(frozen=True, slots=True)
class Orders:
    """The description of a leg: the steps from `first` up to, but not including, `stop`."""

    spec: JobSpec
    started_at: float  # of the run that has trained these steps
    first: int
    stop: int
    start: StoredState | None  # None: from the seed
    hand_over: str = ""  # the folder in which to save the state after the last step, for the next leg
    inspects: bool = False  # the last step
    debugger: tuple[int, int] | None = None  # the file descriptors of its input and output
    compared: Mapping[int, StoredState] = field(default_factory=dict)  # by step
    lists_from: int | None = None  # the first step whose samples are wanted
    witness: tuple[int, ...] = ()  # the cursor of the checkpoint at `stop`, if the samples may be predicted
    device: int | None = None  # the index of the accelerator that the user has chosen
    job_is_running: bool = False
    ignores_script_seeds: bool = False  # the job began under a release in which only `--seed` counted


@dataclass(frozen=True, slots=True)
class Began:
    """The message that the leg's first step begins."""

    torch: str  # its version
    is_exact: bool  # kernels and sync strategy give the same bits each time


@dataclass(frozen=True, slots=True)
class StepValues:
    """The values that the script has logged in a step."""

    step: int
    values: Mapping[str, float]
    is_traced: bool = False  # operations were intercepted, which may change their rounding


@dataclass(frozen=True, slots=True)
class Deviation:
    """The difference between a replayed tensor and the stored one."""

    relative: float
    sketch: Sequence[float]  # of the difference, by which two replays can be compared


@dataclass(frozen=True, slots=True)
class StateCompared:
    """The result of comparing the replayed state with a checkpoint."""

    state: StoredState
    tensor: str = ""  # the one that differs most; "" if all have the same bits
    relative: float = 0.0
    error: str = ""  # why nothing was compared
    deviations: Mapping[str, Deviation] = field(default_factory=dict)  # of all tensors that differ, if kernels vary


@dataclass(frozen=True, slots=True)
class Origin:
    """The operation that has produced a non-finite value."""

    operation: str
    phase: Phase
    value: str  # "nan", "inf" or "-inf"
    module: str | None = None  # its name in the model; "" for the model itself, None outside of it
    module_type: str | None = None
    line: str | None = None  # FILE:NUMBER
    input: str | None = None  # what the operation has received that was not finite: "samples", "parameter NAME", ...


@dataclass(frozen=True, slots=True)
class PassResult:
    """The measurements of one pass over a shard."""

    shard: int
    samples: tuple[Sample, ...]
    loss: float | None
    gradient_norm: float | None
    non_finite: Origin | None = None
    counts: bool = True  # False if the script has given the pass the weight 0
    in_stream: str | None = None  # where the samples are in a stream and its lanes


@dataclass(frozen=True, slots=True)
class Cause:
    """The samples that make a shard's `measure` non-finite, or much larger than that of the other shards."""

    shard: int
    measure: Measure
    value: float
    usual: float | None  # the median of the other shards
    samples: tuple[Sample, ...] = ()  # empty if no few samples explain the value
    without: float | None = None  # the value when other samples of the shard take their place
    in_stream: str | None = None


@dataclass(frozen=True, slots=True)
class Inspection:
    """The findings in the passes of the inspected step."""

    shards: tuple[PassResult, ...]
    causes: tuple[Cause, ...]
    loss_scale: float


@dataclass(frozen=True, slots=True)
class BadUpdate:
    """The message that a weight has become non-finite in the inspected step, although all its passes were finite."""

    weight: str
    origin: Origin | None


@dataclass(frozen=True, slots=True)
class StepSamples:
    """The samples of a step's whole batch."""

    step: int
    epoch: int
    samples: tuple[Sample, ...]
    in_stream: str | None = None


@dataclass(frozen=True, slots=True)
class Ended:
    """The probe's last message."""

    error: str = ""  # why the leg is incomplete
    handed_over: StoredState | None = None
    output: str = ""  # the end of what the script has printed, after an error


Message = Began | StepValues | StateCompared | Inspection | BadUpdate | StepSamples | Ended
