"""The command behind `orch doctor --train`, which runs the parts, prints each result at once, and writes the report.

The report is in Markdown, so that a user can attach it to a bug report.
"""

import os
import textwrap
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import click

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError
from orch_demo.command import interrupt_on_signals
from orch_demo.self_test.machine import Machine
from orch_demo.self_test.parts import PARTS
from orch_demo.self_test.redaction import redact
from orch_demo.self_test.results import Outcome, Result, is_success, run_part
from orch_demo.self_test.settings import Settings

NEEDED = (("consensus", "raft"), ("sync", "allreduce"), ("checkpoint", "local"))

DRIVER = Path("/proc/driver/nvidia/version")
DEVICE_VARIABLES = ("CUBLAS_", "CUDA_", "HIP_", "NCCL_", "PYTORCH_", "TORCH")  # prefixes


@click.command("doctor.train", hidden=True)
def command(
    *,
    diagnose: Callable[[], dict[str, Any]],
    only: Sequence[str],
    modules: tuple[str, ...],
    timeout_s: float,
    path: Path,
    as_json: bool,
) -> dict[str, Any]:
    """Run the self-test, and return the document of `orch doctor --json` with its results.

    `orch doctor` invokes this command with the values of its own options. `diagnose` runs and prints the usual checks,
    and returns their document.
    """
    names = _selected(only)
    plugins.installed().require(NEEDED)
    _write(path, "")  # fails before the user has waited for anything
    document = diagnose()
    interrupt_on_signals()
    machine = Machine.from_findings(document["findings"])
    say = partial(click.echo, err=as_json)
    where = str(machine or "no device")
    results: list[Result] = []
    _write(path, _markdown(document["findings"], where, results, len(names)))
    say(f"\nTraining on {where}: {', '.join(names)}. Each part takes up to a few minutes.")
    for name in names:
        if machine is None:
            result = Result(name, Outcome.SKIPPED, "PyTorch or the driver does not work")
        else:
            result = run_part(name, PARTS[name], machine, Settings(machine.kind, modules, os.getcwd()), timeout_s)
        results.append(result)
        _write(path, _markdown(document["findings"], where, results, len(names)))
        say(f"{result.outcome:8} {name:14} {result.duration_s:.0f} s")
        for line in result.lines():
            say(f"{'':24}{line}")
    say(f"\n{_verdict(results, len(names))}. The report is in {path}.")
    training = {"machine": machine and asdict(machine), "parts": [*map(asdict, results)], "report": str(path)}
    return document | {"healthy": document["healthy"] and is_success(results), "training": training}


def _selected(only: Sequence[str]) -> list[str]:
    """Return the names of the parts that the values of `--only` select. Raises ConfigurationError."""
    wanted = [name.strip() for names in only for name in names.split(",")]
    if unknown := [name for name in wanted if name not in PARTS]:
        raise ConfigurationError(f"--only: there is no part {unknown[0]!r}: choose from {', '.join(PARTS)}")
    return [name for name in PARTS if name in wanted or not wanted]


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8", errors="replace")
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be written ({error.strerror}): choose a file with --report") from error


def _verdict(results: Sequence[Result], planned: int) -> str:
    """Count the outcomes of `planned` parts, as in "5 passed, 1 skipped"."""
    counts = Counter(result.outcome for result in results)
    words = [f"{counts[outcome]} {outcome}" for outcome in Outcome if counts[outcome]]
    return ", ".join([*words, *([f"{planned - len(results)} not finished"] if planned > len(results) else [])])


def _markdown(findings: Sequence[Mapping[str, Any]], where: str, results: Sequence[Result], planned: int) -> str:
    """Return the report on the parts that have ended so far, and on the findings of `orch doctor`."""
    sections = ["# orch doctor --train", f"Training on {where}: {_verdict(results, planned)}."]
    for result in results:
        sections.append(f"## {result.part}: {result.outcome}, {result.duration_s:.0f} s")
        sections.append("\n".join(f"* {line}" for line in result.lines()))
        if result.output:
            sections += ["The end of the output:", textwrap.indent(result.output, "    ")]
    host = [f"{one['level']:8} {one['topic']:14} {one['text']}" for one in findings]
    with suppress(OSError):
        host.append(DRIVER.read_text().partition("\n")[0])
    host += [f"{name}={value}" for name, value in sorted(os.environ.items()) if name.startswith(DEVICE_VARIABLES)]
    sections += ["## This host", textwrap.indent("\n".join(host), "    ")]
    return redact("\n\n".join(sections)) + "\n"
