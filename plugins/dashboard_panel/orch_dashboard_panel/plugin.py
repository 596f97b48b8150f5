"""The plugin entry point ``orch.dashboard:panel``. It imports little, because the dashboard is a separate process.

The job does not depend on that process. The process receives OTLP, reads ``orch status --json --watch``, sends commands
through the command line, and exits with the agent.
"""

from pathlib import Path

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.exporter import Dashboard
from orch_core.contracts.job import JobSpec
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_make_dashboard(job: JobSpec, folder: Path, port: int, host: str, url: str) -> Dashboard:
    """Return a handle on the dashboard process of `job`. The page is served once the handle's `start` is called."""
    from orch_dashboard_panel.process import DashboardProcess

    return DashboardProcess(job.name, folder, port, host, url)


@hookimpl(optionalhook=True)
def orch_choose_telemetry() -> str:
    return "otlp"


@hookimpl
def orch_check_alerts(path: Path) -> str:
    """Validate a rule file and return its rule counts and warnings. Raises ConfigurationError if it is invalid."""
    from orch_dashboard_panel.metric_spelling_hints import unknown_metrics
    from orch_dashboard_panel.rules import AlertRule, RuleError, check_file

    try:
        found = check_file(path)
    except RuleError as error:
        raise ConfigurationError(str(error)) from error
    alerts = sum(isinstance(rule, AlertRule) for rule in found.rules)
    counts = f"{path}: {alerts} alerts and {len(found.rules) - alerts} recording rules in {len(found.groups)} groups"
    return "\n".join([counts, *unknown_metrics(found.rules)])
