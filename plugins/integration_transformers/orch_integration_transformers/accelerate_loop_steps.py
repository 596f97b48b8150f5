"""The job's epochs and steps inside a script's own loops for Accelerate.

With ``for epoch in range(n)`` around the loop over the data, that loop is the job's loop over epochs. Otherwise, as in
``while step < n``, each pass over the training data is an epoch, and a joining worker finds its position by the
script's variables.
"""

import ast
import dis
import sys
from collections.abc import Generator, Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch
from torch.utils.data import IterableDataset

from orch_adapters import CustomLoop, EarlierVariables, Generators, MicroBatchLoader, Training, decide, say
from orch_core import Run
from orch_core.contracts.errors import LoopError
from orch_integration_transformers import training_loop_detection, unsupported_accelerate
from orch_integration_transformers.per_worker_batches import batches_of_ranks
from orch_integration_transformers.resumable_range import OtherLoops, Sized, Watch, tracked
from orch_integration_transformers.training_loop_detection import Reader

LOADS = "load_state()"  # the job's decision whether it has begun with that call
ENDLESS = 2**31 - 1  # epochs
# The instructions of `break` and `return` that drop an iterator. They cannot raise.
LEAVES_LOOP = ("POP_TOP", "POP_ITER")


class CustomLoops:
    """The link between an Accelerate script's own loops and the orch job's epochs and steps.

    Its `state_dict` holds Accelerate's counters and the positions of the script's loops.
    """

    may_differ = True  # only the main worker may have saved something

    def __init__(self, accelerator: Any, run: Run) -> None:
        self._accelerator, self._run = accelerator, run
        self.watch = Watch(self._take)
        self.training: Training | None = None
        self.loop: CustomLoop | None = None  # over the training data, while it runs
        self.was_loaded = False  # the script has called load_state()
        self.counted: int | None = None  # Accelerate's step when the present batch began, until its backward pass
        self._in_epochs = False  # of the script's own `for` loop
        self._implicit: Generator[int] | None = None  # the job's epochs, if the script has no such loop
        self._empty_loops = 0
        self._positions: dict[str, int] = {}  # of the other loops over a range
        self._tracked: set[ast.For] = set()
        self._loaders: dict[int, tuple[Any, MicroBatchLoader]] = {}  # by the id of the script's
        self._order: dict[str, Any] = {}
        self._first_loaders: list[Any] = []
        self.other_loops = OtherLoops()

    # ---------------------------------------------------------------- epochs

    def _take(self, frame: FrameType, loop: ast.For, found: range) -> Iterable[int]:
        if self._implicit is None and not self._tracked and training_loop_detection.is_over_epochs(loop):
            self.watch.end()
            first = found.start if found.step == 1 and found.start >= 0 else 0
            self._begin(frame, loop, first)
            return Sized(self._epochs(frame, found, first), len(found))
        self._tracked.add(loop)
        return Sized(tracked(found, self._positions, f"{frame.f_code.co_name} {ast.unparse(loop.target)}"), len(found))

    def _epochs(self, frame: FrameType, found: range, first: int) -> Iterator[int]:
        assert self.training is not None
        epochs, self._in_epochs, is_over = self.training.epochs(first + len(found), start=first), True, False
        try:
            for epoch in epochs:
                yield found[epoch - first]
        except GeneratorExit:
            if not self.training.is_in_pass:
                self.training.state.hold()  # a worker that joins now runs the code after the loop itself
            epochs.close()
            is_over = dis.opname[frame.f_code.co_code[frame.f_lasti]] in LEAVES_LOOP
        finally:
            self._in_epochs = False
        if is_over:
            self._run.log()  # waits for the other workers and for the last checkpoint, before the script can fail

    def _begin(self, frame: FrameType, loop: ast.For | ast.While, first: int) -> None:
        accelerator, run = self._accelerator, self._run
        self.was_loaded = decide(LOADS, self.was_loaded)
        self.training = training = Training(run, frame)
        training.main_statements.framework_objects = lambda: [
            accelerator,
            *accelerator._optimizers,
            *accelerator._schedulers,
        ]
        run.prepare(*accelerator._models, *(one.optimizer for one in accelerator._optimizers))
        run.prepare(*(one.scheduler for one in accelerator._schedulers), *accelerator._custom_objects)
        run.prepare(*training.with_state_dict(training_loop_detection.names_in(loop), but=_is_accelerates))
        run.prepare(*filter(None, [accelerator.scaler]), EarlierVariables(training.objects))
        run.keep(accelerator=self)
        training.begin()
        training.reports.deliver = accelerator.send_to_trackers
        self._first_loaders = [*accelerator._dataloaders]
        # After load_state() the generators depend on the checkpoint, and a worker that joins may find another one.
        generators = Generators.seeded(run.seed) if self.was_loaded else Generators.now()
        first = 0 if self.was_loaded else min(first, decide("the first epoch", first))
        self._order = {"generators": generators, "first": first, "other_loops": self.other_loops.before}
        self.other_loops.begin(first)
        if not run.step:
            say(run, f"Accelerate trains on orch: {training.batch_message(0)}; --no-integrations leaves it alone")

    def _begin_implicit_epoch(self, frame: FrameType, reader: Reader) -> bool:
        """Start the job's next epoch for a script that has no `for` loop over epochs. Return False if none is left."""
        assert reader.loop is not None
        if self._implicit is None:
            unsupported_accelerate.check_outer_loops([loop for loop in reader.around if loop not in self._tracked])
            self._begin(frame, reader.loop, 0)
            assert self.training is not None
            self._implicit = self.training.epochs(ENDLESS)
            self.training.session.at_script_end.append(self.end)
        if next(self._implicit, None) is not None:
            return True
        self._empty_loops += 1
        if self._empty_loops > 1 or not reader.is_for:  # the script would ask for batches for ever
            self._leave_script()
        return False

    def _leave_script(self) -> None:
        assert self.training is not None
        if self.training.is_stopped or not self._run.is_main:
            say(self._run, "the job was stopped, and the script's loop has no other way to end, so the script exits")
            sys.exit(0)
        raise LoopError(
            "training has finished while the main worker was being replaced, and the new one cannot leave the script's "
            "loop without a batch, so the code after it has not run: `orch checkpoint export` has the final weights"
        )

    def end(self) -> None:
        """Close the job's epoch loop if orch opened it implicitly, for a script without a `for` loop over epochs."""
        if self._implicit is not None:
            self._implicit.close()

    # ---------------------------------------------------------------- batches

    def is_training(self, reader: Reader) -> bool:
        """Return whether the script reads a loader to train on it. Otherwise every worker gets all batches."""
        accelerator = self._accelerator
        if self.loop is not None or not accelerator._optimizers or not reader.trains:
            return False
        trained = {id(one) for own in accelerator._optimizers for group in own.param_groups for one in group["params"]}
        models = [model for model in accelerator._models if any(id(one) in trained for one in model.parameters())]
        return reader.always_trains or (torch.is_grad_enabled() and any(model.training for model in models))

    def batches(self, loader: Any, frame: FrameType, reader: Reader) -> Iterator[Any]:
        """Yield the batches of one loop over the training data."""
        if not self._in_epochs and not self._begin_implicit_epoch(frame, reader):
            return
        assert self.training is not None
        self.other_loops.begin_epoch(self._run.epoch)
        accelerator, ours = self._accelerator, self._loader_for(loader)
        known = [id(one) for one in self._first_loaders]
        name = str(known.index(id(loader))) if id(loader) in known else "later"
        factor = accelerator.gradient_accumulation_steps
        loop = self.loop = CustomLoop(
            self.training, ours, name, joins_within=reader.reads_one_iterator, loss_factor=factor
        )
        loader.begin()
        if isinstance(loader.dataset, IterableDataset):
            loader.set_epoch(self._run.epoch)
        try:
            for batch in loop:
                loader.end_of_dataloader, loader.remainder = loop.is_last, -1
                if loop.is_repeated and self.counted is not None:
                    accelerator.step = self.counted  # the script has skipped its part, but others have not
                self.counted = accelerator.step
                yield batch
        finally:
            self.loop = self.counted = None
            loader.end()
            if self._implicit is not None and not self.training.is_in_pass:
                self.training.state.hold()  # if this was the last epoch, a worker that joins runs the code after it

    def _loader_for(self, loader: Any) -> MicroBatchLoader:
        assert self.training is not None
        if id(loader) not in self._loaders:
            ranks, is_first = self.training.ranks, any(loader is one for one in self._first_loaders)
            unsupported_accelerate.check_data(loader, per_worker_batches=bool(ranks))
            ours = self.training.loader(
                loader
                if loader.batch_sampler is not None or isinstance(loader.dataset, IterableDataset)
                else loader.base_dataloader,
                1,
                is_plain=True,
                batch_sampler=batches_of_ranks(loader, ranks, self._accelerator),
                **(self._order if is_first else {"first": self._run.epoch}),
            )
            self._loaders = {key: one for key, one in self._loaders.items() if one[0] in self._first_loaders}
            self._loaders[id(loader)] = loader, ours
        return self._loaders[id(loader)][1]

    # ---------------------------------------------------------------- as a kept object

    def state_dict(self) -> dict[str, Any]:
        one = self._accelerator
        counts = {"step": one.step, "synced": one.sync_gradients, "saved": one.project_configuration.iteration}
        return counts | {"positions": dict(self._positions), "other_loops": self.other_loops.state()}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        one = self._accelerator
        one.step, one.sync_gradients = saved["step"], saved["synced"]
        one.project_configuration.iteration = saved["saved"]
        self._positions.update(saved.get("positions", {}))
        self.other_loops.load(saved.get("other_loops"), usual=len(self._first_loaders) - 1)


def _is_accelerates(value: object) -> bool:
    return type(value).__module__.partition(".")[0] == "accelerate"
