"""The records of rollbacks, in which all workers restart at once from a checkpoint, and of differing states."""

from dataclasses import dataclass

from orch_core.contracts.ids import GlobalStep, ViewNumber, WorkerId

VARIABLE = "ORCH_GENERATION"  # the generation of the cluster state from which the agent has started a worker


@dataclass(frozen=True, slots=True)
class StateDifference:
    """The finding that the members' states differ after `step` global steps."""

    step: GlobalStep
    entry: str  # the first tensor or object that differs; "" if only the whole states were compared
    groups: tuple[tuple[WorkerId, ...], ...]  # members that agree with each other, the largest group first
    message: str  # for the failure, if the job cannot roll back
    is_narrow: bool = False  # only one tensor differs, or one parameter and its optimizer state
    pieces: tuple[
        int, ...
    ] = ()  # digests of consecutive pieces of `entry` on the reporting worker, if it is a parameter


@dataclass(frozen=True, slots=True)
class Comparisons:
    """A worker's report on the comparisons of its state with those of the other members."""

    began_at: GlobalStep = GlobalStep(0)  # the global step of the first state that this process had
    agreed_at: GlobalStep | None = None  # of the newest state that was equal on all members, or read from a checkpoint
    difference: StateDifference | None = None  # once set, the worker waits to be replaced
    saved: tuple[str, ...] = ()  # its newest complete checkpoints; the leader may miss one that another follows at once
    open_step: tuple[int, int] | None = None  # after a script's failure: the open protocol step, and a digest


@dataclass(frozen=True, slots=True)
class Damage:
    """The leader's conclusions from a difference that has caused a rollback."""

    step: GlobalStep  # this and `entry` are those of the `StateDifference`
    entry: str
    number: int = 1  # counts the job's rollbacks after a difference
    suspects: tuple[WorkerId, ...] = ()  # their agents count a fault against their devices
    in_a_row: int = 1  # rollbacks without progress in between, including this one
    inexact: str = ""  # why the rollback may not give the weights of an undisturbed run


@dataclass(frozen=True, slots=True)
class Rollback:
    """The leader's decision that new workers, which form the next *generation*, continue from a checkpoint."""

    generation: int
    checkpoint: str
    step: GlobalStep  # of the checkpoint
    view: ViewNumber  # the last view of the generations before
    reason: str
    damage: Damage | None = None  # None unless the states have differed
