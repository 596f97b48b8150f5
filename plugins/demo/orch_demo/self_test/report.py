"""The self-test's report in Markdown, which a user can attach to a bug report."""

import os
import textwrap
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from orch_demo.self_test.redaction import redact
from orch_demo.self_test.results import Outcome, Result

DRIVER = Path("/proc/driver/nvidia/version")
DEVICE_VARIABLES = ("CUBLAS_", "CUDA_", "HIP_", "NCCL_", "PYTORCH_", "TORCH")  # prefixes


def verdict(results: Sequence[Result], planned: int) -> str:
    """Count the outcomes of `planned` parts, as in "5 passed, 1 skipped"."""
    counts = Counter(result.outcome for result in results)
    words = [f"{counts[outcome]} {outcome}" for outcome in Outcome if counts[outcome]]
    return ", ".join([*words, *([f"{planned - len(results)} not finished"] if planned > len(results) else [])])


def markdown(findings: Sequence[Mapping[str, Any]], where: str, results: Sequence[Result], planned: int) -> str:
    """Return the report on the parts that have ended so far, and on the findings of `orch doctor`."""
    sections = ["# orch doctor --train", f"Training on {where}: {verdict(results, planned)}."]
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
