"""The manual's Python fragments work in a script that defines the names they use."""

import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest

from orch_core.contracts.guard import Action, ShardReport, StepReport, Verdict
from orch_core.contracts.ids import GlobalStep
from orch_sync_topk.strategy import TopK
from orch_testing.live import run_plain
from tests.support.manual import BLOCKS, example

LOOPS = [
    block.text
    for block in BLOCKS
    if block.page.name in ("training-scripts.md", "training-api.md") and "loss.backward()" in block.text
    if not re.match(r"# \S+\n", block.text)  # test_commands.py runs the complete scripts
]
BEFORE_LOOPS = """
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

run = orch.init()
inputs = torch.randn(256, 5, 1)
dataset = TensorDataset(inputs.flatten(1), (inputs.sum((1, 2)) > 0).long())
model = torch.nn.Linear(5, 2)
data = TensorDataset(inputs, inputs.cumsum(1))
rnn, head = torch.nn.GRU(1, 4, batch_first=True), torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW([*model.parameters(), *rnn.parameters(), *head.parameters()])
history = []
run.prepare(model, rnn, head, optimizer)
"""


@pytest.mark.live
@pytest.mark.parametrize("loop", LOOPS, ids=lambda loop: str(LOOPS.index(loop)))
def test_every_loop_of_the_training_api_trains(loop: str, tmp_path: Path) -> None:
    """Several shards are what an ordinary loop has to be ready for."""
    script = tmp_path / "train.py"
    script.write_text(BEFORE_LOOPS + loop.replace("epochs(10)", "epochs(2)"))
    ended = run_plain(tmp_path, script)
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    assert "docs/reference/training-api.md" not in ended.output  # as every warning about a loop ends
    assert ended.summary["steps"] == 2 * (256 // (20 if "rnn(" in loop else 64))


SETUP = BEFORE_LOOPS.partition("data = ")[0] + "optimizer = torch.optim.AdamW(model.parameters())\n"


def run_script(folder: Path, source: str, **env: str) -> int:
    """Run a training script under plain Python, and return its number of steps."""
    (folder / "train.py").write_text(source)
    ended = run_plain(folder, folder / "train.py", env=env)
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    return int(ended.summary["steps"])


@pytest.mark.live
def test_the_fragments_for_evaluating_and_sampling_run_in_a_loop(tmp_path: Path) -> None:
    source = f"""{SETUP}
{example("reference/gpus.md", "use_deterministic_algorithms")}
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
test_set, prompts, sample = dataset, ["a", "b"], lambda model, prompt: prompt.upper()
model.save_pretrained = lambda path: torch.save(model.state_dict(), path)
run.prepare(model, optimizer, scheduler)
for epoch in run.epochs(2):
    for batch in run.batches(dataset, batch_size=64):
{indent(example("reference/training-api.md", "batch.backward("), " " * 8)}
        optimizer.step()
        optimizer.zero_grad()
{indent(example("reference/training-api.md", "run.map(").replace("1000 == 999", "4 == 3"), " " * 8)}
    accuracy = (model(dataset[:][0]).argmax(1) == dataset[:][1]).float().mean().item()
{indent(example("guide/training-scripts.md", "run.evaluate("), " " * 4)}
assert abs(accuracy - held_out.means["accuracy"]) < 1e-6
assert texts == ["A", "B"]
"""
    assert run_script(tmp_path, source) == 8
    assert (tmp_path / "newest").exists()


@pytest.mark.live
def test_plain_pytorch_loads_an_exported_checkpoint(tmp_path: Path) -> None:
    scheduler = "scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)\n"
    source = f"{SETUP}{scheduler}run.prepare(model, optimizer, scheduler)\n{LOOPS[0]}"
    steps = run_script(tmp_path, source, ORCH_CHECKPOINT="saves")
    load = example("reference/checkpoints.md", "torch.load(") + f"assert optimizer.state[model.bias]['step'] == {steps}"
    (tmp_path / "load.py").write_text(SETUP.replace("run = orch.init()", "") + scheduler + load)
    for arguments in ("-m orch_core.cli.main checkpoint export --checkpoint saves run.pt", "load.py"):
        subprocess.run([sys.executable, *arguments.split()], cwd=tmp_path, check=True)


@pytest.mark.live
def test_the_stream_of_lines_fills_the_expected_number_of_batches(tmp_path: Path) -> None:
    for index in range(12):
        (tmp_path / f"{index}.txt").write_text("1\n" * 16)
    source = f"""{SETUP}
from torch.utils.data import IterableDataset
{example("reference/streams.md", "class Lines")}
parse = lambda line: torch.full([5], float(line))
run.prepare(model, optimizer)
for epoch in run.epochs(1):
    for batch in run.batches(Lines([f"{{index}}.txt" for index in range(12)]), batch_size=48):
        batch.backward(lambda x: model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
"""
    assert run_script(tmp_path, source) == 12 * 16 // 48


def defined_by(source: str) -> dict[str, Any]:
    """Execute an example in this process, and return its global variables."""
    names: dict[str, Any] = {}
    exec(source, names)
    return names


@pytest.mark.parametrize(("loss", "skips"), [(1.0, False), (None, False), (101.0, True), (float("nan"), True)])
def test_the_guard_skips_high_and_non_finite_losses(loss: float | None, skips: bool) -> None:
    guard = defined_by(example("reference/guard.md", "orch_make_guard"))["orch_make_guard"]()
    shard = ShardReport(shard=0, weight=1.0, loss=loss, gradient_norm=1.0, values={})
    verdict = guard.judge(StepReport(GlobalStep(0), 8, [shard]), {})
    assert verdict == (Verdict(Action.SKIP, f"the loss is {loss}", 0) if skips else None)


def test_the_hooks_make_a_strategy_from_their_default_options() -> None:
    hooks = defined_by(example("reference/hooks.md", "TopK("))
    options = {option.name: option.default for option in hooks["orch_add_options"]()}
    assert isinstance(hooks["orch_make_sync"](options), TopK)
