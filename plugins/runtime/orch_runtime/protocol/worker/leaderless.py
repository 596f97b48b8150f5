"""The rules that bound a worker's waits while it can reach no leader. They perform no I/O.

Normally the leader commits the end of training. Without a leader, the members of a view agree on the end themselves.
Each member that has left its training loops sends a :class:`Vote` with a hash of its final state. It runs the rest of
the script once *all* members have voted with the same hash. A majority would not be enough:

* A member that is a step behind still needs the others' state.
* A member whose final state differs must fail the job.
* Every later view keeps a member of this view while any is alive (``leader.views``). So only if all have finished is it
  certain that training does not continue behind a network partition.

The main worker must be one of the members, because a script may run its final code, such as saving the model, only
there. Votes expire unless they are repeated, so a member that finds a leader again just stops voting. If all members
call ``run.stop()`` after the same step, they vote on that in the same way before they leave their loops.

Votes are relayed along a tree of the members. A member sends its vote to a neighbour only when all members on its own
side of that link have voted, so one vote stands for all of them. A withdrawn vote can therefore stay in effect for
VOTE_VALID_S seconds per hop. Also, if a member dies just after voting, the members below it may time out while the
others complete the script.

A worker that can neither train nor complete its script for GIVE_UP_S seconds saves its state and exits. That is not a
failure of the job, which may be healthy on the other side of a partition. If an operator restarts the job's
coordinators by hand, this limit applies only after training has finished (see :class:`Leaderless`).
"""

from dataclasses import dataclass, field, replace

from orch_core.contracts.cluster_state import Failure, Finished
from orch_core.contracts.ids import MAIN, Step, ViewNumber, WorkerId, slot_and_incarnation
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.worker.member import Member
from orch_runtime.protocol.worker.save_before_exit import STAGGER_S
from orch_runtime.protocol.worker.tree_gather import TreeGather

OUTAGE_S = 15.0  # a shorter time without a leader changes nothing
VOTE_EVERY_S = 1.0
VOTE_VALID_S = 5.0
LINGER_S = 3.0  # a member that has all votes keeps sending its own for this long, so that the others get it, too
GIVE_UP_S = 600.0
SAVE_EVERY_S = 5.0  # between two attempts to save the state
SAVING_S = 300.0  # the limit for all attempts


@dataclass(frozen=True, slots=True)
class Vote:
    """A member's proposal to end training, sent to other members while there is no leader.

    If `stops` is None, the member has already finished training, and `digest` is the hash of its final state. Otherwise
    `stops` is the step after which it wants to stop.
    """

    view: ViewNumber
    sender: WorkerId
    digest: str  # of its final state; "" with `stops`
    stops: Step | None = None
    drifted: WorkerId | None = None  # a member whose digest differs from the sender's


@dataclass(frozen=True, slots=True)
class SendVote:
    """An instruction to try once to send `vote` to each of `peers`."""

    vote: Vote
    peers: tuple[WorkerId, ...]


@dataclass(frozen=True, slots=True)
class Stop:
    """An instruction to end training after `end_at` steps, as a leader would order."""

    end_at: int


@dataclass(frozen=True, slots=True)
class Complete:
    """An instruction to finish the script, because all members agree without a leader that training is over."""


@dataclass(frozen=True, slots=True)
class Drifted:
    """An instruction to fail the job, because the final training states of this worker and member `other` differ."""

    other: WorkerId


@dataclass(frozen=True, slots=True)
class Save:
    """An instruction to make the script write its whole state to a checkpoint."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """An instruction to exit, because the worker has waited too long for a leader. The exit code is EVICTED."""


type Action = SendVote | Stop | Complete | Drifted | Save | GiveUp


@dataclass(slots=True)
class Leaderless:
    """The state with which a worker decides to finish training or to exit while it can reach no leader.

    It consists of timers, in monotonic seconds, and of the other members' votes to end training.

    `is_patient` is true if an operator restarts the job's coordinators by hand, which can take any time. The worker
    then waits for a leader without limit, unless it has finished training.
    """

    is_patient: bool = False
    _since: float | None = None  # since when there has been no leader
    _waits_since: float | None = None
    _own: Vote | None = None
    _all_voted_at: float | None = None  # when all members had voted on the same end as `_own`
    _gives_up_at: float | None = None  # once this is set, the worker exits even if a leader returns
    _next_vote_at: float = 0.0
    _next_save_at: float = 0.0
    _voted_to: tuple[WorkerId, ...] = ()  # the recipients of the last vote
    _drifted: WorkerId | None = None
    _votes: dict[WorkerId, tuple[Vote, float]] = field(default_factory=dict)  # each with its time of arrival

    @property
    def gives_up(self) -> bool:
        """Whether the worker has decided to save its state and exit."""
        return self._gives_up_at is not None

    def receive(self, vote: Vote, now: float) -> None:
        """Record another member's vote to end training without a leader."""
        self._votes[vote.sender] = vote, now

    def look(
        self,
        member: Member,
        now: float,
        *,
        led: bool,
        result: Finished | None,
        stops: Step | None,
        paused: bool,
        saved: bool,
        is_trying_update: bool = False,
    ) -> Action | None:
        """Decide whether a worker without a leader should vote to end training, end it, or save its state and exit.

        Return the action, or None if there is nothing to do. Call this regularly.

        Args:
            member: The worker's membership state.
            now: The current time.
            led: Whether the worker is connected to a leader.
            result: The result of training, once the script has left its loops.
            stops: The step after which the script called ``run.stop()``, while that call waits. Otherwise None.
            paused: Whether the script waits for more members.
            saved: Whether the checkpoint that an earlier :class:`Save` action asked for has been written.
            is_trying_update: Whether the worker runs updated code that a leader has yet to accept. Such code must not
                end the job, because the old code may have steps left.
        """
        if is_trying_update and (result is not None or stops is not None):
            result = None
            stops = None
            paused = True
        if member.rests:
            return None
        if self._gives_up_at is not None:
            return self._save_and_exit(member, now - self._gives_up_at, now, saved=saved)
        if led:
            self._since = self._waits_since = self._all_voted_at = None
            return None
        if self._since is None:
            self._since = now
        if result is None and (self.is_patient or (member.is_open and not paused and stops is None)):
            self._waits_since = None
        elif self._waits_since is None:
            self._waits_since = now
        elif now >= self._waits_since + GIVE_UP_S + STAGGER_S * _rank(member):
            self._gives_up_at = now
            return None
        if (result is None and stops is None) or now < self._since + OUTAGE_S:
            return None
        return self._vote(member, "" if result is None else result.digest, stops, now)

    def _vote(self, member: Member, digest: str, stops: Step | None, now: float) -> Action | None:
        view = member.view
        if view is None or member.is_left_out or all(slot_and_incarnation(w)[0] != MAIN for w in view.workers):
            return None
        if (own_vote := Vote(view.number, member.me, digest, stops)) != self._own:
            self._own = own_vote
            self._all_voted_at = None
        peers = (
            member.tree.neighbours(member.me) if self._all_voted_at is not None else self._count(member, own_vote, now)
        )
        if self._all_voted_at is not None and now >= self._all_voted_at + LINGER_S:
            if stops is not None:
                return Stop(stops + 1)
            return Complete() if self._drifted is None else Drifted(self._drifted)
        if not peers or (now < self._next_vote_at and {*peers} <= {*self._voted_to}):
            return None
        self._next_vote_at = now + VOTE_EVERY_S
        self._voted_to = peers
        return SendVote(replace(own_vote, drifted=self._drifted), peers)

    def _count(self, member: Member, own: Vote, now: float) -> tuple[WorkerId, ...]:
        """Check whether all members have voted to end training, and return the neighbours to send the vote `own` to.

        Votes are relayed along a tree. A neighbour gets this member's vote once all members on this side of their link
        have voted.
        """
        tree = member.tree
        gather = TreeGather[Vote](tree.indices, tree.index_of[member.me])
        gather.give(own)
        valid = [vote for vote, at in self._votes.values() if now < at + VOTE_VALID_S]
        valid = [vote for vote in valid if (vote.view, vote.stops) == (own.view, own.stops)]
        for vote in valid:
            gather.receive(tree.index_of[vote.sender], (vote,))
        drifted = (vote.sender if vote.digest != own.digest else vote.drifted for vote in valid)
        self._drifted = next(filter(None, drifted), None)
        if gather.is_complete:
            self._all_voted_at = now
        return tuple(tree.view.workers[index] for to, _ in gather.due() for index in to)

    def _save_and_exit(self, member: Member, tried_s: float, now: float, *, saved: bool) -> Action | None:
        if saved or member.view is None or not member.store or tried_s >= SAVING_S:
            return GiveUp()
        if now < self._next_save_at:
            return None
        self._next_save_at = now + SAVE_EVERY_S
        return Save()


def _rank(member: Member) -> int:
    return 0 if member.view is None else member.view.workers.index(member.me)


@dataclass(frozen=True, slots=True)
class LeaderlessEnd:
    """A worker's report to its agent on how its training ended while there was no leader.

    Exactly one of `result`, `gave_up` and `failure` is set.
    """

    result: Finished | None = None  # all `members` have agreed on it, and the worker runs the rest of its script
    gave_up: str = ""  # a message for the user
    failure: Failure | None = None  # the members have drifted
    members: tuple[WorkerId, ...] = ()
    progress: Progress = field(default_factory=Progress)  # the worker's own, for the summary


def drift_failure(me: WorkerId, other: WorkerId, result: Finished, wall: float) -> Failure:
    """Return the failure for two members that ended training with different states. `wall` is Unix time."""
    message = (
        f"{me} and {other} ended training with different states: probably the script depends on a local loss, a clock "
        "or a counter; run with --check-every 1 to find the first step and tensor that differ"
    )
    return Failure(other, "drift", message, step=result.steps, at=wall)


def give_up_message(me: WorkerId, result: Finished | None, checkpoint: str) -> str:
    """Return the message of a worker that exits because there is no leader.

    `checkpoint` is the checkpoint with the worker's state, or "" if the state was not saved.
    """
    problem = "could not train" if result is None else f"could not confirm the end of training (step {result.steps})"
    state = f"its state is in checkpoint {checkpoint}" if checkpoint else "it has written no further checkpoint"
    return f"{me} {problem} without a leader, and {state}"
