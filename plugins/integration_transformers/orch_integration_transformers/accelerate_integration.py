"""Patches that run a hand-written Hugging Face Accelerate training loop on orch.

Accelerate sees one process, and so counts, accumulates and schedules as on one. A loop over prepared data that reaches
a backward pass trains (:mod:`.accelerate_loop_steps`): each batch is a step, and `accelerator.backward()` returns with
the gradient of the whole batch. Any other loop reads all data on each worker.
"""

import functools
import os
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import takewhile
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
from accelerate.scheduler import AcceleratedScheduler
from accelerate.tracking import TensorBoardTracker
from torch import Tensor
from torch.utils.data import IterableDataset, RandomSampler, SequentialSampler

import orch_adapters
from orch_adapters import MixedIn, Patch, adapter_session, is_own_module, say
from orch_core import Run
from orch_core.contracts.errors import NeedsTorchrun
from orch_integration_transformers import process_identity, state_folders, unsupported_accelerate, version_checks
from orch_integration_transformers.accelerate_loop_steps import LOADS, CustomLoops
from orch_integration_transformers.per_worker_batches import CountsRanks
from orch_integration_transformers.training_loop_detection import is_for_main, reader_of

FRAMEWORKS = {"transformers", "trl"}  # their trainers have an Accelerator, too
COUNTED_WHOLE = (
    "the script trains on a loader that does not shuffle although an earlier one does, so its len() was that of an "
    "evaluation and not of one rank: prepare that loader first"
)
PATCH = Patch(
    "accelerate.Accelerator.{__init__,__class__}",
    "accelerate.data_loader.{DataLoaderShard,DataLoaderDispatcher}.{__iter__,__len__}",
    "accelerate.scheduler.AcceleratedScheduler.__class__",
    "accelerate.tracking.TensorBoardTracker.store_init_configuration",
    "torch.nn.Module.load_state_dict",
    reason="Runs a script's own Accelerate loop on orch, and writes its saves and logs once.",
    off="--no-integrations",
)

_plain_init = Accelerator.__init__
_active: OnOrch | None = None  # the script's Accelerator that has prepared an optimizer


def adopt() -> None:
    """Patch Accelerate so that every `Accelerator` that the script creates, and its data loaders, run on orch."""

    @functools.wraps(_plain_init)
    def make(self: Any, *args: Any, **options: Any) -> None:
        if sys._getframe(1).f_globals.get("__name__", "").partition(".")[0] in FRAMEWORKS:
            _plain_init(self, *args, **options)
            return
        unsupported_accelerate.check_accelerator(options, os.environ)
        run = orch_adapters.start()
        if adapter_session(run).is_in_setup:
            orch_adapters.count_as_script(sys._getframe(1))
        adapter_session().warn_once(version_checks.for_accelerate())
        _plain_init(self, *args, **options)
        unsupported_accelerate.check_device(self.device, run.device)
        unsupported_accelerate.check_settings(self)
        orch_adapters.settle(self.project_configuration, "project_dir", "logging_dir")
        orch_adapters.claim_folder(self.project_dir)
        PATCH.mix_in(self, OnOrch)
        self._attach(run)

    PATCH.set(Accelerator, "__init__", make)
    orch_adapters.watch(Accelerator, "is_main_process", "is_local_main_process", "save")
    orch_adapters.watch(OnOrch, "is_main_process", "process_index")
    orch_adapters.show_world_size(Accelerator, "num_processes")
    PATCH.wrap(TensorBoardTracker, "store_init_configuration", _store_once)
    PATCH.wrap(torch.nn.Module, "load_state_dict", _load_weights)
    for kind in (DataLoaderShard, DataLoaderDispatcher):
        PATCH.set(kind, "__iter__", _reading(kind.__iter__))
        PATCH.set(kind, "__len__", _counting(kind.__len__))


def _store_once(store: Callable[..., None], tracker: Any, values: Any) -> None:
    """Store the hyperparameters once for the job, because each call makes a new folder."""
    orch_adapters.once_in_setup("hyperparameters", lambda: store(tracker, values))


def _load_weights(load: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """End training first if the script has left its loop, so that the last checkpoint has the trained weights."""
    if _active is not None:
        _active.loops.epochs.end_if_left()
    return load(*args, **options)


def _reading(plain: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    """Wrap a prepared loader's `__iter__`, so that training loops get orch's batches and other loops get all data.

    Only the code that asks for the first batch shows whether the loop trains, so the wrapper returns a generator.
    """

    def batches(loader: Any, own: list[object]) -> Iterator[Any]:
        frame = sys._getframe(1)
        if _active is not None:
            _active.loops.epochs.end_if_left()
        if _active is not None and _active.loops.is_training(loader, reader := reader_of(frame)):
            if vars(loader).get("was_counted_whole"):
                raise NeedsTorchrun(COUNTED_WHOLE, _active.ranks)
            vars(loader).pop("is_evaluated", None)
            vars(loader)["is_trained"] = True
            source: Iterator[Any] = _active.loops.batches(loader, own.pop(), frame, reader)
        else:
            own.clear()
            _note_evaluation(loader, frame)
            source = plain(loader)
        del frame
        for batch in source:  # noqa: UP028 - orch follows a batch through `for` loops
            yield batch
        if _active is not None and source in _active.loops.abandoned:
            raise NeedsTorchrun(unsupported_accelerate.OLD_ITERATOR)

    @functools.wraps(plain)
    def read(self: Any) -> Iterator[Any]:
        own: list[object] = []
        own.append(iterator := batches(self, own))
        return iterator

    return read


def _counting(plain: Callable[[Any], int]) -> Callable[[Any], int]:
    """Wrap a prepared loader's `__len__`, so that with per-worker batches it returns the batches of one rank.

    A loader for evaluation keeps its full length, because every worker reads all of it. Before its first loop, a
    loader counts as one if it keeps its order and was prepared after one that shuffles.
    """

    @functools.wraps(plain)
    def count(self: Any) -> int:
        if _active is None or not _active.ranks or _active.split_batches or vars(self).get("is_evaluated"):
            return plain(self)
        if _is_script(sys._getframe(1)) and _seems_held_out(self):
            vars(self)["was_counted_whole"] = True
            return plain(self)
        vars(self)["was_counted"] = vars(self).get("was_counted") or _is_script(sys._getframe(1))
        drops = getattr(self.batch_sampler, "drop_last", False)
        return plain(self) // _active.ranks if drops else -(-plain(self) // _active.ranks)

    return count


def _seems_held_out(loader: Any) -> bool:
    assert _active is not None
    earlier = takewhile(lambda other: other is not loader, _active._dataloaders)
    follows_shuffled = any(isinstance(other.get_sampler(), RandomSampler) for other in earlier)
    return follows_shuffled and isinstance(loader.get_sampler(), SequentialSampler) and "is_trained" not in vars(loader)


def _note_evaluation(loader: Any, frame: FrameType) -> None:
    if _active is not None and not process_identity.is_alone() and not is_for_main(frame):
        _active.loops.count_other_loop(loader)  # every worker runs this loop, so their counts stay equal
    was_counted = vars(loader).pop("was_counted", False) and not vars(loader).get("is_evaluated")
    if was_counted and adapter_session().is_main:
        adapter_session().warn(
            "len() of a loader was read before an evaluation over it: with --per-worker-batches it gave the batches of "
            "one process, but each worker evaluates all of them. Read len() after the loop has begun"
        )
    vars(loader)["is_evaluated"] = True


def _is_script(frame: FrameType) -> bool:
    return is_own_module(frame.f_globals.get("__name__", ""))


class StepsForRanks(MixedIn, AcceleratedScheduler):
    """A scheduler mixin that steps once per emulated rank, as Accelerate's scheduler does under torchrun."""

    added_attributes = ("ranks",)
    ranks: int

    def step(self, *args: Any, **options: Any) -> None:
        is_scaled = self.step_with_optimizer and self.gradient_state.sync_gradients and not self.split_batches
        for _ in range(self.ranks if is_scaled else 1):
            super().step(*args, **options)


class OnOrch(CountsRanks, Accelerator):
    """The mixin that overrides methods of a script's `Accelerator` to make it train on orch."""

    added_attributes = ("run", "ranks", "loops", "_is_writing", "_began_late")
    run: Run

    def _attach(self, run: Run) -> None:
        self.run = run
        self.ranks = orch_adapters.ranks_of(run)
        self.loops = CustomLoops(self, run)
        self._is_writing = False
        self._began_late = adapter_session(run).comes_later
        self.register_save_state_pre_hook(self._mark_folder)  # before the script's hooks, which may write files

    def _plain_state(self) -> Any:
        hooks = OrderedDict(item for item in self._save_model_state_pre_hook.items() if item[1] != self._mark_folder)
        return super()._plain_state() | {"_save_model_state_pre_hook": hooks}

    # ---------------------------------------------------------------- before training

    def prepare(self, *args: Any, **options: Any) -> Any:
        global _active
        prepared = super().prepare(*args, **options)
        if self._optimizers and self.loops.training is None:
            _active = self
            orch_adapters.count_as_script(sys._getframe(1))
            self.loops.epochs.watch(sys._getframe(1))
        return prepared

    def prepare_data_loader(self, data_loader: Any, *args: Any, **options: Any) -> Any:
        """Prepare a loader.

        With per-worker batches a shuffling sampler gets its own seeded generator, as it does under torchrun.
        """
        sampler = getattr(getattr(data_loader, "batch_sampler", None), "sampler", None)
        is_shuffled = getattr(sampler, "generator", False) is None and not isinstance(
            data_loader.dataset, IterableDataset
        )
        if self.ranks and is_shuffled and not self.use_seedable_sampler:
            sampler.generator = orch_adapters.derived_generator()  # type: ignore[union-attr]
        return super().prepare_data_loader(data_loader, *args, **options)

    def prepare_scheduler(self, scheduler: Any) -> Any:
        prepared = super().prepare_scheduler(scheduler)
        if self.ranks:
            PATCH.mix_in(prepared, StepsForRanks)
            prepared.ranks = self.ranks
        return prepared

    def load_state(self, *args: Any, **options: Any) -> None:
        """Load an Accelerate checkpoint. If the job has already made steps, orch's own state replaces it later."""
        automatic = self.project_configuration.automatic_checkpoint_naming and Path(self.project_dir, "checkpoints")
        orch_adapters.avoid_own_checkpoint(next(iter(args), None) or options.get("input_dir") or automatic)
        self.loops.was_loaded = True
        if self.run.step and self.loops.training is None:
            say(self.run, f"training continues from orch's own state of step {self.run.step}, not from load_state()")
            if not orch_adapters.decide(LOADS, True):
                return  # the checkpoint is this job's own, and may be incomplete
        with process_identity.as_main():
            super().load_state(*args, **options)

    @property
    def process_index(self) -> int:
        is_of_script = self.ranks and _is_script(sys._getframe(2))  # frame 1 is the descriptor that watches it
        if is_of_script and self.run.is_main:
            adapter_session(self.run).warn(
                "the script reads accelerator.process_index: with --per-worker-batches do not choose data or seeds by "
                "it, because any worker may compute the batch of any process"
            )
        return super().process_index

    # ---------------------------------------------------------------- a step

    def _do_sync(self) -> None:
        """Advance Accelerate's accumulation counter once per batch, even if the loop body runs for several shards."""
        if self.loops.counted is not None:
            self.step = self.loops.counted
        super()._do_sync()

    def backward(self, loss: Tensor, **options: Any) -> None:
        loop = self.loops.loop
        if loop is None:
            raise NeedsTorchrun(unsupported_accelerate.BACKWARD)
        self.loops.write_turns.release()
        super().backward(loss, **options)
        self.loops.write_turns.release()  # orch or a replay may have taken the lock again
        self.loops.counted = None

    def log(self, values: Any, step: int | None = None, log_kwargs: Any = None) -> None:
        """Send `values` to the trackers and to the job's curves.

        If a divided batch is being computed, they are sent after the backward pass, merged over the whole batch.
        """

        def log(whole: Any) -> None:
            report = (whole, step, log_kwargs or {})
            training = self.loops.training
            orch_adapters.record_logged(self.run, whole)
            with nullcontext(True) if training is None else training.reports.sending(report, whole) as is_new:
                if is_new:
                    self.send_to_trackers(report)

        if self.loops.loop is None or orch_adapters.is_repeating():
            log(dict(values))
        else:
            self.loops.loop.defer("accelerator.log()", dict(values), log)

    def print(self, *args: Any, **options: Any) -> None:
        """Print on the main worker, or on another one while there is none: scores may have no other record."""
        if adapter_session(self.run).stands_in_for_main:
            print(*args, **options)
        else:
            super().print(*args, **options)

    def send_to_trackers(self, report: tuple[Any, int | None, Any]) -> None:
        super().log(*report)

    def wait_for_everyone(self) -> None:
        self.loops.epochs.end_if_left()
        if not (self.loops.counted is not None or self._is_writing or process_identity.is_alone()):
            with self.loops.write_turns.suspended():
                orch_adapters.wait_for_main()
                self.run.once(lambda: None)

    @property
    def is_main_process(self) -> bool:
        if not torch.compiler.is_compiling():
            self.loops.epochs.end_if_left()
        return bool(super().is_main_process)

    def unwrap_model(self, *args: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            self.loops.epochs.end_if_left()
        return super().unwrap_model(*args, **options)

    def end_training(self) -> None:
        self.loops.epochs.end()
        super().end_training()

    # ---------------------------------------------------------------- what is written once

    def save_state(self, output_dir: Any = None, *args: Any, **options: Any) -> Any:
        config = self.project_configuration
        number = config.iteration
        folder = None
        if config.automatic_checkpoint_naming:
            folders = Path(self.project_dir, "checkpoints")
            while self._began_late and (taken := folders / f"checkpoint_{number}").exists():
                if orch_adapters.is_repeating() and state_folders.is_unfinished(taken, self.run.name):
                    break
                if not (is_for_main(sys._getframe(1)) or state_folders.is_foreign(taken, self.run.name)):
                    break
                number += 1  # the worker that numbered the earlier checkpoints has died, or they are another job's
            config.iteration = number
            folder = folders / f"checkpoint_{number}"
        is_older = folder is not None and folder.exists() and not self._began_late

        def write() -> str:
            if folder is not None and not is_older:  # by a worker that has died, or before the job was resumed
                state_folders.delete_own(folder, self.run.name)
            return str(super(OnOrch, self).save_state(output_dir, *args, **options))

        self._once(write, folder or output_dir, sys._getframe(1))
        config.iteration = number + 1
        return folder or Path(output_dir)

    def save_model(self, model: Any, save_directory: Any, *args: Any, **options: Any) -> None:
        save = functools.partial(super().save_model, model, save_directory, *args, **options)
        self._once(save, save_directory, sys._getframe(1))

    def _mark_folder(self, _models: Any, _weights: Any, folder: str) -> None:
        if self.project_configuration.automatic_checkpoint_naming:
            state_folders.mark(Path(folder), self.run.name)

    def _once(self, act: Callable[[], Any], path: Any, frame: FrameType) -> None:
        """Run the save function `act`, which writes to `path`, on one worker while the others wait.

        If the other workers may not reach the call at `frame`, only the main worker runs `act`, and nobody waits.
        """
        self.loops.epochs.end_if_left()

        def write() -> str:
            self._is_writing = True
            try:
                with process_identity.as_main(), orch_adapters.in_framework_save():
                    act()
            finally:
                self._is_writing = False
            return str(path)

        if not (self.loops.counted is not None or process_identity.is_alone() or is_for_main(frame)):
            with self.loops.write_turns.suspended():
                orch_adapters.warn_of_other_path(self.run, path, self.run.once(write))
        elif self.run.is_main:
            write()
