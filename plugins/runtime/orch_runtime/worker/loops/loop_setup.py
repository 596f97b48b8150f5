"""The creation of a training script's loops, and the checks that the script uses them correctly.

These modules implement the loops:

=========================  ===================================================================
`epoch_loop.py`            the loop over ``run.epochs``, and the end of training
`batch_loop.py`            the loop over ``run.batches``, and the inner loop over a batch
`loader_loop.py`           the loop over ``run.loader``, built on the loop over batches
`own_loop.py`              its passes and replays in a script that uses no framework
`micro_batch_loop.py`      the loop over ``run.steps``, also built on the loop over batches
`passes.py`                the passes of one step
`whole_batch.py`           the trials, weights and merged values that give the batch's results
`script_tracking.py`       the search for the script's state
`sliced_passes.py`         the merging of a pass's results among the processes of one worker
`current_pass.py`          the pass that the script is in, and what it has logged there
`main_code.py`             the code that only the main worker runs, which must not be skipped
`loop_position.py`         the current epoch and batch, which all of these share
`loop_guard.py`            the first error, which is raised again if the script swallows it
=========================  ===================================================================

Misuse of the loops raises a LoopError that explains what to do.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import PurePath
from types import FrameType
from typing import Any

import torch
from torch.utils.data import IterableDataset

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, PluginError
from orch_runtime.local import known_secrets, local_ranks
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.diagnostics.port_mistakes import PortMistakes
from orch_runtime.worker.failures.script_errors import ScriptPosition
from orch_runtime.worker.internals import optimizer_steps, seed_calls
from orch_runtime.worker.loops.batch_loop import LEFT_EARLY, Batches, BatchLoop
from orch_runtime.worker.loops.current_pass import CurrentPass
from orch_runtime.worker.loops.device_numbers import queued
from orch_runtime.worker.loops.double_resume import DoubleResume
from orch_runtime.worker.loops.epoch_loop import Epochs
from orch_runtime.worker.loops.evaluation_loop import Evaluation
from orch_runtime.worker.loops.inner_loops import InnerLoops
from orch_runtime.worker.loops.loop_guard import LoopGuard
from orch_runtime.worker.loops.loop_position import LoopPosition
from orch_runtime.worker.loops.loop_trials import LoopTrials
from orch_runtime.worker.loops.main_code import MainCode
from orch_runtime.worker.loops.micro_batch_loop import Steps
from orch_runtime.worker.loops.passes import PassContext
from orch_runtime.worker.loops.progress_reporter import Reporter
from orch_runtime.worker.loops.script_tracking import ScriptTracking
from orch_runtime.worker.loops.seeded_loader import SeededLoader
from orch_runtime.worker.loops.sliced_passes import SlicedPasses
from orch_runtime.worker.loops.unsaved_steps import UnsavedSteps
from orch_runtime.worker.loops.whole_batch import WholeBatch
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.resume.initial_weights import InitialWeights
from orch_runtime.worker.resume.training_seed import TrainingSeed
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.sharded.local_mesh import LocalMesh
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.step.step_profiler import StepProfiler
from orch_runtime.worker.step.stopwatch import Stopwatch
from orch_runtime.worker.variables.running_totals import is_passing_total
from orch_runtime.worker.view.control_bridge import ControlBridge

SUM = "run.sum()"  # the key of a sum among the results that are kept for joiners
MOST_EPOCHS = 2**31  # the epoch count if a number of steps ends training
MOST_MICRO_BATCHES = 2**20

IDLE = "run.steps() has micro_batches={count}, so at most that many workers compute, and any further ones are idle"
ONE_TRAINING = "a job is one training; start another job for each further one, such as a fold of a cross-validation"


class LoopSetup:
    """The object that creates a script's loops over epochs and batches, and checks that they are used correctly."""

    def __init__(
        self,
        setting: WorkerSettings,
        bridge: ControlBridge,
        steps: StepDriver,
        prepared: Prepared,
        reporter: Reporter,
        outputs: ScriptOutputs,
        device: Callable[[], torch.device],
        initial_weights: InitialWeights,
        seed: TrainingSeed,
    ) -> None:
        self.initial_weights = initial_weights
        self._source: Any = None  # of the last `run.batches`
        self._dataset: Any = None
        self.steps = steps
        self._device = device
        self._is_alone = setting.alone
        self._is_main = setting.place == 0 and not setting.alone
        self.guard = LoopGuard()
        self.position = LoopPosition(steps)
        self.check = self.guard.check
        self.wrong = self.guard.wrong
        mesh = LocalMesh(local_ranks.current(), across_hosts=setting.insecure)
        self._pass = CurrentPass(steps, prepared, reporter)
        trials = LoopTrials(steps, prepared, self._pass, mesh, seed.generator)
        whole_batch = WholeBatch(trials, self.guard, device, f"{setting.started_at} {setting.generation}")
        sliced = SlicedPasses(mesh, prepared, self._pass, self.guard, lambda: steps.ordered_calls)
        tracking = ScriptTracking(prepared, [seed.generator], steps.exactness.note_loss)
        profiler = StepProfiler(steps.conditions, lambda profile: bridge.tell(profile=profile))
        self.context = PassContext(
            setting.spec,
            steps,
            prepared,
            reporter,
            seed,
            seed.generator,
            self.guard,
            self.position,
            self._pass,
            whole_batch,
            InnerLoops(whole_batch),
            PortMistakes(result_warnings.warn),
            DoubleResume(steps, outputs.attempts),
            tracking,
            MainCode(setting, bridge, steps, self.position, outputs, tracking),
            outputs,
            Stopwatch(lambda phases_ms: bridge.tell(phases_ms=phases_ms), profiler),
            mesh,
            sliced if mesh.ranks.size > 1 else None,
        )
        self.batch_loop = BatchLoop(self.context, UnsavedSteps(setting.spec, steps, result_warnings.warn))

    # ---------------------------------------------------------------- where the script is

    @property
    def where(self) -> ScriptPosition:
        """The step, shard and samples that the script is computing, or was computing when it raised an exception."""
        loop = self.batch_loop
        report = self._pass.report
        batch = loop.newest if self.guard.has_failed else loop.batch
        had_pass = self.steps.work.passes > 0
        return ScriptPosition(
            step=None if batch is None else batch.step,
            shard=None if report is None else report.shard,
            samples=() if report is None else tuple(report.samples),
            shards=self.steps.cursor.shards,
            had_no_gradient=loop.newest is not None and had_pass and not loop.had_gradient,
            ran_no_pass=loop.newest is not None and loop.inner_done and not had_pass,
            has_skipped_loops=self.position.is_own_loop and self.steps.global_step > 0 and not loop.has_yielded,
            has_outdated_carry=bool(self.steps.carried.names) and self.position.has_new_batch_size,
        )

    def settle(self) -> None:
        """Check that a script which has ended normally has left no step unfinished.

        If it has left its loop over epochs early, also wait for the other workers to end training.
        """
        self.check()
        self.context.mesh.writes.check()
        if self.batch_loop.in_inner and not self.batch_loop.inner_done:
            raise self.wrong(LEFT_EARLY)

    # ---------------------------------------------------------------- what the script loops over

    def make_epochs(self, count: int | None, steps: int | None, start: int = 0, samples_read: int = 0) -> Epochs:
        """Check the arguments of ``run.epochs``, and return its iterable."""
        self.check()
        if (count is None) == (steps is None):
            raise ConfigurationError("run.epochs(): give the number of epochs, or steps=N to train for N steps")
        number = count if count is not None else steps
        if type(number) is not int or number < 0:
            what = "epochs" if count is not None else "steps"
            raise ConfigurationError(f"run.epochs({number!r}): give the number of {what}, 0 or more")
        begins_at = _whole("start", start), _whole("samples_read", samples_read)
        if self.position.max_epochs is not None:
            raise self.wrong(f"run.epochs() was called twice, or together with run.steps(): {ONE_TRAINING}")
        epochs = count if count is not None else MOST_EPOCHS
        self.position.max_epochs = epochs
        self.position.max_steps = steps
        return Epochs(self.batch_loop, epochs, begins_at, self._observe_training)

    @property
    def _checks_own_loop(self) -> bool:
        """Whether the diagnostics for a script's own training loop are on. A framework's loop needs none of them."""
        return self.position.is_own_loop and self.context.spec.diagnostics

    def begin_own_loop(self, *, is_per_shard: bool) -> None:
        """Note that the script has its own training loop. `is_per_shard` is its declaration about the loss."""
        context = self.context
        self.position.is_own_loop = context.prepared.are_the_scripts = True
        context.whole_batch.is_own_loop = True
        context.whole_batch.may_share = not self._is_alone or bool(context.spec.cuts)
        context.whole_batch.is_per_shard |= is_per_shard
        context.tracking.is_wanted = not self._is_alone or bool(context.spec.checkpoint or context.spec.resume)
        context.prepared.keep_internal({"found rules": context.whole_batch.findings})

    @contextmanager
    def _observe_training(self) -> Iterator[None]:
        """End the checks of the script's set-up, and return a context in which those of its training are active."""
        self.initial_weights.stop()
        with ExitStack() as observers:
            observers.callback(seed_calls.given.clear)  # a notebook's next training must not inherit them
            if self.steps.blocks is not None:
                observers.enter_context(optimizer_steps.observed(self.steps.blocks.check_prepared))
            yield

    def make_steps(self, count: int, micro_batches: int) -> Steps:
        """Check the arguments of ``run.steps``, and return its iterable."""
        if type(count) is not int or count < 1:
            raise ConfigurationError(f"run.steps({count!r}): give the number of steps, 1 or more")
        if type(micro_batches) is not int or not 1 <= micro_batches <= MOST_MICRO_BATCHES:
            raise ConfigurationError(
                f"run.steps(micro_batches={micro_batches!r}): give the number of micro-batches in a step, over all "
                f"workers, from 1 to {MOST_MICRO_BATCHES}"
            )
        if self.context.sliced is not None:
            raise ConfigurationError(
                "run.steps() does not work with --procs-per-worker: loop over run.batches(), and accumulate gradients "
                "with more --shards"
            )
        if micro_batches < self.steps.cursor.shards and self._is_main:
            result_warnings.warn(IDLE.format(count=micro_batches))
        return Steps(self.batch_loop, self.make_epochs(None, count), count, micro_batches)

    def make_batches(self, dataset: Any, batch_size: int, **options: Any) -> Batches:
        """Return the iterable of ``run.batches``. `options` are those of :class:`IndexedLoader`."""
        self.check()
        if self.position.has_ended:
            raise self.wrong("run.batches() after the end of training: there are no more steps to run")
        read_seed = partial(self.context.seed.of_loader, None, options.get("sampler"), options.get("batch_sampler"))
        make = partial(self.make_loader, self._open(dataset), batch_size, **options)
        return Batches(self.batch_loop, SeededLoader(read_seed, make))

    def _open(self, source: Any) -> Any:
        """Return the data set for `source`, which is either a data set or a path or URL that a plugin opens.

        If `source` is the same as in the previous call, the same object is returned. orch would take a new object in
        each epoch for changed data, and would then let workers join only between epochs.
        """
        last = self._source
        if source is not last and not (
            isinstance(source, str | PurePath) and type(last) is type(source) and last == source
        ):
            self._source = source
            self._dataset = plugins.installed().open_dataset(source)
        return self._dataset

    def make_evaluation(self, dataset: Any, batch_size: int, **options: Any) -> Evaluation:
        """Return the iterable of ``run.evaluate``. Raises ConfigurationError for an IterableDataset."""
        self.check()
        make = partial(self._make_evaluation_loader, plugins.installed().open_dataset(dataset), batch_size, **options)
        return Evaluation(self.context, SeededLoader(lambda: self.context.seed.value, make))

    def _make_evaluation_loader(self, dataset: Any, batch_size: int, seed: int, **options: Any) -> IndexedLoader:
        loader = self.make_loader(dataset, batch_size, seed, shuffle=False, **options)
        if not isinstance(loader, IndexedLoader):
            raise ConfigurationError(
                "run.evaluate() shares out numbered samples, and was given an IterableDataset: give it list(dataset), "
                "or loop over run.loader(dataset, ...) under torch.no_grad()"
            )
        return loader

    def make_loader(self, dataset: Any, batch_size: int, seed: int, **options: Any) -> Loader:
        """Create the data loader for `dataset`.

        The installed plugins are asked first. If none handles `dataset`, the built-in loader for map-style data sets is
        used.
        """
        options |= {"batch_size": batch_size, "seed": seed, "device": self._device()}
        loader: Loader | None = plugins.installed().make_loader(dataset, options, self.steps, self.context.prepared)
        if loader is None and isinstance(dataset, IterableDataset):
            raise PluginError(plugins.missing("loader", "streams"))
        if loader is None and isinstance(dataset, str | PurePath) and not options.get("collate_fn"):
            raise ConfigurationError(  # a string would pass for a data set of characters
                f"no loader plugin opens {str(dataset)[:200]!r}: install one that does, or pass a data set"
            )
        return IndexedLoader(dataset, **options) if loader is None else loader

    # ---------------------------------------------------------------- values from the script

    def log(self, values: Mapping[str, Any]) -> None:
        """Record the `values` that the script has given to ``run.log``.

        During a pass, they belong to that pass. Otherwise they belong to the last completed step, like the results of
        an evaluation. That also holds before and after training.
        """
        self.check()
        values = known_secrets.with_public_names(values)
        if self._pass.report is not None:
            self._pass.report.logged.update(
                {name: queued(value) or _number(f"run.log({name}=...)", value) for name, value in values.items()}
            )
            return
        numbers = {name: _number(f"run.log({name}=...)", value) for name, value in values.items()}
        if self.batch_loop.batch is not None and not self.batch_loop.inner_done:
            raise self.wrong("run.log() before the inner loop: log in the inner loop, or after it in the outer body")
        steps = self.steps
        if self.batch_loop.batch is not None:
            steps.history.outer.update(numbers)
        elif self.position.in_epochs and steps.applied is not None:  # between two loops over batches
            steps.history.outer.update(numbers)
            steps.report_post_backward(after_loop=True)
            steps.display_values(numbers)
        elif numbers:
            steps.display_values(numbers)
        # A worker that is still on its way to the job's position computes such values from another state.
        is_comparable = self._checks_own_loop and steps.applied is not None and not steps.epoch.is_fast_forwarding
        if is_comparable or self.position.has_ended:
            steps.differing_logs.add(numbers)

    def waits_for_others(self, call: str) -> bool:
        """Return whether workers can exchange values now, which is from the first step until training is over.

        Raises LoopError in a pass. `call` names the script's call in that error.
        """
        self.check()
        if self._pass.report is not None:
            raise self.wrong(f"{call} in a pass: call it in the outer body, or between the loops over batches")
        steps = self.steps
        return self.position.in_epochs and steps.applied is not None and steps.applied >= 0 and steps.may_exchange

    def check_between_steps(self, call: str) -> None:
        """Raise LoopError unless the script is at a point where workers can exchange values.

        They cannot during a pass, before the first step, or outside the loop over epochs. `call` is the name of the API
        call for the error message, such as "run.gather()".
        """
        if not self.waits_for_others(call) and not (self.position.in_epochs and self.steps.end_reason):
            is_late = self.position.max_epochs is not None and not self.position.in_epochs
            when = "after the end of training" if is_late else "before a first step"
            raise self.wrong(f"{call} {when}, where workers do not wait for each other: call it in run.epochs()")

    def is_merged_total(self, caller: FrameType) -> bool:
        """Return whether `caller` is passing a running total that may cover the samples of all workers already."""
        return self.context.whole_batch.findings.has_merged and is_passing_total(caller.f_code, caller.f_lasti)

    def sum(self, value: Any, caller: FrameType) -> float:
        """Implement ``run.sum``: return the sum of `value` over all members. A merged total counts once.

        Once training is over, return NaN, because the other workers may no longer take part.
        """
        number = _number("run.sum()", value)
        steps = self.steps
        self.check_between_steps("run.sum()")
        if not steps.may_exchange:
            return math.nan  # the other workers may have left their loops already
        numbers = self.context.mesh.gather_slices("run.sum()", number) if self.context.sliced is not None else [number]
        if (known := steps.epoch.recall()) is None:
            members = [[*map(float, text.split())] for text in steps.exchanges.gather(" ".join(map(repr, numbers)))]
            is_merged = all(other == number for member in members for other in member) and self.is_merged_total(caller)
            known = {SUM: number if is_merged else math.fsum(map(math.fsum, members))}
            steps.epoch.remember(known)
        return float(known.get(SUM, math.nan))

    def weigh(self, value: Any) -> None:
        """Implement ``run.weigh``: set how much the current pass counts in the mean over the batch's shards."""
        self.check()
        if self._pass.report is None:
            raise self.wrong("run.weigh() outside a pass: call it in the inner loop, once for each pass")
        if self.position.loader is not None and self.position.loader.adds_passes and not self.position.in_evaluation:
            raise self.wrong("run.weigh() in run.steps(), which adds the gradients up: scale the loss instead")
        weight = _number("run.weigh()", value)
        if not 0 <= weight < math.inf:
            raise self.wrong(f"run.weigh({weight}): give how many samples or tokens the loss averages over, 0 or more")
        self._pass.report.weight = weight


def _whole(name: str, value: Any) -> int:
    """Return `value` as a non-negative int. Whole floats are accepted, because other trainers store an epoch as 3.0."""
    number = _number(f"run.epochs({name}=...)", value)
    if number < 0 or not number.is_integer():
        raise ConfigurationError(f"run.epochs({name}={value!r}): give a whole number, 0 or more")
    return int(value)


def _number(call: str, value: Any) -> float:
    try:
        return float(local_shards.whole(value).detach()) if isinstance(value, torch.Tensor) else float(value)
    except (TypeError, ValueError, RuntimeError) as error:
        shape = f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else ""
        raise ConfigurationError(
            f"{call} was given a {type(value).__name__}{shape}: give it one number, such as a tensor's mean"
        ) from error
