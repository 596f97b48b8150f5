"""The validated options with which `orch run`, or a similar command such as `orch torchrun`, starts a job."""

import socket
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orch_core import plugins
from orch_core.contracts.exporter import ProcessResource
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.frontend.options.flag_declaration import DEFAULTS
from orch_runtime.frontend.options.flag_lists import dependents
from orch_runtime.frontend.options.launcher_options import On
from orch_runtime.frontend.options.option_table import Options, parse
from orch_runtime.frontend.options.run_checks import refuse
from orch_runtime.frontend.options.run_flags import COORDINATORS
from orch_runtime.frontend.options.setting_origins import SettingOrigins
from orch_runtime.frontend.options.shared import DASHBOARD_HOST, DASHBOARD_PORT, DashboardOptions

if TYPE_CHECKING:
    from orch_runtime.frontend.resume.find_checkpoints import Resumed


@dataclass(frozen=True, slots=True)
class RunOptions(DashboardOptions):
    """A validated `orch run` command line, with defaults filled in."""

    asked: JobSpec  # the job's spec, except for its name
    typed: tuple[str, ...] = ()  # the arguments before the script, as typed
    coordinators: int = COORDINATORS
    job: str | None = None  # None generates a name
    summary: Path | None = None  # absolute
    resumed: Resumed | None = None  # the job to resume, if any
    auto_resume: bool = False  # start a new job if there is nothing to resume
    on: On | None = None  # where the workers run; None means on this host
    pins_code: bool = True  # false if workers start another program than orch's Python, which cannot load stored code
    implied: tuple[str, ...] = ()  # the options of the other sources, as words of the command that resumes the job
    messages: tuple[str, ...] = ()  # about those options
    detach: bool = False  # the command returns once training has begun
    observers: str = field(default="", repr=False)  # see `JobFile.observers`
    has_config: bool = False  # a configuration file was read
    origins: SettingOrigins | None = field(default=None, compare=False, repr=False)

    @property
    def merged(self) -> Options:
        """The job's options from all sources, such as the command line and the configuration file, as one dict.

        Some subcommands have no other source than their command line. The dict is then parsed from that line.
        """
        return parse((*self.implied, *self.typed)) if self.origins is None else self.origins.options

    def spec(self, name: str) -> JobSpec:
        """Return the `JobSpec` that these options give a job with this name."""
        return replace(self.asked, name=JobName(name))

    def with_dashboard(self, given: Mapping[str, Any]) -> RunOptions:
        """Return a copy with the `--dashboard*` flags from click's parameters applied.

        Raises a usage error if a flag such as `--dashboard-port` is given without `--dashboard`.
        """
        plugin, port, host, url = (given.get(f"dashboard_{what}") for what in ("plugin", "port", "host", "url"))
        if given.get("dashboard"):
            plugin = DEFAULTS.dashboard_plugin if plugin is None else plugin
            telemetry = plugins.installed().choose_telemetry(plugin)
            return replace(
                self,
                asked=replace(self.asked, telemetry=self.asked.telemetry or telemetry, dashboard_plugin=plugin),
                dashboard_port=DASHBOARD_PORT if port is None else int(port),
                dashboard_host=host or DASHBOARD_HOST,
                dashboard_url=url or "",
            )
        for flag in dependents("--dashboard"):
            if given.get(flag.key) not in (None, flag.default_value) and not flag.works_alone:
                what = flag.name.removeprefix("--dashboard-")
                refuse(f"{flag.name} has no effect without --dashboard: add --dashboard, or leave out the {what}")
        return self

    def check_telemetry(self) -> None:
        """Raise an error if the telemetry plugin cannot be loaded, or does not accept the values of `--telemetry-opt`.

        A worker or coordinator that cannot create its exporter only logs a warning, so this must happen beforehand.
        """
        name, given = self.asked.telemetry, self.asked.telemetry_options
        if given and not name:
            refuse("--telemetry-opt has no effect without --telemetry: add --telemetry NAME, or leave it out")
        if given:  # only the plugin knows which values are valid
            resource = ProcessResource(JobName(self.job or "job"), "agent", "agent", socket.gethostname())
            plugins.installed().make_exporter(name, resource, given)
        elif name:
            plugins.installed().load("telemetry", name)
