"""Advice derived from a job's metrics: one function per insight, which reads only :class:`InsightQueries`.

An insight has numeric evidence, the possible gain, and the exact option to change. A function yields nothing if the
series it needs are missing, if their values are normal for this job, or if the remedy would cost about as much as it
gains. Most functions use a time window or need several occurrences, so that a single outlier triggers no advice.
`make alerts-report` shows the advice for the recorded jobs.

Why steps are slow is not decided here. The runtime's `step_costs.py` does that from the workers' exact timings, and its
insights come with the job's status.
"""

import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from orch_core.contracts.insight import Insight as Insight
from orch_dashboard_panel.connectivity import slot_of
from orch_dashboard_panel.insight_queries import DIED, HOST, WORKER, InsightQueries
from orch_dashboard_panel.rules import SEVERITIES
from orch_dashboard_panel.store import Store

WINDOW_S = 600.0
DEATHS = 3  # in one slot within ten minutes; by default, one more ends the job
LOST_SHARE = 0.05  # fraction of the workers' time lost to recoveries
CHURN = 3  # leader changes in ten minutes
MEMORY_SHARE = 0.85
MEMORY_ETA_S = 1800.0
NON_FINITE_S = 10.0  # how long the loss must stay non-finite, because a GradScaler skips single steps
SPIKE_MADS = 6.0
SPIKES = 3  # fewer do not justify changing a script
PLATEAU_S = 3000.0
PLATEAU_POINTS = 200
PLATEAU_BLOCKS = 10  # per half of the window; the variance of the block means estimates the noise
PLATEAU_CHANGE = 0.001  # relative change between the two halves
PLATEAU_NOISE = 0.005  # relative noise above which a plateau cannot be detected
SKEW_S = 0.010
SKEW_WINDOW_S = 60.0
SLOW_RECOVERY_S = 0.5  # not counting the interrupted step
RECOVERIES = 3
RECOVERY_SHARE = 0.01  # of an hour
SLOW_COMMIT_S = 0.25
COMMITS = 20
DROPPED = 200
_SCRIPT_PHASES: Final = {  # what `orch torchrun` can tell apart, and what to try
    "forward": ("loading the data and the forward pass", "use more loader processes, or mixed precision"),
    "backward": ("the backward pass with the exchange of gradients", "use a larger batch, or mixed precision"),
    "optimizer": ("the optimizer step", "give the optimizer `fused=True`, or use a larger batch"),
}


def view_churn(figures: InsightQueries) -> Iterator[Insight]:
    """Yield advice if workers die often.

    Deaths are counted per worker slot, such as `w1`. Each replacement gets a new worker id, so counting by id would
    hide repeated deaths.
    """
    ended = [event.attributes for event in figures.events(WINDOW_S) if event.name == DIED]
    lost = {str(one.get("orch.worker", "")) for one in ended if one.get("orch.cause") != "removed"}
    if not lost:
        return
    deaths = Counter(map(slot_of, lost))
    [(slot, times)] = deaths.most_common(1)
    workers = max(2.0, figures.value("max(orch_view_wanted)") or float(len(deaths)))
    spent_s = sum(map(statistics.fmean, _recoveries(figures, WINDOW_S)))
    share = spent_s / WINDOW_S  # of each survivor's time
    numbers = {"deaths": len(lost), "of_place": times, "recovery_s": spent_s, "recovery_share": share}
    if times < DEATHS:
        if len(lost) >= DEATHS and share > LOST_SHARE:
            yield Insight(
                "view-churn",
                "job",
                "warning",
                "Workers die often",
                f"{len(lost)} deaths at {len(deaths)} slots in ten minutes; recoveries took {share:.0%} of the time",
                f"up to {share:.0%} more steps",
                "read the workers' last output with `orch logs`, and why they left with `orch history`",
                numbers,
            )
        return
    caused = share * times / len(lost)
    is_worth_draining = caused > 2 / workers
    yield Insight(
        "view-churn",
        slot,
        "warning",
        f"{slot} dies again and again",
        f"{times} of {len(lost)} deaths in ten minutes were those of {slot}; recoveries from them took {caused:.1%} of"
        " the time",
        f"{caused:.0%} more steps without {slot}, which is {1 / workers:.0%} of the workers"
        if is_worth_draining
        else "no end of the job, which more deaths than `--max-restarts` in one slot within ten minutes would cause",
        f"remove the worker with `orch drain {slot}` until its host is stable again"
        if is_worth_draining
        else f"find out why it dies with `orch logs {slot}`",
        numbers,
    )


def leader_churn(figures: InsightQueries) -> Iterator[Insight]:
    changes = figures.value("max(changes(orch_raft_term[10m]))")
    if changes is None or changes <= CHURN:
        return
    commit = figures.value(_SLOW_COMMIT) or 0.0
    died = figures.value('sum(resets(process_uptime_seconds{orch_role="coordinator"}[10m]))') or 0.0
    yield Insight(
        "leader-churn",
        "job",
        "warning",
        "The leader changes too often",
        f"{changes:.0f} elections in ten minutes; "
        + (f"coordinators died {died:.0f} times" if died else f"one commit of ten takes {_time(commit)} or longer"),
        "replacements within milliseconds",
        "find out why they die with `orch logs c0`, and likewise for the other coordinators"
        if died
        else "start the coordinators on a less busy host with a faster disk, with `orch coordinator`",
        {"elections": changes, "commit_p90_s": commit, "deaths": died},
    )


def slow_commit(figures: InsightQueries) -> Iterator[Insight]:
    commit = figures.value(_SLOW_COMMIT)
    count = figures.value(_COMMITS) or 0.0
    if commit is not None and commit > SLOW_COMMIT_S and count >= COMMITS:
        yield Insight(
            "slow-commit",
            "job",
            "info",
            "Commits are slow",
            f"one of ten took {_time(commit)} or longer, of {count:.0f} in ten minutes; a few milliseconds are usual",
            f"recoveries and joins that are up to {_time(commit)} shorter",
            "put the job's folder on a fast local disk by setting `ORCH_HOME`",
            {"commit_p90_s": commit, "commits": count},
        )


def fragile_quorum(figures: InsightQueries) -> Iterator[Insight]:
    """Yield advice to add coordinators if their number is even or less than three.

    A majority must stay alive, so two coordinators tolerate no failure, and four tolerate no more than three do. Every
    coordinator that sent metrics in the last ten minutes is counted. A job whose coordinators can move between hosts
    gets no advice, because orch chooses their number.
    """
    if figures.value("last_over_time(orch_coordinators_move[10m])"):
        return
    reported = "count(count by (instance) (count_over_time(orch_raft_term[10m]{})))"
    count = figures.value(reported.format(""))
    before = figures.value(reported.format(" offset 1m"))
    if count is None or count != before or count >= 3 and count % 2:
        return
    survives = (int(count) - 1) // 2
    wanted = max(3, int(count) + 1)
    yield Insight(
        "fragile-quorum",
        "job",
        "info",
        f"The job has {count:.0f} coordinator{'' if count == 1 else 's'}",
        f"no dead worker is replaced while {f'{survives + 1} of them are' if survives else 'a coordinator is'} down",
        "tolerance for the failure of one more coordinator",
        f"give the next job {wanted} coordinators: `orch run --coordinators {wanted}`, "
        "or one `--replica` for each if you start them with `orch coordinator`",
        {"coordinators": count, "survives": survives},
    )


def _memory_by_host(figures: InsightQueries, selector: str) -> Mapping[str, float]:
    """Return the sum of a memory metric's selected states. Each agent reports its whole machine, so only one counts."""
    return figures.by(HOST, f"sum by (host_name) (max by (host_name, system_memory_state) ({selector}))")


def memory(figures: InsightQueries) -> Iterator[Insight]:
    used = _memory_by_host(figures, 'system_memory_utilization_ratio{system_memory_state!~"free|available"}')
    for host, share in used.items():
        if share > MEMORY_SHARE:
            yield Insight(
                "memory",
                host,
                "critical" if share > (1 + MEMORY_SHARE) / 2 else "warning",
                f"{host} is running out of memory",
                f"{share:.0%} of its memory is in use; at 100 % the kernel kills a worker",
                "no deaths for lack of memory",
                "use a smaller batch, or fewer workers on this host with `orch scale`",
                {"used_share": share},
            )


def memory_growth(figures: InsightQueries) -> Iterator[Insight]:
    """Yield advice if the workers' memory growth would exhaust a host's memory within half an hour.

    The growth rate is measured in each of the last two five-minute windows, and the lower rate is used. A single large
    allocation affects only one window, so it is not mistaken for a leak.
    """
    growth = 'deriv(process_memory_usage_bytes{{orch_role="worker"}}[5m]{})'
    now = figures.by(WORKER, growth.format(""))
    before = figures.by(WORKER, growth.format(" offset 5m"))
    warmed_up = figures.by(WORKER, f'process_uptime_seconds{{orch_role="worker"}} > {WINDOW_S}')
    slopes = {worker: min(slope, before.get(worker, 0.0)) for worker, slope in now.items() if worker in warmed_up}
    if not any(slope > 0 for slope in slopes.values()):
        return
    hosts = figures.hosts
    free = _memory_by_host(figures, 'system_memory_usage_bytes{system_memory_state=~"free|available"}')
    limits = _memory_by_host(figures, "system_memory_usage_bytes")
    for host, left in free.items():
        growing = {w: slope for w, slope in slopes.items() if slope > 0 and hosts.get(w) == host}
        if not growing or (left_s := left / (together := sum(growing.values()))) >= MEMORY_ETA_S:
            continue
        worker = max(growing, key=lambda name: growing[name])
        also = f", {len(growing)} workers on {host} {together * 60 / 2**20:.0f} MiB" if len(growing) > 1 else ""
        yield Insight(
            "memory-growth",
            worker,
            "critical" if left_s < MEMORY_ETA_S / 3 else "warning",
            f"{worker} uses more and more memory",
            f"{growing[worker] * 60 / 2**20:.0f} MiB more every minute{also}; the host's"
            f" {limits[host] / 2**30:.1f} GiB are full in {_time(left_s)}",
            "no death for lack of memory",
            "look for tensors that the script keeps, such as `loss` in place of `loss.item()` in a list; until then, "
            f"replace the worker with `orch drain {slot_of(worker)} --replace`",
            {"bytes_per_s": together, "left_s": left_s, "limit_bytes": limits[host]},
        )


def loss_not_finite(figures: InsightQueries) -> Iterator[Insight]:
    times, values = figures.line("orch.train.loss", WINDOW_S)
    good = np.flatnonzero(np.isfinite(values))
    first = int(good[-1]) + 1 if len(good) else 0
    if first == len(values) or figures.now_s - float(times[first]) < NON_FINITE_S:
        return
    before = float(values[first - 1]) if first else float("nan")
    yield Insight(
        "loss-not-finite",
        "job",
        "critical",
        "The loss is not finite",
        f"since {figures.now_s - float(times[first]):.0f} s; before that it was {before:.4g}",
        "no more time spent on steps that cannot be used",
        "end the job with `orch stop`, and then lower the learning rate, clip the gradients or use a `GradScaler`",
        {"since_s": figures.now_s - float(times[first]), "before": before},
    )


def gradient_spike(figures: InsightQueries) -> Iterator[Insight]:
    _, values = figures.line("orch.train.logged", WINDOW_S, lambda labels: bool(_GRADIENT.search(labels["orch_name"])))
    values = values[np.isfinite(values)]
    if len(values) < 20:
        return
    middle = float(np.median(values))
    mad = float(np.median(np.abs(values - middle))) or abs(middle) * 0.01
    high = values[values > max(middle + SPIKE_MADS * mad, 3 * middle)]
    if mad <= 0 or len(high) < SPIKES:
        return
    largest = float(high.max())
    yield Insight(
        "gradient-spike",
        "job",
        "warning",
        "The gradient norm jumps",
        f"up to {largest:.4g}, where {middle:.4g} is usual; {len(high)} of {len(values)} values in ten minutes were"
        " more than three times as high",
        "no single step that undoes many others",
        f"call `torch.nn.utils.clip_grad_norm_(model.parameters(), {2 * middle:.2g})` before the optimizer's step, "
        "unless the script clips already",
        {"largest": largest, "median": middle, "mad": mad, "spikes": len(high)},
    )


def loss_plateau(figures: InsightQueries) -> Iterator[Insight]:
    """Yield advice if the mean loss of the last half hour is not significantly lower than in the half hour before."""
    times, values = figures.line("orch.train.loss", 6 * WINDOW_S)
    if len(values) < PLATEAU_POINTS or times[-1] - times[0] < PLATEAU_S or not np.isfinite(values).all():
        return
    halves = [np.array([block.mean() for block in np.array_split(half, PLATEAU_BLOCKS)])
              for half in np.array_split(values, 2)]  # fmt: skip
    before, now = (float(half.mean()) for half in halves)
    noise = float(np.sqrt(sum(half.var() for half in halves) / PLATEAU_BLOCKS))
    change = (now - before) / max(abs(before), 1e-12)
    if noise > PLATEAU_NOISE * abs(before) or now < before - max(2 * noise, PLATEAU_CHANGE * abs(before)):
        return
    yield Insight(
        "loss-plateau",
        "job",
        "info",
        "The loss has stopped falling",
        f"{now:.4g} on average in the last {_time(float(times[-1] - times[0]) / 2)}, and {before:.4g} before",
        "less time spent on steps that do not help",
        "lower the learning rate, for example with `ReduceLROnPlateau`, or end the job with `orch stop`",
        {"relative_change": change, "loss": now},
    )


def clock_skew(figures: InsightQueries) -> Iterator[Insight]:
    offsets = clock_offsets(figures)
    if not offsets:
        return
    host = max(offsets, key=lambda name: abs(offsets[name]))
    if abs(offset := offsets[host]) > SKEW_S:
        yield Insight(
            "clock-skew",
            host,
            "info",
            "The clocks of the hosts differ",
            f"that of {host} is {abs(offset) * 1000:.0f} ms {'ahead of' if offset > 0 else 'behind'} the others",
            "exact timelines and recovery times",
            f"synchronize the clocks of {host} and the other hosts, for example with `timedatectl set-ntp true`",
            {"offset_s": offset},
        )


def clock_offsets(figures: InsightQueries) -> dict[str, float]:
    """Estimate how many seconds each host's clock is ahead of the other hosts' clocks; {} for a single host.

    All workers finish a step's gradient synchronization at about the same moment. The differences between the end times
    that they record therefore measure the differences between their clocks.
    """
    hosts = figures.hosts
    if len(set(hosts.values())) < 2:
        return {}
    ends: defaultdict[int, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for phase in figures.phases(SKEW_WINDOW_S, "sync"):
        if phase.worker in hosts:
            ends[phase.step][hosts[phase.worker]].append(phase.end_s)
    offsets: defaultdict[str, list[float]] = defaultdict(list)
    for step_ends in ends.values():
        medians = {host: statistics.median(found) for host, found in step_ends.items()}
        for host, others_median in _medians_of_others(medians).items():
            offsets[host].append(medians[host] - others_median)
    return {host: float(np.median(found)) for host, found in offsets.items() if len(found) >= 10}


def record_clock_offsets(store: Store, figures: InsightQueries) -> None:
    """Store the hosts' estimated clock offsets as the metric `orch.clock.offset`, for rules and charts."""
    for host, offset_s in clock_offsets(figures).items():
        store.set("orch.clock.offset", figures.now_s, offset_s, ((HOST, host),), "s")


def telemetry_drops(figures: InsightQueries) -> Iterator[Insight]:
    dropped = figures.by("instance", "sum by (instance) (increase(orch_telemetry_dropped_total[10m])) > 0")
    if sum(dropped.values()) > DROPPED:
        worst = max(dropped, key=lambda name: dropped[name])
        yield Insight(
            "telemetry-drops",
            worst or "job",
            "info",
            "Telemetry is dropped",
            f"{sum(dropped.values()):.0f} spans, steps or events in ten minutes, most by {worst or 'one process'}",
            "charts and timelines without gaps",
            "export less often with `OTEL_METRIC_EXPORT_INTERVAL=2000`, or use a less busy receiver",
            {"dropped": sum(dropped.values())},
        )


_ADVICE: Final[Mapping[str, str]] = {
    "detect": ("check the hosts and their network, because orch notices a silent failure only by a timeout"),
    "agree": "run the coordinators on a less busy host, with `ORCH_HOME` on a fast disk",
    "reform": "unset `ORCH_COLD_START` if it is set, and check the network between the hosts",
    "redo": "shorten the steps with a smaller batch, or add workers with `orch scale`",
}


def slow_recovery(figures: InsightQueries) -> Iterator[Insight]:
    """Yield advice if recoveries are slow, not counting the unavoidable recomputation of the interrupted step."""
    recoveries = [statistics.median(each) for each in _recoveries(figures, 6 * WINDOW_S)]
    if len(recoveries) < RECOVERIES:
        return
    usual = float(np.median(recoveries))
    step_s = figures.step_s
    share = sum(recoveries) / (6 * WINDOW_S)
    if usual - 2 * step_s < SLOW_RECOVERY_S or share < RECOVERY_SHARE:
        return
    parts: defaultdict[str, float] = defaultdict(float)
    for span in figures.spans(6 * WINDOW_S, *_ADVICE):
        parts[span.name] += span.duration_s
    longest = max(parts, key=lambda name: parts[name]) if parts else "detect"
    longest_share = parts[longest] / sum(parts.values()) if parts else 0.0
    yield Insight(
        "slow-recovery",
        longest,
        "warning",
        "Recoveries take long",
        f"{_time(usual)} (median of {len(recoveries)} in an hour, which is {share:.1%} of the time);"
        f" {longest_share:.0%} of it is {longest}",
        f"up to {_time(usual * longest_share)} per failure",
        _ADVICE[longest],
        {"median_s": usual, "share": longest_share, "recoveries": len(recoveries)},
    )


def _recoveries(figures: InsightQueries, last_s: float) -> list[list[float]]:
    """Return the durations that the workers reported for each failure recovery in the last `last_s` seconds."""
    durations: defaultdict[str, list[float]] = defaultdict(list)
    for span in figures.spans(last_s, "recovery"):
        durations[span.trace].append(span.duration_s)
    return [*durations.values()]


def largest_phase(figures: InsightQueries) -> Iterator[Insight]:
    """Yield the largest phase of a step under `orch torchrun`, whose workers report no costs."""
    if not figures.spec.get("mode") or not (shares := figures.phase_shares()):
        return
    phase = max(_SCRIPT_PHASES, key=lambda name: shares.get(name, 0.0))
    share = min(shares.get(phase, 0.0), 0.999)
    activity, action = _SCRIPT_PHASES[phase]
    yield Insight(
        "largest-phase",
        phase,
        "info",
        f"The largest part of a step is the {phase} phase",
        f"{activity} takes {share:.0%} of the time; orch cannot divide that further in this kind of job",
        f"steps that are at most {share:.0%} shorter",
        action,
        {"share": share, "gain": share / (1 - share)},
    )


_SLOW_COMMIT = "histogram_quantile(0.9, sum by (le) (increase(orch_raft_commit_duration_seconds_bucket[10m])))"
_COMMITS = "sum(increase(orch_raft_commit_duration_seconds_count[10m]))"
_GRADIENT = re.compile("grad.*norm", re.IGNORECASE)
INSIGHTS: Final[tuple[Callable[[InsightQueries], Iterable[Insight]], ...]] = (
    loss_not_finite,
    memory,
    memory_growth,
    view_churn,
    leader_churn,
    slow_recovery,
    largest_phase,
    gradient_spike,
    loss_plateau,
    fragile_quorum,
    slow_commit,
    clock_skew,
    telemetry_drops,
)


def compute(figures: InsightQueries) -> list[Insight]:
    """Return all insights that currently apply, the most severe first."""
    found = [insight for function in INSIGHTS for insight in function(figures)]
    return sorted(found, key=lambda insight: SEVERITIES[insight.severity])


def with_step_costs(found: Sequence[Insight], costs: Sequence[Insight]) -> list[Insight]:
    """Merge the insights from telemetry with the costs of a step from the job's status, which `orch status` shows too.

    Insights that call for a change come first, and among those the most severe. A cost precedes others of its severity.
    """
    return sorted([*costs, *found], key=lambda insight: (not insight.calls_for_change, SEVERITIES[insight.severity]))


def _medians_of_others(values: Mapping[str, float]) -> dict[str, float]:
    """Return for each key the median of the values of all other keys, or {} if there are fewer than two keys."""
    keys = sorted(values, key=values.__getitem__)
    if len(keys) < 2:
        return {}
    middle = ((len(keys) - 2) // 2, (len(keys) - 1) // 2)  # among the others
    found = {key: sum(values[keys[at + (at >= rank)]] for at in middle) / 2 for rank, key in enumerate(keys)}
    return {key: found[key] for key in values}


def _time(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} us"
    if seconds < 1:
        return f"{seconds * 1000:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 120 else f"{seconds / 60:.0f} min"
