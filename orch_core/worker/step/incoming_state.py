"""A state that has come to this worker, until its script goes on with it."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.errors import ConfigurationError
from orch_core.dataplane.wire.group import Blob
from orch_core.worker.resume.adapt_state import Fitted
from orch_core.worker.resume.partial_epoch import PartlyRead
from orch_core.worker.state.capture import install
from orch_core.worker.state.prepared import Prepared

MOST_REMARKS = 8


@dataclass(slots=True)
class Arrival:
    """From a member, or from a checkpoint."""

    state: Blob | None = None  # None: it is installed in the script's objects
    training: Training | None = None  # the numbers of the job's loops, until this script's own are known
    is_from_an_end: bool = False  # of training: before any epoch that comes now
    resumed: Fitted | None = None  # from another job's checkpoint, and tells what is otherwise than there
    left: PartlyRead | None = None  # the epoch in which that was written, until the script has found its place in it
    anew: str = ""  # why that epoch begins anew

    def compare(self, here: Training) -> None:
        """The numbers of this script's loops are known. Raises ConfigurationError if the job has others."""
        there, self.training = self.training, None
        if there is not None and there.regular and here.regular and here != there:
            raise ConfigurationError(
                f"the loops of this worker do not match the job's: {_numbers(here)} here, {_numbers(there)} there; "
                f"give epochs() and batches() the same numbers on every worker"
            )

    def show(self, prepared: Prepared, *, is_epoch_start: bool) -> None:
        """Install it for the script's code before the next batch. It is installed again when the batch begins, unless
        it is from before that code. `is_epoch_start`: an epoch begins with that batch."""
        if self.is_from_an_end and is_epoch_start:
            self.install(prepared)
        elif self.state is not None:
            install(prepared, self.state)

    def install(self, prepared: Prepared) -> None:
        state, self.state = self.state, None
        if state is None:
            return
        if self.resumed is not None:
            tell(self.resumed.remarks(prepared))
            self.resumed = None
        if self.anew:
            tell([self.anew])
            self.anew = ""
        install(prepared, state)

    def say_nothing(self) -> None:
        """One worker tells it for all."""
        self.resumed, self.anew = None, ""


def tell(remarks: Sequence[str]) -> None:
    more = [f"and {len(remarks) - MOST_REMARKS} more like these"] if len(remarks) > MOST_REMARKS else []
    for remark in [*remarks[:MOST_REMARKS], *more]:
        print(f"orch: {remark}", file=sys.stderr, flush=True)


def _numbers(training: Training) -> str:
    return f"{training.epochs} epochs of {training.samples} samples in batches of {training.batch_size}"
