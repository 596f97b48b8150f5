"""The kill and the pace of the scripts of `make compat`. Without the variables of `trial.py`, nothing happens."""

import os
import signal
from pathlib import Path

from orch_testing.gate import Gate

STEPS = 48
_gate = Gate.from_environment(STEPS)


def in_pass(step):
    """Kill the first worker between its forward and its backward pass."""
    if os.environ.get("ORCH_WORKER") == "w0.1" and step == int(os.environ.get("KILL_AT", "-1")):
        os.kill(os.getpid(), signal.SIGKILL)


def after_step(step):
    if step >= _gate.crawl_at:
        Path("crawling").touch()
    _gate.wait(step)
