"""Distributed execution of a trial, the test of whether splitting a batch changes its results.

A trial needs passes over the whole batch and over its parts. If the script draws no random numbers, training passes
over the same samples are reused. The workers compute the remaining passes in parallel, and one worker compares them.

If the results agree, the trial is done. If they differ, the cause could be the workers and not the split. For example,
one worker may be rank 0, or may be running its very first pass. So the trial is then repeated on a single worker, and
all later trials run on a single worker too.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.training import Run, adapter_session
from orch_runtime.api.trials import Evidence, Selection, StepPass, Trial, TrialPasses, TrialRun

# With these two values, a loss with random numbers of its own is hardly ever refused.
NOISE_PASSES = 3
NOISE_FACTOR = 4


class _NotComputedError(Exception):
    """Raised when the result of a pass is looked up, but no worker has computed that pass.

    To test whether splitting a batch changes its results, the workers first compute the passes that they expect to
    need. The comparison that follows may turn out to need another one.
    """


class SharedTrial:
    """One worker's share of a trial, the joint test of whether splitting a batch changes its results.

    `may_keep_whole` is false if the shards are emulated ranks, whose batches stay apart whatever the trial finds.
    """

    def __init__(self, run: Run, trial: Trial, passes: TrialPasses, *, may_keep_whole: bool) -> None:
        self._run = run
        self._session = adapter_session(run)
        self._trial = trial
        self._passes = passes
        self._may_keep_whole = may_keep_whole
        self._begun = 0  # runs on this worker

    def run(self, evidence: Evidence, step_passes: Mapping[Selection, StepPass]) -> Evidence:
        """Test, together with all other workers, whether splitting a batch changes its results.

        `evidence` holds the findings of earlier tests. Return a copy of it with the new findings added. `step_passes`
        holds this worker's training passes from the current step, which the test may reuse.
        """
        try:
            is_shared = evidence.is_shared and not evidence.obstacle
            runs = self._compute_in_advance(evidence, step_passes) if is_shared else {}
            (fields,) = self._run.map(lambda _: dataclasses.asdict(self._judge(evidence, runs)), [None])
            return Evidence(**fields)
        finally:
            self._session.report_activity("")

    def compare_workers(self, *, is_new: bool) -> None:
        """Check that all workers compute the same loss on the same samples. All workers must call this.

        `is_new` says that this worker has not been checked yet. The check is skipped if no worker is new.

        Raises:
            ConfigurationError: The losses differ by more than rounding and run-to-run noise can explain.
        """
        gather = self._run.gather
        selection = self._trial.whole[:1]
        if len(new_flags := gather(is_new)) < 2 or not any(new_flags):
            return

        def measure() -> tuple[float, float]:
            try:
                run = self._compute(selection)
            except torch.OutOfMemoryError:
                return math.nan, 0.0
            return run.loss, run.tolerance * abs(run.loss) + 1e-7

        loss, rounding = measure()
        if not _differ(gather((loss, rounding))):
            return
        noise = max(abs(loss - measure()[0]) for _ in range(NOISE_PASSES))
        if _differ(measurements := gather((loss, max(rounding, NOISE_FACTOR * noise)))):
            losses = ", ".join(f"{loss:.6g}" for loss in sorted({loss for loss, _ in measurements})[:4])
            raise ConfigurationError(
                f"the workers differ: with the same weights, samples and seeds their losses are {losses}. Each worker "
                "runs the script's set-up, so choose settings such as a search's trial outside it, and pass them "
                "as arguments"
            )

    def _compute_in_advance(
        self, evidence: Evidence, step_passes: Mapping[Selection, StepPass]
    ) -> dict[Selection, TrialRun]:
        """Distribute among the workers the passes that are needed to compare a split batch with the whole batch.

        Return the result of each pass, keyed by its samples. If any pass fails or its result cannot be sent, return an
        empty dictionary.

        The comparison needs random numbers to be replaced by constants, which is slow. So if the script is not known to
        draw any, only one pass replaces them. If that pass does draw one, all passes are repeated with constants.
        """
        is_random = evidence.is_random or any(map(_has_dropout, self._session.prepared.models))
        runs = {} if is_random else self._gather_reusable(step_passes)
        missing = [selection for selection in self._trial.selections if selection not in runs]
        missing = missing or [self._trial.whole]  # only a computed run shows whether a pass changes parameters
        watched = [self._trial.whole] if self._trial.whole in missing else missing[:1]

        def compute(selection: Selection) -> list[Any] | None:
            try:
                return self._compute(selection, intercepts=is_random or selection in watched).packed()
            except Exception:  # noqa: BLE001 - the trial on a single worker hits the error again, and handles it
                return None

        for selection, packed in zip(missing, self._run.map(compute, missing), strict=True):
            if packed is None:
                return {}
            runs[selection] = TrialRun.unpacked(packed)
        if not is_random and any(run.is_random for run in runs.values()):
            evidence.is_random = True
            return self._compute_in_advance(evidence, {})
        return runs

    def _gather_reusable(self, step_passes: Mapping[Selection, StepPass]) -> dict[Selection, TrialRun]:
        """Collect from all workers the results of this step's training passes that can be reused in a test.

        The test computes a batch whole and in parts, to see whether splitting changes the results. Training may already
        have computed some of these parts. The returned dictionary maps each such selection of samples to its results.
        """
        selections = self._trial.selections
        local_runs = [
            (selections.index(selection), step_pass.run.packed())
            for selection, step_pass in step_passes.items()
            if selection in selections and self._passes.has_samples(selection, step_pass)
        ]
        rows = [row for theirs in self._run.gather(local_runs) for row in theirs]
        return {selections[index]: TrialRun.unpacked(packed) for index, packed in rows if packed is not None}

    def _judge(self, evidence: Evidence, runs: Mapping[Selection, TrialRun]) -> Evidence:
        unused = dict(runs)

        def look_up(selection: Selection, rounding: int | None) -> TrialRun:
            if rounding is not None or selection not in unused:
                raise _NotComputedError
            return unused.pop(selection)

        try:
            if runs and not (updated := self._trial.run(evidence, look_up)).obstacle:
                return updated
        except _NotComputedError:
            pass
        evidence = dataclasses.replace(evidence, is_shared=False)
        try:
            updated = self._trial.run(evidence, self._compute)
        except torch.OutOfMemoryError:
            self._session.warn(
                "a trial has run out of the device's memory and is left out, so batches are divided only as earlier "
                "trials allow: use a smaller batch with more gradient accumulation"
            )
            return dataclasses.replace(evidence, attempts=evidence.attempts + 1, is_due=False)
        if self._trial.unrepeatable and self._may_keep_whole:  # no rule for merging such a value can be verified
            updated.rule_out(
                f"{min(self._trial.unrepeatable)} differs between equal passes (which "
                "torch.use_deterministic_algorithms(True) may prevent)"
            )
        return updated

    def _compute(self, selection: Selection, rounding: int | None = None, *, intercepts: bool = True) -> TrialRun:
        self._begun += 1
        samples = sum(len(positions) for _, positions in selection)
        self._session.report_activity(f"trial: pass {self._begun}, over {samples} of the step's samples", in_trial=True)
        return self._passes.run(selection, intercepts=intercepts, rounding=rounding)


def _differ(measured: Sequence[tuple[float, float]]) -> bool:
    """Return whether several measurements of a loss disagree.

    `measured` holds (loss, tolerance) pairs. They disagree if the highest and lowest loss are further apart than the
    largest tolerance. Losses that are NaN or infinite are ignored.
    """
    finite = [measurement for measurement in measured if math.isfinite(measurement[0])]
    return bool(finite) and max(finite)[0] - min(finite)[0] > max(tolerance for _, tolerance in finite)


def _has_dropout(model: torch.nn.Module) -> bool:
    return any(isinstance(module, torch.nn.Dropout) and module.p > 0 for module in model.modules())
