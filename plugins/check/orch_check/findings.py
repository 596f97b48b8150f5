"""The findings of a check, with their likely causes and remedies.

A remedy must be one that the script can use: a script with a framework has no `run` whose methods it could call.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from orch_check.compare import Comparison, Difference
from orch_check.compare_files import SPREAD
from orch_check.sandboxed_run import Outcome
from orch_check.trace_files import FRAMEWORK, MAIN, Trace

Disturbance = Literal["kill", "resume"]

TITLES = {
    "kill": "a kill changes the result",
    "resume": "a stop and a resume change the result",
    "shards": "the result depends on the number of shards",
    "end": "the script ends differently on orch",
    "port": "the script is not fully ported from DistributedDataParallel",
}
NEW_WORKER = {"kill": "The replacement worker", "resume": "The resumed job"}
ACCEPT = "--accept-shard-dependence"
TORCHRUN = "`orch torchrun`, which runs the script as torchrun does, and restarts it from its own checkpoints"


@dataclass(frozen=True, slots=True)
class Finding:
    kind: Literal["kill", "resume", "shards", "end", "port"]
    cause: str
    remedy: str  # "" if none is known
    differences: Sequence[Difference] = ()
    output: str = ""  # the end of the output, if the job has failed
    accepted: bool = False


def shard_finding(comparison: Comparison, job: Trace, *, lossy: bool, ranks: int = 1) -> Finding:
    """Explain why a reference run with `ranks` processes and the job differ. `lossy`: gradients may be compressed."""
    if lossy:
        cause = "The strategy of --sync or --sync-opt may compress gradients. This would hide any other cause."
        remedy = f"Check again without these options. If that passes, add {ACCEPT}."
    elif ranks > 1:
        cause = (
            f"Without orch, the script's {ranks} ranks probably exchange values, such as negatives or token counts. "
            "orch computes each rank's batch by itself, and has no process group."
        )
        remedy = f"Use {TORCHRUN}."
    elif FRAMEWORK in job.facts:
        cause = "orch has divided a batch that the script needs whole, or reads the data in another order (streams)."
        remedy = f"Use {TORCHRUN}. If the difference is harmless, add {ACCEPT}."
    elif "batch norm" in job.facts:
        cause = "The model has BatchNorm, which normalizes each shard by itself. This would hide any other cause."
        remedy = f"Use GroupNorm or LayerNorm, or fix the number with `orch run --shards N` and add {ACCEPT}."
    else:
        cause = (
            "The loss is one per shard, but compares the samples of a batch (contrastive losses), is a sum, or is a "
            "mean over tokens. Other causes are a computation that depends on the shards only between orch's trials, "
            "local optimizer steps (DiLoCo), a private random generator, and data in another order (streams)."
        )
        remedy = (
            "Without loss_per_shard=True, orch finds the weights of sums and means. A loss that needs the whole "
            f"batch needs `orch run --shards 1`. If the dependence is intended, fix --shards and add {ACCEPT}."
        )
    return Finding("shards", cause, remedy, comparison.differences)


def schedule_finding(differences: Sequence[Difference], job: Trace, reference: str) -> Finding:
    """Explain why the job has other steps, samples or learning rates than the reference run."""
    cause = (
        f"The job does not follow the schedule of {reference}. Its loader forms other batches, or the script decides "
        "by the number of processes or by its results, as in early stopping."
    )
    remedy = f"If the difference is intended, add {ACCEPT}."
    return Finding("shards", cause, remedy + _or_torchrun(job), differences)


def end_finding(job: Outcome, main: Trace, reference: str) -> Finding:
    """Report that the undisturbed job has failed after its last step. The job's own error has the cause."""
    cause = f"The script succeeds under {reference}, but the job fails after its last step: {job.reason}."
    return Finding("end", cause, _use_torchrun(main), output=job.output)


def reference_file_finding(comparison: Comparison, job: Trace, reference: str) -> Finding:
    """Explain why the undisturbed job has other files than the reference run."""
    cause = f"Even without a failure, the job's files are not those of {reference}. Several workers may write them."
    if FRAMEWORK in job.facts:
        remedy = f"Write files under the framework's test for the main process.{_or_torchrun(job)}"
    else:
        remedy = "Save with run.save, and write other files under `if run.is_main:`."
    return Finding("end", cause, remedy, comparison.differences)


def recovery_finding(kind: Disturbance, comparison: Comparison, job: Outcome, *, lossy: bool) -> Finding:
    """Explain why a disturbed job has trained differently from an undisturbed one, or has failed."""
    main = job.traces.get(MAIN, Trace())
    if comparison.before_kill:
        cause = (
            f"Two equal jobs differ even before the {kind}, so work that is repeated after one differs, too. The "
            "script probably uses a random generator without a seed, the clock, or an unordered list of files."
        )
        remedy = "Draw from the global generators of torch, numpy and random, which orch seeds."
    elif not comparison.differences:
        cause = "The output above shows the error."
        remedy = _use_torchrun(main)
    else:
        cause = f"{NEW_WORKER[kind]} lacks state that orch cannot transfer, such as an iterator or a library's object."
        remedy = f"If the state is your own, keep it in numbers, tensors, lists or dicts.{_or_torchrun(main)}"
    if lossy:
        cause += " The strategy of --sync may also have lost state with the worker: check again without it."
    if job.failure:
        cause = f"The job fails only with the {kind}: {job.reason}. {cause}"
    return Finding(kind, cause, remedy, _earliest_first(comparison), job.output if job.failure else "")


def setup_finding(kind: Disturbance, job: Outcome) -> Finding:
    """Explain that a new worker has failed before its training loop."""
    cause = (
        f"{NEW_WORKER[kind]} fails in its set-up, before it trains: {job.setup_error.rstrip('.')}. It runs the script "
        "from the top, and finds the files that the job has written so far."
    )
    remedy = "Let the code before training accept existing output folders, logs and checkpoints, as with exist_ok=True."
    return Finding(kind, cause, remedy, output=job.output)


def stop_finding(error: str) -> Finding:
    """Explain that the job has failed at `orch stop`, although it could be resumed."""
    cause = f"The job fails when it is stopped: {error.rstrip('.')}. A stop raises SystemExit in the training loop."
    return Finding("resume", cause, "Let `finally` blocks and exit handlers accept an unfinished training.")


def file_finding(kind: Disturbance, comparison: Comparison, job: Trace) -> Finding:
    """Explain why a kill or a resume changes the files, although it does not change the training."""
    cause = (
        f"The weights are unchanged, but the files are not. {NEW_WORKER[kind]} has chosen another folder, has "
        "overwritten a file, or lacks a saved object such as a history."
    )
    if any(found.detail.startswith(SPREAD) for found in comparison.differences):
        remedy = "Give the script a fixed output folder."
    elif FRAMEWORK in job.facts:
        remedy = f"If you need these files, use {TORCHRUN}."
    else:
        remedy = "Save with run.save, append to tables, and keep what you save in numbers, tensors, lists or dicts."
    return Finding(kind, cause, remedy, _earliest_first(comparison))


def port_finding(message: str) -> Finding:
    """Return the finding for a worker's message about a mistake, whose first sentence is the cause."""
    cause, _, remedy = message.partition(". ")
    return Finding("port", f"{cause[0].upper()}{cause[1:]}.", f"{remedy}.")


def _earliest_first(comparison: Comparison) -> list[Difference]:
    """Return the differences by step, preceded by the first state that differs unless one of them is earlier."""
    differences = sorted(comparison.differences, key=lambda found: found.step)
    state = comparison.first_state
    if state and all(state.step <= found.step for found in differences):
        return [state, *differences]
    return differences


def _use_torchrun(job: Trace) -> str:
    return f"Use {TORCHRUN}." if FRAMEWORK in job.facts else ""


def _or_torchrun(job: Trace) -> str:
    return f" Otherwise use {TORCHRUN}." if FRAMEWORK in job.facts else ""
