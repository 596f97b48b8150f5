"""The summary of a large job's workers by host, with the outliers first. `orch status` and the dashboard show it."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from orch_core.contracts.ids import WorkerId, slot_and_incarnation, worker_order

PROBLEMS = ("dead", "cut off", "behind", "joining", "leaving", "slow", "restarted")  # the most urgent first

# Workers report at different times, so only a lag of more than both counts.
BEHIND_STEPS = 2
BEHIND_S = 3.0

RESTARTED = 3  # the incarnation from which a slot counts as often restarted
RANGES_SHOWN = 4
STRAGGLER_RATIO = 1.25

Row = Mapping[str, Any]  # an entry of `workers` in `orch status --json`


@dataclass(frozen=True, slots=True)
class Outliers:
    """The workers of one host that have the same problem."""

    problem: str  # one of PROBLEMS
    host: str
    workers: tuple[WorkerId, ...]
    slots: str  # such as "w8-w15"
    detail: str  # a description of the worst affected worker


@dataclass(frozen=True, slots=True)
class Host:
    """A summary of the workers on one host: their number, progress and problems."""

    name: str
    workers: int
    members: int
    slots: str
    step: int | None  # the lowest step among the host's members
    pass_ms: float  # the longest pass duration among the host's members; 0: unknown
    problems: Mapping[str, int]  # the number of workers with each problem, the most urgent problem first


@dataclass(frozen=True, slots=True)
class HostSummary:
    """A summary of a job's workers, grouped by host, for jobs that are too large to list every worker.

    Attributes:
        states: The number of workers in each state, such as ``"member"`` or ``"gone"``.
        pass_ms: The ``"median"``, ``"p95"`` and ``"longest"`` duration of a forward and backward pass among the
            workers, in milliseconds. The mapping is empty if no duration is known.
        outliers: The groups of workers that share a host and a problem, with the most urgent problem first. Each group
            has the attributes ``problem``, ``host``, ``workers``, ``slots`` and ``detail``.
        hosts: One entry for each host, beginning with the hosts that have problems. Each entry has the attributes
            ``name``, ``workers``, ``members``, ``slots``, ``step``, ``pass_ms`` and ``problems``.
    """

    states: Mapping[str, int]
    pass_ms: Mapping[str, float]
    outliers: Sequence[Outliers]
    hosts: Sequence[Host]


def summarize_hosts(status: Mapping[str, Any]) -> HostSummary:
    """Group a job's workers by host, and find the workers that have a problem, such as being dead or slow.

    Args:
        status: The parsed output of ``orch status --json``.

    Returns:
        The totals for the job and for each host, and the workers that have a problem.
    """
    rows: Sequence[Row] = status.get("workers") or ()
    members = [row for row in rows if row["state"] == "member"]
    passes = sorted(row["pass_ms"] for row in members if row.get("pass_ms"))
    ranks = {"median": len(passes) // 2, "p95": len(passes) * 95 // 100, "longest": -1}
    pass_ms = {name: passes[rank] for name, rank in ranks.items() if passes}
    usual_step = statistics.median_high([row["step"] for row in members if row.get("step") is not None] or [0])
    least_step = usual_step - max(BEHIND_STEPS, BEHIND_S * (status.get("steps_per_s") or 0.0))
    silent = {partition["ends"][0] for partition in status.get("partitions") or () if len(partition["ends"]) == 1}
    by_host: defaultdict[str, list[Row]] = defaultdict(list)
    by_problem: defaultdict[tuple[str, str], list[tuple[float, str, WorkerId]]] = defaultdict(list)
    for row in rows:
        by_host[host := row.get("host") or ""].append(row)
        if problem := _problem(row, silent, least_step, pass_ms.get("median", 0.0)):
            by_problem[problem[0], host].append((*problem[1:], row["id"]))
    outliers = []
    problems = defaultdict[str, dict[str, int]](dict)
    for (name, host), affected in sorted(
        by_problem.items(), key=lambda item: (PROBLEMS.index(item[0][0]), -max(item[1])[0])
    ):
        workers = tuple(worker for _, _, worker in affected)
        outliers.append(
            Outliers(name, host, workers, slot_ranges(workers), max(affected, key=lambda entry: entry[0])[1])
        )
        problems[host][name] = len(workers)
    healthy = [host for host in by_host if host not in problems]
    hosts = [_host(host, by_host[host], problems[host]) for host in [*problems, *healthy]]
    return HostSummary(dict(Counter(row["state"] for row in rows).most_common()), pass_ms, outliers, hosts)


def slot_ranges(names: Iterable[str]) -> str:
    """Format worker or slot ids as ranges of slots, such as ``w0-w7, w12``. After a few ranges, only count the rest."""
    slots = sorted({name.partition(".")[0] for name in names}, key=lambda slot: worker_order(WorkerId(f"{slot}.1")))
    ranges: list[list[str]] = []
    for slot in slots:
        if ranges and ranges[-1][-1] == f"{slot[0]}{int(slot[1:]) - 1}":
            ranges[-1].append(slot)
        else:
            ranges.append([slot])
    shown = ", ".join(span[0] if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in ranges[:RANGES_SHOWN])
    more = sum(map(len, ranges[RANGES_SHOWN:]))
    return f"{shown} and {more} more" if more else shown


def is_straggler(pass_time: float, usual_time: float) -> bool:
    """Return whether a worker's forward and backward pass is notably slower than the usual one, in the same unit.

    The status, the advice and the choice of traced workers share this definition.
    """
    return pass_time > STRAGGLER_RATIO * usual_time


def _problem(row: Row, silent: set[str], least_step: float, usual_ms: float) -> tuple[str, float, str] | None:
    """Return the name, severity and description of a worker's most urgent problem, or None if it has no problem."""
    slot, incarnation = slot_and_incarnation(row["id"])
    state = row["state"]
    activity = row.get("doing") or ""
    step = row.get("step")
    if state == "gone":
        return "dead", 0, activity
    if slot in silent:
        return "cut off", 1, "the leader receives nothing"
    if unreachable := row.get("unreachable"):
        return "cut off", 0, f"cannot reach {slot_ranges(unreachable)}"
    if state != "member":
        return "leaving" if state == "leaving" else "joining", incarnation, activity or state
    if step is not None and step < least_step:
        return "behind", -step, f"at step {step}" + (f", {activity}" if activity else "")
    if usual_ms and is_straggler(pass_ms := row.get("pass_ms") or 0.0, usual_ms):
        return "slow", pass_ms, f"{pass_ms:,.1f} ms per pass, {pass_ms / usual_ms:.1f} times the median"
    if incarnation >= RESTARTED:
        return "restarted", incarnation, f"{row['id']} is incarnation {incarnation} of its slot"
    return None


def _host(name: str, rows: Sequence[Row], problems: Mapping[str, int]) -> Host:
    members = [row for row in rows if row["state"] == "member"]
    step = min((row["step"] for row in members if row.get("step") is not None), default=None)
    pass_ms = max((row.get("pass_ms") or 0.0 for row in members), default=0.0)
    return Host(name, len(rows), len(members), slot_ranges(row["id"] for row in rows), step, pass_ms, problems)


def with_node(host: str, nodes: Mapping[str, str]) -> str:
    """Return a host's name for display, together with the name of the machine on which it runs, if that is known.

    For example, the result is `gpu-12 (slurm-7)` if orch calls the host `slurm-7` and Slurm has placed it on the
    machine `gpu-12`. `nodes` maps orch's host names to machine names.
    """
    node = nodes.get(host)
    return host if node is None or host.startswith(f"{node}-") else f"{node} ({host})"
