"""The part of a script's own loop that makes a step compute what one process would compute on the whole batch.

::

    before_pass()     a trial, if one is due (`loop_trials.py`)
    backward()        the loss's divisor becomes the weight of the shard's gradient (`pass_weights.py`)
    end_pass()        the pass's values are sent with the step's barrier, and its changes are undone
    merge()           every worker gives the script the values of the whole batch (`shard_outcomes.py`)

A pass therefore leaves nothing behind, and can be repeated by any worker.
"""

import itertools
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import replace
from functools import partial
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.ids import Shard
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.samples import WHOLE, ShardSamples
from orch_runtime.worker.internals.loop_body import TWO_LOADERS, Body
from orch_runtime.worker.loops import pass_weights
from orch_runtime.worker.loops.current_pass import PassReport
from orch_runtime.worker.loops.loop_guard import LoopGuard
from orch_runtime.worker.loops.loop_site import SHAPE, LoopSite, Observation, dtypes_of, is_shape, unsent_names
from orch_runtime.worker.loops.loop_trials import Experiment, LoopTrials, Untestable
from orch_runtime.worker.loops.shard_message import ShardMessage
from orch_runtime.worker.loops.shard_outcomes import OUTCOME_BYTES, Merger, named_values, starts_of
from orch_runtime.worker.loops.unprepared_weights import UnpreparedWeights
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.trials import value_merger
from orch_runtime.worker.trials.evidence import FURTHER_TRIALS, MAX_ATTEMPTS, doubtful_steps
from orch_runtime.worker.trials.findings import WEIGHED, Findings, LoopEvidence
from orch_runtime.worker.trials.merge_rules import SAMPLES, SUM
from orch_runtime.worker.trials.outcomes import Outcome
from orch_runtime.worker.variables.later_values import Place
from orch_runtime.worker.variables.pass_variables import PassVariables

TRIAL_SAMPLES = 32  # the most in the trial of a step
FIRST_TRIAL_SAMPLES = 8  # the fewest in a loop's first trial, if a shard has that many

PER_SHARD = "write run.epochs(..., loss_per_shard=True) for a loss per shard, as under DistributedDataParallel"
NO_WEIGHTS = (
    "the loss in the loop at {where} differs when its batch is divided among the workers, as with a contrastive "
    f"loss, mixup, or padding that changes the output: use {{undivided}} for the loss of the whole batch, or "
    f"{PER_SHARD}"
)
WRONG_WEIGHTS = (
    "with the weights that the loop at {where} gives to run.weigh(), the shards do not add up to the gradient of the "
    f"whole batch: remove that call, because orch finds the weights itself, or {PER_SHARD}"
)
EARLIER_RULE = (
    "the loss in the loop at {where} is a sum, or a mean over something else than samples. The release that wrote the "
    "checkpoint averaged the shards by their samples, and this one would train with the gradient of the whole batch: "
    f"start a new job for that, or {PER_SHARD} and as before"
)
NO_DIVISOR = (
    "the loss in the loop at {where} is a mean over tokens or weights, whose number orch cannot see in this pass, for "
    "example in compiled code: give that number to run.weigh() before loss.backward()"
)
NO_MEAN = (
    "run.log({name}=...) in the loop at {where} gets the value of one shard, and no rule gives that of the whole "
    'batch, so it is recorded as "{name}{suffix}": compute and log it after loss.backward()'
)
DISAGREEMENT = (
    "the workers' trials disagree on how the shards of the loop at {where} combine, so they differ in their data or "
    "settings: run the same script on the same data everywhere"
)
NO_REPLAY = (
    "the body of the loop at {where} cannot be repeated, so no trial can show how its shards combine: use a `for` "
    f"statement in a .py file, without next() in it. {TWO_LOADERS}. If the loop must stay as it is, {PER_SHARD}"
)
NO_MEMORY = (
    "the loop at {where} raises an error on a part of a shard, and two shards do not fit into memory, so no trial can "
    f"show how they combine: use more --shards, or {PER_SHARD}"
)
NEEDS_SHARD = (
    "orch: the loop at {where} works on a shard, but raises {error} on two. So it has no loss for the whole batch, and "
    "orch averages the shards, as DistributedDataParallel does"
)


class WholeBatch:
    """The coordinator of the trials, weights and merged values of a script's own loops. `run` names the job's run.

    Attributes:
        is_own_loop: Whether the script has its own loop, and not a framework's.
        may_share: Whether another worker may ever compute a batch.
        is_per_shard: Whether the script has declared that its loss is that of a shard.
    """

    def __init__(self, trials: LoopTrials, guard: LoopGuard, device: Callable[[], torch.device], run: str) -> None:
        self.trials = trials
        self.findings = Findings()
        self.is_own_loop = self.may_share = False
        self.is_per_shard = False
        self._steps = trials.steps
        self._mesh = trials.mesh
        self._guard = guard
        self.device = device
        self._run = run
        self._tried: tuple[int, LoopEvidence] | None = None  # the step of the batch's trial, and its findings
        self._is_unscheduled = False  # the batch is known to need no trial
        self._evidence = LoopEvidence()  # with which the present pass runs
        self._data: Any = None
        self._is_in_backward = False
        self._renamed: set[str] = set()  # the logged values that have had a warning
        self._site: LoopSite | None = None  # of the present trial or pass
        self._unprepared = UnpreparedWeights(trials.prepared)
        # For the next backward pass, because a loop without one has no loss to speak of:
        self._notice = self._obstacle = ""

    @property
    def is_wanted(self) -> bool:
        """Whether the script's passes need merging. A checkpoint may bring more shards than the options give."""
        return self.is_own_loop and (self.may_share or self.is_divided)

    def make_site(self, frame: FrameType, body: Body | None, names: Sequence[str] = ()) -> LoopSite:
        """Return the site of the loop that runs in `frame`. Without a `body`, its passes use the variables `names`."""
        carried = self._steps.carried.variables
        left_out = {*carried, *(() if body is None else body.targets | body.assigned_anew)}
        used = names if body is None else body.names
        variables = PassVariables(frame, used, left_out, self.trials.prepared, [self.trials.generator])
        site = LoopSite(frame, body, variables, carried)
        variables.objects.changing = self.findings.changing[site.name]
        return site

    @property
    def limit_bytes(self) -> int:
        """The most that the outcome of one pass in this process may hold."""
        return OUTCOME_BYTES // self._parts

    @property
    def is_divided(self) -> bool:
        """Whether a batch has several shards or slices."""
        return self._parts > 1

    @property
    def _parts(self) -> int:
        return self._steps.cursor.shards * self._mesh.slices

    # ---------------------------------------------------------------- the trial of a step

    def begin_batch(self) -> None:
        """Forget the trial of an earlier batch. After a `break`, the next batch has the same step."""
        self._tried = None
        self._is_unscheduled = False
        self._obstacle = ""

    def _known(self, site: LoopSite) -> LoopEvidence:
        if self._tried is not None and self._tried[0] == self._steps.next_step:
            return self._tried[1]
        known = self.findings[site.name]
        return replace(known, split=[SAMPLES], is_per_shard=True) if self.is_per_shard else known

    def is_trial_due(self, site: LoopSite, loader: Loader) -> bool:
        """Return whether this worker must run a trial before it computes a shard of the present step."""
        if self._is_unscheduled:
            return False
        steps = self._steps
        known = self.findings[site.name]
        planned = None if steps.history.training is None else steps.history.training.steps
        is_scheduled = known.wants_trial(steps.global_step, self._parts, planned) and not known.is_per_shard
        if known.run == self._run and not is_scheduled:
            self._is_unscheduled = True
            return False
        if self._parts == 1 or loader.adds_passes or self.is_per_shard or steps.cursor.size < 2:
            return False
        if self._tried is not None and self._tried[0] == steps.next_step:
            return False
        return not known.trials or loader.can_repeat_batch

    def run_trial(self, site: LoopSite, loader: Loader, start: int) -> None:
        """Test the batch at the sample offset `start`. Raises LoopError if its shards cannot give its gradient."""
        steps = self._steps
        known = self.findings[site.name]
        task = loader.task(start, 1, WHOLE)
        self._site = site
        found = self._test(site, loader, task, known)
        is_new_run = known.run != self._run
        if known.trials and is_new_run and (found.failures or known.is_per_shard):  # the script may have been edited
            known = LoopEvidence()
            found = self._test(site, loader, task, known)
        if not found.split:
            raise self._guard.wrong(self._refusal(site, known, found))
        is_from_earlier_release = steps.global_step and not self.findings.has_trained
        if is_from_earlier_release and not {SAMPLES, WEIGHED} & {*found.split}:
            raise self._guard.wrong(EARLIER_RULE.format(where=site.where))
        has_passed = found.trials > known.trials
        passed_at = steps.global_step if has_passed else found.passed_at
        self._tried = steps.next_step, replace(found, run=self._run, passed_at=passed_at)

    def _test(self, site: LoopSite, loader: Loader, task: ShardSamples, known: LoopEvidence) -> LoopEvidence:
        """Return `known` with the findings on the first samples of the batch `task`.

        A few samples are cheap, but a loss may need more, for example to pick the hardest ones. Two whole shards are
        then compared with their sum.
        """
        inconclusive = replace(known, attempts=known.attempts + 1, is_due=False)
        if site.replay is None or not site.can_replay():
            self._obstacle = NO_REPLAY.format(where=site.where)
            return inconclusive
        size = self._steps.cursor.size
        share = -(-size // self._parts)
        few = min(share, TRIAL_SAMPLES)
        if not known.attempts:  # the job's start waits for this trial, so it costs one pass. Two larger ones follow
            few = min(few, max(share // 2, FIRST_TRIAL_SAMPLES))
        cause = ""
        for count, halves in ((max(2, few), False), (min(size, 2 * share), True)):
            chosen = replace(task, chosen=tuple(range(count)))
            try:
                experiment = self.trials.experiment(site, loader, chosen, self.limit_bytes)
                return experiment.test_gradient(known, halves=halves)
            except torch.OutOfMemoryError:
                if halves and known.attempts and not known.trials:
                    self._obstacle = NO_MEMORY.format(where=site.where)
                return inconclusive
            except Untestable as error:
                self._guard.check()
                if not error.args or known.is_per_shard:
                    return inconclusive
                cause = repr(error.args[0])
        if known.trials or not known.attempts:  # the script's own pass will show whether these samples are at fault
            return inconclusive
        if self._steps.is_first and not self._steps.carried.names:
            self._notice = NEEDS_SHARD.format(where=site.where, error=cause[:200])
        return replace(inconclusive, is_per_shard=True)

    def _refusal(self, site: LoopSite, known: LoopEvidence, found: LoopEvidence) -> str:
        undivided = "--shards 1" if self._mesh.slices == 1 else "--shards 1 without --procs-per-worker"
        message = WRONG_WEIGHTS if found.is_weighed else NO_WEIGHTS
        text = message.format(where=site.where, undivided=undivided)
        return f"{text}. {doubtful_steps(known.passed_at, self._steps.global_step - 1)}" if known.trials else text

    # ---------------------------------------------------------------- a pass

    def begin_pass(self, site: LoopSite, data: Any) -> None:
        """Note that the script is about to compute the loss of `data`."""
        self._evidence = self._known(site)
        self._site = site
        self._data = data
        if (report := self.trials.current_pass.report) is not None:
            report.is_added = self._evidence.split[0] == SUM

    def backward(self, loss: Tensor | Sequence[Tensor], run: Callable[[], None]) -> None:
        """Handle ``backward()``: read the loss's divisors, and call `run` unless a trial needs no gradient."""
        report = self.trials.current_pass.report
        trial = self.trials.running
        is_in_pass = trial is not None or self._data is not None
        if report is None or not is_in_pass or self._is_in_backward:  # reentrant checkpointing nests the calls
            run()
            return
        if isinstance(loss, Tensor) and self._site is not None:
            self._obstacle = self._obstacle or self._unprepared.find_fault(self._site, self._steps.global_step, loss)
        if self._obstacle:
            raise self._guard.wrong(self._obstacle)
        if isinstance(loss, Tensor) and trial is not None:
            pass_weights.read_loss(report, loss, trial.data, None)
            trial.is_half |= loss.itemsize < 4
            trial.losses += [float(loss.detach())] if not loss.ndim else []
        elif isinstance(loss, Tensor) and self._parts > 1:
            pass_weights.read_loss(report, loss, self._data, self._evidence.counts_in_use)
            pass_weights.weigh_gradient(report, self._evidence, self._data)
        if self._notice and trial is None:
            print(self._notice, file=sys.stderr, flush=True)
            self._notice = ""
        self._is_in_backward = True
        try:
            if trial is None or trial.has_backward:
                run()
        finally:
            self._is_in_backward = False

    def end_pass(
        self, site: LoopSite, observed: Observation, loader: Loader, task: ShardSamples, *, is_first: bool
    ) -> None:
        """Queue the values of the pass over `task` for all workers. The pass's changes must have been undone.

        `is_first` says that no earlier shard of the batch has samples.
        """
        steps = self._steps
        report = self.trials.current_pass.report
        assert report is not None
        assert steps.work.task is not None
        self._data = None
        if steps.work.task.rehearsal:
            return
        message = ShardMessage(dtypes=dtypes_of(observed.places), created=observed.created)
        if observed.outcome.changes:
            message.starts = starts_of(observed.outcome.changes, site.variables.start)
        evidence = self._evidence
        if self._tried is not None and self._tried[0] == steps.next_step:
            message.weighting = evidence.weighting_checksum
            if is_first:
                message.evidence = evidence.changes_from(self.findings[site.name])
        outcome = observed.outcome
        if self._parts > 1:
            if self._needs_further_trial(site, observed.outcome, report, loader):
                evidence = self._further_trial(site, observed.outcome, loader, task, message)
            if not loader.adds_passes:
                if extremes := pass_weights.take_extremes(report, evidence):
                    outcome = replace(outcome, results={**outcome.results, **extremes})
                self._weigh(site, report, evidence, message)
        has_values = outcome.results or outcome.changes
        counted = (
            Outcome(None, outcome.results, outcome.changes, pass_weights.counts_of(report)) if has_values else None
        )
        message.parts = self.parts_of(counted, report.counted)
        self.send(task.shard, message)

    def _weigh(self, site: LoopSite, report: PassReport, evidence: LoopEvidence, message: ShardMessage) -> None:
        if pass_weights.lacks_divisor(report, evidence):
            if report.backward_calls:
                raise self._guard.wrong(NO_DIVISOR.format(where=site.where))
            report.divisor = 0.0, 1.0  # the script has skipped the shard, so its tokens are not part of the mean
        for name in pass_weights.weigh_logged(report, evidence, self._steps.cursor.size):
            if name not in self._renamed:
                self._renamed.add(name)
                result_warnings.warn(NO_MEAN.format(name=name, where=site.where, suffix=pass_weights.OF_SHARDS))
        if report.graph not in evidence.graphs and not evidence.is_per_shard:
            message.graph = report.graph
        # Trials without padding cannot tell a mean over tokens from one over samples.
        is_in_doubt = SAMPLES in evidence.split and report.weight is None and bool(report.own_weight)
        message.is_due = is_in_doubt and evidence.attempts < MAX_ATTEMPTS

    def parts_of(self, outcome: Outcome | None, samples: int) -> list[Outcome]:
        """Return the outcomes of all of the worker's processes that had samples, or nothing if none has any values."""
        if self._mesh.ranks.size == 1:
            return [] if outcome is None else [outcome]
        packed = ShardMessage([] if outcome is None else [outcome]).pack()
        slices = [
            (sent, count) for sent, count in self._mesh.gather_slices("a pass's values", (packed, samples)) if count
        ]
        if not any(sent for sent, _ in slices):
            return []
        return [
            ShardMessage.unpack(sent, self.device()).parts[0] if sent else Outcome(counts={SAMPLES: count})
            for sent, count in slices
        ]

    def send(self, shard: Shard, message: ShardMessage) -> None:
        """Queue `message` for the barrier of the present step or evaluation."""
        outcomes = self._steps.work.outcomes
        outcomes.pop(shard, None)
        if self._mesh.ranks.size > 1:  # all processes of a worker must draw the same conclusions
            everyone = self._mesh.ranks.gather(
                "a pass's findings", (message.graph, message.is_due, message.dtypes, message.created)
            )
            message.graph = max(graph for graph, *_ in everyone)
            message.is_due = any(is_due for _, is_due, *_ in everyone)
            message.dtypes = {name: dtype for _, _, dtypes, _ in everyone for name, dtype in dtypes.items()}
            message.created = {path: plan for *_, created in everyone for path, plan in created.items()}
        if packed := message.pack():
            outcomes[shard] = packed

    def received(self) -> dict[Shard, ShardMessage]:
        """Return the messages of the step or evaluation that has just been applied, in the order of the shards."""
        outcomes = self._steps.work.outcomes
        device = self.device()
        return {shard: ShardMessage.unpack(outcomes[shard], device) for shard in sorted(outcomes)}

    # ---------------------------------------------------------------- the trial of a shard

    def _needs_further_trial(self, site: LoopSite, outcome: Outcome, report: PassReport, loader: Loader) -> bool:
        evidence = self._evidence
        if site.replay is None or evidence.further_trials >= FURTHER_TRIALS or loader.is_far:
            return False
        is_settled = self._is_settled(site, outcome, report, evidence, is_sequence=loader.adds_passes)
        is_needed = not is_settled and site.can_replay()
        return (
            any(self._mesh.ranks.gather("the end of a pass's code", is_needed))
            if self._mesh.ranks.size > 1
            else is_needed
        )

    def _is_settled(
        self, site: LoopSite, outcome: Outcome, report: PassReport, evidence: LoopEvidence, *, is_sequence: bool
    ) -> bool:
        """Return whether `evidence` shows how to merge each value of a pass."""
        rules = evidence.rules(is_sequence=is_sequence)
        has_values = outcome.results or outcome.changes
        for name, value, before in named_values(outcome, site.variables.start) if has_values else ():
            if value_merger.has_one_meaning(rules.get(name), is_total=before is not None):
                continue
            test = partial(value_merger.is_settled, name, value, before, rules)
            if before is None and is_shape(value) and value[SHAPE]:
                if not evidence.about_shapes(("settled", name, *value[SHAPE]["sizes"]), test):
                    return False
            elif not (test() or value_merger.is_not_finite(value)):
                return False
        for name, logged in () if is_sequence else report.logged.items():
            if value_merger.has_one_meaning(rules.get(label := pass_weights.logged_name(name))):
                continue
            if math.isfinite(logged) and not value_merger.is_settled(label, float(logged), None, rules):
                return False
        return True

    def _further_trial(
        self, site: LoopSite, outcome: Outcome, loader: Loader, task: ShardSamples, message: ShardMessage
    ) -> LoopEvidence:
        """Test the shard `task` until the values of its pass are settled, and return the findings."""
        report = self.trials.current_pass.report
        assert report is not None
        known = found = self._evidence
        is_sequence = loader.adds_passes
        unsent = {name for names in self._mesh.ranks.gather("a shard's trial", unsent_names(outcome)) for name in names}
        count = -(-len(task.samples) // self._mesh.slices)
        if is_sequence and count == 1 and self._steps.cursor.size > 1:  # borrow the next micro-batch
            (index,) = task.samples
            task = replace(task, samples=[index, task.start + (index + 1 - task.start) % self._steps.cursor.size])
            count = 2
        with suppress(Untestable, torch.OutOfMemoryError):
            experiment = self.trials.experiment(
                site, loader, replace(task, chosen=tuple(range(count))), self.limit_bytes, unsent
            )
            for test in _sequence_tests(experiment, count) if is_sequence else _part_tests(experiment, count):
                with suppress(Untestable):
                    found = test(found)
                is_done = self._is_settled(site, outcome, report, found, is_sequence=is_sequence)
                if all(self._mesh.ranks.gather("a shard's trial", is_done)) and not is_sequence:
                    break
        self._guard.check()
        old, new = (evidence.rules(is_sequence=is_sequence) for evidence in (known, found))
        message.has_trial = True
        message.rules = {
            name: rules for name, rules in new.items() if rules != old.get(name) and (rules or name not in old)
        }
        return known.with_rules(old | message.rules, is_sequence=is_sequence)

    # ---------------------------------------------------------------- after the step

    def merge(
        self, site: LoopSite, loader: Loader, sizes: Sequence[int], places: Mapping[str, Place], *, is_own: bool
    ) -> Callable[[Mapping[str, Place]], None]:
        """Give the script the values of the step that has just been applied, whose shards had `sizes` samples.

        `is_own` says that the values in `places` come from a counted pass. The result puts the merged values into
        other places, for an iteration that has yet to run.
        """
        self._tried = self._data = self._site = None
        self.findings.has_trained = True
        if not self._steps.work.outcomes:
            return lambda places: None
        messages = self.received()
        evidence = self._adopt(site, [*messages.values()], loader)
        merger = Merger(site, evidence, self.device(), self._guard.wrong)
        parts: list[Outcome] = []
        dtypes: dict[str, str] = {}
        for shard, size in enumerate(sizes):
            message = messages.get(Shard(shard)) or ShardMessage()
            self.findings.has_merged |= bool(message.parts)
            dtypes |= message.dtypes
            merger.created |= message.created
            merger.starts.append(message.starts)
            if size:
                parts += message.parts or [Outcome(counts={SAMPLES: size})]
        results = merger.merge_sequence(parts) if loader.adds_passes else merger.merge_parts(parts)
        self._log_extremes(results)

        def assign(places: Mapping[str, Place]) -> None:
            site.assign(results, dtypes, places, self.device())

        if not (is_own and len(parts) == 1):  # otherwise the script has the batch's values, however large they are
            assign(places)
        return assign

    def _log_extremes(self, results: Mapping[str, Any]) -> None:
        """Add the logged maxima and minima among the batch's `results` to the step's and the epoch's logged values."""
        steps = self._steps
        for label, value in results.items():
            if name := pass_weights.name_logged_as(label):
                steps.history.means = {**steps.history.means, name: value}
                if not steps.guard.is_skipped:
                    steps.epoch.totals.log({name: value}, steps.cursor.size)

    def _adopt(self, site: LoopSite, messages: Sequence[ShardMessage], loader: Loader) -> LoopEvidence:
        """Add the findings in the shards' `messages` to those of the loop, and return them."""
        evidence = self._known(site)
        if not any(map(ShardMessage.has_findings, messages)):
            return evidence
        if len({message.weighting for message in messages} - {0}) > 1:
            raise self._guard.wrong(DISAGREEMENT.format(where=site.where))
        evidence = replace(self.findings[site.name], **next((one.evidence for one in messages if one.evidence), {}))
        rules = dict(evidence.rules(is_sequence=loader.adds_passes))
        for name, found in itertools.chain.from_iterable(message.rules.items() for message in messages):
            rules[name] = [rule for rule in rules.get(name, found) if rule in found] or rules.get(name, [])
        evidence = evidence.with_rules(rules, is_sequence=loader.adds_passes)
        evidence.further_trials += any(message.has_trial for message in messages)
        evidence.is_due |= any(message.is_due for message in messages)
        evidence.add_graphs([message.graph for message in messages if message.graph])
        self.findings[site.name] = evidence
        return self._known(site)


def _part_tests(experiment: Experiment, count: int) -> Iterator[Callable[[LoopEvidence], LoopEvidence]]:
    """Yield the tests of a shard: in unequal parts, and then each half twice, which tells a sum from a maximum."""
    if count > 1:
        yield lambda known: experiment.test_values(known, range(count))
    for half in filter(None, (range(count // 2), range(count // 2, count))):
        yield lambda known, half=half: experiment.test_values(known, [*half, *half], halves=True)  # type: ignore[misc]


def _sequence_tests(experiment: Experiment, count: int) -> Iterator[Callable[[LoopEvidence], LoopEvidence]]:
    """Yield tests of two micro-batches in both orders, which tell the last value from the largest, and of one twice."""
    for pair in dict.fromkeys(((0, 1 % count), (1 % count, 0), (0, 0))):
        yield lambda known, pair=pair: experiment.test_sequence(known, pair)  # type: ignore[misc]
