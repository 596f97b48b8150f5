"""The trials of a script's own loop, which find out how its shards' gradients and values combine.

They use the adapters' :class:`Trial`, and run its passes as replays of the loop's body. There are two occasions:

* In some steps, every worker tests the same first samples of the batch before its first pass. So all of them find the
  same way to weight their gradients, without waiting for each other.
* If a pass produces a value for which no rule is known yet, its worker tests that shard, without backward passes.

The findings depend only on the state and the samples, and travel with the shards' outcomes. So they are the same
whichever workers there are.
"""

import copy
import logging
import math
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import nullcontext, suppress
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.samples import ShardSamples
from orch_runtime.worker.data.seeds import seed_all
from orch_runtime.worker.diagnostics.other_rounding import OtherRounding
from orch_runtime.worker.internals.optimizer_steps import observed
from orch_runtime.worker.loops import pass_weights
from orch_runtime.worker.loops.current_pass import CurrentPass, PassReport
from orch_runtime.worker.loops.loop_site import NOTHING, LoopSite, Observation
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.sharded.local_mesh import LocalMesh
from orch_runtime.worker.sharded.slicing import UNSLICED
from orch_runtime.worker.state.packing import tensors_in
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.trials import divisors, outcomes
from orch_runtime.worker.trials.batch_buffers import BatchBuffers, Buffers
from orch_runtime.worker.trials.constant_randomness import HALF, constant_arrays
from orch_runtime.worker.trials.findings import WEIGHED, LoopEvidence
from orch_runtime.worker.trials.fixed_statistics import FixedStatistics
from orch_runtime.worker.trials.merge_rules import ADD, CONCATENATE, CONCATENATE_COLUMNS, MEAN, SAMPLES, SUM
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.trials.trial import NOISE_OBSTACLE, Trial
from orch_runtime.worker.trials.trial_passes import Selection, TrialRun, sandbox, sketch
from orch_runtime.worker.trials.value_merger import rule_like_loss
from orch_runtime.worker.variables import object_changes
from orch_runtime.worker.variables.later_values import Callers
from orch_runtime.worker.variables.object_changes import APPEND, COPIED_BYTES, Changes, Snapshot
from orch_runtime.worker.variables.variable_table import shown

FAILURES_TO_STOP = 3  # in a row, after earlier trials have passed: rounding must not end a long job

HIDDEN_STATE = (
    "{name} hands values of each sample from one batch to the next ({where}), as the hidden state of an RNN does, and "
    'another worker may compute those samples then: keep it in a variable of the loop, and call run.carry("{short}") '
    "before run.epochs()"
)

BATCH_BUFFER = (
    "the model computes its buffer {name} from the samples of a batch ({where}), and it would get only those of the "
    "first shard: update it after loss.backward(), use --shards 1, or write run.epochs(..., loss_per_shard=True) to "
    "keep the first shard's value, as under DistributedDataParallel"
)

logger = logging.getLogger(__name__)


class Untestable(Exception):
    """Raised if a trial's samples cannot be read, or the script fails on them."""


@dataclass(slots=True)
class TrialPass:
    """The pass of a trial that is running. The script's calls of ``backward()`` report to it."""

    has_backward: bool
    data: Any = None
    losses: list[float] = field(default_factory=list)
    is_half: bool = False  # a loss has 16 bits


@dataclass(eq=False, repr=False)
class LoopTrials:
    """The runner of the trials of a script's own loops. It is also their :class:`TrialHost`.

    Attributes:
        running: The present pass of a trial, or None.
    """

    steps: StepDriver
    prepared: Prepared
    current_pass: CurrentPass
    mesh: LocalMesh
    generator: torch.Generator

    def __post_init__(self) -> None:
        self.running: TrialPass | None = None

    def allow_extra_passes(self) -> None:
        """Do nothing, because each pass sets the step's gradients aside itself."""

    def take_gradients(self) -> list[Tensor | None]:
        return self.steps.gradients.take()

    def put_gradients(self, gradients: Sequence[Tensor | None]) -> None:
        self.steps.gradients.put(gradients)

    def seed_generators(self, seed: int) -> None:
        seed_all(seed, self.generator)

    def experiment(
        self, site: LoopSite, loader: Loader, task: ShardSamples, limit_bytes: int, unsent: Collection[str] = ()
    ) -> Experiment:
        """Read the samples that `task` has chosen, and return the experiment on them. Raises Untestable."""
        self.steps.trials += 1
        task = replace(task, slice=UNSLICED)
        try:
            samples = loader.read(task)
        except Exception as error:  # a bad sample fails again in its own pass, which reports it properly
            raise Untestable from error
        return Experiment(self, site, loader, task, samples, limit_bytes, unsent)


@dataclass
class Experiment:
    """The passes over some samples of a step, and what follows from them. Its methods may raise Untestable."""

    host: LoopTrials
    site: LoopSite
    loader: Loader
    task: ShardSamples
    samples: Sequence[Any]
    limit_bytes: int
    unsent: Collection[str]
    _statistics: FixedStatistics = field(default_factory=FixedStatistics)
    _judges_loss_only: bool | None = None
    _is_half: bool = False
    _buffers: BatchBuffers | None = None
    _changed_buffers: dict[Selection, Buffers] = field(default_factory=dict)

    # ---------------------------------------------------------------- conclusions

    def test_gradient(self, known: LoopEvidence, *, halves: bool) -> LoopEvidence:
        """Return `known` with the findings on the gradient and the values added. `split` is empty if no weights fit."""
        trial = self._trial([len(self.samples)], halves=halves)
        self._buffers = BatchBuffers(self.host.prepared)
        whole = self._run(trial.whole, has_backward=True)
        parts = {part: self._run(part, has_backward=True) for part in trial.selections if part != trial.whole}
        if WEIGHED in _counts(whole) and all(
            _counts(part).get(WEIGHED) == _counts(whole)[WEIGHED] for part in parts.values()
        ):
            return replace(known, attempts=known.attempts + 1, is_due=False, is_per_shard=True)
        counts = _additive_counts(whole, parts.values())
        candidates = [WEIGHED] if WEIGHED in _counts(whole) else [*counts, SAMPLES, SUM]
        before = known if known.trials else replace(known, split=candidates, is_weighed=candidates == [WEIGHED])
        found = self._conclude(trial, before, counts, {trial.whole: whole, **parts}, has_backward=True)
        if found.trials == known.trials or found.obstacle == NOISE_OBSTACLE:
            return replace(known, attempts=known.attempts + 1, is_due=False)
        if found.split and not known.is_per_shard:  # otherwise the loss itself is at fault
            self._check_buffers(trial.whole, parts)
        if not known.trials:
            found = _with_first_weights(found, _counts(whole))
            self._check_for_hidden_state(found, next(iter(parts.items())))
        return _confirmed(found, known)

    def test_values(self, known: LoopEvidence, positions: Sequence[int], *, halves: bool = False) -> LoopEvidence:
        """Return `known` with the findings on the values of the samples at `positions`, and of parts of them."""
        narrowed = replace(self, samples=[self.samples[position] for position in positions])
        trial = narrowed._trial([len(positions)], halves=halves)
        runs = {trial.whole: narrowed._run(trial.whole, has_backward=False)}
        runs |= {part: narrowed._run(part, has_backward=False) for part in trial.selections if part != trial.whole}
        parts = [run for selection, run in runs.items() if selection != trial.whole]
        counts = _additive_counts(runs[trial.whole], parts)
        rules = narrowed._conclude(trial, replace(known, split=[]), counts, runs, has_backward=False).part_rules
        if known.is_per_shard and not halves:
            rules |= {name: rule for name, rule in self._like_loss(parts) if rules.get(name) == []}
        return replace(known, part_rules=rules)

    def test_sequence(self, known: LoopEvidence, positions: Sequence[int]) -> LoopEvidence:
        """Return `known` with the findings on the values of the two micro-batches at `positions`, run in that order."""
        narrowed = replace(self, samples=[self.samples[position] for position in positions])
        found = narrowed._conclude(narrowed._trial([1, 1]), replace(known, whole=[SAMPLES]), [], {}, has_backward=False)
        return replace(known, sequence_rules=found.sequence_rules)

    def _trial(self, sizes: Sequence[int], *, halves: bool = False) -> Trial:
        start = Snapshot(self.site.variables.objects)
        return Trial(start, [], sizes, smallest_part=sizes[0], needs_all_values=False, needs_rules=False, halves=halves)

    def _conclude(
        self,
        trial: Trial,
        known: LoopEvidence,
        counts: Sequence[str],
        runs: dict[Selection, TrialRun],
        *,
        has_backward: bool,
    ) -> LoopEvidence:
        """Run `trial`, which gets each of `runs` once instead of computing it."""
        means = [MEAN + name for name in (WEIGHED, *counts, SAMPLES) if not name.startswith(divisors.IN_DATA)]
        trial.part_rules = [*means, ADD, SUM, CONCATENATE, CONCATENATE_COLUMNS, "max", "min"]
        unused = dict(runs)

        def compute(selection: Selection, rounding: int | None) -> TrialRun:
            if rounding is None and selection in unused:
                return unused.pop(selection)
            return self._run(selection, rounding, has_backward=has_backward)

        found = trial.run(replace(known, obstacle=""), compute)
        assert isinstance(found, LoopEvidence)
        return found

    def _like_loss(self, parts: Sequence[TrialRun]) -> Iterator[tuple[str, list[str]]]:
        results = [part.outcomes[0] for part in parts]
        changed = outcomes.changed_parts(results, Snapshot(self.site.variables.objects))
        for values in (*outcomes.result_parts(results), *(values for _, _, values in changed)):
            if len(values.values) == len(results):
                yield values.name, rule_like_loss(values, [result.loss for result in results])

    def _check_for_hidden_state(self, found: LoopEvidence, part: tuple[Selection, TrialRun]) -> None:
        """Raise LoopError if a pass depends on a variable in which the previous pass has left one row per sample."""
        selection, run = part
        by_rows = [name for name, rules in found.part_rules.items() if rules and rules[0].startswith(CONCATENATE)]
        for path, change in run.outcomes[0].changes.items():
            name = shown(path)
            if change[0] == APPEND or not any(other == name or other.startswith(f"{name}[") for other in by_rows):
                continue
            body = self.site.body
            is_variable = path == (self.site.variables.scope, name)
            with suppress(Untestable):
                with body.starting_with({name: change[1]}) if body and is_variable else nullcontext():
                    again = self._run(selection, has_backward=False, applied={path: change})
                if math.isclose(again.loss, run.loss, rel_tol=1e-7) or not self._is_repeatable(selection, run):
                    continue
            raise LoopError(HIDDEN_STATE.format(name=name, short=name.rpartition(".")[2], where=self.site.where))

    def _check_buffers(self, whole: Selection, parts: Collection[Selection]) -> None:
        """Raise LoopError if the passes over the `whole` and its `parts` have left other values in a buffer."""
        assert self._buffers is not None
        changed = self._changed_buffers
        own = self._buffers.first_differing(changed[whole], [changed[part] for part in parts])
        if name := max(self.host.mesh.ranks.gather("a trial's buffers", own)):
            raise LoopError(BATCH_BUFFER.format(name=name, where=self.site.where))

    def _is_repeatable(self, selection: Selection, run: TrialRun) -> bool:
        return math.isclose(self._run(selection, has_backward=False).loss, run.loss, rel_tol=1e-7)

    # ---------------------------------------------------------------- passes

    def _run(
        self, selection: Selection, rounding: int | None = None, *, has_backward: bool, applied: Changes | None = None
    ) -> TrialRun:
        """Run a pass for each piece of `selection`, one after the other, and undo all that they have changed.

        `applied` has changes to make first. Raises Untestable if the script raises an exception.
        """
        host = self.host
        objects = self.site.variables.objects
        undone: list[tuple[Snapshot, Changes]] = []
        results: list[Outcome] = []
        without_steps = observed(partial(_refuse_step, threading.get_ident()))
        rounded: Any = nullcontext() if rounding is None else OtherRounding(rounding)
        try:
            with host.steps.gradients.set_aside(), sandbox(host) as mode, constant_arrays(), without_steps:
                for number, positions in selection:
                    if changes := results[-1].changes if results else applied:
                        undone.append((Snapshot(objects), changes))
                        object_changes.apply(objects.table(), changes)
                    with self._statistics, rounded:
                        results.append(self._pass([number + position for position in positions], has_backward))
                gradient = self._gradient(results) if has_backward else _stand_in(results)
                if self._buffers is not None and selection not in self._changed_buffers:
                    self._changed_buffers[selection] = self._buffers.changed()
        except torch.OutOfMemoryError:
            raise
        except Exception as error:
            logger.info("event=trial-pass-failed cause=%r", repr(error))
            raise Untestable(error) from error
        finally:
            for snapshot, changes in reversed(undone):
                snapshot.restore(changes)
        return TrialRun(results, gradient, [], max(mode.tolerance, HALF * self._is_half), mode.is_random)

    def _pass(self, positions: Sequence[int], has_backward: bool) -> Outcome:
        host = self.host
        site = self.site
        assert site.replay is not None
        data = self.loader.collate(_copies([self.samples[position] for position in positions]))
        host.running = running = TrialPass(has_backward, data)
        start = Snapshot(site.variables.objects, max(COPIED_BYTES, self.limit_bytes))
        seen = [NOTHING]

        def observe(callers: Callers) -> None:
            # The places lead back to this frame, and a cycle would keep the loop's iterator alive after a `break`.
            seen[0] = replace(site.observe(callers, self.limit_bytes, start, self.unsent), places={})

        task = replace(self.task, chosen=tuple(self.task.chosen[0] for _ in positions))
        try:
            with host.current_pass.in_trial(task) as report, host.steps.carried.from_the_start():
                report.part = range(len(positions))
                site.replay(data, observe)
        finally:
            host.running = None
            start.restore({*seen[0].changed, *site.variables.changes_since(start)})
        site.variables.objects.changing.update(seen[0].changed)
        self._is_half |= running.is_half
        return _outcome(seen[0], report, running)

    def _gradient(self, results: Sequence[Outcome]) -> Tensor:
        """Return some elements of the gradient, from all of the worker's processes.

        If the first pass leaves them all at zero, as when only a table or an embedding is trained, the loss stands in.
        """
        prepared = self.host.prepared
        handles = [state.handle for state in prepared.partitioned.values()]
        trained = [
            one for one in prepared.parameters if one.requires_grad and not any(one is other for other in handles)
        ]
        own = sketch([_dense_gradient(parameter) for parameter in trained])
        gradient = torch.cat(self.host.mesh.ranks.gather("a trial", own))
        if self._judges_loss_only is None:
            self._judges_loss_only = not gradient.any()
        return _losses(results) if self._judges_loss_only else gradient


def _refuse_step(thread: int, optimizer: torch.optim.Optimizer) -> None:
    """End a trial's pass that would change the weights, because it has skipped its backward pass."""
    if threading.get_ident() == thread:
        raise RuntimeError(f"{type(optimizer).__name__}.step() before loss.backward()")


def _dense_gradient(parameter: Tensor) -> Tensor:
    local = local_shards.local(parameter)
    if parameter.grad is None or parameter.grad.is_sparse:
        return local.new_zeros(()).expand_as(local)
    return local_shards.local(parameter.grad)


def _losses(results: Sequence[Outcome]) -> Tensor:
    return torch.tensor([sum(result.loss or 0.0 for result in results)], dtype=torch.float64)


def _stand_in(results: Sequence[Outcome]) -> Tensor:
    """Return a gradient for passes without one, which is the sum of those of their parts."""
    return torch.tensor([sum(result.size for result in results)], dtype=torch.float64)


def _copies(samples: list[Any]) -> list[Any]:
    """Return copies of `samples` where possible, because collate functions often modify their input."""
    with suppress(TypeError, RuntimeError):
        return [*map(_copy, samples)]
    return samples


def _copy(sample: Any) -> Any:
    """Return a deep copy of `sample`, without the rest of a data set's tensor of which it holds a view."""
    views = {id(tensor): tensor.clone() for tensor in tensors_in([sample])}
    return copy.deepcopy(sample, views)


def _outcome(seen: Observation, report: PassReport, running: TrialPass) -> Outcome:
    logged = {pass_weights.logged_name(name): value for name, value in report.read_logged().items()}
    loss = sum(running.losses) if running.losses else None
    return Outcome(loss, {**seen.outcome.results, **logged}, seen.outcome.changes, pass_weights.counts_of(report))


def _counts(run: TrialRun) -> dict[str, float]:
    return dict(run.outcomes[0].counts)


def _additive_counts(whole: TrialRun, parts: Collection[TrialRun]) -> list[str]:
    """Return the names of the divisors and counts for which the parts add up to the whole. A constant does not."""
    return [
        name
        for name, count in _counts(whole).items()
        if name not in (SAMPLES, WEIGHED)
        and count
        and math.isclose(count, sum(_counts(part).get(name, math.nan) for part in parts), rel_tol=1e-3)
    ]


def _with_first_weights(found: LoopEvidence, counts: dict[str, float]) -> LoopEvidence:
    """Return the findings of a loop's first conclusive trial, with the choices that all later steps must keep."""
    in_graph = [name for name in found.split if name.startswith(divisors.IN_GRAPH)]
    if SAMPLES in found.split:  # a count in the data may then agree by chance
        per_sample = {name: counts[name] / counts[SAMPLES] for name in in_graph}
        return replace(found, split=[*in_graph, SAMPLES], per_sample=per_sample)
    in_data = [name for name in found.split if name.startswith(divisors.IN_DATA)]
    if in_graph:
        return replace(found, split=[*in_graph, *(name for name in in_data if counts[name] == counts[in_graph[0]])])
    return replace(found, split=[name for name in found.split if name not in in_data] or in_data)


def _confirmed(found: LoopEvidence, known: LoopEvidence) -> LoopEvidence:
    """Return `found`, unless it rules out what earlier trials have accepted and the next steps must confirm that."""
    has_lost_rule = any(rules and not found.part_rules[name] for name, rules in known.part_rules.items())
    if known.trials and (has_lost_rule or not found.split) and known.failures + 1 < FAILURES_TO_STOP:
        return replace(known, attempts=found.attempts, failures=known.failures + 1, is_due=True)
    return replace(found, failures=0)
