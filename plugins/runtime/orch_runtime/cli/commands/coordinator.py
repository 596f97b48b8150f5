"""The `orch coordinator` subcommand, which runs one coordinator in the foreground.

For a multi-host job, `--replica` gives the address of each coordinator. All coordinators are started with the same
command line, except for `--id`. Without `--replica`, the whole job runs on this machine (see
:mod:`orch_runtime.cli.local_job`).

The command exits when the job ends, with the same exit code as `orch run`. On Ctrl-C or SIGTERM it exits early with
code 130. A process supervisor sees that code as a failure and restarts the coordinator, which then recovers its state
from its Raft log.
"""

import asyncio
import contextlib
import logging
import os
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from orch_core.contracts.address import joined, split
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import CoordinatorId
from orch_core.contracts.job import NEWEST, CoordinatorAddress, JobFile
from orch_runtime.agent.folder import held, home
from orch_runtime.cli import local_job
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import job_settings
from orch_runtime.frontend.options.command_line import Split
from orch_runtime.frontend.options.network_options import TOKEN, check_addresses, option, token, token_options
from orch_runtime.frontend.options.option_values import OptionValues
from orch_runtime.frontend.options.run_command import RunCommand
from orch_runtime.frontend.options.run_flags import FLAGS
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.output import resume_command, start_warnings

if TYPE_CHECKING:
    from orch_core.contracts.cluster_state import ClusterState
    from orch_runtime.coordinator.main import Viewer

LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"


class CoordinatorCommand(RunCommand):
    """The click command for `orch coordinator`: the job options of `orch run`, plus replica addresses and a token."""

    def __init__(self) -> None:
        super().__init__(lambda _: 0)
        self.name = "coordinator"
        self.help = (
            "Run a job's coordinator. On one machine, start `orch worker` in the same folder once for each worker. On "
            "several hosts, give --job, --id, --replica and --token-file, and start `orch agent` on each host."
        )
        excluded = {flag.key for flag in FLAGS.values() if not (flag.field or flag.for_coordinator)}
        self.params = [param for param in self.params if param.name not in excluded]
        self.params += [
            option("--id", metavar="ID", help="The ID of this coordinator, as in --replica."),
            option(
                "--replica",
                multiple=True,
                metavar="ID=HOST:PORT,PORT",
                help="A coordinator's address, and its port for the other coordinators. Give it for every coordinator.",
            ),
            click.Option(  # unlike with `orch run`, the workers search for the checkpoints
                ["--resume", "resumes"],
                is_flag=True,
                help="Continue from the newest checkpoint of a job with this name, on whichever host it is.",
            ),
            click.Option(
                ["--auto-resume", "may_resume"],
                is_flag=True,
                help="As --resume, but begin the job if no host has a checkpoint: for platforms that repeat the same "
                "command after each failure.",
            ),
            *token_options(),
        ]

    def _merged(self, values: OptionValues, split: Split) -> RunOptions:
        """Build the job's options from the command line and environment variables only.

        All coordinators must arrive at the same options. Configuration files and the options saved by earlier runs may
        differ between hosts, so they are ignored.
        """
        return job_settings.build(values, split, None)

    def invoke(self, ctx: click.Context) -> int:
        given: dict[str, Any] = ctx.params
        options = self.checked(ctx)
        if given["resumes"] and given["may_resume"]:
            raise ConfigurationError("--resume and --auto-resume exclude each other: give one of them")
        if given["replica"] or given["id"] is not None:
            return _start(options, given, _given_identity(options, given))
        has_token = given["token_file"] is not None or bool(os.environ.get(TOKEN))
        secret = token(given["token_file"], make=True) if has_token else ""
        resumes = given["resumes"] or given["may_resume"]
        with local_job.identity(home(), options, secret, resumes=resumes) as identity:
            return _start(options, given, identity)


def _given_identity(options: RunOptions, given: dict[str, Any]) -> local_job.Identity:
    """Read a multi-host job's name, coordinator addresses and access token from the command's options."""
    replicas = tuple(map(_replica, given["replica"]))
    ids = [replica.id for replica in replicas]
    if len(set(ids)) < len(ids) or len(replicas) % 2 == 0 < len(replicas):
        raise ConfigurationError(
            f"the replicas are {', '.join(ids)}: give each once, and an odd number of them: 4 coordinators survive "
            f"one failure, just like 3"
        )
    if given["id"] not in ids:
        known = ", ".join(ids) or "none"
        problem = "--id must name" if given["id"] is None else f"--id {given['id']} is not"
        raise ConfigurationError(
            f"{problem} one of the replicas ({known}): give --replica ID=HOST:PORT,PORT for each coordinator, and the "
            f"--id of this one"
        )
    if options.job is None:
        raise ConfigurationError("a job on several hosts needs a name: give --job NAME, the same on every host")
    return local_job.Identity(options.job, replicas, token(given["token_file"], make=True))


def _start(options: RunOptions, given: dict[str, Any], identity: local_job.Identity) -> int:
    check_addresses([replica.address for replica in identity.replicas], identity.token, insecure=given["insecure"])
    spec = replace(options.spec(identity.name), is_short_form=not given["replica"])
    if given["resumes"] or given["may_resume"]:
        if not spec.checkpoint:
            raise ConfigurationError("a resumed job needs checkpoints: leave out --checkpoint off")
        spec = replace(spec, resume=(NEWEST,), auto_resume=given["may_resume"])
    job = JobFile(
        spec.name,
        0,
        identity.replicas,
        identity.token,
        spec,
        time.time(),
        given["insecure"],
        resume_command.resumed("coordinator", options, spec.name),
        os.getcwd(),
        is_short_form=spec.is_short_form,
    )
    for warning in start_warnings.result_warnings(options):
        _show(warning)
    return _serve(job, given["id"] or local_job.COORDINATOR)


def _show(text: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal must not end the coordinator
        print_notice(text)


def _replica(text: str) -> CoordinatorAddress:
    name, equals, addresses = text.partition("=")
    address, comma, peer_port = addresses.partition(",")
    if not (name and equals and comma and peer_port.isdigit()):
        raise ConfigurationError(f"--replica {text} is wrong: it should look like c0=10.0.0.5:4711,4712")
    host, _ = split(address)
    return CoordinatorAddress(CoordinatorId(name), address, joined(host, int(peer_port)))


def _serve(job: JobFile, me: CoordinatorId) -> int:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    from orch_core import failpoints
    from orch_runtime.agent.previous_runs import OUTCOME
    from orch_runtime.agent.report.reporter import write_summary
    from orch_runtime.cli.coordinator_folder import CoordinatorFolder
    from orch_runtime.coordinator.main import is_over, run_replica
    from orch_runtime.coordinator.status_document import unheard
    from orch_runtime.frontend import code_pinning
    from orch_runtime.frontend.output.final_state import Role, judge
    from orch_runtime.local.bounded_log import BoundedLog
    from orch_runtime.local.priority import raise_priority
    from orch_runtime.local.resource_limits import prepare_host
    from orch_runtime.protocol.job_summary import INTERRUPTED, exit_code, reported_checkpoint, summarize
    from orch_runtime.protocol.leader.checkpoint_schedule import has_failed_last

    prepare_host(0, job.spec.workers + job.spec.servers, coordinators=1)
    folder = home() / f"{job.job}@{me}"
    with held(folder):
        # The log may name any earlier version. The first leader's version becomes the job's.
        spec, pinned = code_pinning.pin(job.spec, folder, tidies=False)
        job = replace(job, spec=spec)
        own = CoordinatorFolder(folder, job, _show)
        with own.serving():
            log = BoundedLog(folder / "coordinator.log")
            logging.basicConfig(handlers=[log], level=logging.INFO, format=LOG_FORMAT)
            print_notice(f"coordinator {me} of job {job.job}, in {folder}")
            for message in pinned:
                print_notice(message)
            failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), me)
            raise_priority(inherit=True)
            cluster_state = asyncio.run(run_replica(job, me, own.replica, _viewer(job, folder.parent, own.look)))
        own.look(cluster_state)
        if cluster_state is None or not is_over(cluster_state, job):
            how = f" with --job {job.job}; its workers keep training until they end" if job.is_short_form else ""
            _show(f"coordinator {me} ends before the job {job.job}: start it again{how}")
            return INTERRUPTED
        print_notice(f"job {job.job} {_ended(cluster_state, folder, before=job.started_at)}")
        ended_at = max(event.at for event in cluster_state.events)
        failure = cluster_state.failure
        summary = summarize(
            cluster_state.job,
            cluster_state,
            unheard(cluster_state),
            cluster_state.status,
            cluster_state.started_at,
            ended_at,
            failure=failure,
        )
        reported = reported_checkpoint(cluster_state, summary.steps, str(folder.parent))
        summary = replace(summary, final_checkpoint=reported)
        run = replace(job, started_at=cluster_state.started_at)
        summary = judge(summary, run, folder.parent, Role.PART, has_failed_to_save=has_failed_last(cluster_state))
        if summary.failure is not None and failure is None:
            print_notice(summary.failure.message)
        write_summary(summary, folder / OUTCOME)
    return exit_code(summary.status, summary.failure)


def _viewer(job: JobFile, root: Path, first: Viewer) -> Viewer:
    """Return a callback that takes the coordinators' replicated state and tells the user what has changed.

    The callback begins by calling `first`. For a single-machine job, it also watches for `orch worker` commands
    that have exited.
    """
    from orch_runtime.cluster.join.ended_commands import EndedCommands
    from orch_runtime.frontend.output.coordinator_messages import CoordinatorMessages

    viewers = [first]
    if job.is_short_form:
        viewers += [CoordinatorMessages("run `orch worker` in this folder", _show).look, EndedCommands(job, root).look]
    else:
        addresses = ",".join(replica.address for replica in job.coordinators)
        viewers.append(CoordinatorMessages(f"run `orch agent --join {addresses}`", _show).look)

    def look(state: ClusterState | None) -> None:
        for viewer in viewers:
            viewer(state)

    return look


def _ended(cluster_state: ClusterState, folder: Path, *, before: float) -> str:
    """Return a message that describes how the job ended.

    `before` is the Unix time at which this coordinator started. If the job had already ended by then, the message also
    explains how to resume it or start over.
    """
    if not cluster_state.had_ended(before):
        return f"has ended: {cluster_state.status}"
    is_in_folders = cluster_state.job.consensus == "raft"  # another plugin may keep the state in an external store
    start_over = f"empty each coordinator's folder (here {folder})" if is_in_folders else "give another --job"
    remedy = f"continue it with --resume, or {start_over} to start over"
    return f"had ended before this start ({cluster_state.status}): {remedy}"


command = CoordinatorCommand()
