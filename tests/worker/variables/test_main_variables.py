"""Tests of the search for variables that only the main worker changes."""

import textwrap

import pytest

from orch_runtime.worker.user_code.main_sites import find_sites
from orch_runtime.worker.variables import main_variables

SCRIPT = """
class Saver:
    def {method}(self, score):
        self.best = max(self.best, score)

def remember(score):
    global top
    top = score

def evaluate(model):
    total = 0
    total += model()
    return total

def train(run, model, saver, writer, state):
    best, scores = 0, []
    for epoch in run.epochs(3):
        score = model()
{body}
    print(best, scores)
"""


@pytest.mark.parametrize(
    ("body", "method", "names"),
    [
        ("if run.is_main and score > best:\n    best = score\n    save()", "step", ["best"]),
        ("if run.is_main:\n    best, other = score, 1\n    save(other)", "step", ["best"]),
        ("if run.is_main:\n    scores.append(score)", "step", ["scores"]),
        ("if run.is_main:\n    state['best'] = score", "step", ["state"]),
        ("if run.is_main:\n    saver.step(score)", "step", ["saver.step()"]),
        ("if run.is_main:\n    saver(score)", "__call__", ["saver()"]),
        ("if run.is_main:\n    remember(score)", "step", ["remember()"]),
        ("if run.is_main:\n    writer.add_scalar('score', evaluate(model))", "__call__", []),
        ("if run.is_main:\n    row = [epoch]\n    row.append(score)\n    save(row)", "step", []),
        ("if run.is_main:\n    with open('log', 'a') as file:\n        file.write(str(best))", "step", []),
        ("if run.is_main:\n    end = time.time()\n    save(end - state)\n    state = end", "step", []),
        ("best = max(best, score)\nif run.is_main and best == score:\n    save()", "step", []),
    ],
)
def test_only_values_that_outlive_the_main_workers_code_are_found(tmp_path, monkeypatch, body, method, names):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT.format(method=method, body=textwrap.indent(body, " " * 8)))
    files = {str(path): "train"}
    monkeypatch.setattr("orch_runtime.worker.user_code.main_sites.own_files", lambda: files)
    monkeypatch.setattr(main_variables, "own_files", lambda: files)
    sites = find_sites(None, tests={"is_main"})
    assert sites
    assert main_variables.changed_in(sites) == names
