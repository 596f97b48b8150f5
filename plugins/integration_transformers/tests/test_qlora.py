"""QLoRA with the real bitsandbytes under an unchanged Trainer. `make gpu` runs this on a GPU."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from orch_testing.live import LiveJob

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).parent / "scripts" / "qlora.py"
# bitsandbytes would download some kernels for CPUs, and compile others.
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "TORCHDYNAMO_DISABLE": "1", "OMP_NUM_THREADS": "1"}


def job(folder, steps, *more):
    options = ["--coordinators", "1", "--check-every", "5", *more]
    return LiveJob(folder, SCRIPT, "base", "out", str(steps), workers=2, shards=2, options=options, env=ENVIRONMENT)


def finished(running):
    ended = running.finish(300)
    assert ended.code == 0, ended.output[-4000:]
    return ended.summary


@pytest.mark.proves("QLoRA")
def test_after_a_kill_and_a_resume_the_export_loads_and_has_the_weights_of_plain_python(tmp_path):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=40, attention_bias=True, **sizes)).save_pretrained(tmp_path / "base")
    with job(tmp_path, 1_000_000) as first:
        first.wait_step(10, 300)
        first.wait_out(first.kill_worker("w0.1"))
        first.wait_step(first.wait_members(2, 300)["step"] + 10)
        first.orch("stop")
        stopped = finished(first)
    assert (stopped["restarts"], stopped["lost_steps"]) == (1, 0)
    steps, export = stopped["steps"] + 10, tmp_path / "export.safetensors"
    with job(tmp_path, steps, "--resume") as second:
        assert finished(second)["resumed_at"] == stopped["steps"]
        assert "lacks" not in second.orch("checkpoint", "export", str(export))

    one_gpu = {"CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]}
    command = [sys.executable, SCRIPT, "base", "plain", str(steps), export]
    subprocess.run(command, cwd=tmp_path, env=os.environ | ENVIRONMENT | one_gpu, timeout=300, check=True)
    ours, theirs = (load_file(tmp_path / name / "adapter_model.safetensors") for name in ("out", "plain"))
    assert all(tensor.any() for tensor in ours.values())  # half of them begin as zeros
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    torch.testing.assert_close(load_file(export), load_file(tmp_path / "plain.safetensors"), rtol=0, atol=0)
    assert torch.equal(*torch.load(tmp_path / "logits.pt"))
