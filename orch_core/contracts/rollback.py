"""The records of diverged training states, and of rollbacks, in which all workers restart from a checkpoint."""

from dataclasses import dataclass

from orch_core.contracts.ids import GlobalStep, ViewNumber, WorkerId

VARIABLE = "ORCH_GENERATION"  # the value of `ClusterState.generation` when the agent started the worker


@dataclass(frozen=True, slots=True)
class StateDifference:
    """A report that the workers' training states, which should be identical, differ after `step` training steps."""

    step: GlobalStep
    entry: str  # the first tensor or object that differs; "" if only the whole states were compared
    groups: tuple[tuple[WorkerId, ...], ...]  # members that agree with each other, the largest group first
    message: str  # the error message with which the job fails if it cannot roll back
    is_narrow: bool = False  # only one tensor differs, or one parameter and its optimizer state
    pieces: tuple[int, ...] = ()  # if `entry` is a parameter: hashes of its consecutive chunks on the reporting worker


@dataclass(frozen=True, slots=True)
class Comparisons:
    """A worker's results from checking that its training state equals the state of the other workers."""

    began_at: GlobalStep = GlobalStep(0)  # the global step of the first state that this process had
    agreed_at: GlobalStep | None = None  # the last step at which all states were equal, or a checkpoint was loaded
    difference: StateDifference | None = None  # once set, the worker waits to be replaced
    saved: tuple[str, ...] = ()  # the worker's newest checkpoints; several, as the leader may miss a status
    open_step: tuple[int, int] | None = None  # after a script's failure: the open protocol step, and a digest
    #: At the end of training or in the pause of an update: a checksum for each block of the job's tables. It is
    #: negative for a block that the worker has not hashed.
    block_digests: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class DivergenceDiagnosis:
    """The leader's record of where the workers' training states differed, and of the workers that may be at fault."""

    step: GlobalStep  # `step` and `entry` are copied from the `StateDifference`
    entry: str
    number: int = 1  # counts the job's rollbacks after a difference
    suspects: tuple[WorkerId, ...] = ()  # their agents count a fault against their devices
    in_a_row: int = 1  # rollbacks without progress in between, including this one
    inexact: str = ""  # why the rollback may not give the weights of an undisturbed run


@dataclass(frozen=True, slots=True)
class Rollback:
    """The leader's decision to replace all workers with a new *generation* of workers that start from a checkpoint."""

    generation: int
    checkpoint: str
    step: GlobalStep  # the global step of the checkpoint
    view: ViewNumber  # the last view before the rollback
    reason: str
    damage: DivergenceDiagnosis | None = None  # None unless the states have differed
    missed_at: GlobalStep | None = None  # the step after which the main worker's code was missed, if that is the reason
