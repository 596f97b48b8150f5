"""The tabs that plugins add to the Runs page with the hook `orch_make_panel`."""

import html
import logging
from collections.abc import Sequence

import panel as pn

from orch_core import plugins
from orch_core.contracts.errors import PluginError
from orch_dashboard_panel.runs import style
from orch_jobs import Job

KIND = "panel"

logger = logging.getLogger(__name__)


def with_tab() -> list[str]:
    """Import the panel plugins, and return those that add a tab. Importing a plugin may load Panel extensions."""
    names = [*dict.fromkeys(plugin.name for plugin in plugins.installed().available() if plugin.kind == KIND)]
    for name in names.copy():
        try:
            if not plugins.installed().implements(KIND, name, "orch_make_panel"):
                names.remove(name)
        except PluginError as error:  # its tab shows the error
            logger.warning("event=panel-not-loaded name=%s error=%r", name, str(error))
    return names


class PluginTab:
    """The tab of the plugin `name`. Whatever the plugin raises is shown in this tab, and nowhere else."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.content = pn.Column(**style.card())
        self._shown: list[str] | None = None

    def show(self, jobs: Sequence[Job]) -> None:
        """Show the plugin's panel for `jobs`, unless the tab already shows it for the same jobs."""
        if self._shown == (names := [job.name for job in jobs]):
            return
        self._shown = names
        if not jobs:
            self.content[:] = [style.text('<span class="dim">Select a job.</span>')]
            return
        try:
            self.content[:] = [style.themed(pn.panel(plugins.installed().make_panel(self.name, jobs)))]
        except (Exception, SystemExit) as error:  # noqa: BLE001 - plugin code
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Replace the tab's content with an error. The traceback goes to the log only."""
        logger.error("event=panel-failed name=%s", self.name, exc_info=error)
        text = str(error) if isinstance(error, PluginError) else f"{type(error).__name__}: {error}"
        self.content[:] = [style.text(f'<h2>This panel has failed</h2><div class="error">{html.escape(text)}</div>')]
