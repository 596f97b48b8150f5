"""Live tests of jobs whose files are edited while they train, after which a worker is replaced."""

import json

import pytest

from orch_testing.live import run_job, run_plain
from tests.support.edited_project import EDIT, write_project
from tests.support.several_hosts import SeveralHosts

pytestmark = pytest.mark.live

TRAINER = f"""
import torch, transformers
import beside
{EDIT}

class Model(torch.nn.Linear):
    def forward(self, x):
        return {{"loss": beside.loss(super().forward(x))}}

class Editor(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        edit_and_die(state.global_step == 7)

torch.manual_seed(0)
samples = [{{"x": x}} for x in torch.randn(80, 4)]
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=4, max_steps=12, learning_rate=0.1, save_strategy="no", report_to=[]
)
transformers.Trainer(Model(4, 1), arguments, train_dataset=samples, callbacks=[Editor()]).train()
"""
OPTIONS = {"workers": 1, "shards": 2, "options": ("--coordinators", "1", "--checkpoint-every", "5")}


@pytest.mark.proves("edited code")
def test_a_replacement_runs_the_code_with_which_the_job_started(tmp_path):
    script = write_project(tmp_path / "project")
    expected = run_plain(tmp_path, script, shards=2).summary["weights_sha256"]
    ended = run_job(tmp_path, script, env={"EDITS": "1"}, **OPTIONS)
    assert ended.code == 0, ended.output
    assert (ended.summary["weights_sha256"], ended.summary["restarts"]) == (expected, 1)
    assert ended.output.count("changed on the disk") == 1
    manifests = [json.loads(path.read_text()) for path in tmp_path.glob("home/live/checkpoints/*/manifest.json")]
    assert {manifest["code"] for manifest in manifests} == {ended.summary["code"]}
    assert len({manifest["source"] for manifest in manifests}) == 1


@pytest.mark.thorough
def test_a_replacement_runs_the_trainer_script_with_which_the_job_started(tmp_path):
    pytest.importorskip("transformers")
    script = write_project(tmp_path / "project", TRAINER)
    expected = run_job(tmp_path / "unedited", script, **OPTIONS)
    ended = run_job(tmp_path, script, env={"EDITS": "1"}, **OPTIONS)
    assert (expected.code, ended.code) == (0, 0), expected.output + ended.output
    assert (ended.summary["weights_sha256"], ended.summary["restarts"]) == (expected.summary["weights_sha256"], 1)


@pytest.mark.thorough
def test_a_host_that_joins_after_an_edit_gets_the_code_from_the_coordinators(tmp_path):
    script = write_project(tmp_path / "project")
    expected = run_plain(tmp_path, script, shards=3).summary["weights_sha256"]
    with SeveralHosts(tmp_path, script) as job:
        join = job.start_coordinators("127.0.0.1", 1, "--workers", "1", "--shards", "3")
        job.wait_until_told("c0", "coordinator c0 of job")
        script.unlink()
        (script.parent / "beside.py").write_text("half finished (")
        job.start("a", "agent", *join, "--workers", "1", "--summary", "a.json")
        assert job.end("a") == 0, job.output("a")
    assert json.loads((tmp_path / "a.json").read_text())["weights_sha256"] == expected
    assert "beside.py changed on the disk" in job.output("a")
