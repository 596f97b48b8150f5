"""The differences between two runs of a script, in their samples, weights and files."""

import itertools
import math
import reprlib
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatch
from typing import Any

import torch

from tests.differential import contents
from tests.differential.cases import Case
from tests.differential.runs import CRASHED, KILLED, RESUMED, Run

SAMPLES, WEIGHTS = "<samples>", "<weights>"
TOLERANCE = 2e-5  # relative and absolute: a divided batch is summed in another order
SHOWN = 4  # differences within one file


@dataclass(frozen=True, slots=True)
class Difference:
    """A difference in `subject`, which is SAMPLES, WEIGHTS or the normal name of a file."""

    subject: str
    detail: str


def compare(case: Case, expected: Run, found: Run, *, exact: bool = False) -> Iterator[Difference]:
    """Yield one difference for each subject that has any. With `exact`, weights and tensors must have the same bits."""
    for subject in (SAMPLES, WEIGHTS):
        if detail := next(_in_steps(subject, expected, found, exact), ""):
            yield Difference(subject, detail)
    ours, theirs = _files(case, expected), _files(case, found)
    for name in sorted(ours.keys() | theirs.keys()):
        if name not in ours or name not in theirs:
            yield Difference(name, "is missing" if name in ours else "should not exist")
        elif len(ours[name]) != len(theirs[name]):
            yield Difference(name, f"exists {len(theirs[name])} times instead of {len(ours[name])}")
        else:
            pairs = zip(ours[name], theirs[name], strict=True)
            details = (detail for one, other in pairs for detail in _in_values(one, other, "", exact))
            if detail := "; ".join(itertools.islice(details, SHOWN)):
                yield Difference(name, detail)


def in_parts(case: Case, run: Run) -> list[str]:
    """Return the files and folders of a resumed job that exist under two times."""
    patterns = [pattern for idiom in case.idioms for pattern in idiom.continued]
    twice = [name for name, parts in contents.read_all(run.project).items() if len(parts) > 1]
    return [name for name in twice if any(fnmatch(name, pattern) for pattern in patterns)]


def _in_steps(subject: str, expected: Run, found: Run, exact: bool) -> Iterator[str]:
    def value(report: Any) -> Any:
        return report["samples"] if subject == SAMPLES else torch.tensor(report["weights"])

    for step in sorted(expected.updates.keys() | found.updates.keys()):
        ours, theirs = expected.updates.get(step), found.updates.get(step)
        if not ours or not theirs:
            yield f"step {step} {'is missing' if ours else 'should not exist'}"
            continue
        for report in theirs:
            yield from _in_values(value(ours[0]), value(report), f"step {step} of {report['worker']}", exact)


def _files(case: Case, run: Run) -> dict[str, list[Any]]:
    """Return a run's parsed files, after joining those that may be in several parts."""
    files = contents.read_all(run.project)
    has_later_clock = run.mode in (RESUMED, CRASHED) or (run.mode == KILLED and case.kind == "own")
    continued = [pattern for idiom in case.idioms for pattern in idiom.continued if has_later_clock]
    for name, parts in files.items():
        if "RANK" in name:
            files[name] = [sorted(itertools.chain(*parts), key=str)]
        elif any(fnmatch(name, pattern) for pattern in continued):
            if name.endswith(".log"):
                files[name] = [[*itertools.chain(*parts)]]
            elif not any(any(_in_values(parts[0], part, "", exact=True)) for part in parts):
                files[name] = parts[:1]
    return files


def _in_values(expected: Any, found: Any, where: str, exact: bool) -> Iterator[str]:
    match expected, found:
        case dict(), dict():
            if expected.keys() != found.keys():
                lacking, extra = ([k for k in a if k not in b] for a, b in ((expected, found), (found, expected)))
                yield f"{where} lacks {lacking} and adds {extra}"
            for key in filter(found.__contains__, expected):
                yield from _in_values(expected[key], found[key], f"{where}/{key}", exact)
        case list(), list():
            pairs = enumerate(zip(expected, found, strict=False))
            details = (detail for n, (one, other) in pairs for detail in _in_values(one, other, f"{where}/{n}", exact))
            if len(expected) != len(found):
                yield f"{where} has {len(found)} entries instead of {len(expected)} {next(details, '')}".strip()
            else:
                yield from details
        case torch.Tensor(), torch.Tensor():
            tolerance = 0 if exact and expected.ndim else TOLERANCE  # a metric's sum depends on the number of workers
            if (expected.shape, expected.dtype) != (found.shape, found.dtype):
                yield f"{where} is {found.dtype}{[*found.shape]} instead of {expected.dtype}{[*expected.shape]}"
            elif not torch.allclose(found, expected, tolerance, tolerance):
                yield f"{where} differs by {(found.double() - expected.double()).abs().max():.2g}"
        case ((float() | int()), (float() | int())):
            if not math.isclose(expected, found, rel_tol=TOLERANCE, abs_tol=TOLERANCE):
                yield f"{where} is {found} instead of {expected}"
        case _ if type(expected) is not type(found) or expected != found:
            yield f"{where} is {_brief(found)} instead of {_brief(expected)}"


def _brief(value: object) -> str:
    return repr(value[:200]) if isinstance(value, str) else reprlib.repr(value)
