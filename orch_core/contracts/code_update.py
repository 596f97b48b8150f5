"""The record of an `orch update` in the cluster state. See the runtime's `protocol/leader/code_updates.py`."""

from dataclasses import dataclass, fields
from enum import StrEnum

from orch_core.contracts.ids import GlobalStep
from orch_core.contracts.job import CodeVersion


class UpdateStage(StrEnum):
    """The stage of an update: saving -> trying -> done. Both of the first two may end in failed."""

    SAVING = "saving"  # the old code writes a checkpoint
    TRYING = "trying"  # the new code has yet to complete a step
    DONE = "done"
    FAILED = "failed"  # the job has the old code

    @property
    def is_open(self) -> bool:
        """Whether the outcome of the update is not decided yet."""
        return self in (UpdateStage.SAVING, UpdateStage.TRYING)


@dataclass(frozen=True, slots=True)
class Hold:
    """The leader's request that the members wait between two steps. Its fields also identify the request."""

    order: int = 0  # wait at the checkpoint for this request
    generation: int = 0  # or else, in this generation of workers, wait after the global step `step`
    step: GlobalStep = GlobalStep(0)

    @property
    def is_trial(self) -> bool:
        """Whether the members run new code that has yet to complete a step."""
        return not self.order


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """A `CodeUpdate` as the status and the summary show it: without the arguments, which may contain passwords."""

    id: str
    stage: UpdateStage
    code: CodeVersion
    old_code: CodeVersion
    checkpoint: str
    step: GlobalStep | None
    error: str
    traceback: str


@dataclass(frozen=True, slots=True)
class CodeUpdate:
    """A job's change from one version of its code and arguments to another."""

    id: str  # chosen by the command, which may arrive twice
    code: CodeVersion
    args: tuple[str, ...]
    old_code: CodeVersion
    old_args: tuple[str, ...]
    timeout_s: float  # for the checkpoint, and again for the first step
    stage: UpdateStage = UpdateStage.SAVING
    paused_at: float | None = None  # Unix time, seconds: since when this stage's time limit runs
    checkpoint: str = ""  # the one from which the new code starts
    step: GlobalStep | None = None  # the global step of that checkpoint
    generation: int = 0  # of the workers that try the new code
    workers: int = 0  # the members that the old code had in the end
    error: str = ""  # why the update has failed
    traceback: str = ""

    @property
    def report(self) -> UpdateReport:
        """The fields that users see."""
        return UpdateReport(**{field.name: getattr(self, field.name) for field in fields(UpdateReport)})
