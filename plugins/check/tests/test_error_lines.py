"""The search for a failed run's error in its output."""

import pytest

from orch_check.error_lines import of_output

CHAIN = """\
Traceback (most recent call last):
  File "a.py", line 1
KeyError: survived
training
Traceback (most recent call last):
  File "a.py", line 2
OSError: cause

The above exception was the direct cause of the following exception:

Traceback (most recent call last):
  File "a.py", line 3
RuntimeError: last
"""
TORCHRUN = """\
Traceback (most recent call last):
  File "run.py", line 1
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
"""


@pytest.mark.parametrize(("prefix", "end"), [("", ""), ("w0.1 | ", ""), ("[rank1]: ", TORCHRUN)])
def test_only_the_last_exception_and_its_causes_count(prefix, end):
    output = "".join(prefix + line for line in CHAIN.splitlines(keepends=True)) + end
    assert of_output(output) == ["OSError: cause", "RuntimeError: last"]
