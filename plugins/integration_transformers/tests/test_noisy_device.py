"""The Trainer on a device whose sums depend on the batch's shape and vary from run to run."""

from pathlib import Path

import pytest
import torch

from orch_testing.live import LiveJob
from orch_testing.polling import hang_limit
from tests.support import preloads

SCRIPT = Path(__file__).parent / "scripts" / "noisy_lora.py"


@pytest.mark.live
@pytest.mark.timeout(1500)
@pytest.mark.skipif(torch.cuda.is_available(), reason="it needs the simulated device")
@pytest.mark.parametrize(
    ("model", "trials"),
    [("tiny", 5), pytest.param("HuggingFaceTB/SmolLM2-135M-Instruct", 20, marks=pytest.mark.thorough)],
)
def test_bfloat16_rounding_noise_does_not_prevent_splitting_lora_batches_among_workers(
    tmp_path, monkeypatch, model, trials
):
    preloads.use(monkeypatch, "transformers")
    options = ["--coordinators", "1", "--checkpoint", "off"]
    with LiveJob(tmp_path, SCRIPT, model, str(trials + 1), workers=2, shards=2, options=options) as job:
        ended = job.finish(timeout_s=hang_limit(1400))
    assert ended.code == 0, ended.output[-4000:]
    assert f"after {trials} trials: divided=True" in ended.output
    assert "may differ" not in ended.output
