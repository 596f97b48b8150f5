"""`orch plugins compare`, as the author of a strategy types it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from orch_core.cli.main import main

PARAMETERS = 20 * 512 + 512 + 512 + 1
SCRIPT = """
import pathlib, sys
import torch
import orch_core as orch

run = orch.init()
assert pathlib.Path("model.pt").read_text() == "precious"  # no earlier training has replaced it
inputs = torch.randn(640, 20)
dataset = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
model = torch.nn.Sequential(torch.nn.Linear(20, 512), torch.nn.Tanh(), torch.nn.Linear(512, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
run.prepare(model, optimizer)
for epoch in run.epochs(int(sys.argv[2])):
    for x, y in run.loader(dataset, batch_size=64):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
run.save("model.pt", model.state_dict())
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    folder = tmp_path / "my project"
    (folder / ".orch" / "compare").mkdir(parents=True)
    for name in ("model.pt", "compare.html", ".orch/compare/job.json"):
        (folder / name).write_text("precious")
    (folder / "orch.toml").write_text('[run]\non = "slurm"\n')
    (folder / "train.py").write_text(SCRIPT)
    monkeypatch.chdir(folder)
    return folder


def files(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def compare(words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-m", "orch_core.cli.main", "plugins", "compare", *words.split()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.live
@pytest.mark.proves("compare", "orch plugins compare")
def test_strategies_are_measured_on_the_same_training_and_only_a_new_page_is_written(project):
    before = files(project)
    done = compare("allreduce topk:ratio=0.05 --json train.py --epochs 3")
    assert done.returncode == 0, done.stderr
    shown, after = json.loads(done.stdout), files(project)
    page = after.pop(shown["page"]).decode()
    assert (shown["page"], after) == ("compare-2.html", before)
    assert page.count("<polyline") == 4 and "topk:ratio=0.05" in page

    whole, sparse = shown["strategies"]
    assert whole["curve"]["step"] == sparse["curve"]["step"] == [*range(30)]
    assert whole["curve"]["value"][0] == sparse["curve"]["value"][0]
    assert whole["final"]["loss"] == pytest.approx(sum(whole["curve"]["value"][-3:]) / 3)
    assert whole["final"]["loss"] != sparse["final"]["loss"]
    assert whole["bytes_per_step"] == pytest.approx(2 * 4 * PARAMETERS, rel=0.03)
    assert 0.05 < sparse["bytes_per_step"] / whole["bytes_per_step"] < 0.12
    assert whole["curve"]["bytes"][-1] == pytest.approx(29 * whole["bytes_per_step"], rel=0.01)
    assert whole["step_s"] > 0


@pytest.mark.live
def test_a_failed_training_is_shown_and_an_endless_one_ends_after_the_given_steps(project):
    done = compare("--steps 12 -o out.html topk:ratio=7 allreduce train.py --epochs 1000000")
    assert done.returncode == 1, done.stderr
    assert "the job with topk:ratio=7 has ended with exit code" in done.stderr
    failed, measured = (line.split() for line in done.stdout.splitlines()[1:3])
    assert (failed[:3], measured[:2]) == (["topk:ratio=7", "0", "failed"], ["allreduce", "12"])
    assert done.stdout.endswith("The charts are in out.html\n")


@pytest.mark.live
def test_a_script_that_lacks_the_metric_is_trained_only_once(project):
    done = compare("--metric accuracy allreduce quantized train.py --epochs 1")
    assert done.returncode == 2
    assert "has not logged 'accuracy' in 10 steps: choose one of loss with --metric" in done.stderr
    assert "Training with quantized" not in done.stderr


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("allreduce topk", "name a script after the strategies"),
        ("allreduce topk -m", "name a script after the strategies"),
        ("allreduce train.py topk", "name at least two strategies"),
        ("allreduce topk trian.py", "there is no script 'trian.py'; did you mean 'train.py'?"),
        ("allreduce topk -- no-such-command", "there is no script 'no-such-command'"),
        ("allreduce tpok train.py", "tpok"),
        ("allreduce topk:ration=1 train.py", "has no option 'ration'; did you mean ratio?"),
        ("allreduce sync:topk:ratio train.py", "in topk:ratio, the option 'ratio' should look like NAME=VALUE"),
        ("--workers 1 allreduce topk train.py", "--workers"),
        ("-o model.pt allreduce topk train.py", "model.pt exists already"),
        ("-o missing/page.html allreduce topk train.py", "no file can be created in"),
    ],
)
def test_a_mistake_is_one_sentence_before_any_training(project, capsys, words, message):
    with pytest.raises(SystemExit, match="2"):
        main(["plugins", "compare", *words.split()])
    [sentence] = capsys.readouterr().err.splitlines()
    assert message in sentence
