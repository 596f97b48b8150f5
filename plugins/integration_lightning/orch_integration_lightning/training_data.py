"""The Trainer's training data, and the job's epoch loop, which advances alongside the Trainer's own.

The Trainer's loop runs as ever, with the script's own `accumulate_grad_batches` and limits. In place of each batch of
the loader it gets a :class:`Placeholder`. The first one of an optimizer step makes this worker compute its share of
the whole step. If a hook needs the real batches (:mod:`.batch_hooks`), the loop gets those instead.
"""

import functools
import math
from collections.abc import Callable, Generator, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from orch_adapters import StandsIn, Training, as_data_loader, draws_order_seed, is_from_earlier_release, keeps_workers
from orch_core.contracts.errors import ConfigurationError, NeedsTorchrun
from orch_integration_lightning import device_batches
from orch_integration_lightning.placeholder import REMEDY, MicroBatch, Placeholder
from orch_runtime.api.trials import Division

ENDLESS = 2**48  # batches
MOST = 2**31 - 1  # epochs, where the script sets no limit


class TrainBatches(StandsIn):
    """A replacement for the script's training DataLoader, which yields a :class:`Placeholder` for each batch.

    Args:
        devices: The number of devices that the script asks for, each of which has batches of its own. It is ignored
            with per-worker batches.
        next_epoch: Begins the job's next epoch, and returns False if there is none.
        why_whole: The reason why the script's hooks need real batches, or "".

    Attributes:
        newest: The place of the batch that the Trainer has fetched last.
        joined: The number of devices whose batches are concatenated.
        not_a_mean: The error for a loss to which that makes a difference, or "" if there is nothing to test.
    """

    def __init__(
        self,
        trainer: Any,
        training: Training,
        loader: Any,
        *,
        devices: int,
        next_epoch: Callable[[], bool],
        why_whole: str,
    ) -> None:
        self._trainer = trainer
        self._training = training
        self._plain = loader
        self._next_epoch = next_epoch
        loader = as_data_loader(loader, training.ranks)
        self.accumulate = int(trainer.accumulate_grad_batches)
        is_plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
        self.is_stream = is_plain and isinstance(loader.dataset, IterableDataset)
        self.remarks: list[str] = []  # differences from Lightning's own run
        self.not_a_mean = ""
        devices = self.joined = self._joined_devices(training.ranks or devices)
        training.merges_results = not training.ranks
        if devices > 1 and loader is not self._plain and loader.batch_sampler is None:
            raise ConfigurationError(
                f"orch cannot join the batches of a {type(self._plain).__name__} for {devices} devices: start the job "
                f"with --workers {devices} --per-worker-batches, or leave out `devices`"
            )
        is_indexed = is_plain and not self.is_stream and loader.batch_sampler is not None
        training.idle_warning.allows_per_worker_batches = not is_indexed or device_batches.can_serve_ranks(
            trainer, loader
        )
        self.steps = training.loader(
            loader,
            self.accumulate,
            is_plain=is_plain,
            batch_sampler=device_batches.batch_sampler(trainer, loader, training.ranks, devices)
            if is_indexed
            else None,
            size_factor=devices,
            other_loops=functools.partial(_validations, trainer),
            keeps_workers=_keeps_workers(trainer, loader),
        )
        self.are_real = bool(why_whole)
        if why_whole:
            self._keep_whole(why_whole, training.ranks or devices)
        self.batch_size = (getattr(loader, "batch_size", None) or 0) * devices * self.accumulate
        self._length = self.steps.micro_batches
        limit = trainer.limit_train_batches
        self._limit = limit if isinstance(limit, int) else ENDLESS if limit == 1.0 else int(limit * self._length)
        if not self.is_stream:
            needed = trainer.max_steps * self.accumulate + 1 if trainer.max_steps >= 0 else ENDLESS
            self._limit = min(self._limit, self._length or ENDLESS)
            self.steps.limit = min(self._limit, self._length or needed)
        elif self._limit < ENDLESS and (not self._limit or self._limit % self.accumulate):
            raise ConfigurationError(
                f"limit_train_batches={limit} makes no whole number of steps of this stream: give it a multiple of "
                f"accumulate_grad_batches={self.accumulate}"
            )
        self._open: Generator[Any] | None = None
        self.newest: MicroBatch | None = None
        self._is_whole = False  # the newest step is its epoch's last one
        self.given = 0  # steps of the present epoch, by the job

    def _keep_whole(self, why: str, devices: int) -> None:
        if devices > 1:
            raise NeedsTorchrun(f"{why}, but orch calls it once for all {devices} devices: {REMEDY}", devices)
        self.steps.decide = lambda micro_batches, shards: Division.NONE
        if self._training.run.shards > 1:
            self._training.idle_warning.report(why, remedy=f"to let them share each batch, {REMEDY}")

    def _joined_devices(self, devices: int) -> int:
        """Return how many devices' batches must be concatenated, or 1 if each device is emulated as a separate rank."""
        training = self._training
        if devices == 1 or is_from_earlier_release():
            return 1 if training.ranks else devices
        if device_batches.synchronizes_batch_norm(self._trainer):
            why = "sync_batchnorm needs their samples together"
            remedy = "use `orch torchrun`"
            training.ranks = 0
        elif self.is_stream and not training.ranks:
            why = "they come from a stream"
            remedy = f"keep them apart with --per-worker-batches --shards {devices}"
        else:
            training.ranks = devices
            if training.run.shards > devices:
                self.remarks.append(f"the script has {devices} devices, so any further workers are idle spares")
            return 1
        self.not_a_mean = (
            f"the batches of {devices} devices are computed as one, because {why}, but the loss of training_step() is "
            f"no mean over the samples, so its gradient would differ from Lightning's: {remedy}"
        )
        return devices

    def __len__(self) -> int:
        if not self._length:
            raise TypeError("this stream does not know its length")
        return int(self._length)

    def __getattr__(self, name: str) -> Any:
        if name in ("state_dict", "load_state_dict"):  # orch tracks the position in the data itself
            raise AttributeError(name)
        return getattr(self._plain, name)

    @property
    def micro_batches(self) -> int:
        """The maximum number of micro-batches (batches of the script's loader) in an epoch."""
        return int(self._limit)

    @property
    def longest(self) -> int:
        """The maximum number of optimizer steps in an epoch."""
        return -(-self.micro_batches // self.accumulate)

    def __iter__(self) -> Iterator[Any]:
        self._trainer.fit_loop._data_fetcher.prefetch_batches = 0  # it would begin a step before the last one is over
        return self._of_epoch()

    def _of_epoch(self) -> Iterator[Any]:
        """Yield the batches of one epoch. If this worker receives the state of a later epoch, continue there."""
        self.finish()
        while self._next_epoch():
            self._open = self._training.batches(self.steps)
            for batch in self._open:
                self.given = self.given + 1
                self._is_whole = batch.is_last
                is_last = batch.is_last or self.given >= self.longest
                count = self._training.micro_batches
                sizes = [*self._training.sizes[:count], *[0] * (0 if is_last else self.accumulate - count)]
                for number, size in enumerate(sizes):
                    self._announce(is_last=is_last and number == count - 1)
                    self.newest = MicroBatch(batch, number, size)
                    yield (
                        self._training.whole_micro_batch(number) if self.are_real and size else Placeholder(self.newest)
                    )
                    self._check_for_caught_refusal()
            self._open = None

    def _check_for_caught_refusal(self) -> None:
        if self.newest is not None and (user := self.newest.refused_user):
            self._training.session.refuse(
                f"{user} has tried to use the batch, which has no samples on orch, and the error was caught. So that "
                f"code would have no effect: {REMEDY}"
            )

    def _announce(self, *, is_last: bool) -> None:
        """Set the Trainer's batch limits so that it treats the next batch as the epoch's last exactly if `is_last`.

        The length of the data is not a reliable sign of that.
        """
        trainer = self._trainer
        fit = self._trainer.fit_loop
        fit._data_fetcher.length = 0 if is_last else math.inf
        if self._length or self._limit < ENDLESS:
            given = fit.epoch_loop.batch_progress.current.ready + 1
            fit.max_batches = given if is_last else max(min(self._length or ENDLESS, self._limit), given + 1)
            if isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1.0:
                trainer.val_check_batch = fit.max_batches

    def finish(self) -> None:
        """End the loop over an epoch's steps. The Trainer does not ask for a batch after the last one."""
        self._check_for_caught_refusal()
        before, self._open = self._open, None
        if before is not None:
            if self._is_whole:
                next(before, None)
            before.close()
        self.given = 0


class JobEpochs:
    """The orch job's epoch loop for a Lightning Trainer.

    A running or resumed job continues at its own position. A new job starts at the Trainer's position, which may come
    from a Lightning checkpoint.

    `continues_other` is True if the script passed `ckpt_path`. A worker that joins such a job later does not know how
    many steps that checkpoint had.
    """

    def __init__(self, training: Training, trainer: Any, batches: TrainBatches, *, continues_other: bool) -> None:
        fit = trainer.fit_loop
        epoch = fit.epoch_progress.current
        progress = fit.epoch_loop.batch_progress
        length = batches.longest
        is_open = epoch.ready > epoch.processed
        if not hasattr(fit.epoch_loop, "restarted_on_train_batch_end"):  # 2.4 forgets what was begun when it has saved
            progress.current.completed = progress.current.ready
            is_open = fit.epoch_progress.total.ready > fit.epoch_progress.total.processed
        most = fit.max_epochs if fit.max_epochs >= 0 else MOST
        if trainer.max_steps >= 0 and not continues_other:
            job_epochs = training.epochs(steps=min(trainer.max_steps, most * length))
        else:
            if trainer.max_steps >= 0 and not batches.is_stream:
                most = min(most, -(-trainer.max_steps // length))
            ready = length if progress.is_last_batch else -(-progress.current.ready // batches.accumulate)
            whole, done = divmod(ready if is_open else 0, length)
            start = epoch.processed + whole
            read = batches.steps.samples_before(start, done) if done else 0
            job_epochs = training.epochs(most, start=start, samples_read=read)
            batches.given = done
        self._epochs = job_epochs
        comes_later = training.session.comes_later
        self._first = next(self._epochs, None)
        self.is_over = False
        if self._first is not None and (comes_later or training.run.step):
            epoch.ready = epoch.started = epoch.processed = epoch.completed = self._first

    def next(self) -> bool:
        """Start the next epoch. Return False if there is none: the job has finished or was stopped.

        The job may also have ended before this worker could join.
        """
        first, self._first = self._first, None
        self.is_over = first is None and next(self._epochs, None) is None
        return not self.is_over

    def close(self) -> None:
        self._epochs.close()


def _keeps_workers(trainer: Any, loader: Any) -> bool:
    return keeps_workers(loader) and not trainer.reload_dataloaders_every_n_epochs


def _validations(trainer: Any, epoch: int) -> int:
    """Return how many loops over a validation loader draw a seed before `epoch`, not counting the sanity check."""
    loader = trainer.fit_loop.epoch_loop.val_loop._combined_loader
    length = trainer.strategy.batches.micro_batches
    if not trainer.enable_validation or loader is None:
        return 0
    interval = trainer.val_check_interval
    between = interval if isinstance(interval, int) else length
    if isinstance(interval, float):
        between = max(1, int(length * interval))
    every = trainer.check_val_every_n_epoch
    times = epoch * length // between if every is None else epoch // every * (length // between)
    first_only = 0 if trainer.num_sanity_val_steps else min(times, 1)
    for_processes = sum(first_only if _keeps_workers(trainer, one) else times for one in loader.flattened)
    return int(for_processes + times * sum(map(draws_order_seed, loader.flattened)))
