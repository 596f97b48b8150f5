"""Runs small trainings of a framework under plain Python and on orch, to compare them.

A file of scenarios imports its framework once, which takes seconds, and then calls :func:`main`. Each training runs in
a fork. On orch it is a job of one worker that computes all shards, so it needs no other process.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from orch_testing.polling import hang_limit

SHARDS = 3
HANG_S = hang_limit(600)
ROUTINE = re.compile(r"trains on orch|^trials check|^trial \d+ took")  # messages that every job prints
_sizes: SimpleQueue[int] = SimpleQueue()  # not a list, whose changes orch would undo and merge


def note_size(samples: int) -> None:
    """Record the number of samples in a forward pass, from which a test sees whether batches are divided."""
    _sizes.put(samples)


@dataclass(frozen=True)
class Compared:
    """One scenario: the numbers that it has returned, what orch has printed, and the sizes of its forward passes."""

    plain: dict[str, Any]
    ours: dict[str, Any]
    messages: list[str]
    sizes: list[int]
    error: str

    def is_split(self, batch_size: int) -> bool:
        """Return whether most of the later forward passes on orch had less than a batch."""
        later = self.sizes[-8:]
        return 2 * sum(size < batch_size - 2 for size in later) > len(later)


def main(scenarios: Mapping[str, Callable[[], Any]], adopt: Callable[[], None]) -> None:
    """Run the scenarios that the command line names, or all, and print their results as JSON."""
    found, names = {}, sys.argv[1:] or [*scenarios]
    while names:  # the adapter for Accelerate would take a `for` loop around the training for a part of the script
        name = names.pop(0)
        found[name] = [_in_fork(scenarios[name], lambda: None), _in_fork(scenarios[name], adopt)]
    print(json.dumps(found))


def by_tier(names: Iterable[str], in_ci: Sequence[str]) -> list[object]:
    """Return two lists of scenarios for `parametrize`: those `in_ci`, and the others with the mark `thorough`."""
    import pytest

    others = [name for name in names if name not in in_ci]
    return [pytest.param(in_ci, id="in CI"), pytest.param(others, id="others", marks=pytest.mark.thorough)]


def run(
    script: Path, folder: Path, names: Sequence[str] = (), env: Mapping[str, str] | None = None
) -> dict[str, Compared]:
    """Run a file of scenarios. Raises AssertionError if one fails under plain Python."""
    environment = {**os.environ, "ORCH_SHARDS": str(SHARDS), "OMP_NUM_THREADS": "1", **(env or {})}
    command = [sys.executable, str(script), *names]
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG_S, check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]
    found = {}
    for name, (plain, ours) in json.loads(done.stdout.splitlines()[-1]).items():
        assert not plain["error"], f"{name}: {plain['error']}"
        lines = (line.partition("orch: ")[2] for line in ours["output"].splitlines())
        messages = [line for line in lines if line and not ROUTINE.search(line)]
        found[name] = Compared(
            numbers(plain["result"]), numbers(ours["result"]), messages, ours["sizes"], ours["error"]
        )
    return found


def check(found: Mapping[str, Compared], expected: Mapping[str, tuple[bool, str | None]], batch_size: int) -> None:
    """Assert that each scenario has the numbers of plain Python.

    `expected` says of each whether its batches are split, and what its one message contains if it has any.
    """
    import pytest

    assert found.keys() == expected.keys()
    for name, (is_split, message) in expected.items():
        one = found[name]
        assert not one.error, f"{name}: {one.error}"
        assert one.ours == pytest.approx(one.plain, abs=1e-4), name
        assert one.is_split(batch_size) == is_split, f"{name}: {one.sizes}"
        assert [message in line for line in one.messages if message] == [True] * bool(message), (
            f"{name}: {one.messages}"
        )
        assert message or not one.messages, f"{name}: {one.messages}"


def numbers(value: Any) -> dict[str, Any]:
    """Return nested lists and dictionaries as one flat dictionary, for `pytest.approx`."""
    if isinstance(value, dict):
        return {f"{name}.{key}": number for name, part in value.items() for key, number in numbers(part).items()}
    return numbers(dict(enumerate(value))) if isinstance(value, list) else {"": value}


def _in_fork(scenario: Callable[[], Any], prepare: Callable[[], None]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as output:
        path = Path(folder, "result.json")
        if (child := os.fork()) == 0:
            result, error = None, ""
            try:
                os.chdir(folder)
                for stream in (1, 2):
                    os.dup2(output.fileno(), stream)
                prepare()
                result = scenario()
            except BaseException:
                error = traceback.format_exc()
            finally:
                found = {"result": result, "error": error, "sizes": [_sizes.get() for _ in range(_sizes.qsize())]}
                path.write_text(json.dumps(found, default=lambda value: value.tolist()))
                os._exit(0)
        os.waitpid(child, 0)
        output.seek(0)
        return {**json.loads(path.read_text()), "output": output.read()}
