"""A build hook that adds the pre-rendered dashboard page to the wheel.

Rendering takes seconds of CPU time, and minutes on a host whose cores are all training. An editable install has no
pre-rendered page: run `python -m orch_dashboard_panel.pages --keep` to render and cache it.
"""

import subprocess
import sys
import tempfile
from importlib.metadata import version as installed
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class DrawnPage(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        self._scratch = tempfile.TemporaryDirectory()
        page = Path(self._scratch.name) / "page.html"
        with page.open("wb") as file:
            subprocess.run([sys.executable, "-m", "orch_dashboard_panel.pages"], cwd=self.root, stdout=file, check=True)
        minor = installed("bokeh").rpartition(".")[0]
        build_data["force_include"][str(page)] = f"orch_dashboard_panel/pages/drawn-{minor}.html"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if version != "editable":
            self._scratch.cleanup()
