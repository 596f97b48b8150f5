"""Real jobs in which a fake device hangs."""

import json
from pathlib import Path

import pytest
import torch

from orch_testing.fake_host import FakeHost
from orch_testing.live import LiveJob, plain_weights

SCRIPT = Path(__file__).parents[1] / "scripts" / "device_hangs.py"

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.skipif(torch.accelerator.is_available(), reason="a real device cannot be made to hang safely"),
]


@pytest.mark.parametrize(
    "reads", [pytest.param("", id="in the collective"), pytest.param("1", id="in item()", marks=pytest.mark.thorough)]
)
def test_the_worker_whose_device_hangs_is_replaced_and_the_weights_are_the_same(tmp_path, reads):
    env = {**FakeHost.create(tmp_path / "devices", 4).environment, "HANGS": "w1.1", "READS": reads}
    options = ["--coordinators", "1", "--device-patience", "4"]
    with LiveJob(tmp_path, SCRIPT, workers=4, shards=4, env=env, options=options) as job:
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    events = [json.loads(line) for line in (job.home / job.name / "events.jsonl").read_text().splitlines()]
    stuck = [event["text"] for event in events if event["kind"] == "stuck" and event["worker"] == "w1.1"]
    assert stuck[-1].startswith("the device of w1.1 has hung in step ")
    assert stuck[-1].endswith("it is killed and replaced")
    views = [event["text"] for event in events if event["kind"] == "view"]
    assert views[1].startswith("view 2: ") and views[1].endswith("(w1.1 was killed by signal 9)")
    assert all(worker in views[-1].split("(")[0] for worker in ("w0.1", "w2.1", "w3.1"))
    assert ended.summary["lost_steps"] == 0
    assert ended.summary["weights_sha256"] == plain_weights(SCRIPT, shards=4)
