"""The job's loop over epochs, beside the Trainer's."""

from collections.abc import Generator, Iterator
from typing import Any

from orch_core import Run
from orch_integration_lightning.batches import TrainBatches
from orch_integration_lightning.kept import in_steps
from orch_integration_lightning.streams import StreamBatches

MOST = 2**31 - 1  # where the script sets no limit


class JobEpochs:
    """Begins where the job stands. A new job begins where the Trainer does, which may have loaded a checkpoint.

    `continues_other`: it was told to. A worker that joins such a job later does not know how many steps that had made.
    """

    def __init__(self, run: Run, trainer: Any, batches: TrainBatches, *, continues_other: bool) -> None:
        fit = trainer.fit_loop
        in_steps(fit.epoch_loop.batch_progress, batches.accumulate)
        epoch, progress, length = fit.epoch_progress.current, fit.epoch_loop.batch_progress, batches.longest
        is_open = epoch.ready > epoch.processed
        if not hasattr(fit.epoch_loop, "restarted_on_train_batch_end"):  # 2.4 forgets what was begun when it has saved
            progress.current.completed = progress.current.ready
            is_open = fit.epoch_progress.total.ready > fit.epoch_progress.total.processed
        most = fit.max_epochs if fit.max_epochs >= 0 else MOST
        if trainer.max_steps >= 0 and not continues_other:
            found = run.epochs(steps=min(trainer.max_steps, most * length))
        else:
            if trainer.max_steps >= 0 and not isinstance(batches, StreamBatches):
                most = min(most, -(-trainer.max_steps // length))
            ready = length if progress.is_last_batch else progress.current.ready
            whole, done = divmod(ready if is_open else 0, length)
            found = run.epochs(most, start=epoch.processed + whole, samples_read=done * batches.batch_size)
            batches.given = done
        self._epochs: Iterator[int] = iter(found)
        self._first = next(self._epochs, None)
        self.is_over = False
        if self._first is not None and run.step:
            epoch.ready = epoch.started = epoch.processed = epoch.completed = self._first

    def next(self) -> bool:
        """False: the job was stopped, or it has ended before this worker could join."""
        first, self._first = self._first, None
        self.is_over = first is None and next(self._epochs, None) is None
        return not self.is_over

    def close(self) -> None:
        if isinstance(self._epochs, Generator):
            self._epochs.close()


def validations(trainer: Any, length: int, epoch: int) -> int:
    """How many times a validation loader has been gone through before an epoch. `length`: of an epoch, in batches."""
    loader = trainer.fit_loop.epoch_loop.val_loop._combined_loader
    if not trainer.enable_validation or loader is None:
        return 0
    every, between = trainer.check_val_every_n_epoch, trainer.val_check_batch or length
    times = epoch * length // between if every is None else epoch // every * (length // between)
    return int(times) * len(loader.flattened)
