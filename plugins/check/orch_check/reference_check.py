"""The part of a check that compares the undisturbed job with the reference run."""

import functools
from collections.abc import Callable
from dataclasses import replace

from orch_check import compare, findings
from orch_check.compare_files import compare_with_reference
from orch_check.compare_schedule import can_compare_samples, compare_schedule
from orch_check.rehearsal import Rehearsal
from orch_check.report import NOT_CHECKED, Error, Stage, Status
from orch_check.run_errors import job_error, reference_error
from orch_check.sandboxed_run import Outcome
from orch_check.trace_files import ADAPTIVE_RATE, MAIN, OF_ONE_RANK, PLAIN, Trace

WEIGHT_SCALES = (1.001, 0.999, 1.002)  # several, because a repeated run may meet a tie of its own
TIE = (
    "a small jump of the gradients in step {step}, because both runs agree from initial weights times {scale}: "
    "rounding has probably tipped a ReLU or a maximum"
)
NO_FILES = (
    "the saved files, because the check has found none: save outside of hidden and cache folders, and set TMPDIR to a "
    "local disk"
)


def check_against_reference(rehearsal: Rehearsal) -> None:
    """Compare the values, the schedule and the files, and add the results to the report.

    A script may decide by its results when to stop and what to save. So unless the values agree throughout, a
    difference in the schedule or the files counts only if a control run with other results does not have one.
    """
    values_agree = _check_values(rehearsal)

    @functools.cache
    def control() -> Outcome:
        changes = {} if values_agree else {"other_random_numbers": True, "weight_scale": WEIGHT_SCALES[0]}
        name = f"{rehearsal.report.reference} again, to see what varies"
        outcome = rehearsal.runner.run(name, workers=False, **rehearsal.length, **changes)
        return rehearsal.plain if reference_error(outcome, rehearsal.runner.setup) else outcome

    _check_schedule(rehearsal, control)
    _check_files(rehearsal, control, values_agree=values_agree)


def _check_values(rehearsal: Rehearsal) -> bool:
    """Compare gradients, weights and logged values, and return whether they agree in all common steps."""
    report = rehearsal.report
    options = rehearsal.options
    steps = compare.comparable_steps(rehearsal.reference, rehearsal.main, options.first_steps)
    comparison = _compare_values(rehearsal, steps)
    if isinstance(comparison, Error):
        report.error = comparison
        return False
    report.not_compared += comparison.not_compared
    report.ignored += comparison.ignored
    if rehearsal.tolerance >= compare.USELESS:
        report.not_compared.append(
            f"{report.reference} with two workers, because --tolerance accepts almost any result"
        )
    if comparison.differences:
        finding = findings.shard_finding(comparison, rehearsal.main, lossy=options.lossy, ranks=report.ranks)
        report.add_finding(Stage.VALUES, replace(finding, accepted=options.accept_shards))
    elif not compare.start_alike(rehearsal.reference, rehearsal.main):
        report.error = Error(NOT_CHECKED, "The dependence on the number of shards could not be tested.")
        report.mark(Stage.VALUES, Status.NOT_COMPARED, "the runs begin with different weights")
    elif compare.GRADIENTS in comparison.inconclusive or rehearsal.tolerance >= compare.USELESS:
        report.mark(Stage.VALUES, Status.NOT_COMPARED, 'see "Not compared" above')
    else:
        is_throughout = steps == min(report.steps, len(rehearsal.reference.steps))
        limit = "" if is_throughout else f" until step {steps}, after which rounding errors add up"
        report.mark(Stage.VALUES, Status.VERIFIED, f"as under {report.reference}{limit}")
        return is_throughout
    return False


def _compare_values(rehearsal: Rehearsal, steps: int) -> compare.Comparison | Error:
    """Compare the first `steps` steps, and make further runs to rule out harmless causes of a difference."""
    tolerance = rehearsal.tolerance
    reference = _shared_values(rehearsal.reference).first(steps)
    main = rehearsal.main.first(steps)
    comparison = compare.compare_shards(reference, main, tolerance)
    if comparison.differences:
        comparison = compare.compare_shards(reference, main, tolerance, rounding=rehearsal.rounding)
    if comparison.differences:
        name = f"{rehearsal.report.reference} with other random numbers"
        varied = rehearsal.runner.run(name, workers=False, other_random_numbers=True, **rehearsal.length_of(steps))
        if error := reference_error(varied, rehearsal.runner.setup):
            return error
        comparison = compare.compare_shards(reference, main, tolerance, varied.traces[PLAIN], rehearsal.rounding)
    is_precise = tolerance == compare.TOLERANCE and not rehearsal.options.lossy
    if is_precise and (step := compare.step_of_tie(comparison)):
        comparison = _without_tie(rehearsal, step, steps) or comparison
    if names := [name for name in rehearsal.report.compared if _covers_one_rank(name, reference)]:
        note = f"{', '.join(names)}, which may cover rank 0 under {rehearsal.report.reference} and all ranks on orch"
        comparison.not_compared.append(note)
    return comparison


def _shared_values(reference: Trace) -> Trace:
    """Return a reference run without the logged values that have another meaning on orch."""
    steps = [step.with_logged(lambda name: not _covers_one_rank(name, reference)) for step in reference.steps]
    return replace(reference, steps=steps)


def _covers_one_rank(name: str, reference: Trace) -> bool:
    """Return whether a logged value may cover only rank 0 in the `reference` run, although it covers all on orch."""
    return reference.ranks > 1 and (name.endswith("(accelerator.log)") or OF_ONE_RANK.format(name) in reference.facts)


def _without_tie(rehearsal: Rehearsal, step: int, steps: int) -> compare.Comparison | None:
    """Repeat both runs from slightly scaled weights, and return their comparison if they agree in all `steps`.

    The data stays the same, so a dependence on the shards returns in `step`, whereas a tie does not.
    """
    runner = rehearsal.runner
    for scale in WEIGHT_SCALES:
        orders = {"weight_scale": scale, **rehearsal.length_of(steps)}
        plain = runner.run(f"{runner.setup.reference} with weights times {scale}", workers=False, **orders)
        job = runner.run(f"two workers with weights times {scale}", workers=True, **orders)
        if reference_error(plain, runner.setup) or job_error(job, runner.setup):
            break
        traces = _shared_values(plain.traces[PLAIN]), job.traces[MAIN]
        again = compare.compare_shards(*traces, rehearsal.tolerance)
        if not compare.start_alike(*traces) or any(found.step == step for found in again.differences):
            break
        if not again.differences and not again.inconclusive:
            note = TIE.format(step=step, scale=scale)
            again.not_compared.append(note)
            again.ignored.append(note)
            return again
    return None


def _check_schedule(rehearsal: Rehearsal, control: Callable[[], Outcome]) -> None:
    report = rehearsal.report
    reference = rehearsal.reference
    tolerance = rehearsal.options.tolerance or compare.TOLERANCE
    differences = compare_schedule(reference, rehearsal.main, tolerance)
    if not differences:
        detail = f"{report.steps} steps, as under {report.reference}"
        if not can_compare_samples(reference, rehearsal.main):
            detail += ", whose samples could not be counted"
        if ADAPTIVE_RATE in reference.facts:
            detail += "; the rates follow a metric, so they are compared only as far as the weights"
        report.mark(Stage.SCHEDULE, Status.VERIFIED, detail)
        return
    varying = {found.quantity for found in compare_schedule(reference, control().traces[PLAIN], tolerance)}
    if certain := [found for found in differences if found.quantity not in varying]:
        finding = findings.schedule_finding(certain, rehearsal.main, report.reference)
        report.add_finding(Stage.SCHEDULE, replace(finding, accepted=rehearsal.options.accept_shards))
    else:
        report.not_compared.append(f"{', '.join(sorted(varying))}, which two runs under {report.reference} differ in")
        report.mark(Stage.SCHEDULE, Status.NOT_COMPARED, 'see "Not compared" above')


def _check_files(rehearsal: Rehearsal, control: Callable[[], Outcome], *, values_agree: bool) -> None:
    report = rehearsal.report
    expected = rehearsal.plain.files
    written = rehearsal.calm.files
    if rehearsal.calm.failure:
        return
    report.files = sorted(written)
    has_saved = report.saved_after is not None or any(file.tensors for file in [*expected.values(), *written.values()])
    if report.saved_after is not None and not (written or expected):
        report.not_compared.append(NO_FILES)
        report.mark(Stage.FILES, Status.NOT_REACHED, "the check has found none")
    elif not rehearsal.reaches_end:  # open files are incomplete
        report.mark(Stage.FILES, Status.NOT_REACHED, "they are complete only at the script's end")
    elif not (rehearsal.is_whole or has_saved):  # the saves may be due only in later steps
        report.mark(Stage.FILES, Status.NOT_REACHED, f"no save in the shortened run: {rehearsal.remedy_for_length}")
    elif not (written or expected):
        report.mark(Stage.FILES, Status.NOT_NEEDED, "the script writes none")
    elif report.steps != len(rehearsal.reference.steps):
        report.mark(Stage.FILES, Status.NOT_COMPARED, "the runs have different numbers of steps")
    else:
        compared = functools.partial(compare_with_reference, expected, written, report.steps, exact=values_agree)
        comparison = compared(again=expected)
        if comparison.differences:
            comparison = compared(again=control().files)
        report.not_compared += comparison.not_compared
        if comparison.differences:
            finding = findings.reference_file_finding(comparison, rehearsal.main, report.reference)
            report.add_finding(Stage.FILES, replace(finding, accepted=rehearsal.options.accept_shards))
        elif comparison.not_compared:
            report.mark(Stage.FILES, Status.NOT_COMPARED, 'some vary: see "Not compared" above')
        else:
            report.mark(Stage.FILES, Status.VERIFIED, f"names and rows as under {report.reference}")
