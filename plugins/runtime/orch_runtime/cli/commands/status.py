"""The `orch status` subcommand, which shows a job's state from its coordinators or, failing that, from its folder."""

import json
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.consensus import ConsensusStatus
from orch_core.contracts.errors import OrchError, Unreachable
from orch_core.contracts.ids import CoordinatorId, Term
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import AgentState
from orch_runtime.agent import folder, saved_states
from orch_runtime.checkpoints import manifests, runs
from orch_runtime.cli import job_client
from orch_runtime.cli.options.shared import json_option, shown_job_option
from orch_runtime.cli.output import job_history, job_outcome
from orch_runtime.cli.resume.find_checkpoints import locations, store_of
from orch_runtime.coordinator.status_document import EVENTS_SHOWN, FINAL, status_json, unheard

WATCH_S = 1.0
ENDING_S = 0.3
NOTHING_RUNS = 2  # exit code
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
    from orch_runtime.rpc import client

    path = folder.to_show(folder.home(), job)
    runs = job is not None or folder.is_living(path)
    continued = [str(run) for run in job_history.continued(path)]
    before = [one.json() for one in job_history.before(path)]
    with client.Inspector() as inspector:
        while True:
            status = read(path, inspector.inspect_at if watch else None)
            runs = runs or status["status"] not in FINAL  # on other hosts
            if continued:
                status = {"story": before, **status, "continues": continued}
            running = [folder.job_of(one) for one in folder.living(folder.home())]
            status["others"] = [name for name in running if name != folder.job_of(path)]
            if as_json:
                click.echo(json.dumps(status, allow_nan=False))
            else:
                from orch_runtime.cli.output.status_text import render  # Rich is slow to import

                text = render(status, host, everything=everything)
                if watch:
                    click.clear()
                click.echo(text, nl=False)
            if not watch or status["status"] in FINAL:
                sys.exit(0 if runs else NOTHING_RUNS)  # scripts use this exit code to wait for the end of a job
            time.sleep(WATCH_S)


def read(path: Path, inspect: Callable[[Sequence[str], str, str], StatusJson] | None = None) -> StatusJson:
    """Return the status of the job in the folder `path`, as a JSON-compatible dict.

    The status comes from the coordinators, or from the folder if none responds, as when the job has ended or is still
    starting. `inspect(addresses, token, tls_token)` queries the coordinators; it defaults to `client.inspect`.
    """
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
    path: Path, described: JobFile, agents: Sequence[AgentState], coordinators: list[dict[str, Any]]
) -> StatusJson:
    """Build the status of a job of which only the launcher backend knows, for example while its hosts are queued."""
    queued, saved = agents.count(AgentState.PENDING), saved_states.newest(path, described, saved_states.RECENT)
    status = _offline_status(described, "waiting" if queued == len(agents) else "running", coordinators)
    message = f"no coordinator answers; {len(agents) - queued} of the job's agents run, and {queued} wait for a host"
    return {**status, "step": 0 if saved is None else unheard(saved).step, "message": message}


def _offline_status(described: JobFile, status: str, coordinators: list[dict[str, Any]]) -> StatusJson:
    """Build the status for when no coordinator responds: the usual fields, with None for what only they know."""
    nobody = ConsensusStatus(CoordinatorId(""), "follower", Term(0), leader=None, quorum=False)
    fields = status_json(described, 0, nobody, None, None, time.time())
    unknown = {} if status == "starting" else dict.fromkeys((*COUNTED, "views", "wanted"))
    return {**fields, **unknown, "by": None, "status": status, "coordinators": coordinators}


def _checkpoint(path: Path) -> dict[str, Any] | None:
    """Return the name, step and age of an ended job's newest good checkpoint, or None.

    Only local folders are searched, because a remote store could block on the network.
    """
    try:
        stores = [store_of(path, spec) for spec in locations(path) if not scheme_of(spec.checkpoint)]
        run = next(filter(None, (runs.read(store).meant for store in stores)))
    except (OrchError, OSError, StopIteration):
        return None  # the plugin is not installed, or there is no complete checkpoint
    age_s = max(0.0, time.time() - run.manifest["written_at"])
    return {"name": run.latest, "step": manifests.step_of(run.latest), "age_s": age_s}
