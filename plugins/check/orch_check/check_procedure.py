"""The procedure of a check, which rehearses a job's life in four runs.

1. The *reference run* trains without orch's workers, under plain Python or torchrun. It decides the length of all runs.
2. An undisturbed job must agree with the reference run: see :mod:`.reference_check`.
3. A job whose main worker is killed must agree with the undisturbed job: see :mod:`.recovery_check`.
4. So must a job that is stopped and resumed.

A run ends in one of three ways. The script runs whole, or its training is *ended early* and its remaining code runs, or
the probe *holds* the script before an optimizer step until the check kills the run.
"""

import statistics
from collections import Counter
from collections.abc import Collection

from orch_check import compare, failure_points, findings
from orch_check.recovery_check import check_recovery
from orch_check.reference_check import check_against_reference
from orch_check.rehearsal import Options, Rehearsal, Runner
from orch_check.report import NOT_CHECKED, PASSED, STAGE_TITLES, Error, Report, Stage, Status
from orch_check.run_errors import FEWEST_STEPS, NETWORK_ERROR, job_error, reference_error
from orch_check.sandboxed_run import Outcome, SandboxError
from orch_check.trace_files import ENDED_EARLY, HELD_AT_END, MAIN, PLAIN, RATE, SAVED, Trace


def perform(runner: Runner) -> Report:
    """Make all runs of a check, and return its report."""
    report = Report(runner.setup.sandbox.mode, reference=runner.setup.reference)
    try:
        report.error = _rehearse(runner, report) or report.error
    except SandboxError as error:
        report.error = Error(NOT_CHECKED, str(error), error.output)
    missing = [stage for stage in report.not_reached if stage in _required_stages(runner.options)]
    if missing and report.exit_code == PASSED:
        titles = " and ".join(STAGE_TITLES[stage] for stage in missing)
        report.error = Error(NOT_CHECKED, f"Incomplete: the check has not reached {titles}. The table has the remedy.")
    return report


def _required_stages(options: Options) -> Collection[Stage]:
    """Return the stages without which a check does not pass. With `--steps`, the user has chosen its extent."""
    if options.strict:
        return [*Stage]
    return () if options.steps else (Stage.EPOCH, Stage.FILES)


def _rehearse(runner: Runner, report: Report) -> Error | None:
    plain, why_no_end = _run_reference(runner)
    if error := reference_error(plain, runner.setup):
        return error
    length = _length_of(plain.traces[PLAIN], runner.options)
    calm = runner.run("two workers", workers=True, **length)
    report.add_warnings(calm.warnings)
    _report_port_mistakes(calm, report)
    has_trained = len(calm.traces.get(MAIN, Trace()).steps) == len(plain.traces[PLAIN].steps)
    fails_at_end = bool(calm.failure) and has_trained and not why_no_end
    if not fails_at_end and (error := job_error(calm, runner.setup)):
        return error
    rehearsal = Rehearsal(runner, plain, calm, length, report)
    _report_scope(rehearsal)
    _report_epoch(rehearsal)
    _report_end(rehearsal, why_no_end)
    if not report.findings:
        check_recovery(rehearsal)
    check_against_reference(rehearsal)
    return None


def _run_reference(runner: Runner) -> tuple[Outcome, str]:
    """Return the reference run, and the reason why it has not run to the script's last line, if there is one."""
    options = runner.options
    steps = options.steps if options.runs_end else options.first_steps
    plain = runner.run(runner.setup.reference, workers=False, steps=steps, chooses_length=not (steps or options.whole))
    trace = plain.traces.get(PLAIN, Trace())
    lacks_network = not runner.setup.sandbox.has_network and NETWORK_ERROR.search(plain.error)
    if plain.failure and lacks_network and len(trace.steps) > FEWEST_STEPS:
        return _held_before(plain, len(trace.steps)), "it fails without the network: turn off the script's uploads"
    if ENDED_EARLY in trace.facts and (plain.failure or trace.held_at):
        why = "the script does not finish after a shortened training: pass arguments for a short run"
        return _held_before(plain, trace.facts[ENDED_EARLY]), why
    if HELD_AT_END in trace.facts and trace.steps:
        plain = _held_before(plain, len(trace.steps))
    if not options.runs_end:
        return plain, "it could save or upload outside of this sandbox: add --allow-end if that is harmless"
    if trace.held_at is None:
        return plain, ""
    if options.steps:
        return plain, "the script has more steps than --steps"
    return plain, "this loop cannot be ended early: pass arguments for a short run, or add --whole"


def _held_before(plain: Outcome, step: int) -> Outcome:
    """Return a reference run as if the probe had held it before `step`. Its files at that time are unknown."""
    return Outcome({PLAIN: plain.traces[PLAIN].first(step - 1)})


def _length_of(reference: Trace, options: Options) -> dict[str, int]:
    """Return the instructions that end another run in the same way as the reference run."""
    if reference.held_at is not None:
        return {"steps": len(reference.steps)}
    if ENDED_EARLY in reference.facts:
        return {"end_after": reference.facts[ENDED_EARLY]}
    return {"steps": options.steps} if options.steps else {}


def _report_port_mistakes(calm: Outcome, report: Report) -> None:
    mistakes = {name: message for trace in calm.traces.values() for name, message in trace.mistakes.items()}
    if slow := mistakes.pop("EXCHANGES", ""):  # which gives the right result
        report.advice.append(f"{slow[0].upper()}{slow[1:]}.")
    report.findings += map(findings.port_finding, mistakes.values())


def _report_scope(rehearsal: Rehearsal) -> None:
    """Fill in the report's description of the undisturbed runs."""
    report = rehearsal.report
    traces = rehearsal.calm.traces.values()
    report.steps = len(rehearsal.main.steps)
    report.ranks = rehearsal.reference.ranks
    report.tolerance = rehearsal.tolerance
    report.saved_after = min((trace.facts[SAVED] for trace in traces if SAVED in trace.facts), default=None)
    busy = Counter(step.position for trace in traces for step in trace.steps if step.has_computed)
    later_steps = rehearsal.main.steps[report.steps // 2 :]  # the adapters do not divide the first batches
    report.workers_with_work = statistics.median_high(busy[step.position] for step in later_steps)
    names = {name for step in rehearsal.reference.steps for name in step.logged if not name.endswith(RATE)}
    logged = sorted(name for name in names if not compare.MEASUREMENT.search(name))
    report.compared = [compare.GRADIENTS, compare.WEIGHTS, "learning rates", *logged]
    if not logged and not rehearsal.is_whole:
        report.not_compared.append("losses and metrics, because the script logs none in these steps: log more often")


def _report_epoch(rehearsal: Rehearsal) -> None:
    report = rehearsal.report
    if step := failure_points.first_epoch_end(rehearsal.main):
        report.mark(Stage.EPOCH, Status.VERIFIED, f"after step {step}")
    elif not rehearsal.is_whole:
        report.mark(Stage.EPOCH, Status.NOT_REACHED, rehearsal.remedy_for_length)
    else:
        report.mark(Stage.EPOCH, Status.NOT_NEEDED, "the script has no second epoch")


def _report_end(rehearsal: Rehearsal, why_no_end: str) -> None:
    report = rehearsal.report
    if rehearsal.calm.failure:
        report.add_finding(Stage.END, findings.end_finding(rehearsal.calm, rehearsal.main, report.reference))
    elif not rehearsal.reaches_end:
        report.mark(Stage.END, Status.NOT_REACHED, why_no_end or f"the job trains longer than {report.reference}")
    elif rehearsal.is_whole:
        report.mark(Stage.END, Status.VERIFIED, "exit code 0")
    else:
        report.mark(Stage.END, Status.VERIFIED, f"exit code 0, with training ended early after step {report.steps}")
