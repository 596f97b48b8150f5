"""The `orch status` subcommand, which shows a job's state from its coordinators or, failing that, from its folder."""

import json
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.ids import LARGE_JOB
from orch_core.contracts.launch import AgentState
from orch_runtime.cli.options.shared import json_option, shown_job_option

if TYPE_CHECKING:
    from rich.table import Table

    from orch_core.contracts.job import JobFile

WATCH_S = 1.0
ENDING_S = 0.3
HISTORY_SHOWN = 20
NOTHING_RUNS = 2  # exit code
FINAL = ("finished", "stopped", "failed", "interrupted")
COUNTED = ("restarts", "leader_changes", "lost_steps")

StatusJson = dict[str, Any]


@click.command("status")
@json_option
@click.option("--watch", is_flag=True, help="Show it again every second until the job ends.")
@click.option("--all", "everything", is_flag=True, help="List every worker and host, also of a large job.")
@click.option("--host", metavar="NAME", help="List only the workers of this host.")
@shown_job_option
def command(as_json: bool, watch: bool, everything: bool, host: str | None, job: str | None) -> None:
    """Show how a job is doing: its step, workers, coordinators and latest events.

    A job with more than 64 workers is summarized by host, outliers first. --json always has everything.

    Without --job, show the newest job, and exit with code 2 if no job is running.
    """
    from orch_runtime.agent import folder
    from orch_runtime.cli.output import job_history
    from orch_runtime.rpc import client

    path = folder.to_show(folder.home(), job)
    runs = job is not None or folder.is_living(path)
    continued = [str(run) for run in job_history.continued(path)]
    before = [one.json() for one in job_history.before(path)]
    with client.Watcher() as watcher:
        while True:
            status = read(path, watcher.inspect if watch else None)
            runs = runs or status["status"] not in FINAL  # on other hosts
            if continued:
                status = {"story": before, **status, "continues": continued}
            running = [folder.job_of(one) for one in folder.living(folder.home())]
            status["others"] = [name for name in running if name != folder.job_of(path)]
            text = json.dumps(status, allow_nan=False) if as_json else render(status, host, everything=everything)
            if watch and not as_json:
                click.clear()
            click.echo(text, nl=as_json)
            if not watch or status["status"] in FINAL:
                sys.exit(0 if runs else NOTHING_RUNS)  # scripts use this exit code to wait for the end of a job
            time.sleep(WATCH_S)


def read(path: Path, inspect: Callable[[Sequence[str], str, str], StatusJson] | None = None) -> StatusJson:
    """Return the status of the job in the folder `path`, as a JSON-compatible dict.

    The status comes from the coordinators, or from the folder if none responds, as when the job has ended or is still
    starting. `inspect(addresses, token, tls_token)` queries the coordinators; it defaults to `client.inspect`.
    """
    from orch_runtime.agent import folder
    from orch_runtime.cli import job_client
    from orch_runtime.cli.output import job_history, job_outcome
    from orch_runtime.coordinator.status_document import EVENTS_SHOWN

    described = folder.read_description(path)
    rows = [{"id": c.id, "pid": None, "address": c.address, "role": "unreachable"} for c in described.coordinators]
    if folder.is_living(path) or folder.is_unfinished(path):
        try:
            return job_client.inspect(path, inspect)
        except job_client.OnlyAgents as error:
            return _without_coordinators(path, described, [*error.agents.values()], rows)
        except Unreachable:
            time.sleep(ENDING_S)  # when a job ends, its coordinators exit before its agent
    if (own := folder.submitting_folder(path)) != path and not (folder.is_living(own) and folder.is_living(path)):
        return read(own)
    summary = job_outcome.read_summary(path)
    if summary is None and folder.is_living(path):
        began = (path / "events.jsonl").exists()  # if so, training continues without any coordinator
        return _offline_status(described, "running" if began else "starting", rows)
    ended = job_outcome.read(path)
    known = {
        "checkpoint": _checkpoint(path),
        "end": ended.json(),
        "events": job_outcome.last_events(path, EVENTS_SHOWN),
        "step": ended.step or 0,
        "story": [one.json() for one in job_history.read(path)],
    }
    if summary is None:
        return {**_offline_status(described, "failed", rows), **known, "message": ended.why}
    status = _offline_status(described, str(summary.get("status", "failed")), rows)
    view = (summary.get("views") or [None])[-1]
    facts = {name: summary.get(name) for name in (*COUNTED, "steps_per_s")}
    facts |= {"views": view["number"] if view else 0, "view": view, "failure": summary.get("failure")}
    facts |= {"means": summary.get("final") or {}, "evaluated": summary.get("evaluated") or {}}
    facts["evaluated_at"] = summary.get("evaluated_at")
    return {**status, **facts, **known, "summary": summary}


def _without_coordinators(
    path: Path, described: "JobFile", agents: Sequence[AgentState], coordinators: list[dict[str, Any]]
) -> StatusJson:
    """Build the status of a job of which only the launcher backend knows, for example while its hosts are queued."""
    from orch_runtime.agent import saved_states
    from orch_runtime.coordinator.status_document import unheard

    queued, saved = (
        agents.count(AgentState.PENDING),
        saved_states.newest(path, described, saved_states.RECENT),
    )
    status = _offline_status(described, "waiting" if queued == len(agents) else "running", coordinators)
    message = f"no coordinator answers; {len(agents) - queued} of the job's agents run, and {queued} wait for a host"
    return {**status, "step": 0 if saved is None else unheard(saved).step, "message": message}


def _offline_status(described: "JobFile", status: str, coordinators: list[dict[str, Any]]) -> StatusJson:
    """Build the status for when no coordinator responds: the usual fields, with None for what only they know."""
    from orch_core.contracts.consensus import ConsensusStatus
    from orch_core.contracts.ids import CoordinatorId, Term
    from orch_runtime.coordinator.status_document import status_json

    nobody = ConsensusStatus(CoordinatorId(""), "follower", Term(0), leader=None, quorum=False)
    fields = status_json(described, 0, nobody, None, None, time.time())
    unknown = {} if status == "starting" else dict.fromkeys((*COUNTED, "views", "wanted"))
    return {**fields, **unknown, "by": None, "status": status, "coordinators": coordinators}


def _checkpoint(path: Path) -> dict[str, Any] | None:
    """Return the name, step and age of an ended job's newest good checkpoint, or None.

    Only local folders are searched, because a remote store could block on the network.
    """
    from orch_core.contracts.checkpoint import scheme_of
    from orch_core.contracts.errors import OrchError
    from orch_runtime.checkpoints import manifests, runs
    from orch_runtime.cli.resume.find_checkpoints import locations, store_of

    try:
        stores = [store_of(path, spec) for spec in locations(path) if not scheme_of(spec.checkpoint)]
        run = next(filter(None, (runs.read(store).meant for store in stores)))
    except (OrchError, OSError, StopIteration):
        return None  # the plugin is not installed, or there is no complete checkpoint
    age_s = max(0.0, time.time() - run.manifest["written_at"])
    return {"name": run.latest, "step": manifests.step_of(run.latest), "age_s": age_s}


def render(status: StatusJson, host: str | None = None, *, everything: bool = False) -> str:
    """Format a job's status as a short screen of plain text.

    A large job is summarized, unless `everything` or one `host` is wanted. Raises ConfigurationError for a host that
    the job does not have.
    """
    import io
    import shutil

    from rich.console import Console, Group
    from rich.text import Text

    from orch_runtime.cli.output import large_job_messages

    file = io.StringIO()
    width = max(40, min(120, shutil.get_terminal_size((100, 24)).columns))
    view = status.get("view") or {}
    is_large = max(len(status.get("workers", ())), len(view.get("members") or ())) > LARGE_JOB and not everything
    if is_large and view:
        status = {**status, "view": {**view, "reason": large_job_messages.reason_text(view.get("reason") or "")}}
    placed = ["host"] if any(row.get("host") for row in status.get("coordinators", ())) else []
    coordinators = _table(("coordinator", "role", *placed, "address", "pid"))
    for row in status.get("coordinators", ()):
        _add(coordinators, *(row.get(name) for name in ("id", "role", *placed, "address", "pid")))
    parts: list[Any] = [Text(line) for line in _headlines(status)]
    if host is not None:
        parts += _worker_tables(_of_host(status, host))
    elif is_large and status.get("workers"):
        parts += _summary_tables(status)
    else:
        parts += _worker_tables(status)
    parts += [Text(""), coordinators] if status["status"] not in FINAL else []
    parts += [Text(""), _history_table(status["story"])] if status.get("story") else []
    events = [] if status.get("end") else [(e.get("kind", ""), _cell(e.get("text"))) for e in status.get("events", ())]
    texts = large_job_messages.event_lines(events) if is_large else [text for _, text in events]
    parts += [Text(""), *(Text(f"- {text}") for text in texts)] if texts else []
    Console(file=file, width=width, color_system=None, force_terminal=False).print(Group(*parts))
    lines = [line.rstrip() for line in file.getvalue().splitlines()]
    return "".join(f"{line}\n" for line in [*lines, *_end(status)])


def _of_host(status: StatusJson, host: str) -> StatusJson:
    """Return the status with the rows of only one host. Raises ConfigurationError if only other hosts have rows."""
    workers = [row for row in status.get("workers", ()) if row.get("host") == host]
    hosts = [row for row in status.get("hosts", ()) if row["name"] == host]
    if status.get("workers") and not (workers or hosts):
        raise ConfigurationError(f"job {status['job']} has no host {host!r}: orch status --all lists its hosts")
    return {**status, "workers": workers, "hosts": hosts}


def _summary_tables(status: StatusJson) -> list[Any]:
    """Return the totals, the outliers and the first hosts of a large job, for Rich to print."""
    from rich.text import Text

    from orch_core.host_summary import summarize_hosts
    from orch_runtime.cli.output import large_job_tables

    summary = summarize_hosts(status)
    outliers, hosts = _table(large_job_tables.OUTLIER_COLUMNS), _table(large_job_tables.HOST_COLUMNS)
    for table, rows in ((outliers, large_job_tables.outlier_rows), (hosts, large_job_tables.host_rows)):
        for row in rows(summary):
            _add(table, *row)
    free = sum(row["free"] for row in status.get("hosts", ()))
    parts: list[Any] = [Text(""), *map(Text, large_job_tables.totals(summary, free))]
    parts += [Text(""), outliers] if summary.outliers else []
    return [*parts, Text(""), hosts, Text(large_job_tables.footer(summary))]


def _worker_tables(status: StatusJson) -> list[Any]:
    """Return tables with a row for each worker and for each host, for Rich to print."""
    from rich.text import Text

    rows = status.get("workers", ())
    owned = ["owns"] if any(row.get("owned_bytes") for row in rows) else []
    where = ["host"] if status.get("hosts") else []
    workers = _table(("worker", "state", "step", "shards", "pass", *owned, *where, "pid", "doing"))
    for row in rows:
        shards = " ".join(map(str, row.get("shards", ())))
        cost = f"{row['pass_ms']:.3g} ms" if row.get("pass_ms") else ""
        owns = [f"{row.get('owned_bytes', 0) / 1e6:,.1f} MB" for _ in owned]
        known = (row.get("id"), row.get("state"), row.get("step"), shards, cost, *owns)
        pids = " ".join(map(_cell, (row.get("pid"), *row.get("other_pids", ()))))
        _add(workers, *known, *(row.get("host") for _ in where), pids, row.get("doing"))
    hosts = _table(("host", "workers", "free places", "address"))
    for row in status.get("hosts", ()):
        _add(hosts, row["name"], row["workers"], row["free"], row.get("address"))
    parts: list[Any] = [Text(""), workers] if rows else []
    return parts + ([Text(""), hosts] if status.get("hosts") and status["status"] not in FINAL else [])


def _end(status: StatusJson) -> list[str]:
    """Return the lines that describe how the job ended. They are not wrapped, because one is a command to copy."""
    from orch_core.contracts import codec
    from orch_runtime.cli.output.job_outcome import End, because

    if not status.get("end"):
        return []
    end = codec.from_json(End, status["end"])
    return ["", *(_cell(line) for line in (*because(end), *end.words()))]


def _history_table(entries: Sequence[dict[str, Any]]) -> "Table":
    from rich.table import Table

    from orch_core.contracts import codec
    from orch_runtime.cli.output.job_history import HistoryEntry, clock

    table = Table.grid(padding=(0, 2, 0, 0))
    table.add_column(no_wrap=True)
    if (many := len(entries) - HISTORY_SHOWN) > 0:
        _add(table, "...", f"{many} earlier ones: orch status --json")
    for one in entries[-HISTORY_SHOWN:]:
        _add(table, clock(one["at"]), codec.from_json(HistoryEntry, one).words())
    return table


def _table(columns: Sequence[str]) -> "Table":
    from rich import box
    from rich.table import Table

    table = Table(box=box.ASCII2, show_edge=False, pad_edge=False)
    for column in columns:
        table.add_column(column, overflow="fold")
    return table


def _add(table: "Table", *cells: Any) -> None:
    from rich.text import Text

    table.add_row(*(Text(_cell(cell)) for cell in cells))


def _headlines(status: StatusJson) -> list[str]:
    from orch_core.contracts import codec
    from orch_core.contracts.cluster_state import Training
    from orch_core.contracts.device_messages import OutOfService
    from orch_runtime.cli.output.display import lasted, means_text

    training = status.get("training")
    total = codec.from_json(Training, training).steps if training else None
    if (end := status.get("end")) and end["checkpoint"]:
        total = end["checkpoint"].get("planned")
    steps = "" if total is None else f" of {total}"
    means = ", ".join(f"{k} {v:.4g}" for k, v in (status.get("means") or {}).items() if isinstance(v, int | float))
    view = status.get("view")
    how = end["how"] if end else status["status"]
    left = f", {lasted(status['remaining_s'])} left" if status.get("remaining_s") is not None else ""
    at = "" if end and end["step"] is None and end["part"] == "launcher" else f", step {status['step']}{steps}"
    lines = [f"job {status['job']}: {how}{at}{left}" + (f", {means}" if means else "")]
    if found := status.get("evaluated"):
        lines.append(f"evaluated after step {status['evaluated_at']}: {', '.join(means_text(found))}")
    if status.get("others"):
        lines.append(f"also running: {', '.join(status['others'])} (--job NAME shows one)")
    if end and how != "finished":
        return lines  # the instructions for resuming matter more than the remaining details
    if not end and status.get("message"):
        return [*lines, _cell(status["message"])]
    if status["status"] == "waiting":
        lines.append(f"paused until there are at least {status.get('min_workers', 1)} workers")
    if (many := status.get("unhosted")) and status["status"] not in FINAL:
        lines.append(f"{many} worker{' waits' if many == 1 else 's wait'} for a host")
    lines += [_cell(codec.from_json(OutOfService, one).text) for one in status.get("out_of_service", ())]
    if (processes := status.get("procs_per_worker", 1)) > 1:
        lines.append(f"each worker has {processes} processes")
    if view:
        lines.append(f"view {view.get('number')}: {_cell(view.get('reason'))}")
    if newest := status.get("checkpoint"):
        age = "" if newest["age_s"] is None else f", {lasted(newest['age_s'])} old"
        lines.append(f"newest checkpoint: step {newest['step']}{age}")
    if status["status"] not in FINAL:
        quorum = (
            "" if status.get("quorum") else "; NO QUORUM: training continues, but workers cannot join or be replaced"
        )
        lines.append(f"leader {status.get('leader') or 'none'}, term {status.get('term')}{quorum}")
        if (many := status.get("survives")) is not None and not status.get("stale"):
            lines.append(_survival(many, status.get("manager")))
    if failure := status.get("failure"):
        lines.append(f"failed: {_cell(failure.get('message'))}")
    return lines


def _survival(hosts: int, manager: str | None) -> str:
    which = "any one host" if hosts == 1 else f"any {hosts} hosts at once"
    survives = f"survives the loss of {which}" if hosts else "cannot replace workers if a coordinator's host is lost"
    return survives + ("" if manager else "; lost hosts are not replaced until orch attach runs")


def _cell(value: Any) -> str:
    from orch_runtime.agent.spawn.log_pump import clean

    return "" if value is None else clean(str(value)).replace("\n", " ")
