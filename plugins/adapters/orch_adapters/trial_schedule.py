"""Scheduling of trials, which test in certain steps whether splitting a batch among workers changes the results."""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, NoReturn

from orch_adapters.batch_order import OpaqueOrder
from orch_adapters.idle_warning import NO_SPEED, IdleWarning
from orch_adapters.main_worker.statements import MainStatements
from orch_adapters.notices import Notices, say
from orch_adapters.shared_trial import SharedTrial
from orch_adapters.step_layout import StepLayout
from orch_runtime.api.training import Run, adapter_session
from orch_runtime.api.trials import (
    FIRST_TRIALS,
    FURTHER_TRIALS,
    Division,
    Evidence,
    Outcome,
    Piece,
    RunPieces,
    Selection,
    StepPass,
    Trial,
    TrialPasses,
    TrialRun,
    doubtful_steps,
)
from orch_runtime.api.variables import (
    DormantContainers,
    IndirectState,
    Path,
    ScriptObjects,
    Snapshot,
    Table,
    advanced,
    idle_iterators,
    listed,
)

REPORTED_TRIAL_S = 1.0  # a trial that takes longer gets a line of output


class TrialSchedule:
    """A scheduler that tests in certain steps whether batches can be split among workers, and keeps the findings.

    Attributes:
        site: The name of the current training loop. A script may have several loops, and each has its own findings.
    """

    def __init__(
        self,
        run: Run,
        layout: StepLayout,
        *,
        objects: ScriptObjects,
        dormant: DormantContainers,
        indirect_state: IndirectState,
        main_statements: MainStatements,
        notices: Notices,
        idle_warning: IdleWarning,
        make_piece: Callable[[Any, int, int], Piece],
    ) -> None:
        self._run = run
        self._session = adapter_session(run)
        self._layout = layout
        self._objects = objects
        self._dormant = dormant
        self._indirect_state = indirect_state
        self._main_statements = main_statements
        self._notices = notices
        self._idle_warning = idle_warning
        self._make_piece = make_piece
        self.site = ""
        self._evidence: dict[str, Evidence] = defaultdict(Evidence)
        self._is_compared = False  # whether this process's loss was compared with the other workers'
        self._step_passes: dict[Selection, StepPass] = {}  # of a step that has a trial
        self._iterators: tuple[Table, Mapping[Path, object]] = Table(), {}  # at the start of such a step

    @property
    def evidence(self) -> Evidence:
        """The findings so far on whether the current training loop's batches can be split among workers."""
        return self._evidence[self.site]

    def decide(self, micro_batches: int, shards: int) -> Division:
        """Choose how to assign a step's micro-batches to shards, for example whole or split into parts.

        Both arguments are counts. A way of dividing is chosen only if it is known to give the same results as one
        process.
        """
        return self.evidence.division(micro_batches, shards)

    def due_samples(self) -> list[list[Any]]:
        """Return the samples with which this step should test whether splitting a batch changes its results.

        The result has one list of samples for each of the step's first one or two micro-batches. It is empty if no test
        is due in this step. Call this before the step's passes. :mod:`.trial` describes the test.
        """
        loader = self._layout.loader
        evidence = self.evidence
        step = self._run.step
        self._iterators = Table(), {}
        parts = max(self._run.shards, self._layout.ranks)
        if parts == 1 or not evidence.wants_trial(step, parts, self._session.planned_steps):
            return []
        is_late = evidence.trials >= FIRST_TRIALS
        needs_merge_rules = bool(self._layout.ranks) and not is_late  # ranks divide a step whatever the evidence is
        if not evidence.can_divide(loader.accumulation) and not needs_merge_rules:
            return []
        if is_late and not loader.can_repeat_batch:
            return []
        sizes = (
            [len(span.positions) for span in self._layout.spans()[0][: self._layout.micro_batches]]
            if self._layout.ranks
            else self._layout.sizes
        )
        sizes = sizes[:2]
        if len(sizes) < min(2, loader.accumulation):
            return []
        if not evidence.attempts:
            self._announce_trials()
        self._dormant.compare()
        table = Table(self._objects.table().entries | self._indirect_state.iterators.entries)
        if marks := idle_iterators(table):
            self._iterators = table, marks
        return self.samples(sizes)

    def samples(self, sizes: Sequence[int]) -> list[list[Any]]:
        """Return the samples of each of the step's first micro-batches, which have these `sizes`."""
        samples = self._layout.loader.samples(self._session.batch_start, sum(sizes))
        return [samples[start:stop] for start, stop in pairwise((0, *accumulate(sizes))) if stop > start]

    def compute_undivided(self, run_pieces: RunPieces, *, has_had_trial: bool) -> list[Outcome] | None:
        """Compute the step's values once more on one worker, because no verified rule merges those of its shards.

        A trial first looks for such rules, so that later steps need not do this. All workers must call the method.
        It returns each micro-batch's outcome, or None if they cannot be sent.
        """
        samples = self.samples(self._layout.sizes)
        if not has_had_trial and self.evidence.further_trials < FURTHER_TRIALS:
            self.evidence.further_trials += 1
            self.run_trial(samples[:2], run_pieces)
        passes = self.passes(samples, run_pieces)
        whole = tuple(enumerate(range(len(micro_batch)) for micro_batch in samples))
        self._session.note_trial()
        with self._main_statements.in_trial():
            (packed,) = self._run.map(lambda _: passes.run(whole, intercepts=False).packed(), [None])
        return None if packed is None else TrialRun.unpacked(packed).outcomes

    def advanced_iterators(self) -> str:
        """Return the comma-separated names of the script's own iterators that were read during this step.

        Code that reads an iterator cannot be run once per shard. orch checks for this only in the steps in which it
        tests whether batches can be split. In other steps the result is "".
        """
        return listed(advanced(*self._iterators))

    def keep_whole(self, obstacle: str) -> None:
        """Stop splitting batches among workers. The text `obstacle` gives the reason, for messages to the user.

        If this step was going to test whether batches can be split, that test is cancelled. If the step is split
        already, the job ends. All workers must call this method.
        """
        was_divided = self.evidence.division(len(self._layout.sizes), self._run.shards) is not Division.NONE
        if was_divided and not self._layout.ranks:
            self._refuse_division(f"{obstacle}, which is wrong in a divided batch")
        self.evidence.rule_out(obstacle)
        self._step_passes = {}
        if not self._layout.ranks:
            self._idle_warning.report(obstacle, remedy=NO_SPEED)

    def record_pass(self, pieces: Sequence[Piece], outcomes: list[Outcome]) -> None:
        """Keep the results of the training pass that has just run, so that this step's trial can reuse them.

        A trial tests whether splitting a batch among workers changes the results.
        """
        if (step_pass := StepPass.of(self._session.prepared, pieces, outcomes)) is not None:
            selection = tuple(span.within(self._layout.sizes) for span in self._layout.spans_of_pass())
            self._step_passes[selection] = step_pass

    def passes(self, samples: Sequence[Sequence[Any]], run_pieces: RunPieces) -> TrialPasses:
        """Return an object that runs forward and backward over subsets of `samples` without affecting training.

        `samples` has a list for each micro-batch.
        """
        loader = self._layout.loader
        return TrialPasses(
            self._session,
            samples,
            lambda subset, number: self._make_piece(loader.collated(subset), len(subset), number),
            run_pieces,
        )

    def run_trial(self, samples: Sequence[Sequence[Any]], run_pieces: RunPieces) -> None:
        """Compute `samples` both whole and in parts, to test whether batches may be split into shards.

        All workers must call this. Afterwards, all have the same findings in :attr:`evidence`.
        """
        if self._run.step_is_skipped:  # its samples would prove nothing
            self._step_passes = {}
            return
        loader = self._layout.loader
        before = self.evidence
        self._session.note_trial()
        began = time.monotonic()
        trial = Trial(
            Snapshot(self._objects),
            [buffer.name for buffer in self._session.prepared.buffers],
            [*map(len, samples)],
            smallest_part=sum(self._layout.sizes) // self._run.shards,
            needs_all_values=loader.is_single,
        )
        passes = self.passes(samples, run_pieces)
        shared = SharedTrial(self._run, trial, passes, may_keep_whole=not self._layout.ranks)
        with self._main_statements.in_trial():
            shared.compare_workers(is_new=not self._is_compared)
            with self._session.outputs.in_trial():
                after = self._evidence[self.site] = shared.run(before, self._step_passes)
        self._is_compared = True
        self._step_passes = {}
        if (took_s := time.monotonic() - began) >= REPORTED_TRIAL_S:
            say(self._run, f"trial {after.attempts} took {took_s:.1f} s")
        if not self._layout.ranks:
            self._report_findings(before, after)

    def state_dict(self) -> dict[str, Any]:
        """Return, for each training loop that has been tested, the findings on whether its batches can be split."""
        return {site: dict(vars(evidence)) for site, evidence in self._evidence.items() if evidence.attempts}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._evidence = defaultdict(Evidence, {site: Evidence(**fields) for site, fields in state.items()})

    def _refuse_division(self, problem: str) -> NoReturn:
        steps = doubtful_steps(self.evidence.passed_at, self._run.step)
        self._session.refuse(f"{problem}. {steps}, and keep the batches whole with --shards 1")

    def _announce_trials(self) -> None:
        purpose = (
            "how the values of parts of a batch combine" if self._layout.ranks else "whether workers may share a batch"
        )
        self._notices.inform(
            f"trials check {purpose}: the first {FIRST_TRIALS} steps, and steps 10, 20, 40 and so on, compute some "
            f"samples again and take longer"
        )

    def _report_findings(self, before: Evidence, after: Evidence) -> None:
        """Report the problems found by the latest test of whether splitting a batch changes its results.

        `before` and `after` are the findings without and with that test. It may show that earlier steps split their
        batches although this changed the results, which ends the job. It may also show that a batch cannot be split
        enough to keep all workers busy.
        """
        division = before.division(len(self._layout.sizes), self._run.shards)
        if before.trials >= FIRST_TRIALS and (refuted := after.refutes(before, division)):
            self._refuse_division(f"{refuted} of step {self._run.step} differs when the batch is divided among workers")
        if after.trials > before.trials:
            after.passed_at = self._run.step
        if after.obstacle and not after.uses_all(len(self._layout.sizes), self._run.shards):
            self._idle_warning.report(after.obstacle)
        elif after.trials <= FIRST_TRIALS and (size := sum(self._layout.sizes)) < self._run.shards:
            too_few = f"a step has {size} sample{'s' * (size > 1)} for {self._run.shards} shards"
            is_opaque = isinstance(self._layout.loader.dataset, OpaqueOrder)  # its samples are whole batches
            self._idle_warning.report("the loader gives whole batches" if is_opaque else too_few)
        elif after.has_given_up:
            self._idle_warning.report(f"{after.attempts} trials had no finite gradient other than zero")
