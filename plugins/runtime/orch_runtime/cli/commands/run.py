"""The `orch run` subcommand, which starts a job and runs its agent in the command's own process.

The exit code is 0 (finished, or stopped by `orch stop`), 1 (the script failed), 2 (a usage or configuration error) or
130 (interrupted). SIGTERM and SIGHUP act like Ctrl-C: the job finishes its step and exits cleanly with 130. A second
signal kills the job.

Two options move the agent to a background process. `--on` runs the job on other hosts
(:mod:`orch_runtime.cluster.submit.launch`). `--detach` without `--on` runs it on this host
(:mod:`orch_runtime.cluster.submit.local_daemon`).
"""

import os
import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import click

from orch_core import failpoints, plugins
from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_runtime.frontend.agent_runner import log_to, run_agent
from orch_runtime.frontend.job_dashboard import show_dashboard
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options import job_variables, slurm_options
from orch_runtime.frontend.options.run_checks import enough_gpus, visible_processes
from orch_runtime.frontend.options.run_command import RunCommand
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.local import user_signals
from orch_runtime.mode_traits import traits_of

if TYPE_CHECKING:
    from orch_runtime.agent.folder import JobFolder

NAME_TRIES = 5  # generated job names can collide
TRIAL = "written-to-see-whether-it-works"


def execute(options: RunOptions) -> int:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # gRPC reads this when it is first imported, further down
    failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), "agent")  # reports a misspelt name here, once
    user_signals.ignore()  # until an agent handles them
    if not traits_of(options.asked.mode).script_saves:
        from orch_runtime.frontend.options.recorded_options import for_checkpoints

        start_options = for_checkpoints(options.merged)
        options = replace(options, asked=replace(options.asked, start_options=start_options))
    if options.on is not None:
        from orch_runtime.cli import old_checkpoints
        from orch_runtime.cluster.submit import launch

        _warn_about_allocation(options)
        resumed = [] if options.resumed is None else old_checkpoints.startup_messages(options)
        return launch.execute(_with_warnings(replace(options, messages=(*resumed, *options.messages))), options.on)
    if options.detach:
        from orch_runtime.cluster.submit import local_daemon

        if local_daemon.PIPE not in os.environ:
            return local_daemon.start()
    os.environ.update(job_variables.values_of(options.asked))
    _warn_about_allocation(options)
    from orch_runtime.agent import job_host
    from orch_runtime.agent.folder import home
    from orch_runtime.cli import old_checkpoints
    from orch_runtime.frontend import code_pinning
    from orch_runtime.frontend.options import flags_after_script
    from orch_runtime.frontend.output import resume_command
    from orch_runtime.frontend.resume import copied_project, start_record
    from orch_runtime.frontend.resume.find_checkpoints import store_of
    from orch_runtime.local import resource_limits
    from orch_runtime.local.malloc_arenas import use_one_arena

    visible_processes()
    if options.resumed is not None:
        copied_project.refuse_shared_store(home() / options.resumed.job, options.asked)
    use_one_arena()
    workers = options.asked.workers + options.asked.servers
    enough_gpus(options.asked.procs_per_worker)
    resource_limits.prepare_host(workers, workers, options.coordinators, options.asked.procs_per_worker)
    messages = [
        *old_checkpoints.startup_messages(options),
        *_with_warnings(options).messages,
        *_check_location(options),
        *flags_after_script.unknown(options),
    ]
    folder = _claim(options)
    try:
        old_checkpoints.tidy(folder.path, options.resumed)
        name = folder.path.name
        continued = resume_command.resumed("run", options, name)
        spec = options.spec(name)
        spec, pinned = code_pinning.pin(spec, folder.path) if options.pins_code else (spec, [])
        started_at = time.time()
        if options.resumed is not None:  # first, so that the folder never has options for a start that the store lacks
            start_record.write(store_of(folder.path, spec), spec, started_at, options.resumed)
        job = folder.describe(
            spec, options.coordinators, continued, os.getcwd(), started_at=started_at, observers=options.observers
        )
        job_host.record(folder.path)
        if options.detach:
            local_daemon.leave_terminal(folder)
        with log_to(folder.path / "agent.log"), show_dashboard(options, folder, job) as shown:
            hint = partial(flags_after_script.refused, options)
            run = local_daemon.serve if options.detach else run_agent
            return run(folder, job, options.summary, words=[*messages, *pinned, *shown.words], hint=hint)
    finally:
        folder.close()


def _warn_about_allocation(options: RunOptions) -> None:
    """Print warnings if the job's options do not suit the Slurm allocation in which it runs.

    The warnings are printed at once, because the command may fail soon afterwards. For example, if `srun` starts it
    several times, the copies compete for the same job folder.
    """
    context = click.get_current_context(silent=True)
    for warning in slurm_options.warnings(options, (context and context.command.name) or "run"):
        print_notice(warning)


def _with_warnings(options: RunOptions) -> RunOptions:
    from orch_runtime.frontend.output.start_warnings import result_warnings, same_command, thread_hint

    return replace(
        options, messages=(*options.messages, *result_warnings(options), *same_command(options), *thread_hint(options))
    )


def _check_location(options: RunOptions) -> list[str]:
    """Check that the checkpoint folder or bucket given with `--checkpoint` is writable.

    A problem then shows at startup, and not only when a checkpoint is needed after a power cut. Returns a warning if
    the store is unreachable. Raises ConfigurationError if it rejects the write.
    """
    location = options.asked.checkpoint
    if options.asked.shares_place:
        store = plugins.installed().make_checkpoint_store(location)
        try:
            store.put(TRIAL, b"")
            store.delete(TRIAL)
        except Unreachable as error:
            return [f"training begins without checkpoints: {error}"]
        except OSError as error:
            raise ConfigurationError(
                f"checkpoints cannot be written to {location}: {error.strerror or error}; choose another folder or "
                f"bucket with --checkpoint"
            ) from error
    return []


def _claim(options: RunOptions) -> JobFolder:
    from orch_core.contracts.ids import JobName
    from orch_runtime.agent import folder

    if named := options.job if options.resumed is None else options.resumed.job:
        return folder.claim(folder.home(), JobName(named))
    for _ in range(NAME_TRIES):
        name = folder.generate_job_name(options.asked.script)
        if not (folder.home() / name).exists():
            break
    return folder.claim(folder.home(), name)


command = RunCommand(execute)
