"""Tests that a variable counts as read after the backward pass, however the script reads it."""

import runpy
import sys

import pytest

from orch_runtime.worker.variables.variable_liveness import read_later

SCRIPT = """
{}
for epoch in range(1):
    {}
    for batch in range(1):
        loss = 1
        found = backward()
        {}
"""


@pytest.mark.parametrize(
    ("lines", "is_read"),
    [
        (("def show(): return loss", "", "show()"), True),
        (("def show(loss): return loss", "", "show(2)"), False),
        (("", "epoch and print(loss)", ""), True),
        (("", "", "'{loss}'.format(**locals())"), True),
    ],
)
def test_a_variable_counts_as_read_after_backward_if_a_closure_an_outer_loop_or_a_locals_call_reads_it(
    tmp_path, lines, is_read
):
    (script := tmp_path / "script.py").write_text(SCRIPT.format(*lines))
    variables = runpy.run_path(str(script), {"backward": lambda: read_later(sys._getframe(1))})
    assert (("loss",) in variables["found"]) == is_read
