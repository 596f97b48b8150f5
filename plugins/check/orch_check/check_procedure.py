"""The procedure of a check: which runs it makes, and what it concludes from them."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from orch_check import compare, report, sandbox, sandboxed_run
from orch_check.compare_files import compare_files
from orch_check.report import NOT_CHECKED, SCRIPT_FAILS, Error, Report
from orch_check.sandboxed_run import Outcome, Setup
from orch_check.trace_files import ACCELERATED, MAIN, PLAIN, REPLACEMENT, SAVED, Trace

KILL_AFTER = 4  # the framework adapters split batches only after the first three steps
STEPS_AFTER_KILL = 3  # a shorter script is killed earlier, to leave these
WEIGHT_SCALES = (1.001, 0.999, 1.002)  # several, because a repeated run may meet a tie of its own
HINTS = {
    sandbox.OVERLAY: "The check gives it no network: if it downloads or streams something, add --allow-network.",
    sandbox.READ_ONLY: "Here the check lets it write only below the working directory: give it relative output paths.",
}

Progress = Callable[[str, int], None]  # the name of a run, and the number of steps that it has made
Rounding = Callable[[], compare.Series]  # measures the effect of rounding when it is first called


@dataclass(frozen=True, slots=True)
class Check:
    setup: Setup
    scratch: Path
    progress: Progress
    steps: int
    tolerance: float | None  # None: chosen by the script's precision
    accept_shards: bool
    lossy: bool  # the chosen sync strategy or its options may compress gradients

    def perform(self) -> Report:
        """Run the script under plain Python, on two workers and with a kill, and return the comparison's report."""
        result = Report(self.setup.isolation)
        plain = self._run("plain Python", workers=False)
        if error := self._plain_error(plain):
            result.error = error
            return result
        calm = self._run("two workers", workers=True)
        mistakes = {name: message for trace in calm.traces.values() for name, message in trace.mistakes.items()}
        if slow := mistakes.pop("EXCHANGES", ""):  # which gives the right result
            result.advice.append(f"{slow[0].upper()}{slow[1:]}.")
        result.findings += map(report.port_finding, mistakes.values())
        if error := _job_error(calm):
            result.error = error
            return result
        reference, main = plain.traces[PLAIN], calm.traces[MAIN]
        result.steps = len(main.steps)
        result.tolerance = tolerance = self.tolerance or compare.default_tolerance(reference, main)
        logged = {name for step in reference.steps for name in step.logged if not name.endswith("(optimizer)")}
        result.compared = [compare.GRADIENTS, compare.WEIGHTS, "learning rates"]
        result.compared += sorted(name for name in logged if not compare.MEASUREMENT.search(name))
        if all(map(compare.MEASUREMENT.search, logged)):
            result.not_compared.append(
                "losses and metrics, because the script logs none in these steps: log more often"
            )
        rounding = functools.cache(lambda: self._measure_rounding(result, reference))
        self._check_kill(result, calm, tolerance, rounding)
        self._check_shards(result, reference, main, tolerance, rounding)
        if tolerance >= compare.USELESS:
            result.not_compared.append("plain Python with two workers, because --tolerance accepts almost any result")
        return result

    def _measure_rounding(self, result: Report, reference: Trace) -> compare.Series:
        """Return the effect of other rounding on a script with a low precision, unless the user has set a tolerance."""
        if self.tolerance or result.tolerance == compare.TOLERANCE:
            return {}
        rounded = self._run("plain Python with other rounding", workers=False, other_rounding=True)
        if rounded.failure:
            result.advice.append(f"Rounding could not be measured, because {rounded.failure}: try --tolerance.")
            return {}
        found = compare.measure_rounding(reference, rounded.traces.get(PLAIN, Trace()))
        limits = {name: compare.rounding_limit(found, name, result.steps) for name in found}
        if wider := [f"{limit:.0%} in {name}" for name, limit in limits.items() if limit > (result.tolerance or 0.0)]:
            result.not_compared.append(
                f"differences of up to {', '.join(wider)}, which this model's rounding can cause: check it in float32"
            )
        return found

    def _check_kill(self, result: Report, calm: Outcome, tolerance: float, rounding: Rounding) -> None:
        main = calm.traces[MAIN]
        saves = [trace.facts[SAVED] for trace in calm.traces.values() if SAVED in trace.facts]
        result.saved_after = min(saves, default=None)
        result.killed_after = after = _kill_step(main, result.saved_after)
        if main.stopped_at and not (saves and min(saves) < after):
            result.advice.append(report.NO_SAVE.format(steps=STEPS_AFTER_KILL + 1))
        stop_at = main.stopped_at or (2**62, 0)
        killed = self._run(
            f"two workers, w0 killed after step {after}", workers=True, kill_after=after, stop_at=stop_at
        )
        if killed.setup_error:
            result.findings.append(report.setup_finding(killed.setup_error, killed.output))
            return
        positions = {step.position for step in main.steps[after + 1 :]}  # the survivor finishes the open step alone
        comparison = compare.Comparison()
        if killed.traces.get(MAIN, Trace()).steps:
            comparison = compare.compare_kill(calm.traces, killed.traces, tolerance, ended=not killed.failure)
        if comparison.differences and not killed.failure and ACCELERATED in main.facts:
            comparison = compare.compare_kill(calm.traces, killed.traces, tolerance, rounding())
        result.not_compared += comparison.not_compared
        if comparison.differences or killed.failure:
            result.findings.append(report.kill_finding(comparison, killed.failure, killed.output, lossy=self.lossy))
        elif positions.isdisjoint(step.position for step in killed.traces.get(REPLACEMENT, Trace()).steps):
            result.error = Error(
                NOT_CHECKED,
                "The kill could not be tested, because the replacement worker made no step before the run ended: let "
                "the script train longer, or raise --steps.",
            )
        else:
            self._check_files(result, calm, killed)

    def _check_files(self, result: Report, calm: Outcome, killed: Outcome) -> None:
        comparison = compare_files(calm.files, killed.files, result.steps)
        if comparison.differences:
            again = self._run("two workers again, to see which files vary", workers=True)
            if error := _job_error(again):
                result.error = error
                return
            comparison = compare_files(calm.files, killed.files, result.steps, again.files)
        result.files = sorted(calm.files)
        result.not_compared += comparison.not_compared
        if result.saved_after is not None and not calm.files:
            result.not_compared.append(report.NO_FILES)
        if comparison.differences:
            result.findings.append(report.file_finding(comparison))

    def _check_shards(
        self, result: Report, reference: Trace, main: Trace, tolerance: float, rounding: Rounding
    ) -> None:
        comparison = compare.compare_shards(reference, main, tolerance)
        if comparison.differences:
            comparison = compare.compare_shards(reference, main, tolerance, rounding=rounding())
        if comparison.differences:
            varied = self._run("plain Python with other random numbers", workers=False, other_random_numbers=True)
            if error := self._plain_error(varied):
                result.error = error
                return
            comparison = compare.compare_shards(reference, main, tolerance, varied.traces[PLAIN], rounding())
        if tolerance == compare.TOLERANCE and not self.lossy and (step := compare.step_of_tie(comparison)):
            comparison = self._without_tie(step, tolerance) or comparison
        result.not_compared += comparison.not_compared
        result.ignored += comparison.ignored
        if comparison.differences:
            finding = report.shard_finding(comparison, main, lossy=self.lossy, accepted=self.accept_shards)
            result.findings.append(finding)
        elif not compare.start_alike(reference, main):
            result.error = Error(NOT_CHECKED, "The dependence on the number of shards could not be tested.")

    def _without_tie(self, step: int, tolerance: float) -> compare.Comparison | None:
        """Repeat both runs from slightly scaled weights, and return their comparison if they agree in every step.

        The data stays the same, so a dependence on the shards returns in `step`, whereas a tie does not.
        """
        for scale in WEIGHT_SCALES:
            plain = self._run(f"plain Python with weights times {scale}", workers=False, weight_scale=scale)
            job = self._run(f"two workers with weights times {scale}", workers=True, weight_scale=scale)
            if self._plain_error(plain) or _job_error(job):
                break
            traces = plain.traces[PLAIN], job.traces[MAIN]
            again = compare.compare_shards(*traces, tolerance)
            if not compare.start_alike(*traces) or any(found.step == step for found in again.differences):
                break
            if not again.differences and not again.inconclusive:
                note = report.TIE.format(step=step, scale=scale)
                again.not_compared.append(note)
                again.ignored.append(note)
                return again
        return None

    def _run(self, name: str, *, workers: bool, **orders: Any) -> Outcome:
        self.progress(name, 0)
        folder = self.scratch / "run"
        return sandboxed_run.run(
            self.setup, folder, lambda step: self.progress(name, step), workers=workers, steps=self.steps, **orders
        )

    def _plain_error(self, plain: Outcome) -> Error | None:
        if plain.failure:
            setup = self.setup
            hint = "" if setup.network and setup.isolation == sandbox.OVERLAY else HINTS.get(setup.isolation, "")
            if "No module named 'orch'" in plain.output:
                hint = "orch's Python package is called orch_core: write `import orch_core as orch`."
            message = f"The script fails under plain Python, so nothing was checked: {plain.failure}. {hint}"
            return Error(SCRIPT_FAILS, message.strip(), plain.output)
        if not plain.traces.get(PLAIN, Trace()).steps:
            message = "The script ends without a step of a torch.optim.Optimizer: give it arguments that make it train."
            return Error(NOT_CHECKED, message, plain.output)
        return None


def _kill_step(main: Trace, saved_after: int | None) -> int:
    """Return the step after which to kill the main worker: later than the first save, if enough steps remain."""
    first = next(number for number, step in enumerate(main.steps, 1) if step.position[0] >= 0)
    latest = len(main.steps) - STEPS_AFTER_KILL
    usual = max(first, min(first - 1 + KILL_AFTER, latest))
    return saved_after + 1 if saved_after is not None and usual <= saved_after < latest else usual


def _job_error(job: Outcome) -> Error | None:
    if job.failure:
        message = f"The script runs under plain Python, but not on two workers: {job.failure}. Fix the error above."
        return Error(NOT_CHECKED, message, job.output)
    if any(not worker.endswith(".1") for worker in job.traces):
        message = "A worker has died in the job without a kill. Check that this machine has memory for two workers."
        return Error(NOT_CHECKED, message, job.output)
    if all(step.position[0] < 0 for step in job.traces.get(MAIN, Trace()).steps):
        message = (
            "None of the script's first optimizer steps is made on orch: loop over run.epochs() or use a supported "
            "framework (docs/reference/training-api.md). If other steps come before its training, raise --steps."
        )
        return Error(NOT_CHECKED, message)
    return None
