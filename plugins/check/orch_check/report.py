"""The result of a check: its findings with their likely causes and remedies, as text and as JSON."""

import json
import math
import textwrap
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from orch_check.compare import GRADIENTS, WEIGHTS, Comparison, Difference
from orch_check.compare_files import FILES
from orch_check.trace_files import Trace

PASSED, FINDINGS, NOT_CHECKED, SCRIPT_FAILS = 0, 1, 2, 3
TITLES = {
    "kill": "a kill changes the result",
    "shards": "the result depends on the number of shards",
    "port": "the script is not fully ported from DistributedDataParallel",
}
ACCEPT = "--accept-shard-dependence"
HIDDEN = "the results of plain Python, because the accepted finding hides any other difference from them"
NO_SAVE = (
    "The check killed a worker before the script had saved a model or checkpoint, so it did not test a failure after a "
    "save. If your script saves during training, make it save earlier or check more steps: for a first save after "
    "step N, set --steps to at least N + {steps}."
)
NO_FILES = (
    "the saved files, because the check has found none: save outside of hidden and cache folders, and set TMPDIR to a "
    "local disk"
)
TIE = (
    "a small jump of the gradients in step {step}, because both runs agree from initial weights times {scale}: "
    "rounding has probably tipped a ReLU or a maximum"
)
SHOWN_DIFFERENCES = 5
WIDTH = 110


@dataclass(frozen=True, slots=True)
class Finding:
    kind: Literal["kill", "shards", "port"]
    cause: str
    remedy: str
    differences: Sequence[Difference] = ()
    output: str = ""  # the end of the output, if the job has failed
    accepted: bool = False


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

    @property
    def gaps(self) -> list[str]:
        """What the check could not establish about training, each with its reason."""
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


def shard_finding(comparison: Comparison, job: Trace, *, lossy: bool, accepted: bool) -> Finding:
    """Explain why plain Python and two workers differ. `lossy`: the sync strategy may compress gradients."""
    first = min(comparison.differences, key=lambda found: (found.step, found.quantity != GRADIENTS))
    begins_outside_the_loss = first.quantity != GRADIENTS and GRADIENTS not in comparison.inconclusive
    if begins_outside_the_loss and all(found.quantity not in (GRADIENTS, WEIGHTS) for found in comparison.differences):
        cause = "A logged value or a decision is based on one worker's samples, or on something that is not their mean."
        remedy = "Log means over samples before backward(), and take totals from run.means or run.evaluate."
    elif begins_outside_the_loss:
        cause = f"{first.quantity} differs before the gradients do: the script acts on one worker's part of the batch."
        remedy = "Base decisions on values that are equal on all workers, such as loader.means and run.means."
    elif "batch norm" in job.facts:
        cause = "The model has BatchNorm, which normalizes each shard by itself. This would hide any other cause."
        remedy = f"Use GroupNorm or LayerNorm, or fix the number with `orch run --shards N` and add {ACCEPT}."
    elif lossy:
        cause = "The strategy of --sync or --sync-opt may compress gradients. This would hide any other cause."
        remedy = f"Check again without these options. If that passes, add {ACCEPT}."
    else:
        cause = (
            "The loss is not a mean over independent samples: it compares the samples of a batch (contrastive losses), "
            "is a sum, or is a mean over tokens or class weights. Other causes are local optimizer steps (DiLoCo), a "
            "private random generator, and data in another order (streams)."
        )
        remedy = (
            "Use a mean over samples, and run.weigh(count) for a mean over anything else. A loss that needs the whole "
            f"batch needs `orch run --shards 1`. If the dependence is intended, fix --shards and add {ACCEPT}."
        )
    return Finding("shards", cause, remedy, comparison.differences, accepted=accepted)


def kill_finding(comparison: Comparison, failure: str, output: str, *, lossy: bool) -> Finding:
    """Explain why a job with a kill differs from an undisturbed one, or has failed."""
    if comparison.before_kill:
        cause = (
            "Two equal jobs differ even before the kill, so work that is repeated after one differs, too. The script "
            "probably uses a random generator without a seed, the clock, or an unordered list of files."
        )
        remedy = "Draw from run.generator or the global generators of torch, numpy and random, which orch seeds."
    else:
        cause = (
            "The replacement worker lacks some state of the script: a counter, a total or another object that is not "
            "kept, or a private random generator, which begins again."
        )
        remedy = (
            'Use run.step instead of a counter, or name it with run.keep("name"); give objects to run.prepare or '
            "run.keep. Draw from run.generator or the global generators, which orch seeds for each step. With a "
            "framework, use its step counter and the state that it saves in checkpoints."
        )
    if lossy:
        cause += " The strategy of --sync may also have lost state with the worker: check again without it."
    if failure:
        cause = f"The job fails only with the kill: {failure}. {cause}"
    return Finding("kill", cause, remedy, comparison.differences, output if failure else "")


def setup_finding(error: str, output: str) -> Finding:
    """Explain that the replacement has failed before its training loop."""
    cause = (
        f"The replacement worker fails in its set-up, before it trains: {error.rstrip('.')}. It runs the script from "
        "the top, and finds the files that the job has written so far."
    )
    remedy = "Let the code before training accept existing output folders, logs and checkpoints, as with exist_ok=True."
    return Finding("kill", cause, remedy, output=output)


def port_finding(message: str) -> Finding:
    """Return the finding for a worker's message about a mistake, whose first sentence is the cause."""
    cause, _, remedy = message.partition(". ")
    return Finding("port", f"{cause[0].upper()}{cause[1:]}.", f"{remedy}.")


def file_finding(comparison: Comparison) -> Finding:
    """Explain why a kill changes the files, although it does not change the training."""
    cause = (
        "Training is unchanged, but its files are not. A save was due while the main worker was missing, the "
        "replacement has chosen another folder or overwritten a file, or a saved object is not kept."
    )
    remedy = (
        "Save with run.save on every worker, or with the framework's checkpoints. Choose the output folder on the "
        "command line, append to tables, and give all saved objects to run.prepare or run.keep."
    )
    return Finding("kill", cause, remedy, comparison.differences)


def as_json(report: Report) -> str:
    document = {"version": 1, "exit_code": report.exit_code, **asdict(report, dict_factory=_finite)}
    document |= {"verdict": report.verdict, "gaps": report.gaps}
    for finding in document["findings"]:
        finding["title"] = TITLES[finding["kind"]]
    return json.dumps(document, indent=2, allow_nan=False)


def as_text(report: Report) -> str:
    blocks = [_describe(finding) for finding in report.findings]
    for title, notes in (("Ignored:", report.ignored), ("Not compared:", report.gaps)):
        if notes:
            blocks.append("\n".join([title, *(_wrap(f"{note}.", "  * ") for note in notes)]))
    blocks += [_wrap(advice, "") for advice in report.advice]
    if report.error:
        blocks.append("\n".join(filter(None, [_quote(report.error.output), _wrap(report.error.message, "")])))
    scope = f"no {'further ' if report.findings else ''}findings in {report.steps} steps"
    if report.verdict == "passed":
        recorded = [*report.compared, FILES] if report.files else report.compared
        blocks.append(_wrap(f"Passed: {scope}. Recorded: {', '.join(recorded)}.", ""))
    elif report.verdict == "passed_in_part":
        blocks.append(_wrap(f'Passed in part: {scope}, but what "Not compared" lists may still be wrong.', ""))
    elif report.verdict == "failed":
        blocks.append("Failed: do not rely on this script's results on orch yet.")
    return "\n\n".join(blocks)


def _describe(finding: Finding) -> str:
    lines = [f"{'Accepted' if finding.accepted else 'Finding'}: {TITLES[finding.kind]}"]
    for found in sorted(finding.differences, key=lambda found: found.step)[:SHOWN_DIFFERENCES]:
        size = "" if found.quantity == FILES else f"off by {100 * found.relative:.3g}%, "
        lines.append(f"  step {found.step}, {found.quantity}: {size}{found.detail}")
    if len(finding.differences) > SHOWN_DIFFERENCES:
        lines.append(f"  and {len(finding.differences) - SHOWN_DIFFERENCES} more, which --json lists")
    lines += [_quote(finding.output), _wrap(finding.cause, "  Likely cause: ")]
    lines += [] if finding.accepted else [_wrap(finding.remedy, "  Remedy: ")]
    return "\n".join(filter(None, lines))


def _quote(output: str) -> str:
    return textwrap.indent(output, "  | ", lambda _: True)


def _wrap(text: str, label: str) -> str:
    indent = "    " if label else ""
    return textwrap.fill(text, WIDTH, initial_indent=label, subsequent_indent=indent, break_on_hyphens=False)


def _finite(fields: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name: None if isinstance(value, float) and not math.isfinite(value) else value for name, value in fields}
