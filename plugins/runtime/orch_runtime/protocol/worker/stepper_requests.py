"""A worker's record of the requests that it has received, such as to stop training or to write a checkpoint."""

from dataclasses import dataclass

from orch_core.contracts.cluster_state import ClusterState, Failure, IncarnationState
from orch_core.contracts.code_update import Hold
from orch_core.contracts.cursor import NO_RESHARDING, Resharding
from orch_core.contracts.ids import Step, WorkerId
from orch_core.contracts.rollback import Rollback

WRITES_FROZEN = "@writes frozen"  # names the decision that joiners copy their frozen weights; "@": for this run only


@dataclass(frozen=True, slots=True)
class Instructions:
    """The leader's requests to a worker: to stop, to change the shard count, or to save or load a checkpoint.

    `restore` lists the checkpoints to resume from. It is empty while any member is alive, because a new worker then
    copies the training state from a member.
    """

    stop: bool = False
    end_at: int | None = None
    resharding: Resharding | None = None
    save: int = 0
    restore: tuple[str, ...] = ()
    full_shards: int = 0  # with `--recut-after`, the shard count while no worker is missing
    rollbacks: tuple[Rollback, ...] = ()
    hold: Hold | None = None  # see `update_holds`
    too_few: int = 0  # see `Recutting`
    failure: Failure | None = None
    writes_frozen: bool = False  # see WRITES_FROZEN
    has_leavers: bool = False  # a member exits as soon as others hold the state
    is_preempted: bool = False  # a member leaves without having been drained, so it has little time
    runs_end: bool = False  # see `ClusterState.runs_end`
    fails_at_end: bool = False  # see `ClusterState.deferred_failure`
    busy: tuple[WorkerId, ...] = ()  # see `busy_members`

    @classmethod
    def of(cls, cluster_state: ClusterState) -> Instructions:
        recutting = cluster_state.recutting
        return cls(
            stop=bool(cluster_state.stop),
            runs_end=cluster_state.runs_end,
            fails_at_end=cluster_state.deferred_failure is not None,
            end_at=cluster_state.end_at,
            resharding=cluster_state.cut,
            save=cluster_state.save,
            restore=() if cluster_state.living_members else cluster_state.checkpoints,
            full_shards=0 if recutting is None else recutting.shards,
            rollbacks=cluster_state.rollbacks,
            hold=cluster_state.hold,
            too_few=0 if recutting is None else recutting.too_few,
            failure=cluster_state.failure,
            writes_frozen=any(name == WRITES_FROZEN for name, _ in cluster_state.decisions),
            is_preempted=cluster_state.view is not None
            and not all(map(cluster_state.must_leave, cluster_state.view.leaving)),
            has_leavers=any(slot.state is IncarnationState.LEAVING for slot in cluster_state.places),
            busy=cluster_state.busy,
        )


@dataclass(slots=True)
class Requests:
    """The requests that this worker has received, such as to stop training or to write a checkpoint."""

    stop: bool = False  # the members are to end at one step
    end_at: int | None = None  # the step count at which to end: agreed by all, or to redo a lost end
    resharding: Resharding = NO_RESHARDING  # the newest resharding request
    full_shards: int = 0
    save: int = 0  # the newest checkpoint request
    restore: tuple[str, ...] = ()  # checkpoints to resume from
    update_hold: Hold | None = None
    runs_end: bool = False  # see `ClusterState.runs_end`

    def set_instructions(self, instructions: Instructions) -> None:
        """Update this record with the leader's newest requests, such as to stop training or to write a checkpoint."""
        self.stop = self.stop or instructions.stop
        self.runs_end = self.runs_end or instructions.runs_end
        self.end_at = instructions.end_at
        self.save = instructions.save
        self.restore = instructions.restore
        self.resharding = instructions.resharding or self.resharding
        self.full_shards = instructions.full_shards
        self.update_hold = instructions.hold

    def found_no_checkpoint(self) -> bool:
        """Record that this worker could read none of the checkpoints that it was asked to load.

        Return whether that request still stood. It is withdrawn when the job has a live member again.
        """
        is_requested = bool(self.restore)
        self.restore = ()
        return is_requested

    def end_agreed(self, end_at: int) -> None:
        """Record that the members have agreed, without a leader, to end training after `end_at` steps."""
        self.end_at = end_at

    def votes_to_end(self, step: Step, *, wanted: bool) -> bool:
        """Return whether this member votes to make `step` the last step of training.

        Normally the vote is `wanted`, which says whether the script wants to stop. If the final step is already fixed,
        as when a job repeats its last steps after a failure, that step decides instead. A request to stop the job
        always gives True.

        The members exchange their votes at the end of the step, because some may not know the final step yet.
        """
        return self._is_scripts_last(step, wanted=wanted) or self.stop

    def interrupts(self, step: Step, *, wanted: bool) -> bool:
        """Return whether this member's vote to end with `step` is also a vote to skip the rest of the script.

        That is so if only a request to stop the job ends training. The arguments are those of :meth:`votes_to_end`.
        """
        return self.stop and not (self.runs_end or self._is_scripts_last(step, wanted=wanted))

    def _is_scripts_last(self, step: Step, *, wanted: bool) -> bool:
        return wanted if self.end_at is None else step + 1 >= self.end_at

    def resharding_after(self, present: Resharding, wanted: Resharding | None, *, learns: bool) -> Resharding:
        """Return the request that determines the number of shards from the next step on.

        `present` is the request in effect, and `wanted` is the one on which the members agreed in this step, if any.
        The newer one wins. But with ``--recut-after``, `present` stays after a step without gradients (`learns` is
        false).
        """
        if self.full_shards and not learns:
            return present  # `--shards` can repeat only a change that directly follows a training step
        return wanted if wanted is not None and wanted.number > present.number else present


@dataclass(slots=True)
class Departure:
    """A request to save the state before this process exits, because no other worker can take the state over."""

    must_save: bool = False
    gives_up: bool = False  # it ends for lack of a leader, so it must also save after the loops

    def demand_save(self, *, gives_up: bool) -> None:
        """Ask the script's thread to write a checkpoint before this process exits.

        This is needed when no other worker can take over the training state. `gives_up` is true if the process exits
        because it has waited too long for a leader. The script's thread may be stuck waiting for lost members, so the
        caller must check :attr:`Stepper.is_save_blocked` afterwards.
        """
        self.must_save = True
        self.gives_up = gives_up
