"""Tests of the state of a dashboard in a job where it can move to another host."""

import json
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

from orch_core.contracts.ids import SUBMITTER
from orch_dashboard_panel import rule_file_copy
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job

RULES = """
groups: [{name: mine, rules: [{alert: Hot, expr: heat > 10}]}]
x-orch: {receivers: [{name: ops, command: ["true"]}]}
"""


class Rig:
    """A board with a simulated clock, whose notifications are recorded and not sent."""

    def __init__(self, folder: Path, *, stands_in: bool) -> None:
        described = {"job": "demo", "token": "t", "spec": {"cluster": {"coordinators": 3}}}
        (folder / "job.json").write_text(json.dumps(described))
        (folder / "alerts.yaml").write_text(RULES)
        self.now_s = 1_800_000_000.0
        self.board = DashboardState(Job(folder, stands_in=stands_in), clock=lambda: self.now_s)

    async def wait(self, seconds: int, heat: float | None = None) -> set[tuple[str, bool]]:
        """Advance the clock, and return the notifications as (alert, whether it fires)."""
        sent = set()
        self.board.sender.send = lambda one: sent.add((one.alertname, bool(one.firing)))
        for _ in range(seconds):
            self.now_s += 1
            if heat is not None:
                self.board.store.set("heat", self.now_s, heat)
            await self.board.tick()
        return sent


def test_a_relieved_stand_in_resolves_only_its_own_alert(run: Callable[..., Any], tmp_path: Path) -> None:
    async def main() -> None:
        rig, both = Rig(tmp_path, stands_in=True), {("Hot", True), ("SubmittingHostLost", True)}
        assert await rig.wait(5, heat=20) == both
        rig.board.job.status = {"status": "running", "dashboard": SUBMITTER}
        assert await rig.wait(14) == {("SubmittingHostLost", False)}
        rig.board.job.status = {"status": "running", "dashboard": "a"}
        assert await rig.wait(5, heat=20) == both
        await rig.board.close()

    run(main())


def test_only_valid_rules_are_copied_for_other_hosts(run: Callable[..., Any], tmp_path: Path) -> None:
    async def main() -> None:
        rig = Rig(tmp_path, stands_in=False)
        await rig.wait(1)
        (tmp_path / "alerts.yaml").write_text("groups: 5")
        await rig.wait(1)
        assert rule_file_copy.read(tmp_path) == RULES
        assert stat.S_IMODE((tmp_path / rule_file_copy.FILE).stat().st_mode) == 0o600
        (tmp_path / "alerts.yaml").unlink()
        await rig.wait(1)
        assert rule_file_copy.read(tmp_path) == ""
        await rig.board.close()

    run(main())
