"""Warnings for the user about a new checkpoint: non-finite weights, or a ``--keep-best`` metric that is not logged."""

import difflib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from orch_core.contracts.checkpoint import Checkpoint
from orch_core.contracts.cursor import Cursor
from orch_runtime.checkpoints import manifests
from orch_runtime.protocol.checkpoint.retention import best, resume_candidates
from orch_runtime.protocol.keep_best import Metric

ALIKE = 0.85  # the similarity cutoff for typos: val_loss may be logged later than loss, and is no typo of it


def warnings(there: Sequence[Checkpoint], manifest: Mapping[str, Any], metric: Metric | None) -> Iterator[str]:
    """Yield the warnings about a checkpoint that was just completed, one sentence each.

    `there` lists all checkpoints of the job, with the new one last. `manifest` belongs to the new one.
    """
    *before, newest = there
    if not newest.is_finite and (not before or before[-1].is_finite):
        yield f"{_describe_non_finite(manifest)}: {_rollback_advice(there)}"
    if metric is not None and best(there, metric) is None:
        yield from _metric_not_logged(metric.name, manifest)


def _describe_non_finite(manifest: Mapping[str, Any]) -> str:
    weight = manifests.spoilt(manifest)
    if not manifest["lost"]:
        return f"{weight} is not finite any more"
    name, step = min(manifest["lost"].items(), key=lambda row: row[1])
    return f"{name} has not been finite since step {step}, and {weight} is not any more"


def _rollback_advice(there: Sequence[Checkpoint]) -> str:
    good = next(resume_candidates(reversed(there)), None)
    if good is None or not good.is_finite:
        return "no checkpoint is from before that, so write them more often (--checkpoint-every)"
    return (
        f"checkpoint {good.name} of step {good.step} is the last good one, and stays; to go back to it, end the job "
        f"(orch stop) and repeat its command with --resume"
    )


def _metric_not_logged(name: str, manifest: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning if the script has not logged the ``--keep-best`` metric `name`.

    A likely typo is reported at once. Otherwise the warning waits for the end of the first epoch, where the first
    evaluation may run.
    """
    header = manifest["header"]
    known = sorted({*header["means"], *header["outer"], *manifest["measured"]})
    if name in known:
        return
    message = f"--keep-best {name} has no effect yet, because the script has not logged {name}"
    if near := difflib.get_close_matches(name, known, n=1, cutoff=ALIKE):
        yield f"{message}: did you mean {near[0]}?"
    elif Cursor.of(header["cursor"]).epoch or header["over"]:
        yield f"{message}, but {', '.join(known) or 'nothing'}"
