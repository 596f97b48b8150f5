"""The options, checks and startup code that commands such as `orch torchrun` share with `orch run`."""

from orch_runtime.cli.commands.run import execute as execute_run
from orch_runtime.frontend.options.job_command import JobCommand
from orch_runtime.frontend.options.job_variables import exported, with_variables
from orch_runtime.frontend.options.launcher_options import read as read_launcher_options
from orch_runtime.frontend.options.network_options import TOKEN, token, token_options
from orch_runtime.frontend.options.observer_options import read_observers
from orch_runtime.frontend.options.run_checks import (
    JOB_NAME,
    MOST_WORKERS,
    is_default,
    refuse,
    script_to_run,
    sync_options,
)
from orch_runtime.frontend.options.run_flags import declared
from orch_runtime.frontend.options.run_options import RunOptions
from orch_runtime.frontend.options.slurm_options import check_requeue
from orch_runtime.frontend.options.wrapped_commands import unwrap
from orch_runtime.frontend.output.progress_line import ProgressLine
