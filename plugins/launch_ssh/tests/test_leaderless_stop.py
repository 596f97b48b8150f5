"""Tests of `orch stop` for a job over ssh that has lost its only coordinator and the submitting host's agent."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from orch_testing.netns import why_not
from ssh_servers import SSHD
from ssh_site import SshSite
from tests.support.launched import JOB

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.skipif(why_not(relayed=True) is not None, reason=str(why_not(relayed=True))),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]

REPORTED_STEP = re.compile(r'^orch: leaderless .*"step":(\d+)', re.MULTILINE)


def test_the_summary_includes_the_steps_that_agents_report_while_they_stop(tmp_path: Path) -> None:
    with SshSite(tmp_path, "bc") as site:
        job = site.job
        folder = site.project / ".orch" / JOB
        site.start("--coordinators", "1", "--detach", pause_s=0.2)
        assert job.end() == 0, job.output()
        led_step = site.trains(2)["step"]
        os.kill(job.agent_pid(), signal.SIGKILL)  # and the only coordinator with it

        assert "its agents are stopped" in job.orch("stop")

        outputs = "".join(path.read_text() for path in folder.glob("agents/*.out"))
        last_step = max(map(int, REPORTED_STEP.findall(outputs)))
        summary = json.loads((folder / "summary.json").read_text())
        assert last_step > led_step
        assert (summary["status"], summary["steps"]) == ("stopped", last_step)
