"""The orch job's epoch loop, which advances alongside the Trainer's own."""

from typing import Any

from orch_adapters import Training
from orch_integration_lightning.training_data import TrainBatches

MOST = 2**31 - 1  # where the script sets no limit


class JobEpochs:
    """The orch job's epoch loop for a Lightning Trainer.

    A running or resumed job continues at its own position. A new job starts at the Trainer's position, which may come
    from a Lightning checkpoint.

    `continues_other` is True if the script passed `ckpt_path`. A worker that joins such a job later does not know how
    many steps that checkpoint had.
    """

    def __init__(self, training: Training, trainer: Any, batches: TrainBatches, *, continues_other: bool) -> None:
        fit = trainer.fit_loop
        epoch, progress, length = fit.epoch_progress.current, fit.epoch_loop.batch_progress, batches.longest
        is_open = epoch.ready > epoch.processed
        if not hasattr(fit.epoch_loop, "restarted_on_train_batch_end"):  # 2.4 forgets what was begun when it has saved
            progress.current.completed = progress.current.ready
            is_open = fit.epoch_progress.total.ready > fit.epoch_progress.total.processed
        most = fit.max_epochs if fit.max_epochs >= 0 else MOST
        if trainer.max_steps >= 0 and not continues_other:
            found = training.epochs(steps=min(trainer.max_steps, most * length))
        else:
            if trainer.max_steps >= 0 and not batches.is_stream:
                most = min(most, -(-trainer.max_steps // length))
            ready = length if progress.is_last_batch else -(-progress.current.ready // batches.accumulate)
            whole, done = divmod(ready if is_open else 0, length)
            start = epoch.processed + whole
            read = batches.steps.samples_before(start, done) if done else 0
            found = training.epochs(most, start=start, samples_read=read)
            batches.given = done
        self._epochs = found
        self._first = next(self._epochs, None)
        self.is_over = False
        if self._first is not None and training.run.step:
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
