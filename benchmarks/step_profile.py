"""A profile of a running worker, sampled by py-spy: the share of its processor time that each of orch's modules takes.

A sample belongs to the innermost frame that is orch's or the script's. So the guard is charged for the operations
that it calls, but an adapter is not charged for the forward pass that it wraps. Waiting threads are not sampled.
"""

import re
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

SCRIPT = "the script"  # with its model, optimizer and framework
OTHER = "other"  # such as an event loop between two callbacks
RATE = 200  # samples a second

_FILE = re.compile(r"\((.*?)(?::\d+)?\)$")
_OF_ORCH = re.compile(r".*/(orch_\w+/.*)\.py")
_OF_SCRIPT = re.compile(r"/(workloads|accelerate|lightning|peft|transformers|torch/(autograd|nn|optim|utils/data))/")


def profile(pid: int, work: Callable[[], object]) -> dict[str, float]:
    """Return the shares of process `pid` while `work` runs, largest first. Raises RuntimeError if py-spy fails."""
    with tempfile.NamedTemporaryFile("r") as stacks:
        options = ["--nonblocking", "--full-filenames", "--format=raw", f"--rate={RATE}", f"--output={stacks.name}"]
        command = [str(Path(sys.executable).with_name("py-spy")), "record", f"--pid={pid}", *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as sampler:
            assert sampler.stdout is not None
            try:
                if sampler.stdout.readline():  # it has attached
                    work()
            finally:
                sampler.send_signal(signal.SIGINT)
                sampler.communicate()
        if sampler.returncode:
            raise RuntimeError("py-spy has failed: it needs the right to trace processes, which root has")
        return shares(stacks)


def shares(stacks: Iterable[str]) -> dict[str, float]:
    """Return each owner's share of the samples, from lines of frames that are joined by ";" and end with a count."""
    counts = Counter[str]()
    for line in stacks:
        frames, _, count = line.rpartition(" ")
        counts[_owner(frames.split(";"))] += int(count)
    return {owner: round(count / counts.total(), 4) for owner, count in counts.most_common()}


def _owner(frames: list[str]) -> str:
    for file in (found[1] for frame in reversed(frames) if (found := _FILE.search(frame))):
        if _OF_SCRIPT.search(file):
            return SCRIPT
        if module := _OF_ORCH.fullmatch(file):
            return module[1].replace("/", ".")
    return OTHER
