"""Tests of the alerts of a real job that loses its leader, fails and is resumed."""

import json
import re
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from orch_runtime.protocol.checkpoint.names import step_of
from orch_testing.live import HANG_S, LiveJob
from orch_testing.polling import wait_until

SCRIPT = Path(__file__).parents[1] / "scripts" / "fails_on_request.py"
OPTIONS = ["--dashboard", "--dashboard-port", "0", "--checkpoint-every", "2s"]

pytestmark = pytest.mark.live


def wait_for(what: str, found: Callable[[], Any]) -> Any:
    return wait_until(found, what, timeout_s=HANG_S, interval_s=0.2)


def ask(job: LiveJob, path: str, **params: object) -> Any:
    page, params["token"] = wait_for("a page", lambda: re.findall(r"dashboard: (http\S+)\?token=(\w+)", job.output()))[
        -1
    ]
    with urllib.request.urlopen(f"{page}api/v1/{path}?{urllib.parse.urlencode(params)}", timeout=HANG_S) as answer:
        return json.loads(answer.read())


def test_a_leader_change_raises_no_partition_alert_and_a_failed_job_sends_and_stores_an_alert(tmp_path: Path) -> None:
    received, bug = tmp_path / "received", tmp_path / "bug"
    receiver = {"name": "me", "command": ["sh", "-c", f"cat >> {received}"], "matchers": ['alertname="JobFailed"']}
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "alerts.yaml").write_text(json.dumps({"x-orch": {"receivers": [receiver]}}))
    env, samples = {"FAIL_IF": str(bug)}, "last_over_time(orch_train_samples_total[1h]) > 0"
    with LiveJob(tmp_path, SCRIPT, workers=1, shards=1, options=OPTIONS, env=env) as job:
        saved = wait_for("a checkpoint", lambda: ask(job, "traces", name="checkpoint")["spans"])[0]["attributes"]
        assert saved["orch.step"] == step_of(saved["orch.checkpoint"])
        wait_for("throughput", lambda: ask(job, "query", query=samples)["data"]["result"])
        killed_s = time.time()
        job.kill(pid := job.wait_leader())
        job.wait_leader(other_than=pid)
        [death] = wait_for("the death", lambda: ask(job, "events", name="orch.coordinator-died")["events"])
        ends = [death["attributes"]["orch.coordinator"]]
        job.wait_step(job.wait("its return", lambda s: not (s["stale"] or s["partitions"]))["step"] + 30)
        assert not [
            one for one in ask(job, "reach")["partitions"] if one["ends"] == ends and 0 < one["since_s"] - killed_s < 3
        ]
        bug.touch()
        assert job.finish(grace_s=0).code == 1
        [alert] = json.loads(received.read_text())["alerts"]
        assert "a bug in the script" in alert["annotations"]["summary"]
    bug.unlink()
    failed_s = time.time()
    with LiveJob(tmp_path, SCRIPT, workers=1, shards=1, options=[*OPTIONS, "--resume"], env=env) as job:
        job.wait_settled(1)
        wait_for("the earlier alert", lambda: "JobFailed" in str(ask(job, "alerts/history")))
        assert ask(job, "query", query=samples, time=failed_s)["data"]["result"]
        assert "JobFailed" not in str(ask(job, "alerts"))
        job.orch("stop")
        assert job.finish().code == 0
    assert json.loads(received.read_text())["alerts"] == [alert]
