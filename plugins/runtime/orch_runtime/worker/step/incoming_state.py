"""A state that this worker has received, held until it is installed in the script's objects."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.resume.adapt_state import Fitted
from orch_runtime.worker.resume.partial_epoch import PartialEpoch
from orch_runtime.worker.state.capture import install
from orch_runtime.worker.state.prepared import Prepared

MOST_REMARKS = 8


@dataclass(slots=True)
class IncomingState:
    """A state from a member or a checkpoint that waits to be installed, and the notes to print when it is."""

    state: Blob | None = None  # None once it is installed in the script's objects
    training: Training | None = None  # the dimensions of the job's loops, until this script's own are known
    is_from_an_end: bool = False  # it was saved at the end of training, so it precedes the next epoch's code
    resumed: Fitted | None = None  # how another job's checkpoint was adapted to this script
    left: PartialEpoch | None = None  # the checkpoint's partly read epoch, until the script has found its position
    restart_reason: str = ""  # why that epoch restarts from its first sample, if it does
    check: Callable[[], None] = lambda: None  # call it before `state` is used; it returns only if that is intact

    def compare(self, here: Training) -> None:
        """Compare this script's loop dimensions with the job's, once. Raises ConfigurationError if regular loops
        differ.
        """
        there, self.training = self.training, None
        if there is not None and there.regular and here.regular and here != there:
            raise ConfigurationError(
                f"the loops of this worker do not match the job's: {_numbers(here)} here, {_numbers(there)} there; "
                f"give epochs() and batches() the same numbers on every worker"
            )

    def show(self, prepared: Prepared, *, is_epoch_start: bool) -> None:
        """Install the state for the script's code before the next batch.

        It is installed again when the batch begins, unless it was saved before that code ran. `is_epoch_start` means
        that an epoch begins with that batch.
        """
        if self.is_from_an_end and is_epoch_start:
            self.install(prepared)
        elif self.state is not None:
            self.check()
            install(prepared, self.state)

    def install(self, prepared: Prepared) -> None:
        """Install the waiting state, if any, for the last time, and print the notes about it."""
        state, self.state = self.state, None
        if state is None:
            return
        self.check()
        self.check = lambda: None  # it keeps tensors alive
        if self.resumed is not None:
            print_remarks(self.resumed.remarks(prepared))
            self.resumed = None
        if self.restart_reason:
            print_remarks([self.restart_reason])
            self.restart_reason = ""
        install(prepared, state)

    def drop_remarks(self) -> None:
        """Drop the notes about the resumed state, because another worker prints them."""
        self.resumed, self.restart_reason = None, ""


def print_remarks(remarks: Sequence[str]) -> None:
    """Print at most `MOST_REMARKS` remarks to stderr, followed by the number of those left out."""
    more = [f"and {len(remarks) - MOST_REMARKS} more like these"] if len(remarks) > MOST_REMARKS else []
    for remark in [*remarks[:MOST_REMARKS], *more]:
        print(f"orch: {remark}", file=sys.stderr, flush=True)


def _numbers(training: Training) -> str:
    return f"{training.epochs} epochs of {training.samples} samples in batches of {training.batch_size}"
