"""Execution of the training steps of a framework such as Lightning or the Hugging Face Trainer.

Batches are split into shards only if trials, which compare split and unsplit batches, show that it is safe.

::

    for batch in training.batches(loader):              one optimizer step
        outcomes = training.compute(batch, compute)     the passes and the exchange; `.grad` is that of one process
        for outcome in outcomes:                        one for each micro-batch
            training.apply(outcome)                     the script's objects change as in one process

When a pass ends, its changes to the script's objects are recorded and undone. They are sent to all workers with the
gradients, as part of the pass's *outcome*, which also has its loss and logged values. So a pass can safely be repeated.
And every worker ends the step with the same objects, even if it has computed no shard.

:class:`Training` runs the passes, and uses four modules in this order. :mod:`.step_layout` assigns samples to passes.
:mod:`.outcome_exchange` sends the outcomes. :mod:`.trial_schedule` runs a trial if one is due. :mod:`.outcome_merger`
merges the outcomes.
"""

import functools
import math
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import replace
from types import FrameType
from typing import Any

from torch import OutOfMemoryError, nn
from torch.utils.data import Dataset

from orch_adapters.collectives import group_test
from orch_adapters.collectives.calls import Collectives
from orch_adapters.collectives.influence import InfluenceTest
from orch_adapters.collectives.rank_values import RankValues
from orch_adapters.counted_iterators import CountedIterators
from orch_adapters.early_evaluation import EarlyEvaluation
from orch_adapters.histories import Histories
from orch_adapters.idle_warning import IdleWarning
from orch_adapters.job_setup import end_setup
from orch_adapters.job_setup.decisions import decide
from orch_adapters.main_worker import single_writes
from orch_adapters.main_worker.reports import MissedReports
from orch_adapters.main_worker.statements import MainStatements
from orch_adapters.micro_batches import StreamMicroBatches, can_serve_ranks, make_loader
from orch_adapters.notices import Notices
from orch_adapters.order_generators import agree_on_order, keeps_workers, knows_persistence
from orch_adapters.outcome_exchange import PLAIN_DATA, OutcomeExchange
from orch_adapters.outcome_merger import THE_LOSS, OutcomeMerger
from orch_adapters.process_count import check_shards, of_command
from orch_adapters.shared_trial import NOISE_FACTOR
from orch_adapters.stand_ins import TOO_LARGE, UNSENT_VARIABLE, StandIns, for_sending
from orch_adapters.step_layout import MicroBatchLoader, StepLayout
from orch_adapters.trial_schedule import TrialSchedule
from orch_adapters.world_size import check_splits
from orch_core.contracts.errors import NeedsTorchrun
from orch_runtime.api.script_source import is_own
from orch_runtime.api.training import (
    Batch,
    Generators,
    Run,
    adapter_session,
    current,
    device_generator_state,
    seed_of,
    set_device_generator_state,
)
from orch_runtime.api.trials import (
    FIRST_TRIALS,
    SAMPLES,
    Division,
    Outcome,
    Piece,
    RunPieces,
    count_tokens,
    joined,
    sandbox,
    summed,
)
from orch_runtime.api.variables import (
    BIND,
    OVERWRITE,
    UNSENDABLE,
    IndirectState,
    Path,
    RebuiltState,
    ScriptObjects,
    Snapshot,
    apply,
    detached,
    listed,
    scopes_of,
    undoable,
)

READS_ITERATOR = "the loss reads the iterator"
UNVERIFIED_OVER_RANKS = (
    "{name} was computed on each rank's batch, and orch could not verify how they combine, so it may differ from that "
    "of torchrun"
)
NOT_MERGED = (
    "{name} was computed on parts of a batch, and neither a sum, a mean nor another worker can give its value for the "
    "whole batch: keep the batches whole with --shards 1"
)
PARTLY_SKIPPED = (
    "the script has skipped a part of the batch of step {step}, where one process would skip all of it or nothing. No "
    "update was made for it: resume the job with --shards 1, which keeps the batches whole"
)
STALE_ITERATOR = (
    "{obstacle}, whose position orch can neither restore nor hand to another worker, so training would continue with "
    "other samples. Put these samples into the training data set, or choose them by the step's number"
)
ROUNDING_FACTOR = 10  # times a trial's tolerance, for a comparison that does not measure the rounding noise
SECOND_TRAINING = "the script trains a second time, but a job is one training: start a job for each, such as each seed"

#: Runs forward and backward for one piece. It also gets all pieces of the pass. Returns the loss and the results.
Compute = Callable[[Piece, Sequence[Piece]], tuple[float | None, Mapping[str, Any]]]


def start() -> Run:
    """Return this worker's `Run` object, as ``orch.init()`` does, but without seeding the random generators."""
    session = adapter_session()
    if session.spec.procs_per_worker > 1:
        raise NeedsTorchrun(
            "--procs-per-worker does not work with the Trainer, Accelerate or Lightning yet: leave it out, or write "
            "the loop by hand and shard the model over run.mesh()"
        )
    session.begin()
    of_command(session)  # decided now, while the script's own thread is in its set-up
    return current()


def ranks_of(run: Run) -> int:
    """Return the number of torchrun processes that the job emulates, each with its own batches.

    Return 0 if the job emulates a single process, whose batches are split among the workers.
    """
    return of_command(adapter_session(run))


class Training:
    """The object through which a framework's adapter runs training steps on orch.

    Its `state_dict` holds what orch has found out about whether batches can be split among workers.

    Attributes:
        count: A function that counts things in a batch, such as the tokens over which a loss may be averaged.
        weigh_rank: A function that takes the micro-batches of one emulated torchrun rank, and returns the weight of
            that rank's gradient. It returns None if all ranks count equally.
        declared: The adapter's rules, such as sum or mean, for merging values across shards, by the value's name.
        merges_results: Whether this object merges results, such as logged values, across a micro-batch's parts. If
            False, it reports the first part's results, and leaves the merging to the adapter.
        collectives: The record of the script's calls that would combine values across ranks.
        stand_ins: The stand-ins for the values that passes have stored, and that could not be sent.
        iterators: The script's own iterators whose positions are part of the training state.
    """

    def __init__(self, run: Run, frame: FrameType | None) -> None:
        self.run = run
        self.session = adapter_session(run)
        if self.session.has_ended:
            raise NeedsTorchrun(SECOND_TRAINING)
        self.layout = StepLayout(run, ranks_of(run))
        self.objects = ScriptObjects(scopes_of(frame))
        self.iterators = CountedIterators(self.session.spec.seed)
        self.notices = Notices(run)
        self.state = RebuiltState(self.objects, self.session.warn)
        self.reports = MissedReports(self.session, self.state)
        self._indirect_state = IndirectState(self.objects)
        self.main_statements = MainStatements(self.session, self.objects, self.state, self._indirect_state)
        knows_persistence(self.session)  # before the first checkpoint, which must have the answer
        self.histories = Histories(self.session, self.objects)
        self.collectives = Collectives(self.session)
        self.count: Callable[[Any], Mapping[str, float]] = count_tokens
        self.weigh_rank: Callable[[Sequence[Piece]], float | None] = lambda pieces: None
        self.declared: dict[str, list[str]] = {}
        self.merges_results = True
        self.shares_evaluations = True
        self.is_sharing_evaluation = False
        self._own_losses: list[float] = []  # of the present step, in `compute_alone`
        self._computed_steps = 0  # the job's first steps, without a gap, in which this process has run a pass
        self._compute: Compute | None = None  # of the present step
        self._counts: list[Mapping[str, float]] = []  # of its micro-batches
        self.stand_ins = StandIns(self.session)
        self._loaded_stand_ins: list[Path] = []  # that the script's variables still lack
        self._opened = 0  # the number of steps that this process has begun
        self.idle_warning = IdleWarning(self.notices, self.collectives)
        self.trials = TrialSchedule(
            run,
            self.layout,
            objects=self.objects,
            dormant=self.state.dormant,
            indirect_state=self._indirect_state,
            main_statements=self.main_statements,
            notices=self.notices,
            idle_warning=self.idle_warning,
            make_piece=self._piece,
        )
        self.exchange = OutcomeExchange(run, self.trials.advanced_iterators, self.collectives)
        self._merger = OutcomeMerger(self.layout, self.declared)
        self.early_evaluation = EarlyEvaluation(self.session, self.objects)
        single_writes.discard_while(self.session, self._runs_common_code, self.main_statements.note_discarded_append)

    @property
    def ranks(self) -> int:
        """The number of torchrun processes that the job emulates, each with its own batches.

        It is 0 if the job emulates a single process, whose batches are split among the workers. The plugin for a
        training framework may override the number.
        """
        return self.layout.ranks

    @ranks.setter
    def ranks(self, ranks: int) -> None:
        self.layout.ranks = ranks

    # ---------------------------------------------------------------- before the first step

    def loader(self, loader: Any, accumulation: int, **options: Any) -> MicroBatchLoader:
        """Wrap the script's data loader in a loader that yields one batch per optimizer step.

        Before training, this also gives the generators that order the data the job's states. An adapter that creates
        its loaders later has to call :func:`agree_on_order` itself.

        Args:
            loader: The script's DataLoader, or any iterable with a length.
            accumulation: The number of the loader's batches in a step.
            is_plain: Whether `loader` is a DataLoader with PyTorch's standard iteration behavior.
            batch_sampler: A batch sampler to use instead of the one in `loader`. If the job emulates torchrun ranks, it
                must yield one batch for each rank in turn.
            size_factor: For an IterableDataset, the number of the loader's batches that form one micro-batch.
            limit: The maximum number of micro-batches in an epoch.
            options: Further arguments for :class:`EpochOrder`, which determines the order of the batches.

        Raises:
            ConfigurationError: The data cannot be divided among the workers.
        """
        if self.session.is_in_setup:
            [order] = agree_on_order(self.session, self.run, [loader], Generators.now(), is_plain=options["is_plain"])
            options |= order
        options.setdefault("keeps_workers", keeps_workers(loader))
        micro_batch_loader = make_loader(self.session, loader, accumulation, self.ranks, **options)
        micro_batch_loader.decide = self.trials.decide
        self.idle_warning.allows_per_worker_batches &= can_serve_ranks(loader, is_plain=options["is_plain"])
        gives_batches = isinstance(micro_batch_loader, StreamMicroBatches) and loader.batch_sampler is None
        leaves_shards_empty = gives_batches and not self.ranks and accumulation < self.run.shards
        if leaves_shards_empty:
            self.idle_warning.report("the stream gives whole batches")
            self.idle_warning.has_whole_batches = True
        return micro_batch_loader

    def with_state_dict(self, names: Collection[str], but: Callable[[Any], bool]) -> list[Any]:
        """Return the script's objects that have `state_dict` and `load_state_dict`, such as schedulers.

        Only variables and attributes whose names are in `names` are considered. `nn.Module` objects and data sets are
        left out. `but` is a function that returns True for any further object to leave out.
        """
        values = [(name, value) for scope in self.objects.scopes.values() for name, value in scope.items()]
        owners = [value for name, value in values if name in names and is_own(type(value))]
        values += [item for owner in owners for item in getattr(owner, "__dict__", {}).items()]
        candidates = [
            value for name, value in sorted(values, key=lambda item: item[0]) if name in names and not but(value)
        ]
        others = (value for value in candidates if not isinstance(value, type | nn.Module | Dataset))
        return [
            value for value in others if all(hasattr(type(value), name) for name in ("state_dict", "load_state_dict"))
        ]

    def begin(
        self,
        *,
        scopes: Mapping[str, Any] | None = None,
        ignored: Sequence[Path] = (),
        owners: Sequence[Any] = (),
    ) -> None:
        """Start tracking the script's variables, so that checkpoints and new workers get their values.

        Call this after ``run.prepare``. :meth:`ScriptObjects.extend` describes the arguments.
        """
        prepared = self.session.prepared
        objects = self.objects
        parts = [
            part for model in prepared.models for part in (*model.modules(), *model.parameters(), *model.buffers())
        ]
        objects.extend(scopes or {}, ignored, owners, [*prepared, *prepared.loose, *prepared.kept.values(), *parts])
        objects.add_modules_of([*owners, *prepared.models, *(scopes or {}).get("", {}).get("callbacks", ())])
        self.state.begin_with(prepared)
        self.early_evaluation.add_changes_to(self.state)
        self._indirect_state.begin(names_iterators=not self.state.skips_iterators)
        self.run.keep(indirect=self._indirect_state, histories=self.histories)
        self.run.keep(script=self.state, division=self, reports=self.reports, main_statements=self.main_statements)
        self.main_statements.begin()
        self.session.before_end(self._before_end)
        self.shares_evaluations = decide("shared evaluations", not self.main_statements.may_test_rank_unseen)
        self.collectives.activate()
        group_test.watch(self.collectives, self.ranks)
        end_setup(self.session)
        self.exchange.begin()
        prepared.internal |= {
            "keep(script)",
            "keep(indirect)",
            "keep(histories)",
            "keep(division)",
            "keep(reports)",
            "keep(main_statements)",
            "carry()",
            "variables",
        }

    def _runs_common_code(self) -> bool:
        """Return whether the script is for one process, and all workers run its present line with the same values."""
        has_own_samples = self.is_in_pass or self.main_statements.is_in_trial or self.is_sharing_evaluation
        is_common = self.session.is_training and self.ranks <= 1 and not self.main_statements.is_in_statement
        return (is_common or self.early_evaluation.is_running_alike) and not has_own_samples

    def epochs(
        self, count: int | None = None, *, steps: int | None = None, start: int = 0, samples_read: int = 0
    ) -> Generator[int]:
        """Yield the number of each epoch that the job still has to train. See :meth:`Run.epochs`."""
        with self.main_statements.in_training():
            yield from self.session.epochs(count, steps, start, samples_read)
        self.report_arrival(is_end=True)

    @property
    def is_stopped(self) -> bool:
        """Whether training has ended because the job was asked to stop."""
        return self.session.is_stopped

    def batch_message(self, size: int) -> str:
        """Describe the global batch for the start-up message. `size` is the script's batch size, or 0 if unknown."""
        samples = f"{size} samples" if size else "the loader's batch"
        if self.ranks:
            return f"each step has {self.ranks} times {samples}, as under torchrun with {self.ranks} processes"
        return f"each step has {samples}, as on one process, shared by all workers (see --per-worker-batches)"

    # ---------------------------------------------------------------- a step

    @property
    def is_in_pass(self) -> bool:
        """Whether the worker is running the forward and backward passes of a step.

        The step is incomplete during that time. So if the script raises an exception then, orch saves the training
        state as it was at the start of the step.
        """
        return self.session.is_in_passes

    def batches(self, loader: MicroBatchLoader) -> Generator[Batch]:
        """Yield one batch for each optimizer step of the current epoch."""
        self.state.begin_loop()
        step_batches: Any = self.session.batches(loader)
        try:
            for batch in step_batches:
                self.open_step(loader)
                yield batch
        finally:
            if not self.is_in_pass:
                self.state.release()
                self.state.end_loop()
            step_batches.close()

    def open_step(self, loader: MicroBatchLoader) -> Snapshot:
        """Begin a training step whose batch comes from `loader`, and return a snapshot of the script's variables."""
        self.layout.open_step(loader)
        self.exchange.open_step()
        self._opened += 1
        self.collectives.rank_values = RankValues()
        check_splits()
        check_shards(self.session, self.run.shards, is_stream=isinstance(loader, StreamMicroBatches))
        is_early_undivided_step = (
            self._opened <= FIRST_TRIALS and self.run.shards > 1 and self.layout.division is Division.NONE
        )
        if is_early_undivided_step:
            # Report progress, because the other workers wait without knowing yet how long a step takes.
            self.session.report_activity("trial: an undivided step", in_trial=True)
        self.report_arrival()
        return self.state.hold()

    def report_arrival(self, *, is_end: bool = False) -> None:
        """Do the follow-up work after this worker has loaded training state from a checkpoint or another worker.

        This reports script variables that could not be restored. If the worker has taken over as rank 0, it also
        performs the saves and log calls that its predecessor did not complete. It is safe to call this when nothing was
        loaded.
        """
        if self.run.is_main or not self.session.resumed_at:  # a checkpoint also has what only the main worker needs
            if error := self.state.take_error():
                self.session.refuse(error)
            self.state.report_losses(self.session.note_loss)
            self._indirect_state.report_losses(self.session.note_loss)
        if self._loaded_stand_ins:
            self.stand_ins.put_back(self.objects.table(), self._loaded_stand_ins)
            self._loaded_stand_ins = []
        self.session.outputs.advance()
        self._repeat_missed_steps()  # first, or the repeated steps would take their reports for sent
        self.histories.search(is_end=is_end)
        self.reports.catch_up()
        self.main_statements.catch_up(self.notices.inform, is_end=is_end and not self.is_stopped)
        self.main_statements.pass_step()

    def _before_end(self) -> None:
        self._repeat_missed_steps()
        self.collectives.check_broadcasts()  # those since the last exchange

    def _repeat_missed_steps(self) -> None:
        self.reports.remove_partial_rows()
        self.main_statements.repeat_missed_steps()
        self.histories.recover(self.main_statements.return_to_main_checkpoint)

    def close_step(self) -> None:
        """Discard the recovery data that is no longer needed once the step's gradients are exchanged.

        This includes the snapshot of the script's variables from the start of the step. It also includes the backup
        copies of metrics that have since been sent to experiment trackers.
        """
        self.state.release()
        self.collectives.check_broadcasts()  # those that no shard's report has covered
        self.reports.after_exchange()
        self.main_statements.after_exchange()

    @property
    def sizes(self) -> Sequence[int]:
        """The sizes of the present step's micro-batches."""
        return self.layout.sizes

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches over which the current step accumulates gradients.

        If the job emulates several torchrun ranks, this is the number that one rank gets.
        """
        return self.layout.micro_batches

    def compute(self, batch: Batch, compute: Compute) -> list[Outcome]:
        """Run this worker's forward and backward passes over `batch`, and exchange the results with the other workers.

        Return the loss, results and variable changes of each micro-batch.
        """
        self._compute = compute
        samples = self.trials.due_samples()
        is_chained = self.layout.division is Division.NONE
        for inputs in batch:
            self._check_iterators()
            pieces, weight = self.weigh(inputs)
            outcomes = self._run_pieces(pieces, compute, is_chained=is_chained)
            suits_trial = samples and not self.ranks and len(pieces) <= (len(samples) if is_chained else 1)
            if suits_trial:
                self.trials.record_pass(pieces, outcomes)
            self.exchange.send(pieces, outcomes, weight)
        merged = self.receive(samples, self._for_trials(compute))
        self._counts = [outcome.counts for outcome in merged]
        return merged

    def _for_trials(self, compute: Compute) -> RunPieces:
        return functools.partial(self._run_pieces, compute=compute, is_chained=True, is_trial=True)

    def whole_micro_batch(self, number: int) -> Any:
        """Return the collated samples of the present step's micro-batch `number`, for :meth:`compute_alone`.

        This also seeds the generators, because no pass does that for the script's code that follows.
        """
        self._seed_whole(number)
        return self.layout.loader.collated(self.trials.samples(self.sizes[: number + 1])[number])

    def _seed_whole(self, number: int) -> None:
        self.session.seed_generators(seed_of("whole", self.session.spec.seed, self.run.step, number))

    def compute_alone(
        self, batch: Batch, number: int, compute: Callable[[], tuple[float | None, Mapping[str, Any]]]
    ) -> Outcome:
        """Run the micro-batch `number` of an undivided step on every worker, so that script code may come in between.

        `compute` runs forward and backward, and its changes to the script's objects stay. After the step's last
        micro-batch, all workers get the gradient and the buffers of the one that has the first shard.
        """
        self.session.allow_extra_passes()
        loss, results = compute()
        self._own_losses = [*self._own_losses[:number], loss or 0.0]
        if number + 1 == self.micro_batches:
            self._adopt_one_gradient(batch)
        return Outcome(loss, detached(dict(results)), counts={SAMPLES: self.sizes[number]})

    def _adopt_one_gradient(self, batch: Batch) -> None:
        """Complete the step with the gradient in `.grad`. Any worker can supply it, also after a failure."""
        gradients = self.session.take_gradients()
        buffers = [buffer.clone() for buffer in self.session.prepared.buffer_tensors()]
        for _ in batch:
            self.session.put_gradients([None if gradient is None else gradient.clone() for gradient in gradients])
            for buffer, value in zip(self.session.prepared.buffers, buffers, strict=True):
                buffer.put(value)
            self.run.log(loss=sum(self._own_losses))
        self.close_step()

    def changes_loss(self, number: int, compute: Compute, earlier: Snapshot) -> bool:
        """Return whether the loss of micro-batch `number` depends on what the script has changed since `earlier`."""
        samples = self.trials.samples(self.sizes[: number + 1])
        passes = self.trials.passes(samples, self._for_trials(compute))
        selection = ((number, range(len(samples[number]))),)
        with _same_generators():
            present = passes.run(selection)
            repeated = passes.run(selection)
            now = Snapshot(self.objects)
            earlier.restore(earlier.changes())
            try:
                before = passes.run(selection)
            finally:
                self.stand_ins.restore(now, now.changes())
        noise = NOISE_FACTOR * abs(repeated.loss - present.loss)
        return abs(before.loss - present.loss) > noise + present.tolerance * abs(present.loss)

    def is_mean_over(self, parts: int, compute: Compute) -> bool:
        """Return whether the gradient of the step's first micro-batch is the mean of those of `parts` equal parts.

        The result is also True if this batch cannot show the opposite.
        """
        size, rest = divmod(self.sizes[0], parts)
        if rest:
            return True
        passes = self.trials.passes(self.trials.samples(self.sizes[:1]), self._for_trials(compute))
        spans = [range(self.sizes[0]), *(range(part * size, (part + 1) * size) for part in range(parts))]
        with _same_generators():
            whole, *others = (passes.run(((0, span),)) for span in spans)
        error = (sum(other.gradient for other in others) / parts - whole.gradient).norm()
        return not error > ROUNDING_FACTOR * whole.tolerance * whole.gradient.norm()

    def _check_iterators(self) -> None:
        """End the job if the loss reads an iterator, and another worker has computed some of the earlier steps."""
        if self.session.is_rehearsal:
            return
        obstacle = self.trials.evidence.obstacle
        if self._computed_steps == self.run.step:
            self._computed_steps += 1
        elif self._computed_steps < self.run.step and obstacle.startswith(READS_ITERATOR):
            self.session.refuse(STALE_ITERATOR.format(obstacle=obstacle))

    def weigh(self, inputs: Sequence[Any]) -> tuple[list[Piece], float]:
        """Set the weight that the current shard has in the mean gradient.

        `inputs` has the shard's collated samples, with one item for each micro-batch or part of one.

        Returns:
            A list and the shard's weight. The list has a `Piece` for each input, which holds that input and the factor
            by which its loss must be multiplied.
        """
        part = self.session.pass_positions
        division = self.layout.division
        spans = self.layout.spans_of_pass()
        pieces = [
            self._piece(piece_inputs, len(span.positions), span.micro_batch)
            for piece_inputs, span in zip(inputs, spans, strict=True)
        ]
        if division is Division.RANKS:
            ranks = sum(not piece.micro_batch for piece in pieces)  # several, if there are fewer shards than ranks
            rank_weight = self.weigh_rank(pieces)
            pieces = [piece._replace(scale=1 / ranks) for piece in pieces]
            if rank_weight is None:
                self.run.weigh(ranks * self._equal_weight())
                return pieces, float(ranks)
            weight = ranks * rank_weight
        elif division is not Division.NONE and (count := self.trials.evidence.count(division)) != SAMPLES:
            weight = sum(piece.counts.get(count, 0.0) for piece in pieces)
        else:  # orch weights a pass by its samples, and a single process adds its micro-batches up
            ratio = sum(self.layout.sizes) / len(part)
            scales = [round(ratio * len(span.positions) / span.micro_size, 12) for span in spans]
            return [piece._replace(scale=scale) for piece, scale in zip(pieces, scales, strict=True)], len(part)
        self.run.weigh(weight)
        return pieces, weight

    def _equal_weight(self) -> float:
        """Return the weight of one emulated torchrun rank's gradient, for a step in which all ranks count equally.

        The weight is the mean number of samples per rank. With one shard per rank, this leaves the gradient unscaled.

        If the job simply averages gradients, a common weight cancels out. It is then rounded to a power of two, which
        adds no floating-point error. That keeps the results the same in all releases of orch.
        """
        samples = sum(self.layout.sizes) / self.ranks
        return 2.0 ** round(math.log2(samples)) if self.session.is_mean else samples

    def _piece(self, inputs: Any, size: int, micro_batch: int) -> Piece:
        return Piece(inputs, micro_batch, {SAMPLES: size, **self.count(inputs)})

    def _run_pieces(
        self, pieces: Sequence[Piece], compute: Compute, *, is_chained: bool, is_trial: bool = False
    ) -> list[Outcome]:
        """Run forward and backward on each of `pieces`, and return their losses, results and variable changes.

        A piece is a micro-batch or a part of one. If `is_chained` is true, each piece sees the changes that earlier
        pieces made to the script's variables. Otherwise all start from the same values. In both cases the changes are
        undone before this method returns.
        """
        outcomes: list[Outcome] = []
        undone: list[tuple[Snapshot, list[Path]]] = []
        try:
            for piece in pieces:
                before = self.state.dormant.snapshot()
                try:
                    with self.collectives.computing(None if is_trial else piece.micro_batch):
                        loss, results = compute(piece, pieces)
                finally:
                    changed = for_sending(before.changes())
                    is_of_rank = self.ranks and not is_trial  # which keeps what it cannot send, as under torchrun
                    undone.append((before, undoable(changed) if is_of_rank else [*changed]))
                outcomes.append(Outcome(loss, detached(dict(results)), changed, piece.counts))
                if not is_chained:
                    self.stand_ins.restore(*undone.pop())
        finally:
            for snapshot, paths in reversed(undone):
                self.stand_ins.restore(snapshot, paths)
        return outcomes

    def receive(self, samples: Sequence[Sequence[Any]], run_pieces: RunPieces) -> list[Outcome]:
        """Merge the losses, results and variable changes of all shards, and return one `Outcome` per micro-batch.

        `samples` is empty in most steps. Otherwise these samples are first computed both whole and in parts, to test
        whether splitting a batch changes its results.
        """
        division = self.layout.division
        reports = self.exchange.take_reports()
        broadcasts = (value for report in reports for value in report.broadcasts)
        self.collectives.check_broadcasts(broadcasts, has_all_ranks=self.ranks > 1)
        self.close_step()
        parts = self.exchange.unpack(reports, self.trials.evidence)
        changed = {path for outcomes in parts.values() for outcome in outcomes for path in outcome.changes}
        self.objects.changing |= changed
        if iterators := max((report.iterators for report in reports), default=""):
            self.trials.keep_whole(f"{READS_ITERATOR} {iterators}")
            if self.ranks:
                self.session.refuse(STALE_ITERATOR.format(obstacle=f"{READS_ITERATOR} {iterators}"))
        elif samples:
            self.trials.run_trial(samples, run_pieces)
        self._test_collectives(run_pieces, reads_iterators=bool(iterators))
        has_only_losses = not changed and all(
            outcome.loss is not None and not outcome.results for outcomes in parts.values() for outcome in outcomes
        )
        if division is Division.NONE or has_only_losses:
            return [summed(parts[number]) for number in sorted(parts)]
        start = self.state.dormant.snapshot()
        merged = self._merger.merge(parts, start, self.trials.evidence, results=self.merges_results)
        if not self._merger.unverified:
            return merged
        return self._verified(merged, self._merger.unverified, run_pieces, has_had_trial=bool(samples))

    def _verified(
        self, merged: list[Outcome], names: Sequence[str], run_pieces: RunPieces, *, has_had_trial: bool
    ) -> list[Outcome]:
        """Return the step's outcomes as one process computes them, because `merged` has guesses for `names`."""
        if self.ranks:  # no single process is the reference
            for name in names:
                self.session.warn(UNVERIFIED_OVER_RANKS.format(name=name))
            return merged
        if self.run.step_is_skipped:  # its values are not finite
            return merged
        exact = self.trials.compute_undivided(run_pieces, has_had_trial=has_had_trial)
        if exact is None:
            self.session.refuse(NOT_MERGED.format(name=names[0]))
        if THE_LOSS in names:
            # A hand-written loop is inside its call of `backward()`, from which it cannot skip the batch any more.
            if self.layout.loader.is_single or any(outcome.loss is not None for outcome in exact):
                self.session.refuse(PARTLY_SKIPPED.format(step=self.run.step))
            self.session.take_gradients()
            return exact
        return [replace(whole, loss=outcome.loss) for whole, outcome in zip(exact, merged, strict=True)]

    def _test_collectives(self, run_pieces: RunPieces, *, reads_iterators: bool) -> None:
        """Test whether the script's loss or gradient depends on values that it gets from other ranks.

        The script may call collectives such as gather while it computes the loss, but orch only emulates the ranks. The
        test computes rank 0's batch again, with made-up values for the other ranks, and compares the results.
        """
        is_possible = not reads_iterators and self.layout.loader.can_repeat_batch
        if not (calls := self.collectives.take_due(may_repeat=is_possible)):
            return
        size = self.layout.sizes[0]
        samples = self.layout.loader.samples(self.session.batch_start, size) if is_possible else []
        passes = self.trials.passes([samples], run_pieces)
        start = Snapshot(self.objects)
        merge_parts = self._merger.part_merger(start, self.trials.evidence)

        def merge(outcome: Outcome) -> Outcome:
            return joined([outcome] * self.ranks, start, merge_parts, results=True)

        compute = functools.partial(passes.run, ((0, range(size)),))
        test = InfluenceTest(self.session, self.collectives, calls, compute, merge if self.merges_results else None)
        self.session.note_trial()
        with self.main_statements.in_trial():
            if test.run(self.ranks, is_possible=is_possible, has_passed=self.collectives.are_tested(calls)):
                self.collectives.mark_tested(calls)

    def apply(self, outcome: Outcome, number: int | None = None) -> None:
        """Set the script's variables to the new values in `outcome`, the merged result of computing a batch.

        `number` is that of the micro-batch, if :meth:`compute` has returned `outcome`. This worker can then compute the
        objects that could not be sent. Otherwise they get a stand-in, whose first use ends the job. So do large
        tensors in a job with several shards, because they are rarely worth a further pass on every worker.
        """
        if not (changes := outcome.changes):
            return
        table = self.state.dormant.table_for(changes)
        unsent = {path: change for path, change in changes.items() if change[0] == UNSENDABLE}
        if unsent and number is not None and not self.ranks and self.layout.loader.can_repeat_batch:
            is_whole = self.run.shards == 1
            needed = [
                path for path in apply(table, unsent) if is_whole or unsent[path] != TOO_LARGE or path in table.weights
            ]
            if needed and self._compute_again(number, [path for path in needed if path[:-1] not in unsent]):
                # The plain variables get the agreed values, because the workers' kernels may differ.
                plain = (path for path in undoable(changes) if path in table.entries)
                agreed = {path: changes[path] for path in plain if changes[path][0] in (BIND, OVERWRITE)}
                apply(self.state.dormant.table_for(agreed), agreed)
                return
        failed = apply(table, changes)
        for path in (path for path in failed if path[:-1] not in failed):
            if self.ranks:
                problem = UNSENT_VARIABLE.format(names=listed([path]))
                self.session.warn(f"{problem}: each worker has the value of the ranks that it has computed")
            else:
                self.stand_ins.put(table, path)

    def _compute_again(self, number: int, named: list[Path]) -> bool:
        """Compute the whole micro-batch `number` on this worker, and let it change the script's objects.

        Return False if the device has no room for that.
        """
        compute = self._compute
        assert compute is not None
        problem = UNSENT_VARIABLE.format(names=listed(named))
        self.notices.warn(f"{problem}, so every worker computes such a batch again. To save that time, {PLAIN_DATA}")

        def run_pieces(pieces: Sequence[Piece]) -> list[Outcome]:
            (piece,) = pieces
            of_step = [Piece(None, index, counts) for index, counts in enumerate(self._counts)]  # for the item count
            of_step[number] = piece
            self._seed_whole(number)  # a trial's seed is the same in every step
            before = self.state.dormant.snapshot()
            try:
                with self.collectives.computing(None):
                    compute(piece, of_step)
            except OutOfMemoryError:
                self.stand_ins.restore(before, before.changes(copies=False))
                raise
            return []

        passes = self.trials.passes(self.trials.samples(self.sizes[: number + 1]), run_pieces)
        self.session.note_trial()
        with suppress(OutOfMemoryError), _same_generators(), self.main_statements.in_trial():
            passes.run(((number, range(self.sizes[number])),), intercepts=False)
            return True
        return False

    def probe(self, piece: Piece, compute: Compute) -> float | None:
        """Return the loss of the samples in `piece`, without affecting the training state.

        `compute` is the function that calculates the loss. It must not run a backward pass.
        """
        with sandbox(self.session):
            return self._for_trials(compute)([piece])[0].loss

    # ---------------------------------------------------------------- state for checkpoints and new workers

    def state_dict(self) -> dict[str, Any]:
        state = {"evidence": self.trials.state_dict(), "shares_evaluations": self.shares_evaluations}
        return state | {
            "iterators": dict(self.iterators.positions),
            "stand_ins": sorted(self.stand_ins.paths, key=str),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.trials.load_state_dict(state["evidence"])
        self.shares_evaluations &= state["shares_evaluations"]
        self.iterators.positions = dict(state.get("iterators", {}))
        self._loaded_stand_ins = [*state.get("stand_ins", ())]
        self.stand_ins.paths = {*self._loaded_stand_ins}
        self.collectives.forget_broadcasts()  # their values came from the variables that the state replaces


@contextmanager
def _same_generators() -> Iterator[None]:
    """Restore all random generators after the `with` block."""
    on_device = device_generator_state()
    try:
        with Generators.now():
            yield
    finally:
        set_device_generator_state(on_device)
