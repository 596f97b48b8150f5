"""Outside of a safe sandbox, the probe keeps a script from reaching its code after training."""

from pathlib import Path

import pytest

from orch_check import sandboxed_run
from orch_check.isolation import Sandbox
from orch_check.sandbox import NONE
from orch_check.trace_files import HELD_AT_END, PLAIN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = """
import contextlib, sys, torch, orch_core
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
data = torch.utils.data.TensorDataset(torch.ones(4, 1))
if sys.argv[1] == "orch":
    run = orch_core.init()
    run.prepare(model, optimizer)
with contextlib.nullcontext():
    for epoch in run.epochs(1) if sys.argv[1] == "orch" else range(1):
        for (x,) in run.loader(data, 1) if sys.argv[1] == "orch" else torch.utils.data.DataLoader(data):
            model(x).mean().backward()
            optimizer.step()
            assert sys.argv[2] != "raises"
        if sys.argv[2] == "breaks":
            break
open(sys.argv[3], "w").close()
"""


def further(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a script without isolation, and returns its outcome and whether its end has run."""

    def run(*words, runs_end=False):
        setup = sandboxed_run.Setup((*map(str, words), str(tmp_path / "end")), (), 0, Sandbox(NONE, False), 200.0)
        folder = tmp_path / "scratch" / "run"
        outcome = sandboxed_run.run(setup, folder, lambda step: None, workers=False, runs_end=runs_end)
        return outcome, (tmp_path / "end").exists()

    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    return run


@pytest.mark.parametrize(("loop", "ending"), [("orch", "breaks"), further("orch", "ends"), ("torch", "ends")])
def test_a_script_is_held_when_its_loop_ends(run, loop, ending):
    outcome, has_ended = run("train.py", loop, ending)
    assert (outcome.failure, has_ended, outcome.traces[PLAIN].facts[HELD_AT_END]) == ("", False, 4)


@pytest.mark.thorough
@pytest.mark.parametrize(("framework", "steps"), [("trainer", 48), ("lightning", 48), ("accelerate", 16)])
def test_a_framework_script_is_held_where_its_training_may_end(run, framework, steps):
    outcome, has_ended = run(Path(__file__).parent / "scripts" / "frameworks.py", framework)
    assert (outcome.failure, has_ended, outcome.traces[PLAIN].facts[HELD_AT_END]) == ("", False, steps)


@pytest.mark.parametrize("loop", ["orch", further("torch")])
def test_an_error_in_the_loop_is_not_taken_for_its_end(run, loop):
    outcome, _ = run("train.py", loop, "raises")
    assert outcome.failure == "it ended with exit code 1"
    assert "AssertionError" in outcome.output


@pytest.mark.thorough
def test_the_end_runs_if_it_is_allowed(run):
    outcome, has_ended = run("train.py", "orch", "ends", runs_end=True)
    assert (outcome.failure, has_ended) == ("", True)
