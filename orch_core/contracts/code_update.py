"""The types that track the progress of `orch update`, the command that replaces the code of a running job."""

from dataclasses import dataclass, fields
from enum import StrEnum

from orch_core.contracts.ids import GlobalStep
from orch_core.contracts.job import CodeVersion


class UpdateStage(StrEnum):
    """The progress of replacing a running job's code: saving a checkpoint, trying the new code, done or failed."""

    SAVING = "saving"  # the old code writes a checkpoint
    TRYING = "trying"  # the new code has yet to complete a step
    DONE = "done"
    FAILED = "failed"  # the job continues with the old code

    @property
    def is_open(self) -> bool:
        """Whether the code update is still in progress, so that it has neither succeeded nor failed."""
        return self in (UpdateStage.SAVING, UpdateStage.TRYING)


@dataclass(frozen=True, slots=True)
class Hold:
    """The leader's request that all workers pause between two steps, while `orch update` replaces the job's code."""

    order: int = 0  # if not 0, pause at the checkpoint that has this request number
    generation: int = 0  # if `order` is 0, the workers of this generation pause after the global step `step`
    step: GlobalStep = GlobalStep(0)

    @property
    def is_trial(self) -> bool:
        """Whether this pause follows the first step of the new code, rather than the checkpoint of the old code."""
        return not self.order


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """The progress of a code update as users see it. It omits the script's arguments, which may contain passwords."""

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

    id: str  # chosen by `orch update`, so that the leader recognizes a repeated request
    code: CodeVersion
    args: tuple[str, ...]
    old_code: CodeVersion
    old_args: tuple[str, ...]
    timeout_s: float  # the time limit for writing the checkpoint, and separately for the new code's first step
    stage: UpdateStage = UpdateStage.SAVING
    paused_at: float | None = None  # Unix time, seconds: since when this stage's time limit runs
    checkpoint: str = ""  # the name of the checkpoint from which the new code starts
    step: GlobalStep | None = None  # the global step of that checkpoint
    generation: int = 0  # the `ClusterState.generation` of the workers that run the new code
    workers: int = 0  # the number of members just before the old code was stopped
    error: str = ""  # why the update has failed
    traceback: str = ""

    @property
    def report(self) -> UpdateReport:
        """The update as an `UpdateReport`, which has only the fields that are shown to users."""
        return UpdateReport(**{field.name: getattr(self, field.name) for field in fields(UpdateReport)})
