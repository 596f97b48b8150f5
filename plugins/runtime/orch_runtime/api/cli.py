"""The options, checks and startup code that a mode's command shares with `orch run`."""

from orch_runtime.agent import folder, saved_states
from orch_runtime.agent.cluster.launcher_factory import RECEIVER
from orch_runtime.cli.agent_runner import log_to, run_agent
from orch_runtime.cli.commands import run
from orch_runtime.cli.job_dashboard import show_dashboard
from orch_runtime.cli.multihost.network_options import TOKEN, check_addresses, token, token_options
from orch_runtime.cli.options import launcher_options, run_checks
from orch_runtime.cli.options.run_checks import MOST_WORKERS, refuse, sync_options, visible_processes
from orch_runtime.cli.options.run_flags import declared, is_default
from orch_runtime.cli.options.run_options import DASHBOARD_TELEMETRY, RunOptions, dashboard_port
from orch_runtime.cli.options.shared import DASHBOARD_HOST, DASHBOARD_PLUGIN
from orch_runtime.cli.output import resume_command
