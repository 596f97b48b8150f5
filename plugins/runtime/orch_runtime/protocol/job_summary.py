"""Construction of a job's summary and exit code, shared by ``orch run`` and scripts run with plain Python."""

import json
import shlex

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.cursor import Cursor, format_shards
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.contracts.summary import Summary, ViewSummary
from orch_runtime.messages.status import Progress
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.checkpoint.names import step_of
from orch_runtime.protocol.keep_best import Metric
from orch_runtime.protocol.leader.checkpoint_schedule import has_failed_last
from orch_runtime.protocol.leader.decisions import doubt_in, warnings_in
from orch_runtime.protocol.leader.differences import healed
from orch_runtime.protocol.result_options import result_options

MIXED_HARDWARE = "the job runs with --mixed-hardware"
OTHER_HARDWARE = "more than one kind of CPU or accelerator has worked on the weights, also counting earlier runs"
UNCHECKED = "the diagnostics were off, so values that one pass leaves for the next were not looked for"
NO_DIAGNOSTICS = "the diagnostics were off, so orch has not checked the script's losses, totals and carried values"
INTERRUPTED = 130  # also the exit code of a process that was interrupted before its job ended


def summarize(
    spec: JobSpec,
    cluster_state: ClusterState | None,
    progress: Progress | None,
    status: JobStatus,
    started_at: float,
    ended_at: float,
    *,
    failure: Failure | None = None,
    left: bool = False,
) -> Summary:
    """Build the summary that `--summary` writes, for a job that ended in any way. Times are Unix seconds."""
    cluster_state = cluster_state or ClusterState(job=spec, started_at=started_at)
    progress = progress or Progress()
    finished = cluster_state.finished
    steps = finished.steps if finished else int(progress.step)
    steps_in_run = steps - cluster_state.resumed_at
    cursor = (finished.cursor if finished else progress.cursor) or Cursor(spec.shards)
    first_at = cluster_state.first_step_at
    last_at = next((e.at for e in reversed(cluster_state.events) if e.kind == EventKind.FINISHED), ended_at)
    trained_s = last_at - first_at if first_at is not None else 0.0
    has_drifted = failure is not None and failure.kind == "drift"
    inexact = "the workers' states differed" if has_drifted else MIXED_HARDWARE if spec.mixed_hardware else ""
    if not (inexact or spec.diagnostics):
        inexact = UNCHECKED
    inexact = finished.inexact if finished else inexact or (OTHER_HARDWARE if cluster_state.hardware else "")
    inexact = inexact or doubt_in(cluster_state)
    shard_schedule = format_shards(finished.cuts) if finished and finished.cuts else str(spec.shards)
    is_repeatable = traits_of(spec.mode).chooses_samples
    return Summary(
        job=spec.name,
        status=status,
        steps=steps,
        epochs=cursor.epoch,
        samples=cursor.samples,
        samples_until_step=None if finished else progress.cursor_step,
        fill=0,
        shards=spec.shards,
        cuts=shard_schedule,
        seed=spec.seed,
        procs_per_worker=spec.procs_per_worker,
        bit_exact=(finished.bit_exact if finished else is_repeatable) and not inexact,
        inexact=inexact,
        weights_sha256=(finished.weights_sha256 or None) if finished else None,
        final=finished.final if finished else progress.means,
        wall_s=round(ended_at - started_at, 3),
        first_step_s=round(first_at - started_at, 3) if first_at is not None else None,
        steps_per_s=round((steps_in_run - 1) / trained_s, 3) if steps_in_run > 1 and trained_s > 0 else 0.0,
        resumed_at=cluster_state.resumed_at,
        lost_steps=cluster_state.lost_steps,
        views=tuple(
            ViewSummary(view.number, view.workers, view.reason, view.at_step, view.at_s)
            for view in cluster_state.history
        ),
        recoveries=cluster_state.recoveries,
        restarts=cluster_state.restarts,
        rollbacks=healed(cluster_state),
        leader_changes=cluster_state.leader_changes,
        evaluated=progress.evaluated,
        evaluated_at=progress.evaluated_at,
        failure=failure,
        left=left,
        mode=spec.mode,
        update=None if cluster_state.update is None else cluster_state.update.report,
        skipped_steps=finished.skipped_steps if finished else None,
        repeat_with=shlex.join(result_options(spec, shard_schedule, finished.skipped_steps))
        if finished and is_repeatable
        else "",
        code="" if spec.code is None else spec.code.digest,
        commit="" if spec.code is None else spec.code.commit,
        warnings=job_warnings(cluster_state, progress),
    )


def reported_checkpoint(cluster_state: ClusterState | None, steps: int, home: str) -> str:
    """Return the URL of the newest checkpoint if it was written at training step `steps`, and otherwise "".

    `home` is the directory that contains this host's job folders. The result is also "" if the checkpoint may be on a
    temporary host, because that host may use a different directory.
    """
    if cluster_state is None or has_failed_last(cluster_state):
        return ""
    spec = cluster_state.job
    name = ("", *cluster_state.named_checkpoints)[-1]
    is_known = spec.shares_place or spec.cluster is None or spec.cluster.lasting_folders is None
    return f"{spec.checkpoint_url(home)}/{name}" if is_known and step_of(name) == steps else ""


def job_warnings(cluster_state: ClusterState, progress: Progress) -> tuple[str, ...]:
    """Return the warnings about the job's result, for its status and its summary."""
    of_options = () if cluster_state.job.diagnostics else (NO_DIAGNOSTICS,)
    return tuple(dict.fromkeys((*of_options, *warnings_in(cluster_state), *_warning_events(cluster_state, progress))))


def _warning_events(cluster_state: ClusterState, progress: Progress) -> list[str]:
    """Return the texts of the job's events that warn about checkpoints or about a script that did not run to its end.

    A warning that the metric of `--keep-best` is missing is omitted if the script has logged that metric since.
    """
    if not traits_of(cluster_state.job.mode).uses_protocol:
        return []  # a mode lists its warnings in the cluster state itself
    metric = Metric.of(cluster_state.job.keep_best).name if cluster_state.job.keep_best else ""
    is_logged = metric in progress.means or metric in progress.evaluated
    kinds = (EventKind.CHECKPOINT_WARNING, EventKind.INCOMPLETE)
    texts = [event.text for event in cluster_state.events if event.kind in kinds]
    return [text for text in texts if not (is_logged and text.startswith(f"--keep-best {metric} "))]


def exit_code(status: JobStatus, failure: Failure | None) -> int:
    """Return the exit code for a job that has ended with `status`.

    `orch run` exits with this code, as does any other process that ends together with its job.
    """
    if status is JobStatus.FAILED:
        return failure.exit_code if failure is not None and failure.exit_code else 1
    return INTERRUPTED if status is JobStatus.INTERRUPTED else 0


def summary_json(summary: Summary) -> bytes:
    """Encode the summary as indented, strict JSON."""
    fields = {"version": summary.version, **codec.to_json(summary)}
    return (json.dumps(fields, indent=2, ensure_ascii=False, allow_nan=False) + "\n").encode()
