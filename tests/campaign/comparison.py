"""The comparison of what orch has reported with the faults that were really injected.

No observer can tell a host without power from one that is frozen or cut off, until it returns. Nor does anybody notice
a fault that is shorter than orch's timeouts, that hits nothing in use, or that another fault hides. So such faults may
be missing from the history. All others must appear once, and every incident must have a fault that explains it.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from tests.campaign.injection import Injected
from tests.campaign.job import Status, Step
from tests.campaign.schedule import Kind

Incident = dict[str, Any]

EARLY_S, LATE_S = 2.0, 10.0  # an incident begins with the last sign of life, or when its effects are reported
NOTICED_S = 12.0  # so long a fault exceeds all of orch's timeouts
REPORT_S = 1.0  # if training continues, the step is that of the workers' last statuses
STILL_S = 10.0
SILENCING = (Kind.POWER, Kind.FREEZE, Kind.SUSPEND)
CUTS = (Kind.SPLIT, Kind.ONE_WAY, Kind.PARTIAL)
OF_HOSTS = ("host-lost", "host-silent")
KILLS = {Kind.KILL_WORKER: "worker-lost", Kind.KILL_COORDINATOR: "coordinator-lost"}


def untruths(history: Status, injected: Sequence[Injected], steps: Sequence[Step]) -> Iterator[str]:
    """Yield the differences between the output of `orch history --json` and the faults."""
    incidents = history["incidents"]
    outages = [(one["at"], one["ended_at"] or float("inf")) for one in incidents if one["kind"] == "no-leader"]
    for incident in incidents:
        if not any(_explains(one, incident, outages) for one in injected):
            yield f"no fault explains incident {incident['id']}: {incident['text']}"
        for at in _later_silences(incident, history["events"]):
            if not any(_explains(one, incident, outages) and _is_during(one, at, outages) for one in injected):
                yield f"incident {incident['id']} includes a silence that began {at - incident['at']:.0f} s later"
    for one in injected:
        yield from (f"{one.fault}: {text}" for text in _check(one, injected, incidents, outages, steps))
    lost = Counter(worker for one in incidents if one["kind"] != "slow" for worker in one["workers"])
    yield from (f"{worker} was lost {count} times" for worker, count in lost.items() if count > 1)


def false_progress(statuses: Sequence[tuple[float, str]], steps: Sequence[Step]) -> Iterator[str]:
    """Yield the false claims of `orch status`: an early end, or progress more than STILL_S after the last step.

    A step counts once its gradients are agreed on. The script notes it a little later, after its optimizer's step.
    """
    for at, state in statuses:
        if state == "ended" and any(step.at > at for step in steps):
            yield "orch status said that the job had ended, before its last step"
        still_s = at - max((step.at for step in steps if step.at <= at + REPORT_S), default=0.0)
        if state == "advancing" and still_s > STILL_S:
            yield f"orch status said that training advances, {still_s:.1f} s after the last step"


def _later_silences(incident: Incident, events: Sequence[Status]) -> list[float]:
    """Return when the silences of hosts began that an incident includes, although it is much older."""
    silences = (one for one in events if (one["incident"], one["kind"]) == (incident["id"], "host-silent"))
    return [at for one in silences if (at := one["at"] - one["took_s"]) > incident["at"] + LATE_S]


def _hosts(incident: Incident) -> set[str]:
    return {name.partition("-")[0] for name in incident["hosts"]}


def _is_during(one: Injected, at: float, outages: Sequence[tuple[float, float]]) -> bool:
    """Return whether an incident at this time can stem from the fault. Without a leader, times are not recorded."""
    begin, end = one.at - EARLY_S, one.until + LATE_S
    for since, until in outages:
        if since <= end and begin <= until:
            begin, end = min(begin, since - EARLY_S), max(end, until + LATE_S)
    return begin <= at <= end


def _explains(one: Injected, incident: Incident, outages: Sequence[tuple[float, float]]) -> bool:
    kind, fault = incident["kind"], one.fault.kind
    if not _is_during(one, incident["at"], outages):
        return False
    if incident["cause"] == "SIGKILL":
        subjects = incident["workers"] + incident["coordinators"]
        is_victim = one.victim in (*subjects, *(name.partition(".")[0] for name in subjects))
        return KILLS.get(fault) == kind and is_victim and _hosts(incident) == {one.fault.host}
    if kind in ("disk-full", "checkpoint-failed") or (kind, incident["cause"]) == ("coordinator-lost", "exit"):
        return fault is Kind.FULL_DISK and not _hosts(incident).isdisjoint(one.hosts)
    if (kind, incident["cause"]) == ("no-leader", "paused"):
        return fault in (Kind.FREEZE, Kind.SUSPEND) and _hosts(incident) == {one.fault.host}
    if kind == "no-leader":
        return fault in (*SILENCING, *CUTS, Kind.KILL_COORDINATOR)
    is_silence = kind in (*OF_HOSTS, "partition") or (kind, incident["cause"]) == ("coordinator-lost", "silence")
    return is_silence and fault in (*SILENCING, *CUTS) and not _hosts(incident).isdisjoint(one.hosts)


def _check(
    one: Injected,
    injected: Sequence[Injected],
    incidents: Sequence[Incident],
    outages: Sequence[tuple[float, float]],
    steps: Sequence[Step],
) -> Iterator[str]:
    """Yield what is wrong with the incidents of one fault."""
    kind, others = one.fault.kind, [other for other in injected if other is not one]
    if kind not in (*KILLS, *SILENCING, *CUTS):
        return
    with_subject = (incident for incident in incidents if incident["kind"] != "no-leader" or incident["coordinators"])
    found = [incident for incident in with_subject if _explains(one, incident, outages)]
    own = [incident for incident in found if not any(_explains(other, incident, outages) for other in others)]
    subjects = Counter(host for incident in own for host in _hosts(incident) & {*one.hosts})
    if any(count > 1 for count in subjects.values()):
        yield f"it appears several times, as the incidents {[incident['id'] for incident in own]}"
    is_leaderless = any(since - LATE_S <= one.at <= until for since, until in outages)
    if not found and _must_appear(one, others, steps, is_leaderless=is_leaderless):
        yield "it is missing"
    if not own or own != found or is_leaderless or _is_hidden(one, others):
        return
    first = own[0]
    if kind is Kind.POWER and first["kind"] != "host-lost":
        yield f"incident {first['id']} has the kind {first['kind']}"
    if kind in (Kind.FREEZE, Kind.SUSPEND) and first["cause"] == "ended":
        yield f"incident {first['id']} says that the host's processes have ended"
    # A link that nothing uses is missed only later.
    until = first["at"] if kind in CUTS else one.at + one.onset_s
    margin_s = 0.0 if kind is Kind.KILL_WORKER else REPORT_S
    # If training stood still before the fault, its last steps may not have been reported either.
    since = max((step.at for step in steps if step.at <= one.at), default=one.at)
    low, high = sorted(_step_at(steps, at) for at in (since - margin_s, until + margin_s))
    if first["step"] is None or not low - 1 <= first["step"] <= high + 1:
        yield f"incident {first['id']} has the step {first['step']}, not {low} to {high}"


def _step_at(steps: Sequence[Step], at: float) -> int:
    return max((step for step in steps if step.at <= at), key=lambda step: step.at, default=steps[0]).number + 1


def _is_hidden(one: Injected, others: Sequence[Injected]) -> bool:
    """Return whether another fault silences one of this fault's hosts at about the same time."""
    near = (other for other in others if other.at - EARLY_S <= one.at <= other.until + LATE_S)
    return any(other.fault.kind in (*SILENCING, *CUTS) and {*other.hosts} & {*one.hosts} for other in near)


def _must_appear(one: Injected, others: Sequence[Injected], steps: Sequence[Step], *, is_leaderless: bool) -> bool:
    kind, training = one.fault.kind, {step.host for step in steps if one.at - EARLY_S <= step.at <= one.at}
    if _is_hidden(one, others):
        return False
    if kind in KILLS:
        return True
    if kind is Kind.POWER:
        return one.fault.host in training or (one.has_coordinator and not is_leaderless)
    if is_leaderless or one.until - one.at < NOTICED_S:
        return False
    if kind in SILENCING:
        return one.fault.host in training or one.has_coordinator
    return any({*link} <= training for link in one.fault.links)
