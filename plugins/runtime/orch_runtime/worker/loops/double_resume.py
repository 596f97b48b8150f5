"""Checks for scripts that resume from their own checkpoint although orch has already resumed the job.

Such a script may skip epochs or batches that the job still has to train on. The checks apply only to a script that has
read a checkpoint of this job before its training loop. They end at the worker's first step.

If the script's epochs or batches are not the ones that the job expects, the script is restarted without its checkpoint
(`worker/outputs/own_checkpoints.py`). If a restart is impossible, a script that would skip batches fails.
"""

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.outputs.setup_attempts import SetupAttempts
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.resume import loaded_options
from orch_runtime.worker.step.step_driver import StepDriver

UNCOUNTED = 2**31 - 1  # a loop with at least this many epochs does not count them


class DoubleResume:
    """A detector of scripts that resume from their own checkpoint although orch has already resumed the job.

    Such a script would skip the finished epochs or batches a second time, and so miss some training.
    """

    def __init__(self, steps: StepDriver, attempts: SetupAttempts) -> None:
        self._steps = steps
        self._attempts = attempts
        self._is_checking = False  # the job's state has arrived, and this worker has not begun a step
        self._has_begun_batches = False  # in the present epoch

    def end_setup(self) -> None:
        """Note that the script has reached its loop over epochs."""
        self._attempts.reach_loops()
        loaded_options.end(are_from_own_checkpoint=self._attempts.may_have_read_checkpoints)

    def check_epochs(self, epochs: int, limit: int | None) -> None:
        """Check that the script has not changed the training settings by loading a checkpoint of its own.

        The settings are the number of `epochs`, the step `limit` and the optimizer's options. Each is compared with the
        value that orch has saved for the job.
        """
        job = self._steps.history.training
        if job is None:
            return
        self._is_checking = True
        if edits := self._steps.starting_point.edited_options:
            self._attempts.blame_checkpoints(edits)  # a deliberate edit must work, so this one is never refused
        if max(job.epochs, epochs) < UNCOUNTED:
            self._compare_length("epochs", epochs, job.epochs)
        if job.limit is not None and limit is not None:
            self._compare_length("steps", limit, job.limit)

    def _compare_length(self, unit: str, now: int, before: int) -> None:
        change = f"trains for {now} {unit} instead of {before}"
        if now < before:
            self.refuse(change)
        elif now > before and self._attempts.blame_checkpoints(change):  # users often extend a training on purpose
            result_warnings.warn(self._described(change))

    def check_batches(self, samples: int) -> None:
        """Check that the script's data loader is not shorter than it was earlier in the job.

        `samples` is its current number of samples. A shorter loader suggests that the script has loaded its own
        checkpoint and dropped the samples already trained on. orch skips those too, so too many would be skipped.
        """
        job = self._steps.history.training
        self._has_begun_batches = True
        if job is not None and 0 < samples < job.samples:
            self.refuse(f"reads {samples} samples in this epoch instead of {job.samples}")

    def check_epoch_end(self, epoch: int) -> None:
        """Check that the script has started a loop over batches in the epoch that is now ending.

        If it has not, it may have skipped the epoch because it has loaded its own checkpoint in addition to orch's.
        """
        if not self._has_begun_batches:
            self.refuse(f"skips epoch {epoch}")
        self._has_begun_batches = False

    def refuse(self, departure: str) -> None:
        """Keep the script from skipping work because it has loaded its own checkpoint in addition to orch's.

        The script is restarted without its checkpoint. If a restart is impossible, ConfigurationError is raised.
        `departure` is a phrase for the message, such as "skips epoch 3".

        Nothing happens if the script has loaded no such checkpoint, or has already begun to train.
        """
        if self._is_checking and self._attempts.blame_checkpoints(departure):
            raise ConfigurationError(
                f"{self._described(departure)}, although orch already continues at step {self._steps.global_step}. "
                f"Resume the job without the script's own resume, for example by moving that checkpoint away, or start "
                f"a new job that continues from it"
            )

    def _described(self, departure: str) -> str:
        return f"the script has read its own checkpoint {self._attempts.checkpoints_read}, and {departure}"

    def end(self) -> None:
        """Stop checking whether a resumed script skips batches because it has also loaded a checkpoint of its own.

        Call this once the script has begun to train on the batch that orch expects.
        """
        if self._is_checking:
            self._is_checking = False
            self._attempts.report_hidden_checkpoints()
