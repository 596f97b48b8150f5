"""The part of a check that compares a job with a kill, and a job with a stop and a resume, with the undisturbed job."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace

from orch_check import compare, failure_points, findings
from orch_check.compare_files import compare_files, compare_resumed_files
from orch_check.findings import Disturbance
from orch_check.rehearsal import Rehearsal
from orch_check.report import NOT_CHECKED, Error, Stage, Status
from orch_check.run_errors import job_error
from orch_check.sandboxed_run import Outcome
from orch_check.trace_files import ACCELERATED, MAIN, RATE, RESUMED, Trace, successors_of_main
from orch_check.written_files import Files

NO_SAVE = (
    "The check killed a worker before the script had saved a model or checkpoint, so it did not test a failure after a "
    "save. If your script saves during training, make it save earlier or check more steps: for a first save after "
    f"step N, the check needs N + {failure_points.STEPS_AFTER + 1} steps."
)
NO_REPLACEMENT = (
    "The kill could not be tested, because the replacement worker made no step before the run ended: let the script "
    "train longer, or raise --steps."
)


def check_recovery(rehearsal: Rehearsal) -> None:
    """Rehearse a kill, and then a stop and a resume, and add the results to the report."""
    report = rehearsal.report
    _check_kill(rehearsal, failure_points.kill_step(rehearsal.main, report.saved_after))
    if not (report.findings or report.error):  # the state that a replacement lacks is missing in a resume, too
        _check_resume(rehearsal)
    _report_save(rehearsal)


def _check_kill(rehearsal: Rehearsal, after: int) -> None:
    report = rehearsal.report
    report.killed_after = after
    killed = rehearsal.run_disturbed(f"two workers, w0 killed after step {after}", kill_after=after)
    comparison = _check_training(rehearsal, "kill", rehearsal.calm.traces, killed)
    if not report.findings and comparison.is_inexact:
        _check_early_kill(rehearsal, after)
    if report.findings:
        return
    later = {step.position for step in rehearsal.main.steps[after + 1 :]}  # the survivor finishes the open step alone
    if any(step.position in later for step in successors_of_main(killed.traces).steps):
        report.mark(Stage.KILL, Status.VERIFIED, f"of the main worker, after step {after}")
        files = functools.partial(compare_files, rehearsal.calm.files, killed.files, report.steps)
        _check_files(rehearsal, "kill", files, comparison)
    elif (early := failure_points.early_step(rehearsal.main)) < after:  # no worker joins an irregular last epoch
        _check_kill(rehearsal, early)
    else:
        report.error = Error(NOT_CHECKED, NO_REPLACEMENT)


def _check_early_kill(rehearsal: Rehearsal, late: int) -> None:
    """Add a kill in the first steps if the one after step `late` was beyond them, because inexact jobs drift apart."""
    steps = rehearsal.options.first_steps
    after = failure_points.early_step(rehearsal.main)
    if after + failure_points.STEPS_AFTER <= steps < late + failure_points.STEPS_AFTER:
        calm = {worker: trace.first(steps) for worker, trace in rehearsal.calm.traces.items()}
        name = f"two workers, w0 killed after step {after}"
        killed = rehearsal.run_disturbed(name, kill_after=after, hold_at=calm[MAIN].held_at)
        _check_training(rehearsal, "kill", calm, killed)


def _check_resume(rehearsal: Rehearsal) -> None:
    report = rehearsal.report
    if not rehearsal.options.can_resume:
        report.mark(Stage.RESUME, Status.NOT_REACHED, "install orch-core[checkpoint-local]")
        return
    after = failure_points.stop_step(rehearsal.main, report.saved_after)
    resumed = rehearsal.run_disturbed("two workers, stopped and resumed", stop_after=after)
    report.stopped_after = len(resumed.traces.get(MAIN, Trace()).steps)
    comparison = _check_training(rehearsal, "resume", rehearsal.calm.traces, _without_logs_of_stop(resumed))
    if report.findings:
        return
    if resumed.stop_error and rehearsal.reaches_end:
        report.add_finding(Stage.RESUME, findings.stop_finding(resumed.stop_error))
        return
    if resumed.stop_error:  # the reference run has not shown that the script's end works in the sandbox
        report.not_compared.append(f"the exit code of the stopped job, which has failed: {resumed.stop_error}")
    if not successors_of_main(resumed.traces).steps:
        report.mark(Stage.RESUME, Status.NOT_REACHED, "no step was left after the stop: let the script train longer")
        return
    report.mark(Stage.RESUME, Status.VERIFIED, f"after step {report.stopped_after}")
    if rehearsal.reaches_end:
        calm = rehearsal.calm.files
        files = functools.partial(compare_resumed_files, calm, resumed.files, report.steps, resumed.warnings)
        _check_files(rehearsal, "resume", files, comparison)


def _without_logs_of_stop(job: Outcome) -> Outcome:
    """Remove what the stopped workers have logged last, because the resumed workers add to that step's values."""
    traces = dict(job.traces)
    for worker, trace in job.traces.items():
        if trace.steps and not worker.endswith(RESUMED):
            last = trace.steps[-1].with_logged(lambda name: name.endswith(RATE))
            traces[worker] = replace(trace, steps=[*trace.steps[:-1], last])
    return replace(job, traces=traces)


def _check_training(
    rehearsal: Rehearsal, kind: Disturbance, calm: Mapping[str, Trace], job: Outcome
) -> compare.Comparison:
    """Report a finding if a disturbed job has failed or has trained differently, and return the comparison."""
    report = rehearsal.report
    comparison = compare.Comparison()
    if job.setup_error:
        report.add_finding(Stage(kind), findings.setup_finding(kind, job))
        return comparison
    compared = functools.partial(
        compare.compare_jobs, calm, job.traces, rehearsal.tolerance, first_steps=rehearsal.options.first_steps
    )
    if job.traces.get(MAIN, Trace()).steps:
        comparison = compared(ended=not job.failure)
    if comparison.differences and not job.failure and ACCELERATED in rehearsal.main.facts:
        comparison = compared(rehearsal.rounding)
    report.add_notes(comparison.not_compared)
    if comparison.differences or job.failure:
        finding = findings.recovery_finding(kind, comparison, job, lossy=rehearsal.options.lossy)
        report.add_finding(Stage(kind), finding)
    return comparison


def _check_files(
    rehearsal: Rehearsal,
    kind: Disturbance,
    compared: Callable[[Files], compare.Comparison],
    training: compare.Comparison,
) -> None:
    """Report a finding if a disturbed job's files differ. `compared` takes the files of a second undisturbed job."""
    report = rehearsal.report
    comparison = compared(rehearsal.calm.files)
    if comparison.differences:
        if error := job_error(rehearsal.calm_again, rehearsal.runner.setup):
            report.error = error
            return
        comparison = compared(rehearsal.calm_again.files)
    report.add_notes(comparison.not_compared)
    if comparison.differences:
        comparison.first_state = training.first_state  # a buffer may show only in a saved model
        report.add_finding(Stage(kind), findings.file_finding(kind, comparison, rehearsal.main))
        report.mark(Stage.FILES, Status.FAILED, f"they differ after the {kind}")
    elif comparison.not_compared and rehearsal.reaches_end:
        report.mark(Stage.FILES, Status.NOT_COMPARED, f'some differ after the {kind}: see "Not compared" above')


def _report_save(rehearsal: Rehearsal) -> None:
    report = rehearsal.report
    saved_after = report.steps if report.saved_after is None else report.saved_after
    if report.error:
        return
    if saved_after < (report.killed_after or 0):
        status = Status.FAILED if report.findings else Status.VERIFIED
        report.mark(Stage.SAVE, status, f"the script first saves after step {saved_after}")
    elif saved_after < report.steps:
        report.mark(Stage.SAVE, Status.NOT_REACHED, f"too little training follows the save after step {saved_after}")
        report.advice.append(NO_SAVE)
    elif rehearsal.is_whole:
        report.mark(Stage.SAVE, Status.NOT_NEEDED, "with these arguments, the script does not save during training")
    else:
        report.mark(Stage.SAVE, Status.NOT_REACHED, f"no save during these steps: {rehearsal.remedy_for_length}")
