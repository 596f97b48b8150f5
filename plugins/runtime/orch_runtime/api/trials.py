"""The classes and functions with which plugins test how the parts of a batch combine, and merge their values."""

from orch_runtime.worker.trials.evidence import (
    FIRST_TRIALS,
    FURTHER_TRIALS,
    Division,
    Evidence,
    Span,
    divide,
    doubtful_steps,
    graph_checksum,
)
from orch_runtime.worker.trials.merge_rules import (
    ADD,
    CONCATENATE,
    LAST,
    MEANS,
    SAMPLES,
    Parts,
    is_close,
    magnitude,
    merge,
)
from orch_runtime.worker.trials.outcomes import (
    Outcome,
    Piece,
    count_tokens,
    declared_rules,
    in_sequence,
    joined,
    summed,
    with_declared,
)
from orch_runtime.worker.trials.trial import Trial
from orch_runtime.worker.trials.trial_passes import RunPieces, Selection, StepPass, TrialPasses, TrialRun, sandbox
from orch_runtime.worker.trials.unmerged import Unmerged
