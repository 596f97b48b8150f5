"""A training state that a worker has received or restored, until it is loaded into the script's objects."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.worker.diagnostics.divergence_messages import SAME_DATA
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.resume.adapt_state import Fitted, LoadedGroup
from orch_runtime.worker.resume.lr_schedules import ScheduleState
from orch_runtime.worker.resume.partial_epoch import PartialEpoch
from orch_runtime.worker.resume.schedule_position import Choice, Position, check_fits, choose_steps
from orch_runtime.worker.state.capture import install
from orch_runtime.worker.state.prepared import Prepared

MOST_REMARKS = 8


@dataclass(slots=True)
class IncomingState:
    """A training state from a member or a checkpoint that is not yet loaded into the script's objects.

    It comes with messages for the user, which are printed when training continues from it.
    """

    state: Blob | None = None  # None once it is installed in the script's objects
    training: Training | None = None  # the dimensions of the job's loops, until this script's own are known
    is_from_an_end: bool = False  # it was saved at the end of training, so it precedes the next epoch's code
    resumed: Fitted | None = None  # how another job's checkpoint was adapted to this script
    edited_options: str = ""  # see `Fitted`; unlike `resumed`, every worker keeps this
    left: PartialEpoch | None = None  # the checkpoint's partly read epoch, until the script has found its position
    restart_reason: str = ""  # why that epoch restarts from its first sample, if it does
    check: Callable[[], None] = lambda: None  # call before using `state`; it returns only if the state is intact
    schedules: Sequence[tuple[ScheduleState, Sequence[LoadedGroup]]] = ()  # from `resumed`, until `place_schedules`
    saved_at: Position | None = None  # the checkpoint's position, until `place_schedules`
    _shown_rates: list[tuple[dict[str, Any], float, float]] = field(default_factory=list)  # group, shown, replaced
    _remarks: list[str] = field(default_factory=list)  # not printed yet
    _schedule_remarks: list[str] = field(default_factory=list)
    _is_silent: bool = False  # another worker prints the remarks

    def compare(self, here: Training) -> None:
        """Check that this script's number of epochs, number of samples and batch size (`here`) match the job's.

        Raises ConfigurationError if they differ. Only the first call checks. The check is skipped if orch cannot
        predict the steps of this script or of the job, for example because a loop is left early.
        """
        expected = self.training
        self.training = None
        if expected is not None and expected.regular and here.regular and here != expected:
            raise ConfigurationError(
                f"the loops of this worker do not match the job's: {_numbers(here)} here, {_numbers(expected)} there; "
                f"give run.epochs() and run.loader() the same numbers on every worker"
                + (f"; the workers' data differ, so {SAME_DATA}" if here.samples != expected.samples else "")
            )

    def show(self, prepared: Prepared, *, is_epoch_start: bool) -> None:
        """Load the received state into the script's objects early, so that the code before the next batch sees it.

        Normally the state already includes the effects of that code. So it is loaded again when the batch begins, which
        keeps those effects from being applied twice.

        There is one exception: the state was saved at the end of a run, and the next batch starts an epoch
        (`is_epoch_start`). That code has then never run, so the state is loaded only once.
        """
        if self.is_from_an_end and is_epoch_start:
            self.install(prepared)
        elif self.state is not None:
            self.check()
            install(prepared, self.state)

    def show_rates(self, groups: Sequence[dict[str, Any]], rates: Sequence[float]) -> None:
        """Give the optimizers' parameter `groups` other learning rates until the state is installed."""
        for group, rate in zip(groups, rates, strict=True):
            self._shown_rates.append((group, rate, group["lr"]))
            group["lr"] = rate

    def install(self, prepared: Prepared) -> None:
        """Load the training state received from a member or a checkpoint into the script's objects, if there is one.

        This releases the received copy.
        """
        state, self.state = self.state, None
        if state is None:
            return
        self.check()
        self.check = lambda: None  # it keeps tensors alive
        for group, shown, replaced in self._shown_rates:
            if group["lr"] is shown:  # the remarks must not take it for a rate that the script has set
                group["lr"] = replaced
        if self.resumed is not None:
            self._remarks = self.resumed.remarks(prepared)
            self.resumed = None
        install(prepared, state)

    def place_schedules(self, prepared: Prepared, now: Position, *, may_move: bool) -> None:
        """Settle at which step the learning rate schedules of a resumed job continue. Only the first call acts.

        `now` is the position at which training continues. If `may_move` is false, all schedules stay at the
        checkpoint's step. Raises ConfigurationError if a schedule ends before its step.
        """
        saved_at, self.saved_at = self.saved_at, None
        schedules, self.schedules = self.schedules, ()
        for state, groups in schedules:
            if saved_at is None or (resumed := state.resumed) is None:
                continue
            choice = choose_steps(resumed, groups[0].saved, saved_at, now) if may_move else Choice(resumed.steps)
            if choice.steps == resumed.steps:
                check_fits(resumed.overrun, resumed.steps)
                self._schedule_remarks += filter(None, [choice.remark])
                continue
            # Load the state now, because it would otherwise overwrite the move, or reach other workers without it.
            self.install(prepared)
            check_fits(resumed.schedule.move_to(choice.steps), choice.steps)
            self._remarks = [remark for remark in self._remarks if not (state.where and state.where in remark)]
            rate = float(resumed.schedule.optimizer.param_groups[0]["lr"])
            self._schedule_remarks.append(f"{choice.remark}; its rate there is {rate:.6g}")

    def report(self) -> None:
        """Print the messages about the resumed checkpoint, unless the schedules may still make them untrue."""
        if self.schedules or not (self._remarks or self._schedule_remarks or self.restart_reason):
            return
        if not self._is_silent:
            print_remarks([*self._remarks, *self._schedule_remarks])
            if self.restart_reason:
                result_warnings.warn(self.restart_reason)
        self._remarks = []
        self._schedule_remarks = []
        self.restart_reason = ""

    def drop_remarks(self) -> None:
        """Discard the messages for the user about a resumed checkpoint, because another worker prints them."""
        self.resumed = None
        self._is_silent = True


def print_remarks(remarks: Sequence[str]) -> None:
    """Print messages about how a resumed job differs from its checkpoint to stderr.

    Only the first `MOST_REMARKS` are printed. A last line says how many more there are.
    """
    more = [f"and {len(remarks) - MOST_REMARKS} more like these"] if len(remarks) > MOST_REMARKS else []
    for remark in [*remarks[:MOST_REMARKS], *more]:
        print(f"orch: {remark}", file=sys.stderr, flush=True)


def _numbers(training: Training) -> str:
    return f"{training.epochs} epochs of {training.samples} samples in batches of {training.batch_size}"
