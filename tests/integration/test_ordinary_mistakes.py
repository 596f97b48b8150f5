"""Real jobs of scripts that make common mistakes, or that use orch's calls in places where other tools allow them."""

import re
import subprocess
import sys
import textwrap

import pytest
import torch

from orch_core import plugins
from orch_runtime.checkpoints import manifests
from orch_testing.live import LiveJob

pytestmark = pytest.mark.live

SCRIPT = """
import os, signal, sys, time
import torch
from torch import nn
import orch_core as orch

run = orch.init()
worker = os.environ["ORCH_WORKER"]
data = torch.arange(48)
model = nn.Sequential(nn.Embedding(48, 4, {embedding}), nn.Linear({width}, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
{assignment}run.prepare(model, optimizer)
{setup}
for epoch in run.epochs({epochs}):
{before_epoch}
    for x in run.loader(data, batch_size=6):
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
{after_step}
{after_epoch}
{end}
"""
DEFAULTS = {"embedding": "", "width": 4, "assignment": "", "setup": "", "epochs": 2, "end": ""}


def run_job(folder, *options, workers=2, before_epoch="", after_step="", after_epoch="", **parts):
    script = folder / "train.py"
    parts["before_epoch"] = textwrap.indent(before_epoch, 4 * " ")
    parts["after_step"] = textwrap.indent(after_step, 8 * " ")
    parts["after_epoch"] = textwrap.indent(after_epoch, 4 * " ")
    script.write_text(SCRIPT.format(**DEFAULTS | parts))
    with LiveJob(folder, script, workers=workers, shards=workers, options=["--coordinators", "1", *options]) as job:
        return job.finish(), job


@pytest.mark.always
def test_one_mistake_on_three_workers_prints_one_traceback_and_no_empty_figures(tmp_path):
    ended, job = run_job(tmp_path, workers=3, width=5)
    assert ended.code == 1
    assert ended.output.count("Traceback (most recent call last)") == 1, ended.output
    assert "steps/s" not in ended.output
    log = job.home / job.name / "logs" / f"{ended.summary['failure']['worker']}.out"
    assert "Traceback (most recent call last)" in log.read_text()


def test_assigning_the_result_of_prepare_shows_the_right_form_once(tmp_path):
    ended, _ = run_job(tmp_path, assignment="model, optimizer = ")
    assert ended.output.count("write `run.prepare(model, optimizer)` without an assignment") == 1, ended.output


@pytest.mark.parametrize(
    "sync", [(), ("--sync", "paramserver", "--sync-opt", "servers=1")], ids=["allreduce", "server"]
)
def test_max_norm_is_named_once_although_no_worker_computes_a_second_shard(tmp_path, sync):
    ended, _ = run_job(tmp_path, *sync, embedding="max_norm=0.5")
    assert ended.code != 0
    assert ended.output.count("leave out max_norm") == 1, ended.output
    assert "orch torchrun" not in ended.output


@pytest.mark.always
def test_values_logged_in_the_scripts_last_line_reach_the_summary_and_the_export(tmp_path):
    end = 'run.log({"test/accuracy": 0.75, "own": int(worker[1]), f"only_{worker[:2]}": 1})'
    ended, job = run_job(tmp_path, workers=3, after_step="run.log(own_loss=loss.item() + int(worker[1]))", end=end)
    assert ended.code == 0, ended.output
    assert ended.summary["evaluated"].keys() == {"test/accuracy", "own", "only_w0", "only_w1", "only_w2"}
    assert [warning.split("'")[1] for warning in ended.summary["warnings"]] == ["own_loss", "own"]
    assert ended.output.count("orch: the workers give run.log() different values") == 2, ended.output
    export = subprocess.check_output(
        [sys.executable, "-m", "orch_core.cli.main", "jobs", "export", job.name], env=job.env, text=True
    ).splitlines()
    assert dict(zip(export[0].split(","), export[-1].split(","), strict=True))["eval/test/accuracy"] == "0.75"


def test_a_resumed_script_that_only_tests_is_told_to_export_the_checkpoint(tmp_path):
    assert run_job(tmp_path)[0].code == 0
    ended, _ = run_job(tmp_path, "--resume", epochs=3, setup="model(data); raise SystemExit")
    assert ended.code == 2, ended.output
    assert "orch checkpoint export" in ended.summary["failure"]["message"]
    assert "the resumed script runs its model before run.epochs()" in ended.summary["failure"]["message"], ended.output


OTHER_DATA = 'if not worker.endswith(".1"):\n    data = torch.utils.data.Subset(data, range(47, -1, -1))'
KILL = 'if worker == "w1.1" and run.step == 2:\n    os.kill(os.getpid(), signal.SIGKILL)'


@pytest.mark.always
def test_a_job_saves_and_fails_if_it_needs_a_worker_that_always_reads_other_data(tmp_path):
    ended, job = run_job(tmp_path, "--min-workers", "2", setup=OTHER_DATA, after_step=KILL, epochs=1)
    assert ended.code == 1, ended.output
    assert ended.summary["failure"]["message"].startswith("3 new workers in a row could not train in slot w1")
    assert f"saved: step {ended.summary['steps']}" in ended.output


def test_a_job_continues_without_a_worker_that_always_reads_other_data(tmp_path):
    events = tmp_path / "home" / "live" / "events.jsonl"
    stop = f'if "slot-empty" in open({str(events)!r}).read():\n    run.stop()'
    ended, _ = run_job(tmp_path, setup=OTHER_DATA, after_step=f"{KILL}\n{stop}", epochs=10**6)
    assert ended.code == 0, ended.output
    assert "the job continues without w1" in ended.output
    assert any("could not train in slot w1" in warning for warning in ended.summary["warnings"])


def test_a_job_whose_workers_list_their_data_in_other_orders_fails_before_its_first_step(tmp_path):
    ended, _ = run_job(tmp_path, setup="data = data.roll(int(worker[1]))", after_step='print("has", "stepped")')
    assert ended.code == 1, ended.output
    assert re.search("the workers' data differ.*sort the file list", ended.summary["failure"]["message"])
    assert "has stepped" not in ended.output


SCHEDULERS = """
from torch.optim.lr_scheduler import ReduceLROnPlateau, SequentialLR, StepLR
unused = StepLR(optimizer, 1)
scheduler = SequentialLR(optimizer, [StepLR(optimizer, 2), StepLR(optimizer, 3)], [1])
forgotten = ReduceLROnPlateau(optimizer)
run.prepare(scheduler)
"""


def test_a_scheduler_that_is_not_prepared_resumes_where_it_was(tmp_path):
    parts = {"setup": SCHEDULERS, "after_epoch": "forgotten.step(1.0)", "end": "print('epochs', forgotten.last_epoch)"}
    assert run_job(tmp_path, **parts)[0].code == 0
    ended, _ = run_job(tmp_path, "--resume", epochs=4, **parts)
    assert (ended.summary["warnings"], ended.summary["bit_exact"]) == ([], True), ended.output
    assert "epochs 4" in ended.output, ended.output


def test_after_the_loop_of_a_finished_job_the_means_and_the_variables_remain(tmp_path):
    end = 'run.save("means.pt", dict(run.means))'
    run_job(tmp_path, end=end)
    means = torch.load(tmp_path / "means.pt")
    assert means.keys() == {"loss"}
    (tmp_path / "means.pt").unlink()
    ended, _ = run_job(tmp_path, "--resume", end=f"{end}; print('last epoch', epoch)")
    assert torch.load(tmp_path / "means.pt") == means
    assert "last epoch 1" in ended.output, ended.output


STOP_WITHIN_EPOCH = """
if run.step == 10 and run.is_main and not os.path.exists("stopped"):
    open("stopped", "w").close()
    os.system(f"{{sys.executable}} -m orch_core.cli.main stop --job live {options}")
    while not run._session.steps.is_stopped_from_outside:
        time.sleep(0.01)
"""


@pytest.mark.always
def test_a_stop_runs_neither_the_end_of_the_unfinished_epoch_nor_the_end_of_the_script(tmp_path):
    torch.save("an earlier model", tmp_path / "final.pt")
    parts = {
        "setup": "import atexit; atexit.register(lambda: open('handled', 'w').close())",
        "after_step": STOP_WITHIN_EPOCH.format(options=""),
        "after_epoch": 'if run.step < 16: run.save("best.pt", run.step)',
        "end": 'run.save("final.pt", run.step)',
    }
    ended, _ = run_job(tmp_path, **parts)
    steps = ended.summary["steps"]
    assert (ended.code, ended.summary["status"], ended.summary["warnings"]) == (0, "stopped", []), ended.output
    assert 8 < steps < 16
    assert (torch.load(tmp_path / "best.pt"), torch.load(tmp_path / "final.pt")) == (8, "an earlier model")
    assert (tmp_path / "handled").exists()
    resume, export = ended.output.splitlines()[-2:]
    assert resume.endswith("resume live")
    assert export.endswith(f"checkpoint export --job live live-step-{steps}.safetensors")
    ended, _ = run_job(tmp_path, "--resume", **parts)
    assert (ended.code, torch.load(tmp_path / "best.pt"), torch.load(tmp_path / "final.pt")) == (0, 8, 16), ended.output


def test_a_stop_with_finish_runs_the_end_of_the_script(tmp_path):
    parts = {"after_step": STOP_WITHIN_EPOCH.format(options="--finish"), "end": 'run.save("final.pt", run.step)'}
    ended, _ = run_job(tmp_path, **parts)
    assert (ended.code, ended.summary["status"]) == (0, "stopped"), ended.output
    assert 8 < torch.load(tmp_path / "final.pt") == ended.summary["steps"] < 16


def test_the_code_before_a_stop_takes_effect_still_gets_the_values_of_all_workers(tmp_path):
    total = 'if run.sum(1) != len(run.gather(0)) or len(run.gather(0)) < 2: open("wrong", "w").close()'
    ended, _ = run_job(tmp_path, after_step=STOP_WITHIN_EPOCH.format(options="") + total)
    assert (ended.summary["status"], (tmp_path / "wrong").exists()) == ("stopped", False), ended.output


def test_keep_best_does_not_count_the_score_of_an_epoch_that_a_stop_has_cut_short(tmp_path):
    parts = {"after_step": STOP_WITHIN_EPOCH.format(options="--finish"), "after_epoch": "run.log(error=1 / run.step)"}
    ended, _ = run_job(tmp_path, "--keep-best=error", **parts)
    assert 8 < ended.summary["steps"] < 16, ended.output
    store = plugins.installed().make_checkpoint_store(str(tmp_path / "home/live/checkpoints"))
    measured = {manifests.step_of(name): manifests.read(store, name)["measured"] for name in manifests.found(store)}
    assert measured == {8: {"error": 1 / 8}, ended.summary["steps"]: {}}


@pytest.mark.always
def test_the_last_checkpoint_precedes_the_code_after_a_break(tmp_path):
    (tmp_path / "calm").mkdir()
    calm, _ = run_job(tmp_path / "calm", epochs=3)
    stop_early = {"after_epoch": "if epoch == 1: break", "end": "nn.init.zeros_(model[1].weight)"}
    assert run_job(tmp_path, epochs=3, **stop_early)[0].summary["steps"] == 16
    resumed, _ = run_job(tmp_path, "--resume", epochs=3)
    assert (resumed.summary["resumed_at"], resumed.summary["weights_sha256"]) == (16, calm.summary["weights_sha256"])


@pytest.mark.parametrize("decay", ["", 'optimizer.param_groups[0]["lr"] /= 2'])
def test_the_top_of_a_resumed_epoch_sees_the_rate_that_it_saw_before(tmp_path, decay):
    parts = {
        "before_epoch": f'{decay}\nif run.is_main: print("top", epoch, optimizer.param_groups[0]["lr"])',
        "after_step": 'optimizer.param_groups[0]["lr"] *= 0.9\nif run.step == 11: run.stop()',
    }
    stopped, _ = run_job(tmp_path, **parts)
    resumed, _ = run_job(tmp_path, "--resume", **parts)
    before, after = (re.findall(r"top 1 (.*)", ended.output) for ended in (stopped, resumed))
    assert (len(before), before) == (1, after), resumed.output
    assert decay or "it has just set" not in resumed.output
