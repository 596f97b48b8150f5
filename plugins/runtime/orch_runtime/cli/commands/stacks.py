"""The `orch stacks` subcommand, which prints the Python stack of every worker of a running job."""

import asyncio
import json
import os
import socket
import sys
from pathlib import Path

import click

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import IncarnationState
from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.ids import process_name
from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.spawn.orphan_guardian import MARKER
from orch_runtime.cli import job_client
from orch_runtime.coordinator.status_document import unheard
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.shared import job_option, json_option
from orch_runtime.frontend.output import stack_report
from orch_runtime.local import proc, stack_dumps, stack_frames
from orch_runtime.messages.stacks import MissingStackReason, ProcessStacks
from orch_runtime.status_types import WorkerRow


@click.command("stacks")
@json_option
@click.option("--threads", is_flag=True, help="Show all Python threads, not only the script's.")
@click.option("--all", "everything", is_flag=True, help="Show orch's own calls too, and name every worker of a group.")
@job_option
def command(as_json: bool, threads: bool, everything: bool, job: str | None) -> None:
    """Show where every worker is, on all hosts. Training continues.

    Processes with equal stacks are grouped, and the smallest group comes first. Those that do not answer are listed
    with the reason. Without a leader, only the workers of this host can be asked.

    The exit code is 1 if some stacks are unknown, or if there is no leader.
    """
    path = job_client.running(job)
    if sys.stderr.isatty():
        print_notice("asking the workers for their stacks")
    found, has_leader = _gather(path)
    report = stack_report.build(folder.job_of(path), found, has_leader=has_leader, all_threads=threads)
    click.echo(json.dumps(codec.to_json(report)) if as_json else stack_report.render(report, everything=everything))
    sys.exit(1 if report.unknown or not has_leader else 0)


def _gather(path: Path) -> tuple[list[tuple[str, ProcessStacks]], bool]:
    """Collect the Python stack traces of all worker processes of the job in the folder `path`.

    Returns `(processes, has_leader)`. `processes` has a (host name, stack traces) pair for each process. `has_leader`
    says whether the job's leader answered. Without a leader, only the processes on this host can be inspected.
    """
    from orch_runtime.rpc.stack_transfer import fetch_stacks

    (leader, workers) = _leader_and_workers(path)
    job = folder.read_description(path)
    answers, has_leader = ([], False) if leader is None else asyncio.run(fetch_stacks(leader, job))
    by_process = {
        process_name(p.worker, p.local_rank): (answer.host, p) for answer in answers for p in answer.processes
    }
    hosts = {row["id"]: row["host"] for row in workers}
    for stacks in stack_frames.collect(
        {name: pid for name, pid in _local_pids(path).items() if name not in by_process}
    ):
        by_process[process_name(stacks.worker, stacks.local_rank)] = (
            hosts.get(stacks.worker) or socket.gethostname(),
            stacks,
        )
    answered = {answer.host for answer in answers}
    for row in workers:
        pids = dict(enumerate((row["pid"], *row.get("other_pids", ()))))
        why = _why_missing(row, has_answered=row["host"] in answered, has_leader=has_leader)
        for rank in range(job.spec.procs_per_worker):
            missing = ProcessStacks(row["id"], rank, pids.get(rank), unknown=why)
            by_process.setdefault(process_name(row["id"], rank), (row["host"], missing))
    return [*by_process.values()], has_leader


def _leader_and_workers(path: Path) -> tuple[str | None, list[WorkerRow]]:
    """Return the address of a job's leader, if it has one, and the list of the job's workers.

    If no coordinator answers, the workers are taken from the newest cluster state that is saved on this host.
    """
    try:
        status = job_client.inspect(path)
    except Unreachable as error:
        if not folder.may_run(path):
            raise ConfigurationError(f"job {path.name} is not running") from error
    else:
        rows = [] if status["stale"] else status["coordinators"]
        return next((row["address"] for row in rows if row["id"] == status["by"]), None), status["workers"]
    job = folder.read_description(path)
    saved = saved_states.newest(path, job, saved_states.RECENT) if job.spec.coordinators_move else None
    return None, [] if saved is None else codec.to_json(unheard(saved).workers)


def _local_pids(path: Path) -> dict[str, int]:
    """Return the pids of the job's local workers, whose stacks can be read without a leader or an agent."""
    parts = {os.path.realpath(p) for p in folder.newest_first(path.parent) if folder.job_of(p) == folder.job_of(path)}
    found = filter(None, map(stack_dumps.find, proc.marked(f"{MARKER}=")))
    return {responder.process: responder.pid for responder, _ in found if responder.folder in parts}


def _why_missing(row: WorkerRow, *, has_answered: bool, has_leader: bool) -> MissingStackReason:
    """Return the reason why `orch stacks` got no stack trace from a worker.

    `row` is the worker's entry in the job's status. `has_answered` says whether the worker's host responded, and
    `has_leader` says whether there was a leader to forward the request.
    """
    if has_answered or not row["host"]:
        is_new = row["state"] == IncarnationState.STARTING or (row["state"] != IncarnationState.GONE and not row["pid"])
        return MissingStackReason.NOT_READY if is_new else MissingStackReason.EXITED
    return MissingStackReason.HOST_SILENT if has_leader else MissingStackReason.NO_LEADER
