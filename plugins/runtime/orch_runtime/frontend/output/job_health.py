"""The health checks of `orch status` for a running job: whether training advances, and any problems with remedies."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from orch_core.contracts import codec
from orch_core.contracts.device_messages import OutOfService
from orch_core.contracts.event_kinds import EventKind
from orch_runtime.agent.report.leaderless_report import LeaderlessReport
from orch_runtime.coordinator.status_document import FINAL, step_times
from orch_runtime.history import wording
from orch_runtime.history.incident import Kind
from orch_runtime.history.job import History
from orch_runtime.history.wording import counted, lasted, listed
from orch_runtime.host_summary import slot_ranges
from orch_runtime.messages.status import WorkerProgress
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.leader import blocked_ports
from orch_runtime.protocol.step_clock import PATIENCE_S
from orch_runtime.protocol.worker.main_readiness import AWAITS_MAIN
from orch_runtime.status_types import Advance, StatusJson, WorkerRow

FRESH_S = 5.0  # an older report of an agent says nothing about the present

# Checkpoints are overdue after both.
OVERDUE_INTERVALS = 3
OVERDUE_S = 120.0

# Open incidents of the other kinds show as missing workers or coordinators.
LASTING = (Kind.HOST_SILENT, Kind.PARTITION, Kind.LOST_LOG, Kind.DISK_FULL, Kind.CHECKPOINT_FAILED)


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that is wrong with a job right now."""

    kind: str
    text: str
    remedy: str


def without_leader(
    status: StatusJson, reports: Sequence[LeaderlessReport], history: History, wall: float
) -> StatusJson:
    """Return a job's last known `status` with updated steps and worker states, for use while there is no leader.

    The updates come from `reports`, in which each agent lists its live workers. A worker that is missing from these
    lists gets the state "unknown", unless its death has been recorded. `wall` is the current Unix time.
    """
    run = history.runs[-1]
    led_at = max((event.at for event in run.events if event.number is not None), default=None)
    age_s = status["age_s"] if status.get("age_s") is not None else led_at and max(0.0, wall - led_at)
    fresh = [report for report in reports if abs(wall - report.at) < FRESH_S]
    live = {worker: (report.host, step) for report in fresh for worker, step in report.workers.items()}
    deaths = {event.worker: event.text for event in run.events if event.kind == EventKind.DIED}
    members = next((event.workers for event in reversed(run.events) if event.kind == EventKind.VIEW), ())
    rows = status["workers"] or codec.to_json(
        [WorkerProgress(member, None, "", "member", (), None) for member in members]
    )

    def updated(row: WorkerRow) -> WorkerRow:
        if row["id"] in deaths or row["state"] == "gone":
            activity = deaths.get(row["id"], row["doing"])
            return row | {"state": "gone", "pid": None, "doing": activity, "owned_bytes": 0, "blocks": None}
        if row["id"] in live:
            return row | {"host": live[row["id"]][0], "step": live[row["id"]][1], "doing": ""}
        return row | {"state": "unknown", "doing": "no agent reports it as alive"}

    counting = [report for report in fresh if any(step is not None for step in report.workers.values())]
    newest = max(counting, key=lambda report: report.stepped_at or 0.0, default=None)
    workers = [updated(row) for row in rows]
    if newest is None and fresh and all(row["state"] == "gone" for row in workers):
        newest = fresh[0]
    steps = [report.step for report in reports if report.at > (led_at or 0.0)]
    steps += [status["step"], next((event.step for event in reversed(run.events) if event.step is not None), 0)]
    times = None if newest is None else step_times(newest.stepped_at, newest.watched_since, newest.usual_step_s, wall)
    return status | {"step": max(step or 0 for step in steps), "workers": workers, "progress": times, "age_s": age_s}


def progress(status: StatusJson, history: History) -> Advance:
    """Determine whether a job's training is making progress, for `orch status`.

    The returned dict has a `state`: "starting", "advancing", "stalled", "ending", "ended" or "unknown". It also has a
    sentence for the user, the time since the last step, and the usual duration of a step.
    """
    run = history.runs[-1]
    times = status.get("progress") or Advance()
    idle_s = times.get("idle_s")
    usual_s = times.get("usual_step_s")
    members = [row for row in status.get("workers", ()) if row["state"] in ("member", "leaving")]
    if status["status"] in FINAL:
        state = "ended"
        text = "the job has ended"
        idle_s = None
    elif status.get("finished"):
        state = "ending"
        text = "training is complete, and the script is ending"
    elif not (status.get("first_step_at") or run.first(EventKind.FIRST_STEP)) and (
        status["status"] == "starting" or not status["stale"]
    ):
        idle_s = round(run.until - run.started_at, 3)
        state = "starting"
        text = f"no step yet, {lasted(idle_s)} after the start"
    elif idle_s is None or (
        members and {row["id"] for row in members} <= silent_workers(history) and not status["stale"]
    ):
        state = "unknown"
        text = "it is UNKNOWN whether training advances: no worker's steps can be seen from here"
    elif idle_s > (usual_s or 0.0) + PATIENCE_S:
        usual = "" if usual_s is None else f"; one usually takes {usual_s:.3g} s"
        at_least = "at least " * times["is_lower_bound"]
        state = "stalled"
        text = f"training is NOT ADVANCING: no step for {at_least}{lasted(idle_s)}{usual}"
    elif times["is_lower_bound"]:
        state = "unknown"
        text = f"it is not known yet whether training advances: watched for only {lasted(idle_s)}"
    else:
        state = "advancing"
        text = f"training advances: the last step was {lasted(idle_s)} ago"
    return {"is_lower_bound": False, **times, "state": state, "idle_s": idle_s, "usual_step_s": usual_s, "text": text}


def silent_workers(history: History) -> set[str]:
    """Return the workers that have stopped reporting, and for which the job still waits."""
    waiting = (incident for incident in history.open_incidents if any(token[0] == "host" for token in incident.awaited))
    return {worker for incident in waiting for event in incident.events if event.host for worker in event.workers}


def problems(status: StatusJson, history: History) -> Iterator[Problem]:
    """Yield the current problems of a running job, the most urgent first.

    `status["progress"]` must already hold the result of :func:`progress`.
    """
    assert status["progress"] is not None
    state = status["progress"]["state"]
    job = history.job_option
    names_hosts = history.names_hosts
    if state in ("ended", "ending") or status.get("runs_on"):
        return
    found = [*_coordinators(status, history)]
    for incident in history.open_incidents:
        is_slow = (
            incident.kind in (Kind.SLOW, Kind.HANG) and state != "advancing" and (incident.step or 0) >= status["step"]
        )
        if incident.kind in LASTING or is_slow:
            remedy = wording.remedy(incident, job)
            waited_for = incident.event(EventKind.WAITING)
            if waited_for is not None:
                evict = f"orch evict {waited_for.worker} --dead {job}"
                remedy += (
                    f"; the job waits because {waited_for.worker} may have the only copy of the current weights. "
                    f"If that worker is permanently lost, run: {evict}"
                )
            text = wording.title(incident, names_hosts=names_hosts)
            if incident.kind is Kind.PARTITION:  # only a worker that joins shows that it is over
                text = f"at step {incident.step}: {text}, which may still keep a replacement from joining"
            if incident.kind is not Kind.HOST_SILENT or incident.event(EventKind.HOST_BACK) is None:
                found.append(Problem(incident.kind, text, remedy))
    found += [] if status["stale"] else _missing_workers(status, history)
    if state == "advancing" and not any(problem.kind in (Kind.NO_LEADER, Kind.CHECKPOINT_FAILED) for problem in found):
        found += _overdue_checkpoint(status, history)
    for row in status.get("out_of_service", ()):
        found.append(Problem(Kind.DEVICE, codec.from_json(OutOfService, row).text, wording.REMEDIES[Kind.DEVICE, ""]))
    explanations = (Kind.NO_LEADER, Kind.SLOW, Kind.HANG, Kind.HOST_SILENT)
    is_waiting = bool(found) and (status["status"] == "waiting" or status.get("unhosted") == status.get("wanted"))
    if state == "stalled" and not is_waiting and not any(problem.kind in explanations for problem in found):
        text = "the workers make no step: the script may be evaluating, saving, restarting or hung"
        found.append(Problem("stalled", text, f"see where they are: orch stacks {job}"))
    yield from found
    if not status["stale"]:
        yield from _missing_copies(status)


def _missing_copies(status: StatusJson) -> Iterator[Problem]:
    """Yield a problem if any blocks of the job's embedding tables have fewer holders than they should."""
    missing = sum(blocks["missing_copies"] for row in status.get("workers", ()) if (blocks := row.get("blocks")))
    if not missing:
        return
    copies = "1 copy of a table's block is" if missing == 1 else f"{missing:,} copies of the tables' blocks are"
    text = f"{copies} MISSING: if the last holder of a block dies, the job loses the steps since its checkpoint"
    remedy = (
        "wait while orch restores them; if the number stays, check that all servers run, and that there are at least "
        "as many as --sync-opt copies (without servers: as many workers)"
    )
    yield Problem("missing-copies", text, remedy)


def _coordinators(status: StatusJson, history: History) -> Iterator[Problem]:
    rows = status.get("coordinators", ())
    spec = history.runs[-1].spec
    job = history.job_option
    absent = [row for row in rows if row["role"] == "unreachable"]
    names = listed(row["id"] + (f" on {row['host']}" if row.get("host") else "") for row in absent)
    silent = f"no answer from {len(absent)} of {counted(len(rows), 'coordinator')} ({names})"
    if spec.cluster is not None and spec.cluster.backend:
        remedy = f"bring those hosts back, and if the submitting host has restarted, type there: orch attach {job}"
    elif spec.is_short_form:
        remedy = "repeat the command `orch coordinator`"
    elif history.names_hosts:
        remedy = "bring those hosts back, and repeat their orch commands"
    else:
        remedy = "orch restarts dead ones, so look for stopped processes and read coordinator-*/log in the job's folder"
    if status["status"] == "starting":
        return
    if status["stale"] or not status["quorum"]:
        why = silent if absent else "the coordinators cannot reach each other, or are still electing one"
        if not absent and spec.consensus != "raft":
            why = f"all coordinators answer, but their consensus plugin {spec.consensus!r} has no leader"
            remedy = "if the plugin uses a store such as etcd, check that store; coordinator-*/log may have the error"
        if learners := listed(row["id"] for row in rows if row["role"] in ("joining", "learner")):
            why += f"; {learners} cannot vote yet"
        text = f"NO QUORUM, so there is no leader, and no worker can be removed or replaced: {why}"
        give_up = f"orch stop {job}, and then the command that orch status {job} shows"
        is_manual = history.names_hosts and not (spec.cluster is not None and spec.cluster.backend)
        give_up = "end orch on all hosts, and start the job again from its checkpoint" if is_manual else give_up
        give_up = "end each `orch worker`, and run orch resume" if spec.is_short_form else give_up
        yield Problem(
            Kind.NO_LEADER, text, f"{remedy}. The job then continues by itself. If that is not possible: {give_up}"
        )
    elif absent:
        if spec.coordinators_move:
            remedy = "wait while orch replaces them; if the new ones do not answer either, check their hosts' firewalls"
        yield Problem(Kind.COORDINATOR_LOST, silent, remedy)


def _overdue_checkpoint(status: StatusJson, history: History) -> Iterator[Problem]:
    """Yield a problem if checkpoints have stopped without an error, as they do when the store hangs."""
    run = history.runs[-1]
    marks = [event for event in run.events if event.kind in (EventKind.FIRST_STEP, EventKind.CHECKPOINT)]
    if not (run.spec.checkpoint and marks) or traits_of(run.spec.mode).script_saves:
        return
    waited_s = run.until - marks[-1].at
    steps = status["step"] - (marks[-1].step or 0)
    every = run.spec.checkpoint_every_steps
    intervals = steps / every if every else min(steps, waited_s / max(1.0, run.spec.checkpoint_every_s))
    if intervals > OVERDUE_INTERVALS and waited_s > OVERDUE_S:
        text = f"checkpoints are overdue: none has been completed for {lasted(waited_s)}"
        remedy = (
            "nothing if this script can be saved only between epochs; otherwise check whether the store hangs: "
            f"orch stacks --threads {history.job_option}"
        )
        yield Problem("checkpoint-overdue", text, remedy)


def _missing_workers(status: StatusJson, history: History) -> Iterator[Problem]:
    job = history.job_option
    spec = history.runs[-1].spec
    cluster = spec.cluster
    restarts_all = traits_of(spec.mode).restarts_all
    paused = f"; training is paused until there are at least {counted(status.get('min_workers', 1), 'worker')}"
    paused = paused if status["status"] == "waiting" and not restarts_all else ""
    if any(row.get("doing") == AWAITS_MAIN for row in status.get("workers", ())):
        paused = "; training is paused until there is a main worker"
    # A partition is a problem of its own.
    incidents = [incident for incident in history.open_incidents if incident.kind is not Kind.PARTITION]
    losses = [incident for incident in incidents if any(token[0] == "slot" for token in incident.awaited)]
    cause = f"{wording.title(losses[-1], names_hosts=history.names_hosts)}, and " if losses else ""
    slots = [token[1] for incident in incidents for token in incident.awaited if token[0] == "slot"]
    kept_out = [row for row in status.get("workers", ()) if row.get("doing", "").startswith(blocked_ports.KEPT_OUT)]
    if kept_out:
        text = f"{kept_out[0]['id']} {kept_out[0]['doing']}{paused}"
        yield Problem("missing-workers", text, blocked_ports.advice(spec))
    if unhosted := status.get("unhosted"):
        is_launched = cluster is not None and cluster.backend
        remedy = f"wait for {cluster} to provide one" if is_launched else "start orch on another host"
        if is_launched:
            remedy += " (if its hosts are up, a firewall may block them: see --ports)"
        if cluster is None:
            remedy = "start another `orch worker`" + ("" if spec.is_short_form else " or `orch agent`")
        if is_launched and spec.coordinators_move and not status.get("manager"):
            remedy = f"no host can use {cluster} at present; on one that can, type: orch attach {job}"
        if (left := (status.get("wanted") or 0) - unhosted) >= status.get("min_workers", 1) and not restarts_all:
            remedy += f", or do without: orch scale {left} {job}"
        waiting = f"{unhosted} worker{' waits' if unhosted == 1 else 's wait'} for a host"
        if spec.is_short_form:
            waiting = f"{counted(unhosted, 'worker')} {'is' if unhosted == 1 else 'are'} missing"
        yield Problem("no-host", f"{cause}{waiting}{paused}", remedy)
    elif (slots or paused) and not kept_out:
        text = f"{cause}the replacement for {slot_ranges(slots) or 'a worker'} has not joined yet{paused}"
        yield Problem("missing-workers", text, f"wait for it; if it does not join, see its output: orch logs {job}")
