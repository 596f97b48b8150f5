"""Export of a finished recovery to telemetry: its duration, and a span with one child for each phase."""

from orch_core import telemetry, telemetry_sampling
from orch_core.contracts.cluster_state import Recovery
from orch_core.contracts.ids import WorkerId


def export(
    recovery: Recovery, job: str, started_at: float, end: int, *, leads: bool, worker: WorkerId | None = None
) -> None:
    """Export one member's recovery, which ended at the Unix time `end` in nanoseconds.

    All members write to the same trace, but in a large job only if their `worker` is sampled. The span of the member
    that `leads` is its root.
    """
    if not (leads or worker is None or telemetry_sampling.is_sampled(worker)):
        return
    telemetry.RECOVERY_DURATION.record(recovery.total_ms / 1000)
    trace = telemetry.trace_of(telemetry.RECOVERY, job, started_at, recovery.view)
    facts: dict[str, telemetry.Attribute] = {
        "view": int(recovery.view),
        "step": int(recovery.step),
        "cause": recovery.cause.value,
    }
    mine = telemetry.past_span(
        telemetry.RECOVERY,
        end - int(recovery.total_ms * 1e6),
        end,
        trace=trace,
        span_id=trace.root if leads else 0,
        parent=0 if leads else trace.root,
        attributes=facts,
    )
    for name, lasted_ms in (
        (telemetry.REDO, recovery.redo_ms),
        (telemetry.REFORM, recovery.reform_ms),
        (telemetry.AGREE, recovery.agree_ms),
        (telemetry.DETECT, recovery.detect_ms),
    ):
        begin = end - int(lasted_ms * 1e6)
        telemetry.past_span(name, begin, end, trace=trace, parent=mine, attributes=facts)
        end = begin
