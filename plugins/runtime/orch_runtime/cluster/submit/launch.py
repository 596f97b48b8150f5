"""The implementation of `orch run --on`, which starts a job's agent in the background and then shows its progress.

If the user repeats the command while the job is unfinished, no new job is started. The command shows the existing job,
and restarts its background agent if that has exited.
"""

import os
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import click

from orch_core import plugins
from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.consensus import ReplicaMembership, ReplicaSpec
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import CoordinatorId, JobName
from orch_core.contracts.job import ClusterSpec, JobFile, JobSpec, JobStatus
from orch_core.contracts.launch import GroupLauncher, Launcher
from orch_core.network.hosts import own_address
from orch_runtime.agent import folder
from orch_runtime.agent.folder import JobFolder
from orch_runtime.checkpoints import local_copies
from orch_runtime.cluster import launcher_factory, sent_folder, submit_host_state
from orch_runtime.cluster.results.intake import directory_for_files
from orch_runtime.cluster.submit import attached_terminal, submit_host_daemon
from orch_runtime.frontend import code_pinning
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import port_options
from orch_runtime.frontend.options.launcher_options import On
from orch_runtime.frontend.options.network_options import warn
from orch_runtime.frontend.options.resumed_job import earlier_submission
from orch_runtime.frontend.options.run_checks import visible_processes
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.output import resume_command
from orch_runtime.frontend.resume import copied_project, start_record
from orch_runtime.frontend.resume.find_checkpoints import store_of
from orch_runtime.local import slurm_allocation
from orch_runtime.local.resource_limits import prepare_host
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.agent.fleet_size import needed_agents

ANY_PORT = 22  # any port will do for looking up the route to a host


def execute(options: RunOptions, on: On) -> int:
    visible_processes()
    root = folder.home()
    name = _name(options)
    if on.dry_run:
        _preview(options, on, root / name)
        return 0
    _end_earlier_run(options, root / name)
    continues = f"job {name} continues, with the options that it was started with"
    if folder.is_unfinished(root / name) and folder.is_held_here(root / name):
        print_notice(continues)
        return attached_terminal.attach(root / name, owns=True, detaches=on.detach)
    spec, host, warnings = _plan(options, on, root / name)
    port_options.check_room(spec, spec.cluster.per_host if spec.cluster else spec.workers)
    if spec.resume:
        copied_project.refuse_shared_store(root / name, spec)
    prepare_host(0, spec.workers + spec.servers, coordinators=1)
    claimed = (
        folder.reclaim(root / name, signs=False) if folder.is_unfinished(root / name) else folder.claim(root, name)
    )
    try:
        if claimed.is_reattached:
            job = folder.read_description(claimed.path)
            messages = [continues]
            if job.spec.cluster is None and spec.cluster is not None:  # an earlier release has submitted it
                job = replace(job, spec=replace(job.spec, cluster=replace(spec.cluster, coordinators=0)))
        else:
            spec, sent = sent_folder.pack(spec, claimed.path) if on.sends_folder else (spec, "")
            spec, pinned = code_pinning.pin(spec, claimed.path) if options.pins_code else (spec, [])
            job = _describe_new_job(claimed, options, on, spec, host)
            messages = [f"the files of the previous run are now in {claimed.previous}"] if claimed.previous else []
            messages += [
                *options.messages,
                _survival(spec),
                *([sent] if sent else []),
                *_results(spec),
                *pinned,
                *warnings,
            ]
        submit_host_daemon.remember(claimed, job, options)
        submit_host_daemon.start(claimed, job, messages)
    finally:
        claimed.close()
    return attached_terminal.attach(claimed.path, owns=True, detaches=on.detach, is_new=not claimed.is_reattached)


def _end_earlier_run(options: RunOptions, path: Path) -> None:
    """Check whether the previous job in the folder `path` has ended unnoticed, and if so write its summary.

    An end goes unnoticed if no agent is running on this host. The check is made in two cases:

    * The job ran inside a Slurm allocation. It has ended if Slurm lists none of its agents, as after a requeue.
    * The user has passed `--resume-from`. Raises ConfigurationError if the previous job may still be training.

    Any other unfinished job is left alone, because the current command will continue it.
    """
    if not folder.is_unfinished(path):
        return
    cluster = folder.read_description(path).spec.cluster
    goes_back = options.resumed and options.resumed.is_named
    is_bound = cluster is not None and slurm_allocation.is_named(cluster.backend, cluster.target)
    agents = submit_host_state.collect(path) if is_bound or goes_back else {}  # this may find the run's summary
    if is_bound and not agents:
        submit_host_state.abandon(path, answers=True, status=JobStatus.INTERRUPTED)
    if goes_back and folder.is_unfinished(path):
        raise ConfigurationError(f"job {path.name} has not ended: run orch stop --job {path.name} before --resume-from")


def _name(options: RunOptions) -> JobName:
    if options.resumed is not None:
        return JobName(options.resumed.job)
    if options.job is not None:
        return JobName(options.job)
    asked = options.asked
    if asked.resume:
        if earlier := earlier_submission(None, asked.script, asked.args, is_auto=asked.auto_resume):
            return earlier.name
        if not asked.auto_resume:
            raise ConfigurationError(f"no job of {asked.script} was started with --on here: name it with --job")
    return folder.generate_job_name(asked.script)


def _plan(options: RunOptions, on: On, path: Path) -> tuple[JobSpec, str, Sequence[str]]:
    """Complete the job's settings with the defaults of its launcher, such as the number of workers per host.

    Return the settings, the address at which remote agents reach this host, and the launcher's warnings.
    """
    spec = options.spec(path.name)
    moves = options.coordinators > 1 and _can_move(spec, path)
    cluster = ClusterSpec(
        on.backend,
        on.target,
        on.options,
        spares=on.spares,
        coordinators=options.coordinators if moves else 0,
        grace_s=on.grace_s,
        folder=str(path),
        directory=os.getcwd(),
        python=sys.executable,
        code="not packed yet" if on.sends_folder else "",
        agent_prefix=on.agent_prefix,
        agent_python=on.agent_python,
    )
    if slurm_allocation.is_named(on.backend, on.target) and (allocation := slurm_allocation.current()) is not None:
        cluster = replace(cluster, scheduler_job=str(allocation.job))
    launcher = _launcher(replace(spec, cluster=cluster), on, path, "HOST")
    try:
        cluster = replace(cluster, per_host=on.per_host or launcher.room(spec.workers + spec.servers))
        cluster = replace(cluster, keeps_hosts=launcher.keeps_hosts(), target=launcher.resolved_target() or on.target)
        lasting = launcher.lasting_folders()
        cluster = replace(cluster, lasting_folders=None if lasting is None else tuple(lasting))
        grace_s = on.grace_s or launcher.default_grace_s() or spec.grace_s
        host = on.host or _own_host(launcher)
        warnings = [*launcher.warnings(), *launcher.gpu_warnings(min(cluster.per_host, spec.workers + spec.servers))]
        return replace(spec, cluster=cluster, grace_s=grace_s), host, warnings
    finally:
        launcher.detach()


def _can_move(spec: JobSpec, path: Path) -> bool:
    """Return whether the job's coordinators can move between hosts.

    They can if the job's consensus plugin supports adding and removing replicas. To find out, this creates a replica
    object without starting it.
    """
    only = CoordinatorId("c0")
    replica = ReplicaSpec(only, {only: "127.0.0.1:0"}, path, "", options=spec.consensus_options, job=spec.name)
    return isinstance(plugins.installed().make_consensus(spec.consensus, replica), ReplicaMembership)


def _preview(options: RunOptions, on: On, path: Path) -> None:
    """Print what the launcher would submit to start the job, for `--dry-run`.

    Warnings go to standard error, because the output may be a manifest that another program reads.
    """
    spec, host, warnings = _plan(options, on, path)
    assert spec.cluster is not None
    launcher = _launcher(spec, on, path, host)
    count = _agents(spec)
    room = spec.cluster.per_host
    needed = needed_agents(spec.min_workers, room)
    if isinstance(launcher, GroupLauncher) and needed > 1:
        click.echo(launcher.preview_group(needed, room))
        if count > needed:
            warnings = [*warnings, f"once these {needed} hosts run, orch asks for {count - needed} more, one by one"]
    else:
        click.echo(launcher.preview(count, room))
    for warning in (*options.messages, *warnings):
        print_notice(warning)


def _agents(spec: JobSpec) -> int:
    assert spec.cluster is not None
    return needed_agents(spec.workers + spec.servers, spec.cluster.per_host) + spec.cluster.spares


def _survival(spec: JobSpec) -> str:
    """Return a sentence that tells the user which host failures a new job will survive."""
    assert spec.cluster is not None
    consequence = "if it is lost, training continues, but no worker is replaced until `orch attach` runs here"
    if not spec.cluster.coordinators:
        return f"the coordinators stay on this host: {consequence}"
    if slurm_allocation.of_job(spec) is not None and _agents(spec) < 3:
        return "with fewer than three nodes, the job does not survive the loss of this one"
    if _agents(spec) == 1:
        consequence += " or that host can log in here" if spec.cluster.keeps_hosts else ""
        return f"with one other host, the only coordinator runs on this one: {consequence}; --spare-hosts 1 avoids that"
    counted = "this host counts as the third: " if _agents(spec) == 2 else ""
    return f"{counted}once coordinators run on three hosts, the job survives the loss of any one of them"


def _results(spec: JobSpec) -> list[str]:
    """Return a message that tells the user where the checkpoints and saved files of a new job will be.

    The message is only needed for remote hosts whose disks vanish when the job ends.
    """
    if (cluster := spec.cluster) is None or cluster.lasting_folders is None:
        return []
    path = Path(cluster.folder)
    kept = []
    if spec.checkpoint and not scheme_of(spec.checkpoint):
        kept.append(f"the last and the best checkpoint to {local_copies.own_folder(spec, path.parent)}")
    if not traits_of(spec.mode).script_saves:
        kept.append(f"the script's files to {directory_for_files(path, cluster.directory)}")
    shared = f"on a volume ({', '.join(cluster.lasting_folders)})" if cluster.lasting_folders else "on a shared volume"
    lost = f"files that the script writes are not kept, unless they are {shared}"
    return [
        *([f"before the job's hosts are removed, orch copies {', and '.join(kept)}"] if kept else []),
        *([lost] if traits_of(spec.mode).script_saves else []),
    ]


def _describe_new_job(claimed: JobFolder, options: RunOptions, on: On, spec: JobSpec, host: str) -> JobFile:
    """Reserve ports and write `job.json` for a new job. `host` is the address at which other hosts reach this one."""
    if on.insecure:
        warn()
    typed = resume_command.resumed("run", options, spec.name)
    local_coordinators = options.coordinators if on.counts_coordinators and not spec.coordinators_move else 1
    started_at = time.time()
    if options.resumed is not None and options.resumed.is_named:  # the workers record any other start
        start_record.write(store_of(claimed.path, spec), spec, started_at, options.resumed)
    return claimed.describe(
        *(spec, local_coordinators, typed, os.getcwd()),
        host=host,
        insecure=on.insecure,
        on=str(on),
        started_at=started_at,
        observers=options.observers,
    )


def _launcher(spec: JobSpec, on: On, path: Path, host: str) -> Launcher:
    """Create a launcher that is only queried, for example for its defaults. Raises ConfigurationError.

    It cannot start agents, because the coordinators have no ports yet.
    """
    variables = launcher_factory.inherited_variables()
    return launcher_factory.make(spec, path, variables, lambda: [f"{host}:PORT"], insecure=on.insecure)


def _own_host(launcher: Launcher) -> str:
    """Return the address at which remote agents can reach this host."""
    neighbour = launcher.neighbour()
    try:
        return own_address(neighbour, ANY_PORT) if neighbour else socket.gethostname()
    except OSError, ConfigurationError:  # the backend's name for that host may not resolve here
        return socket.gethostname()
