"""The part of a :class:`Stepper` that follows the script through its training loop."""

from dataclasses import dataclass
from enum import Enum

from orch_core.contracts.ids import BEFORE_FIRST_STEP, Step

INTERRUPTED = "interrupted"  # see `LoopProgress.end_reason`


class Stage(Enum):
    """The part of the training loop that the script is in."""

    BETWEEN = "between two steps"
    INNER = "in the inner loop"
    OUTER = "in the outer body"
    DONE = "after the loops"


@dataclass(slots=True)
class LoopProgress:
    """The script's place in its training loop, and whether training may pause, end or be saved there."""

    stage: Stage = Stage.BETWEEN
    # the last step that the script applied; BEFORE_FIRST_STEP with State(0), None without a state
    applied: Step | None = None
    # Why training has ended: "steps" (all are done), "left" (the script has left its loop), "stop" (on request, and the
    # script runs to its end) or INTERRUPTED (the job was stopped from outside, so the script ends within its loop).
    end_reason: str = ""

    # These describe the latest boundary between two steps: see `Stepper.begin`.
    may_pause: bool = True
    may_end: bool = True
    wants_stop: bool = False

    @property
    def next_step(self) -> Step:
        return Step((BEFORE_FIRST_STEP if self.applied is None else self.applied) + 1)

    @property
    def entered(self) -> Step | None:
        """The current step while the script is inside its loop over a batch's shards, and None at all other times."""
        return self.next_step if self.stage is Stage.INNER else None

    @property
    def may_be_saved(self) -> bool:
        """Whether the state can be checkpointed now.

        A checkpoint must hold the state as it was at the start of a batch. Saving during the passes is fine, because
        they do not change that state. But a script may loop over the same batch twice, and its code between the two
        loops does change the state.
        """
        return self.applied is not None and self.may_end and self.stage in (Stage.BETWEEN, Stage.INNER)

    def check_over(self, end_at: int | None) -> bool:
        """Return whether training is over, after marking it as over if the step limit `end_at` has been reached.

        `end_at` is None if there is no limit. Training may also have ended earlier for another reason.
        """
        if end_at is not None and self.applied is not None and self.next_step >= end_at:
            self.end_reason = self.end_reason or "stop"
        return bool(self.end_reason)

    def serve(self) -> Stage:
        """Suspend training, so that the worker only sends its state to others. Return the stage that it was in."""
        stage = self.stage
        self.stage = Stage.DONE
        return stage

    def stop_serving(self, stage: Stage) -> None:
        """Resume training in `stage`, which :meth:`serve` has returned."""
        self.stage = stage

    def leave_loops(self, why: str) -> None:
        """Record that the script has finished or left its loops, for the reason `why`, and runs no more steps."""
        self.end_reason = self.end_reason or why
        self.stage = Stage.DONE
