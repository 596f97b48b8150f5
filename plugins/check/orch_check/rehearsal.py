"""The runs of one check: how each is started, and the two undisturbed runs with which all others are compared."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from orch_check import compare, sandboxed_run
from orch_check.report import Report
from orch_check.sandboxed_run import Outcome, Setup
from orch_check.trace_files import ENDED_EARLY, FIRST_STEPS, HELD_AT_END, MAIN, PLAIN, Trace

Progress = Callable[[str, int], None]  # the name of a run, and the number of steps that it has made


@dataclass(frozen=True, slots=True)
class Options:
    """The user's choices about what a check covers and accepts."""

    steps: int | None = None
    whole: bool = False
    runs_end: bool = True  # the script's code after training may run
    can_resume: bool = True  # a checkpoint store is installed
    strict: bool = False
    tolerance: float | None = None  # None: chosen by the script's precision
    accept_shards: bool = False
    lossy: bool = False  # the chosen sync strategy or its options may compress gradients

    @property
    def first_steps(self) -> int:
        """The number of steps in which every difference has to be explained."""
        return self.steps or FIRST_STEPS


@dataclass(frozen=True, slots=True)
class Runner:
    """The starter of a check's runs."""

    setup: Setup
    options: Options
    scratch: Path
    progress: Progress

    def run(self, name: str, *, workers: bool, **orders: Any) -> Outcome:
        """Run the script in a new sandbox. `orders` are fields of :class:`Instructions`."""
        self.progress(name, 0)
        orders |= {"runs_end": self.options.runs_end, "detailed_steps": self.options.first_steps}
        progress = functools.partial(self.progress, name)
        return sandboxed_run.run(self.setup, self.scratch / "run", progress, workers=workers, **orders)


@dataclass(frozen=True)
class Rehearsal:
    """The reference run and the undisturbed job, with control runs that are made when they are first needed.

    Attributes:
        length: The instructions that make another undisturbed run as long as these two.
        report: The report to which all parts of the check add.
    """

    runner: Runner
    plain: Outcome
    calm: Outcome
    length: Mapping[str, int]
    report: Report

    @property
    def options(self) -> Options:
        return self.runner.options

    @property
    def reference(self) -> Trace:
        return self.plain.traces[PLAIN]

    @property
    def main(self) -> Trace:
        """The trace of the undisturbed job's main worker."""
        return self.calm.traces[MAIN]

    @property
    def tolerance(self) -> float:
        return self.options.tolerance or compare.default_tolerance(self.reference, self.main)

    @property
    def reaches_end(self) -> bool:
        """Whether both runs have executed the script's code after training."""
        return self.reference.held_at is None and self.main.held_at is None

    @property
    def is_whole(self) -> bool:
        """Whether both runs have made all steps of the script's training."""
        return self.reaches_end and ENDED_EARLY not in self.reference.facts

    @property
    def remedy_for_length(self) -> str:
        """The advice for a stage that lies beyond the rehearsed steps."""
        if HELD_AT_END in self.reference.facts:
            return "add --allow-end"
        if not self.options.runs_end:
            return "raise --steps, or add --allow-end"
        if self.options.steps:
            return "raise --steps"
        return "pass arguments for a short run, or add --whole"

    def run_disturbed(self, name: str, **orders: Any) -> Outcome:
        """Run a job up to the position at which the undisturbed one has ended. A new worker cannot count the steps."""
        ended_after = self.main.facts.get(ENDED_EARLY)
        end_at = self.main.steps[ended_after - 1].position if ended_after else None
        outcome = self.runner.run(name, workers=True, **{"hold_at": self.main.held_at, "end_at": end_at, **orders})
        self.report.add_warnings(outcome.warnings)
        return outcome

    @functools.cached_property
    def calm_again(self) -> Outcome:
        """A second undisturbed job."""
        return self.runner.run("two workers again, to see which files vary", workers=True, **self.length)

    @functools.cached_property
    def rounding(self) -> compare.Series:
        """The effect of other rounding on a script with a low precision, unless the user has set a tolerance."""
        if self.options.tolerance or self.tolerance == compare.TOLERANCE:
            return {}
        report = self.report
        steps = min(self.options.first_steps, report.steps)
        name = f"{report.reference} with other rounding"
        rounded = self.runner.run(name, workers=False, other_rounding=True, **self.length_of(steps))
        if rounded.failure:
            report.advice.append(f"Rounding could not be measured, because {rounded.failure}: try --tolerance.")
            return {}
        found = compare.measure_rounding(self.reference, rounded.traces.get(PLAIN, Trace()))
        limits = {name: compare.rounding_limit(found, name, steps) for name in found}
        if wider := [f"{limit:.0%} in {name}" for name, limit in limits.items() if limit > self.tolerance]:
            report.not_compared.append(
                f"differences of up to {', '.join(wider)}, which this model's rounding can cause: check it in float32"
            )
        return found

    def length_of(self, steps: int) -> Mapping[str, int]:
        """Return the instructions for an undisturbed run that repeats the first `steps` steps."""
        return {"steps": steps} if steps < len(self.reference.steps) else self.length
