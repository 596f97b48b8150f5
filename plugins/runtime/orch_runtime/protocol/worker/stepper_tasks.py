"""The tasks that a worker's step state machine, :class:`Stepper`, gives to the thread that runs the user's script.

The notation State(s) means the training state at the start of step s.
"""

from typing import Any

import msgspec

from orch_core.contracts.ids import Shard, Step
from orch_runtime.protocol.sharding.shard_assignment import Move, ShardAssignment
from orch_runtime.protocol.worker.view_plan import Plan

type Payload = Any  # opaque here: the driver's links, states and results


class EnterView(msgspec.Struct, frozen=True):
    """The task of starting a view: close the previous view's links and use `links`.

    `lost` lists the shards whose sync strategy state, such as a compression error, was lost with a dead worker. That
    loss changes the summed gradients. So every member starts the current step's summation again, from the gradients
    that it has already computed.
    """

    plan: Plan
    links: Payload
    lost: tuple[Shard, ...] = ()


class SendState(msgspec.Struct, frozen=True):
    """The task of sending other members what they lack to start `step`.

    Three fields list the receivers, by their indices in the view:

    * `behind`: these get only the result of the barrier that ended the previous step.
    * `lagging`: these get that result and the previous step's summed gradients.
    * `without`: these get the whole training state.
    """

    step: Step
    behind: tuple[int, ...]
    without: tuple[int, ...]
    lagging: tuple[int, ...] = ()


class ReceiveState(msgspec.Struct, frozen=True):
    """The task of receiving the training state for the start of `step` from the member `donor`.

    Afterwards call :meth:`Stepper.adopt_state`.
    """

    step: Step
    donor: int


class LoadCatchUpState(msgspec.Struct, frozen=True):
    """The task of loading a state that arrived during catch-up and then calling :meth:`Stepper.resume_from`."""

    step: Step
    state: Payload


class Restore(msgspec.Struct, frozen=True):
    """The task of loading the last readable checkpoint in `names`, because no live worker holds the state.

    Afterwards call :meth:`Stepper.restored`, or :meth:`Requests.found_no_checkpoint` if none was readable.
    """

    names: tuple[str, ...]


class SaveAlone(msgspec.Struct, frozen=True):
    """The task of writing a checkpoint at `step` and exiting, because no other worker can take over the state.

    If saving fails, continue, and retry after the next :meth:`Departure.demand_save`. See
    :mod:`orch_runtime.protocol.worker.save_before_exit`.
    """

    step: Step


class CheckForNewerCheckpoint(msgspec.Struct, frozen=True):
    """The task of checking whether the store has a checkpoint that is newer than this worker's training state.

    This worker is at the start of `step`, but other workers may have trained further and saved before they died. If so,
    the worker must exit, so that its replacement resumes from that checkpoint. Otherwise call
    :meth:`Stepper.found_no_newer_checkpoint`.
    """

    step: Step


class FallBack(msgspec.Struct, frozen=True):
    """The task of recording a higher number of shards in the training state, so that new workers can repeat `step`.

    It occurs when ``--recut-after`` has made the shards fewer and larger, and a pass has then run out of memory. The
    new number is `Stepper.shards`.

    This worker's script computes nothing more, because it may have begun the step with the old shards.
    """

    step: Step


class MoveState(msgspec.Struct, frozen=True):
    """The task of sending and receiving the sync strategy's state for shards that have moved to another member.

    Afterwards call :meth:`Stepper.exchanged`.
    """

    step: Step
    moves: tuple[Move, ...]  # those that concern this member


class Open(msgspec.Struct, frozen=True):
    """The task of letting the script begin `step`, now that the worker has all state that the step needs.

    Call :meth:`Stepper.enter` when the script starts its loop over the shards. Before that, the script may move on, for
    example to the next epoch, and ask for a task again.

    On a joiner, `results` has the members' results for this step. They show where in the script's loops the members ran
    it.
    """

    step: Step
    results: Payload = None


class Pass(msgspec.Struct, frozen=True):
    """The task of running a forward and backward pass over a shard, then calling :meth:`StepProgress.pass_finished`.

    If `rehearsal` is true, this is a joiner's warm-up pass, and its gradient is discarded. The warm-up spares the
    members from waiting for a process's first pass, which takes several times as long as later ones. And a worker that
    cannot run a pass at all, for example for lack of memory, dies before any member depends on it.
    """

    shard: Shard
    rehearsal: bool = False


class Fetch(msgspec.Struct, frozen=True):
    """The task of finishing a step that other members completed before the view changed.

    Receive the result of the barrier that ended the step from the member `donor`. If `whole` is true, receive the
    step's summed gradients too.

    Before applying the step, send both the result and the gradients to the members in `forward_to`. Send only the
    result to the members in `informs`.
    """

    step: Step
    donor: int
    whole: bool = False
    forward_to: tuple[int, ...] = ()
    informs: tuple[int, ...] = ()


class ApplyCatchUpStep(msgspec.Struct, frozen=True):
    """A joiner's task of applying a step without computing it, from `results` that a member has sent.

    Afterwards call :meth:`Stepper.apply_catch_up_step`.
    """

    step: Step
    results: Payload


class Reduce(msgspec.Struct, frozen=True):
    """The task of summing a step's gradients with the other members, once this member's passes are done.

    The members then meet in a barrier and apply the results.
    """

    step: Step
    assignment: ShardAssignment
    index: int  # this member's index in `assignment`


class Wait(msgspec.Struct, frozen=True):
    """The task of waiting, because the script's thread has nothing to do until a message or a new view arrives.

    `paused` is true if training is paused until more workers join.
    """

    paused: bool = False


class LeaveLoops(msgspec.Struct, frozen=True):
    """The task of leaving the training loops, because there are no more steps."""


class End(msgspec.Struct, frozen=True):
    """A worker's final task, which says that the whole job has finished training.

    From now on, no other worker will ask this one for its training state.
    """


type Received = ReceiveState | LoadCatchUpState | Restore  # tasks that load a state
type Task = (
    EnterView
    | SendState
    | Received
    | SaveAlone
    | CheckForNewerCheckpoint
    | FallBack
    | MoveState
    | Open
    | Pass
    | Fetch
    | ApplyCatchUpStep
    | Reduce
    | Wait
    | LeaveLoops
    | End
)
