"""`orch run`: the agent of a job on this host, in the command itself.

Ends with 0 (finished, or stopped by `orch stop`), 1 (the script failed), 2 (something must be changed first) or 130
(interrupted). SIGTERM and SIGHUP mean what Ctrl-C means: finish the step, end cleanly, 130; a second one kills.
"""

import os
from functools import partial
from typing import TYPE_CHECKING

from orch_core import failpoints, plugins
from orch_core.cli.agent_runner import log_to, run_agent
from orch_core.cli.job_dashboard import show_dashboard
from orch_core.cli.options.run_checks import visible_processes
from orch_core.cli.options.run_options import RunOptions, run_command
from orch_core.contracts.errors import ConfigurationError, Unreachable

if TYPE_CHECKING:
    from orch_core.agent.folder import JobFolder

NAME_TRIES = 5  # made-up names may meet
TRIAL = "written-to-see-whether-it-works"


def execute(options: RunOptions) -> int:
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # gRPC reads it when it is imported, which is below
    failpoints.arm(os.environ.get(failpoints.VARIABLE, ""), "agent")  # reports a misspelt name here, once
    if options.on is not None:
        from orch_core.cli.multihost import launch

        return launch.execute(options, options.on)
    from orch_core.cli import earlier_runs
    from orch_core.cli.options import flags_after_script
    from orch_core.cli.output import resume_command

    visible_processes()
    first_words = [*earlier_runs.told(options), *_check_location(options), *flags_after_script.unknown(options)]
    folder = _claim(options)
    try:
        earlier_runs.tidy(folder.path, options.resumed)
        name = folder.path.name
        continued = resume_command.resumed("run", options, name)
        job = folder.describe(options.spec(name), options.coordinators, continued, os.getcwd())
        with log_to(folder.path / "agent.log"), show_dashboard(options, folder, job) as shown:
            hint = partial(flags_after_script.refused, options)
            return run_agent(folder, job, options.summary, words=[*first_words, *shown.words], hint=hint)
    finally:
        folder.close()


def _check_location(options: RunOptions) -> list[str]:
    """If no checkpoints can be written, the user must learn it now and not after a power cut."""
    words = []
    location = options.asked.checkpoint
    if options.asked.shares_place:
        store = plugins.installed().make_checkpoint_store(location)
        try:
            store.put(TRIAL, b"")
            store.delete(TRIAL)
        except Unreachable as error:
            words.append(f"training begins without checkpoints: {error}")
        except OSError as error:
            raise ConfigurationError(
                f"checkpoints cannot be written to {location}: {error.strerror or error}; choose another folder or "
                f"bucket with --checkpoint"
            ) from error
    return words


def _claim(options: RunOptions) -> "JobFolder":
    from orch_core.agent import folder
    from orch_core.contracts.ids import JobName

    if named := options.job if options.resumed is None else options.resumed.job:
        return folder.claim(folder.home(), JobName(named))
    for _ in range(NAME_TRIES):
        name = folder.made_up_name(options.asked.script)
        if not (folder.home() / name).exists():
            break
    return folder.claim(folder.home(), name)


command = run_command(execute)
