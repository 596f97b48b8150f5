"""The weights that a pass's gradient and logged values get in the batch, by the rules that trials have found."""

import zlib
from collections.abc import Collection
from typing import Any

from torch import Tensor

from orch_runtime.worker.loops.current_pass import PassReport
from orch_runtime.worker.loops.device_numbers import queued
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.step.stopwatch import LOSS
from orch_runtime.worker.trials import divisors
from orch_runtime.worker.trials.findings import WEIGHED, LoopEvidence
from orch_runtime.worker.trials.merge_rules import ADD, LAST, MEAN, SAMPLES, SUM

OF_SHARDS = " (mean of shards)"


def logged_name(name: str) -> str:
    """Return the name under which trials know the value that a pass logs as `name`."""
    return f"run.log({name}=...)"


def name_logged_as(label: str) -> str | None:
    """Return the inverse of :func:`logged_name`, or None if `label` is not the name of a logged value."""
    return label.removeprefix("run.log(").removesuffix("=...)") if label.startswith("run.log(") else None


def take_extremes(report: PassReport, evidence: LoopEvidence) -> dict[str, float]:
    """Remove and return the logged values that are maxima or minima, which are merged like the script's variables."""
    names = [name for name in report.logged if logged_name(name) in evidence.extremes] if evidence.extremes else ()
    return {logged_name(name): float(report.logged.pop(name)) for name in names}


def read_loss(report: PassReport, loss: Tensor, data: Any, wanted: frozenset[str] | None) -> None:
    """Add the divisors of `loss` and a checksum of its graph to `report`. With None, all divisors are wanted."""
    if wanted is None:
        in_graph = None
        in_data = divisors.names_in_data(data, divisors.paddings_of(loss))
    else:
        in_graph, in_data = divisors.by_source(wanted, report.backward_calls)
    found, graph = divisors.read_graph(loss, report.backward_calls, in_graph)
    for name in in_data:
        found[name] = divisors.count_in_data(data, name)
    for name, count in found.items():
        if count is not None:
            report.counts[name] = _number(count)
    report.graph = zlib.crc32(graph.to_bytes(4), report.graph)
    report.backward_calls += 1


def weigh_gradient(report: PassReport, evidence: LoopEvidence, data: Any) -> None:
    """Give the pass the divisor that weights its gradient, once :func:`read_loss` has found it.

    If compiled code hides that divisor, a count in the batch `data` that has equalled it in all trials takes its place.
    """
    name, per_sample = evidence.weighting
    if name not in report.counts and name.startswith(divisors.IN_GRAPH):
        equal = next((other for other in evidence.split if other.startswith(divisors.IN_DATA)), None)
        if equal is not None and (count := divisors.count_in_data(data, equal)) is not None:
            report.counts[name] = _number(count)
    if name in report.counts:
        report.divisor = report.counts[name], per_sample


def lacks_divisor(report: PassReport, evidence: LoopEvidence) -> bool:
    """Return whether the pass's gradient needs a weight other than its samples, and none was found."""
    is_needed = SAMPLES not in evidence.split and not report.is_added
    return is_needed and report.divisor is None and report.weight is None


def counts_of(report: PassReport) -> dict[str, float]:
    """Return everything that the pass has counted, by which its values may be weighted."""
    weighed = {} if report.weight is None else {WEIGHED: report.weight}
    return {SAMPLES: report.counted, **{name: float(count) for name, count in report.counts.items()}, **weighed}


def weigh_logged(report: PassReport, evidence: LoopEvidence, batch_size: int) -> list[str]:
    """Prepare the pass's logged values so that their weighted means are the batch's values.

    Return the names of the values for which that is impossible, and which get another name. A value that no trial has
    seen is weighted like the gradient, or by the samples if the gradients are added.
    """
    usual = None if report.is_summed else report.own_weight or report.counted
    impossible = []
    for name in report.logged if report.counted and report.own_weight != 0 else ():
        rules = evidence.part_rules.get(logged_name(name))
        weight = _weight_of_mean(report, evidence, rules or ())
        if weight is None and rules and (SUM in rules or ADD in rules):
            report.logged[name] = float(report.logged[name]) * batch_size / report.counted
            weight = report.counted
        elif weight is None and rules is not None and rules != [LAST] and name != LOSS and not evidence.is_per_shard:
            impossible.append(name)
            continue
        if (weight := (usual or report.counted) if weight is None else weight) != usual:
            report.logged_weights[name] = weight
    for name in impossible:
        report.logged[name + OF_SHARDS] = report.logged.pop(name)
    return impossible


def _weight_of_mean(report: PassReport, evidence: LoopEvidence, rules: Collection[str]) -> float | None:
    for name in (rule.removeprefix(MEAN) for rule in rules if rule.startswith(MEAN)):
        if name == SAMPLES:
            return report.counted
        if name == WEIGHED and report.weight is not None:
            return report.weight
        if name == evidence.split[0] and report.divisor is not None and report.weight is None:
            return report.own_weight or report.counted
        if name in report.counts:
            return float(report.counts[name]) / evidence.per_sample.get(name, 1.0)
    return None


def _number(count: Any) -> Any:
    """Return `count` in a form that can be converted to a float later, without waiting for the device now."""
    if type(count) is Tensor and count.is_cpu:
        return float(count.item())
    return (queued(count) or float(local_shards.whole(count))) if isinstance(count, Tensor) else count
