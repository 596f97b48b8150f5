"""The result of a check: its findings and the stages that it has verified, as text and as JSON."""

import json
import math
import textwrap
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any, Literal

from orch_check.findings import TITLES, Finding

PASSED = 0
FINDINGS = 1
NOT_CHECKED = 2
SCRIPT_FAILS = 3
HIDDEN = "the results of the reference run, because the accepted finding hides any other difference from them"
SHOWN_DIFFERENCES = 5
WIDTH = 110


class Stage(StrEnum):
    """A stage of a job's life that a check rehearses, which is a row of its verdict."""

    VALUES = "values"
    SCHEDULE = "schedule"
    EPOCH = "epoch"
    KILL = "kill"
    RESUME = "resume"
    SAVE = "save"
    END = "end"
    FILES = "files"


class Status(StrEnum):
    VERIFIED = "verified"
    FAILED = "failed"
    ACCEPTED = "accepted"
    NOT_COMPARED = "not_compared"  # the runs were made, but random numbers or rounding hide any difference
    NOT_REACHED = "not_reached"
    NOT_NEEDED = "not_needed"  # the whole script has run, and has no such stage


STAGE_TITLES = {
    Stage.VALUES: "gradients and weights",
    Stage.SCHEDULE: "steps, samples and rates",
    Stage.EPOCH: "the end of an epoch",
    Stage.KILL: "a kill",
    Stage.RESUME: "a stop and a resume",
    Stage.SAVE: "a failure after a save",
    Stage.END: "the script's end",
    Stage.FILES: "the script's files",
}


@dataclass(frozen=True, slots=True)
class StageResult:
    status: Status
    detail: str = ""


SKIPPED = StageResult(Status.NOT_REACHED, "solve the reported problem first")


@dataclass(frozen=True, slots=True)
class Error:
    """The reason why the check could not be completed, with its exit code."""

    exit_code: int
    message: str
    output: str = ""


@dataclass(slots=True)
class Report:
    isolation: str
    steps: int = 0
    killed_after: int | None = None
    tolerance: float | None = None
    compared: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    not_compared: list[str] = field(default_factory=list)
    error: Error | None = None
    ignored: list[str] = field(default_factory=list)  # the notes in `not_compared` that do not limit the verdict
    saved_after: int | None = None  # the step after which the script has first saved tensors
    files: list[str] = field(default_factory=list)  # those of the undisturbed job, if files were compared
    advice: list[str] = field(default_factory=list)  # how another check could cover more
    reference: str = "plain Python"
    ranks: int = 1  # the processes of the reference run
    stopped_after: int | None = None
    workers_with_work: int | None = None  # in a usual step
    warnings: list[str] = field(default_factory=list)  # of all jobs
    stages: dict[Stage, StageResult] = field(default_factory=lambda: dict.fromkeys(Stage, SKIPPED))

    def mark(self, stage: Stage, status: Status, detail: str = "") -> None:
        """Set the result of a stage, whose earlier result only a failure replaces."""
        if self.stages[stage] is SKIPPED or status is Status.FAILED:
            self.stages[stage] = StageResult(status, detail)

    def add_finding(self, stage: Stage, finding: Finding) -> None:
        self.findings.append(finding)
        self.mark(stage, Status.ACCEPTED if finding.accepted else Status.FAILED, "see the finding above")

    def add_notes(self, notes: Sequence[str]) -> None:
        """Add the new ones among `notes` to what was not compared."""
        self.not_compared = [*dict.fromkeys([*self.not_compared, *notes])]

    def add_warnings(self, warnings: Sequence[str]) -> None:
        self.warnings = [*dict.fromkeys([*self.warnings, *warnings])]

    @property
    def not_reached(self) -> list[Stage]:
        return [stage for stage, result in self.stages.items() if result.status is Status.NOT_REACHED]

    @property
    def gaps(self) -> list[str]:
        """What the check could not establish about training, each with its reason."""
        unreached = [f"{STAGE_TITLES[stage]}, not reached: {self.stages[stage].detail}" for stage in self.not_reached]
        return [*self.comparison_gaps, *unreached]

    @property
    def comparison_gaps(self) -> list[str]:
        """The notes about results that the check has produced, but could not compare."""
        hidden = [HIDDEN] if any(finding.accepted for finding in self.findings) else []
        return [*(note for note in self.not_compared if note not in self.ignored), *hidden]

    @property
    def verdict(self) -> Literal["passed", "passed_in_part", "failed"] | None:
        """The conclusion, or None if the check has ended without one."""
        if self.exit_code == FINDINGS:
            return "failed"
        if self.error:
            return None
        return "passed_in_part" if self.gaps else "passed"

    @property
    def exit_code(self) -> int:
        if any(not finding.accepted for finding in self.findings):
            return FINDINGS
        return self.error.exit_code if self.error else PASSED


def as_json(report: Report) -> str:
    document = {"version": 1, "exit_code": report.exit_code, **asdict(report, dict_factory=_finite)}
    document |= {"verdict": report.verdict, "gaps": report.gaps, "not_reached": report.not_reached}
    for finding in document["findings"]:
        finding["title"] = TITLES[finding["kind"]]
    return json.dumps(document, indent=2, allow_nan=False)


def as_text(report: Report) -> str:
    blocks = [_describe(finding) for finding in report.findings]
    lists = {
        "Warnings of the rehearsed jobs, which a real job would get too:": report.warnings,
        "Ignored:": report.ignored,
        "Not compared:": report.comparison_gaps,
    }
    for title, notes in lists.items():
        if notes:
            blocks.append("\n".join([title, *(_wrap(f"{note.rstrip('.')}.", "  * ") for note in notes)]))
    blocks += [_wrap(advice, "") for advice in report.advice]
    if report.steps:
        blocks.append(_table(report))
    if report.error:
        blocks.append("\n".join(filter(None, [_quote(report.error.output), _wrap(report.error.message, "")])))
    scope = f"no {'further ' if report.findings else ''}findings in {report.steps} steps"
    if report.verdict == "passed":
        blocks.append(f"Passed: {scope}.{' Read the warnings above.' if report.warnings else ''}")
    elif report.verdict == "passed_in_part":
        blocks.append(
            _wrap(f"Passed in part: {scope}, but what was not reached or not compared may still be wrong.", "")
        )
    elif report.verdict == "failed":
        blocks.append("Failed: do not rely on this script's results on orch yet.")
    return "\n\n".join(blocks)


def _table(report: Report) -> str:
    rows = [(STAGE_TITLES[stage], row.status.replace("_", " "), row.detail) for stage, row in report.stages.items()]
    rows.append(("workers with work", f"{report.workers_with_work} of 2", ""))
    lines = []
    for title, status, detail in rows:
        start = f"{title:<26}{status:<14}"
        wrapped = textwrap.wrap(detail, WIDTH - len(start), break_on_hyphens=False)
        lines.append((start + f"\n{' ' * len(start)}".join(wrapped)).rstrip())
    return "\n".join(lines)


def _describe(finding: Finding) -> str:
    lines = [f"{'Accepted' if finding.accepted else 'Finding'}: {TITLES[finding.kind]}"]
    for found in sorted(finding.differences, key=lambda found: found.step)[:SHOWN_DIFFERENCES]:
        size = "" if math.isinf(found.relative) else f"off by {100 * found.relative:.3g}%, "
        lines.append(f"  step {found.step}, {found.quantity}: {size}{found.detail}")
    if len(finding.differences) > SHOWN_DIFFERENCES:
        lines.append(f"  and {len(finding.differences) - SHOWN_DIFFERENCES} more, which --json lists")
    lines += [_quote(finding.output), _wrap(finding.cause, "  Likely cause: ")]
    lines += [] if finding.accepted or not finding.remedy else [_wrap(finding.remedy, "  Remedy: ")]
    return "\n".join(filter(None, lines))


def _quote(output: str) -> str:
    return textwrap.indent(output, "  | ", lambda _: True)


def _wrap(text: str, label: str) -> str:
    indent = "    " if label else ""
    return textwrap.fill(
        text, WIDTH, initial_indent=label, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False
    )


def _finite(fields: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name: None if isinstance(value, float) and not math.isfinite(value) else value for name, value in fields}
