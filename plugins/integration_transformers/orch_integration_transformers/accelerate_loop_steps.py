"""The mapping of an Accelerate script's batches to the job's steps. :mod:`.script_epochs` maps its epochs."""

import copy
import sys
import weakref
from collections.abc import Callable, Generator, Hashable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FrameType
from typing import Any

import torch
from torch.utils.data import IterableDataset

from orch_adapters import (
    AccumulatingLoop,
    CustomLoop,
    EarlierVariables,
    Generators,
    MicroBatchLoader,
    Training,
    Window,
    WriteTurns,
    adapter_session,
    agree_on_order,
    decide,
    draws_order_seed,
    fingerprints,
    keeps_workers,
    say,
    scopes_of,
)
from orch_core import Run
from orch_integration_transformers import training_loop_detection, unsupported_accelerate
from orch_integration_transformers.per_worker_batches import batches_of_ranks
from orch_integration_transformers.repeating_generator import RepeatingGenerator
from orch_integration_transformers.script_epochs import ScriptEpochs, Start
from orch_integration_transformers.training_loop_detection import Reader, place_of
from orch_integration_transformers.unrestored_state import MISPLACED, UnrestoredState, reads_through

LOADS = "load_state()"  # the key of the job decision that records whether the first run called load_state()
SECOND_PASS = (
    "the loop at line {line} reads its loader several times in an epoch, and would get the same shuffled order each "
    "time: write one loop over all passes, as in `for epoch in range(2 * epochs)`"
)
COMPARED_BATCHES = 100  # of each order
COMPARED_ORDERS = 4  # a tiny data set may be shuffled into the same order twice


class CustomLoops:
    """The link between an Accelerate script's own loops and the orch job's epochs and steps.

    Its `state_dict` holds Accelerate's counters and the positions of the script's loops.
    """

    may_differ = True  # only the main worker may have saved something

    def __init__(self, accelerator: Any, run: Run) -> None:
        self._accelerator = accelerator
        self._run = run
        self.epochs = ScriptEpochs(run, self._begin, self._close_pass)
        self.write_turns = WriteTurns(adapter_session(run).folder)
        self.training: Training | None = None
        self.loop: CustomLoop | None = None  # over the training data, while it runs
        self.was_loaded = False  # the script has called load_state()
        self.counted: int | None = None  # Accelerate's step when the present batch began, until its backward pass
        self._window: Window | None = None  # with per-worker batches and accumulation
        self._loaders: dict[int, tuple[Any, MicroBatchLoader]] = {}  # by the id of the script's loader
        self._order: dict[str, Any] = {}
        self._generators: dict[int, dict[str, Any]] = {}  # further arguments of each first loader's order, by its id
        self._first_loaders: list[Any] = []
        self._pass: Callable[[], Generator[Any] | None] = lambda: None  # a weak reference, so that `break` closes it
        self._read: tuple[Any, Any, int] = None, None, 0  # the newest pass's loader, loop and epoch
        self.abandoned: weakref.WeakSet[Any] = weakref.WeakSet()  # the passes that orch has closed
        self._places: set[Hashable] = set()  # the call sites at which passes over the data have begun
        self._repeater = RepeatingGenerator()
        self._has_loaded_state = False  # whether a state was loaded since the last batch
        self._is_asking = False  # the script has found a pass exhausted, and has had no batch since

    # ---------------------------------------------------------------- the start of training

    def _begin(self, start: Start, first: int) -> Training:
        accelerator = self._accelerator
        run = self._run
        frame = start.at.frame
        names = training_loop_detection.names_in(start.at.loop)
        if start.values is not None:  # a later worker begins at the loop's entrance, and lacks newer objects there
            names = names - {path[-1] for path in fingerprints(frame).keys() - start.values.keys() if len(path) == 2}
        self.was_loaded = decide(LOADS, self.was_loaded)
        self.training = training = Training(run, frame)
        self._first_loaders = [*accelerator._dataloaders]
        # After load_state() the generators depend on the checkpoint, and a worker that joins may find another one.
        generators = Generators.seeded(run.seed) if self.was_loaded else start.generators
        orders = agree_on_order(training.session, run, self._first_loaders, generators, is_plain=True)
        self._generators = dict(zip(map(id, self._first_loaders), orders, strict=True))
        if training.ranks > 1 and accelerator.gradient_accumulation_steps > 1:
            self._window = Window(training, self._place_in_window)
        training.main_statements.framework_objects = lambda: [
            accelerator,
            *accelerator._optimizers,
            *accelerator._schedulers,
        ]
        run.prepare(*accelerator._models, *(wrapper.optimizer for wrapper in accelerator._optimizers))
        run.prepare(*(wrapper.scheduler for wrapper in accelerator._schedulers), *accelerator._custom_objects)
        run.prepare(*training.with_state_dict(names, but=_is_from_accelerate))
        run.prepare(*filter(None, [accelerator.scaler]), EarlierVariables(training.objects))
        run.keep(accelerator=self)
        training.objects.opens_optimizers = training.state.skips_iterators = True
        training.begin()
        if start.values is not None:
            training.state.backdate(start.values, fingerprints(frame))
        self._unrestored = UnrestoredState(training)
        if training.ranks <= 1:
            training.session.outputs.before_final_write = self._leave_files_to_main
        training.reports.deliver = accelerator.send_to_trackers
        first = 0 if self.was_loaded else min(first, decide("the first epoch", first))
        others = self.epochs.other_loops
        self._order = {"first": first, "other_loops": others.before}
        others.begin(first, others.counted - start.other_loops)
        if not run.step:
            say(run, f"Accelerate trains on orch: {training.batch_message(0)}; --no-integrations leaves it alone")
        return training

    def count_other_loop(self, loader: Any) -> None:
        """Count the seed that a loop over `loader`, which does not train, draws from the generator that shuffles.

        Only the loaders from before training have the same number on all workers. A later one counts as new each time.
        """
        known = self._accelerator._dataloaders if self.training is None else self._first_loaders
        number = next((number for number, prepared in enumerate(known) if prepared is loader), None)
        self.epochs.count_other_loop(number if keeps_workers(loader) else None, shuffles=draws_order_seed(loader))

    def _leave_files_to_main(self) -> None:
        """End this worker before it writes a file after training, unless it is the main one."""
        if (session := adapter_session(self._run)).has_ended:
            session.leave_end_to_main()

    # ---------------------------------------------------------------- batches

    def is_training(self, loader: Any, reader: Reader) -> bool:
        """Return whether the script reads a loader to train on it. Otherwise every worker gets all batches."""
        accelerator = self._accelerator
        begins_anew = (
            self.counted is None and self._original_loader(loader) is self._read[0] and reader.loop is self._read[1]
        )
        if (self.loop is not None and not begins_anew) or self.epochs.has_ended:
            return False
        if not accelerator._optimizers or not reader.trains:
            return False
        trained = {
            id(param)
            for optimizer in accelerator._optimizers
            for group in optimizer.param_groups
            for param in group["params"]
        }
        models = [model for model in accelerator._models if any(id(param) in trained for param in model.parameters())]
        return reader.always_trains or (torch.is_grad_enabled() and any(model.training for model in models))

    def batches(self, loader: Any, iterator: object, frame: FrameType, reader: Reader) -> Generator[Any]:
        """Return the batches of one pass over the training data, for the `iterator` that the script reads."""
        if is_new := (place := place_of(frame)) not in self._places:
            unsupported_accelerate.check_readers(iterator)
            self._places.add(place)
        self._close_pass()
        batches = self._batches(loader, reader, is_new=is_new)
        self._pass = weakref.ref(batches)
        return batches

    def _close_pass(self) -> None:
        if self.loop is not None and (batches := self._pass()) is not None:
            self.abandoned.add(batches)
            batches.close()

    def _batches(self, loader: Any, reader: Reader, *, is_new: bool) -> Generator[Any]:
        self._repeater.begin_pass(sys._getframe(2))
        if self.training is not None:  # the job may stop before the next epoch
            self.training.state.release()
            self.training.objects.scopes |= scopes_of(sys._getframe(2))
            self._note_request(sys._getframe(2), reader)
        if not self.epochs.begin_pass(sys._getframe(2), reader):
            return
        assert self.training is not None
        accelerator = self._accelerator
        training = self.training
        self._note_request(sys._getframe(2), reader)
        if is_new:
            self._unrestored.survey(reader)
        loop = self.loop = self._new_loop(self._original_loader(loader), reader)
        loader.begin()
        if isinstance(loader.dataset, IterableDataset):
            loader.set_epoch(self._run.epoch)
        try:
            for batch in loop:
                if self._has_loaded_state:
                    self._continue(sys._getframe(2), reader)
                loader.end_of_dataloader = loop.is_last
                loader.remainder = -1
                if loop.is_repeated and self.counted is not None:
                    accelerator.step = self.counted  # the script has skipped its part, but others have not
                self.counted = accelerator.step
                self._is_asking = False
                with self.write_turns.taken():
                    yield batch
                self._repeater.in_pass = loop.number + 1
                self._note_request(sys._getframe(2), reader)
        finally:
            self.loop = self.counted = None
            del loop  # this closes it
            loader.end()
            training.state.end_loop()
            if not self.epochs.are_counted and not training.is_in_pass:
                training.state.hold()  # if this was the last epoch, a worker that joins runs the code after it
        self._is_asking = True
        self._repeater.end_pass(sys._getframe(2))

    def _original_loader(self, loader: Any) -> Any:
        """Return the original loader if `loader` came from ``skip_first_batches(..., 0)``, and otherwise `loader`.

        A script that can resume often makes that call in its first epoch. Another loader would make epochs irregular.
        """
        skipping = loader.batch_sampler
        if getattr(skipping, "skip_batches", None) != 0:
            return loader
        return next((first for first in self._first_loaders if first.batch_sampler is skipping.batch_sampler), loader)

    def _new_loop(self, loader: Any, reader: Reader) -> CustomLoop:
        assert self.training is not None
        assert reader.loop is not None
        epoch = self._run.epoch
        known = [id(first_loader) for first_loader in self._first_loaders]
        if self._read == (loader, reader.loop, epoch) and _is_shuffled(loader):
            self.training.session.refuse(SECOND_PASS.format(line=reader.loop.lineno))
        self._read = loader, reader.loop, epoch
        if not self.epochs.are_counted:
            self._order["first"] = 0
        self.epochs.other_loops.begin_epoch(epoch)
        make = partial(AccumulatingLoop, self._window) if self._window else partial(CustomLoop, self.training)
        return make(
            self._loader_for(loader),
            str(known.index(id(loader))) if id(loader) in known else "later",
            joins_within=self._counts_steps(reader) and not self._unrestored.has_new_iterators,
            loss_factor=self._accelerator.gradient_accumulation_steps,
            continues=not self.epochs.are_counted and self.training.state.has_begun_loop,
        )

    def _place_in_window(self) -> tuple[int, bool]:
        """Return the present batch's index in its optimizer step, and whether its gradient need not be exchanged."""
        assert self.loop is not None
        assert self.counted is not None
        accelerator = self._accelerator
        state = self._accelerator.gradient_state
        index = self.counted % state.num_steps
        is_even = accelerator.even_batches and state.sync_with_dataloader
        is_last = index + 1 == state.num_steps or self.loop.is_last
        return index, is_even and not (is_last or state.plugin_kwargs.get("sync_each_batch"))

    def _counts_steps(self, reader: Reader) -> bool:
        """Return whether the script loops over steps instead of epochs, in a loop whose position orch can restore."""
        has_range = any(position.at.loop is reader.loop for position in self.epochs.positions.open)
        return not self.epochs.are_counted and (has_range or not reader.is_for)

    def _note_request(self, frame: FrameType, reader: Reader) -> None:
        """Record where the script asks for a batch, because the job's state is taken at such moments."""
        assert self.training is not None
        if self.epochs.are_counted:
            return
        self.epochs.note_request(frame)
        if reader.is_for:
            self._unrestored.note_request(self.epochs.outer_name, None)
            return
        self.training.objects.scopes |= scopes_of(frame)  # a helper function has a new frame in each step
        if not self._is_asking:
            self._unrestored.note_request(self.epochs.outer_name, place_of(frame))

    def _continue(self, frame: FrameType, reader: Reader) -> None:
        """Finish restoring the loop positions at the first batch after a state was loaded, and check for gaps."""
        assert self.training is not None
        assert self.loop is not None
        assert reader.loop is not None
        is_within_pass = self.loop.number > 0
        self._has_loaded_state = False
        self._repeater.catch_up(frame)
        self.epochs.other_loops.begin_epoch(self._run.epoch)  # the state may be from before this epoch
        is_placed = self.epochs.positions.confirm()
        if self._run.step:
            self._unrestored.check(reader, is_within_pass=is_within_pass)
            is_zipped = reads_through(reader.loop, "zip") and not self._counts_steps(reader)
            is_sliced = reads_through(reader.loop, "islice") and len(reader.running) > 1 and not self.epochs.are_counted
            if not is_placed or (is_within_pass and is_zipped) or is_sliced:
                self.training.session.refuse(MISPLACED.format(line=reader.loop.lineno))

    def _loader_for(self, loader: Any) -> MicroBatchLoader:
        assert self.training is not None
        if id(loader) not in self._loaders:
            ranks = self.training.ranks
            is_first = any(loader is first_loader for first_loader in self._first_loaders)
            unsupported_accelerate.check_data(loader, per_worker_batches=bool(ranks))
            self.training.idle_warning.allows_per_worker_batches &= not hasattr(loader.batch_sampler, "skip_batches")
            orch_loader = self.training.loader(
                loader
                if loader.batch_sampler is not None or isinstance(loader.dataset, IterableDataset)
                else loader.base_dataloader,
                1,
                is_plain=True,
                batch_sampler=batches_of_ranks(loader, ranks, self._accelerator),
                **(self._order | self._generators[id(loader)] if is_first else {"first": self._run.epoch}),
            )
            self._loaders = {key: pair for key, pair in self._loaders.items() if pair[0] in self._first_loaders}
            self._loaders[id(loader)] = loader, orch_loader
        return self._loaders[id(loader)][1]

    # ---------------------------------------------------------------- as a kept object

    def state_dict(self) -> dict[str, Any]:
        accelerator = self._accelerator
        counts = {
            "step": accelerator.step,
            "synced": accelerator.sync_gradients,
            "saved": accelerator.project_configuration.iteration,
        }
        epochs = self.epochs
        counts |= {} if self._window is None else {"window": self._window.state_dict()}
        return counts | {
            "loop": epochs.outer_name,
            "ranges": epochs.positions.state(has_ended=epochs.has_ended),
            "repeated": self._repeater.state(),
            "is_within_iteration": 0 if epochs.has_ended else self._unrestored.taken,
            "other_loops": epochs.other_loops.state(),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        accelerator = self._accelerator
        accelerator.step = saved["step"]
        accelerator.sync_gradients = saved["synced"]
        accelerator.project_configuration.iteration = saved["saved"]
        self._has_loaded_state = True
        if self._window is not None and "window" in saved:
            self._window.load_state_dict(saved["window"])
        if "ranges" in saved:
            self.epochs.outer_name = saved["loop"]
            self.epochs.positions.load(saved["ranges"])
            self._repeater.load(saved["repeated"])
            self._unrestored.taken = int(saved["is_within_iteration"])
        else:
            self.epochs.positions.load_counts(saved.get("positions", {}))
        self.epochs.other_loops.load(saved.get("other_loops"), usual=len(self._first_loaders) - 1)


def _is_from_accelerate(value: object) -> bool:
    return type(value).__module__.partition(".")[0] == "accelerate"


def _is_shuffled(loader: Any) -> bool:
    """Return whether the passes over `loader` have different orders."""
    if isinstance(loader.dataset, IterableDataset):
        return False
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    with suppress(Exception):  # it may hold a lock. If trying the original changes its order, the job ends anyway
        sampler = copy.deepcopy(sampler, {id(loader.dataset): loader.dataset})
    orders = set()
    with Generators.now():
        for number in range(COMPARED_ORDERS):
            for part in (sampler, getattr(sampler, "sampler", None)):
                getattr(part, "set_epoch", lambda _: None)(number)  # as Accelerate does before each pass
            orders.add(repr([*islice(sampler, COMPARED_BATCHES)]))
    return len(orders) > 1
