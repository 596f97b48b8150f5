"""The decision whether a case holds: each job equals plain Python, or has stopped with a true message."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from tests.differential import contents, scripts
from tests.differential.cases import Case
from tests.differential.comparison import compare, in_parts
from tests.differential.runs import CRASHED, KILLED, PLAIN, RESUMED, UNDISTURBED, Run, Runner

EQUAL, STOPPED, REFUSED, FAILED = OUTCOMES = ("equal", "stopped", "refused", "failed")
IDLE_WORKERS = "The result is that of one process, but further workers are idle"  # a warning that excuses no difference
FAILS_AT_END = "The weights are not affected"  # in the error of a job that has trained on in spite of a wrong file
REFUSAL_CODE = 2  # a crash has the code 1


@dataclass(slots=True)
class Verdict:
    """The findings about one case. Each entry begins with the mode of its run.

    Attributes:
        failures: Differences that no error names, errors without a difference, crashes and missed faults.
        stopped: Differences because of which orch has failed the job, and which its error names.
        permitted: Warnings about differences that need none, such as a second folder with a later time.
        needless_warnings: The other warnings of runs without any difference.
        refusal: The end of the output, if orch has refused the script before any update.
    """

    failures: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)
    permitted: list[str] = field(default_factory=list)
    needless_warnings: list[str] = field(default_factory=list)
    refusal: str = ""

    @property
    def outcome(self) -> str:
        return FAILED if self.failures else REFUSED if self.refusal else STOPPED if self.stopped else EQUAL


def examine(case: Case, folder: Path, modes: Sequence[str] = (UNDISTURBED, KILLED, RESUMED)) -> Verdict:
    """Run a case without orch and in each of `modes`, in folders below `folder`, and judge the runs."""
    files, runs = scripts.project(case), list[Run]()
    for mode in (PLAIN, *modes):
        runs.append(run := Runner(case, mode, folder.resolve() / mode).run(files))
        if mode in (PLAIN, UNDISTURBED) and (run.code or run.problem):
            break
    return judge(case, *runs)


def judge(case: Case, plain: Run, *jobs: Run) -> Verdict:
    """Compare each of orch's runs with the plain one, and the disturbed ones bit by bit with the undisturbed one."""
    if plain.code or plain.problem or not plain.updates:
        return Verdict([f"{PLAIN}: the script itself does not train: {_last_words(plain)}"])
    verdict = Verdict()
    undisturbed: Run | None = None
    unreliable: set[str] = set()  # the subjects in which the undisturbed job itself differs
    for run in jobs:
        if run.mode in (UNDISTURBED, CRASHED) and run.code == REFUSAL_CODE and not run.has_updated:
            verdict.refusal = f"{run.mode}: {_last_words(run)}"
        elif run.problem or (run.code and FAILS_AT_END not in _last_words(run)):
            verdict.failures.append(f"{run.mode}: {run.problem or f'exit code {run.code}: {_last_words(run)}'}")
        else:
            details = {one.subject: one.detail for one in compare(case, plain, run)}
            for one in compare(case, undisturbed, run, exact=True) if undisturbed else ():
                if one.subject not in unreliable:
                    details.setdefault(one.subject, f"against the undisturbed job, {one.detail}")
            _add_findings(verdict, case, run, details)
            if run.mode == UNDISTURBED:
                undisturbed, unreliable = run, {*details}
    return verdict


def _add_findings(verdict: Verdict, case: Case, run: Run, details: Mapping[str, str]) -> None:
    """Match a run's differences, given by their subjects, with its error. No warning excuses a difference."""
    joined = in_parts(case, run) if run.warnings and run.mode in (RESUMED, CRASHED) else []
    permitted = [text for text in run.warnings if any(_names(text, name, run) for name in joined)]
    permitted += [text for text in run.warnings if IDLE_WORKERS in text]
    verdict.permitted += [f"{run.mode}: {text}" for text in permitted]
    error = _last_words(run) if run.code else ""
    for subject, detail in details.items():
        findings = verdict.stopped if _names(error, subject, run) else verdict.failures
        findings.append(f"{run.mode}: {subject}: {detail}")
    if not details:
        verdict.failures += [f"{run.mode}: it has failed although its results are right: {error}"] if error else []
        verdict.needless_warnings += [f"{run.mode}: {text}" for text in run.warnings if text not in permitted]


def _names(message: str, subject: str, run: Run) -> bool:
    """Return whether a message names a file or a folder that contains it. None excuses other samples or weights."""
    text = contents.normal_name(message)
    paths = {word.rstrip(".") for word in re.findall(r"[\w./=-]+", text)}
    names = {subject, f"{run.project}/{subject}"}
    for folder in PurePath(subject).parents[:-1]:
        names |= {f"{folder}/", f"{run.project}/{folder}", f"{run.project}/{folder}/"}
        if len(folder.parts) > 1 or re.search(rf"(folder |['\"`]){re.escape(str(folder))}(?![\w/-])", text):
            names.add(str(folder))  # otherwise "out" may be the English word
    return bool(names & paths)


def _last_words(run: Run) -> str:
    return str((run.summary.get("failure") or {}).get("message") or run.output[-600:]).strip()
