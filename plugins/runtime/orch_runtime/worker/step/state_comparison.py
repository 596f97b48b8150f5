"""The check, by hashes, that all members have the same training state, and the response if they do not.

The hashes are part of the reports that the members exchange at the end of a step. Hashing reads the whole state and
waits for the device, so the members compare only

* every ``--check-every`` steps;
* when a step looks bad, for example because of a loss spike (:mod:`.step_guard`);
* in a step whose starting state is saved as a checkpoint, so that the job knows that it is safe to roll back to;
* after a member has begun to send its state to a joiner, before copies of a damaged state can outnumber intact ones;
* after a worker has become a member.

In the last two cases, only one member knows that a comparison is needed. It asks for one in its report, and all members
compare in the next step. :mod:`orch_runtime.protocol.leader.differences` decides what happens if the states differ.

A table may be too large to hash that often. So a comparison covers all of its blocks only before the first step, for a
checkpoint, and before a planned move can replace an intact copy by a damaged one. Only such a *thorough* comparison
shows that the states have been equal so far.

On mixed hardware the states drift apart. They are then compared only when one of them is copied to all members
(:mod:`.alignment`).
"""

import logging
import re
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from torch.nn import Parameter

from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_core.contracts.job import JobSpec
from orch_core.contracts.rollback import StateDifference
from orch_runtime.dataplane.step.barrier import NOT_HERE
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint.block_comparison import fewest_copies
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.diagnostics.divergence_messages import (
    StatesDiffer,
    blocks_differ,
    describe_max_norm,
    what_differs,
)
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state.capture import Captured
from orch_runtime.worker.state.digests import digests_of
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge

PIECES = 16  # a parameter that differs is hashed in this many pieces; see `StateDifference`
EXPLAINED = 4  # comparisons that also look for writes in passes; a rollback starts new workers, which look again
WRITING_S = 10.0  # the wait for a checkpoint that is being written, because the job may need it to roll back

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class StateComparison:
    """The part of a worker that checks that all members have equal training states.

    If the worker has several processes, all of them must call these methods.
    """

    _spec: JobSpec
    _bridge: ControlBridge
    _prepared: Prepared
    _state: TrainingState
    _checkpoints: CheckpointWriter

    def __post_init__(self) -> None:
        self._is_requested = False  # the previous step's barrier has requested a comparison
        self._has_agreed = False  # this member's state has been found equal to that of all others
        self._has_announced_joiner = False
        self._owes_thorough = False  # a thorough comparison is due, and not all members have taken part yet
        self._saves = 0  # the checkpoints that had begun before the previous step's barrier
        self._entries: Sequence[str] = ()  # the names of the newest digests
        self._members: dict[int, Sequence[WorkerId]] = {}  # of each view in which the open step has reached a barrier
        self._before_passes: dict[str, int] = {}  # the parameters' digests by name, if the open step is compared
        self._explained = 0
        self.spent_s = 0.0  # in all comparisons so far

    def begin_passes(self, plan: Plan | None) -> None:
        """Hash the parameters before the step's passes, if the members will compare their states in this step.

        The hashes later show whether a pass has changed a parameter through ``.data``, which PyTorch's version counters
        miss. They only help to explain why states differ, so a worker computes them for its first few comparisons only.
        """
        self._before_passes = {}
        if plan is None or self._prepared.is_sharded or not self._is_due(plan):
            return
        if self._explained >= EXPLAINED:
            return
        self._explained += 1
        began = time.perf_counter()
        named = zip(self._prepared.names, self._prepared.parameters, strict=True)
        parameters = {name: parameter for name, parameter in named if type(parameter) is Parameter}
        self._before_passes = dict(zip(parameters, digests_of([*parameters.values()]), strict=True))
        self.spent_s += time.perf_counter() - began

    def rewritten(self, digests: Sequence[int] | None) -> tuple[int, ...]:
        """Find the parameters that this member's passes have changed in the current step.

        `digests` lists the hashes of the state after the passes. Returns the indices of those parameters in that list.
        """
        if not digests:
            return ()
        named = enumerate(zip(self._entries, digests, strict=False))
        return tuple(index for index, (name, digest) in named if self._before_passes.get(name, digest) != digest)

    def digests(self, plan: Plan) -> tuple[int, ...] | None:
        """Return hashes of the state at the start of the current step, or None if no comparison is due."""
        self._members[plan.view.number] = plan.view.workers
        if (blocks := self._state.blocks) is not None and blocks.owners.asks_for_comparison:
            blocks.owners.asks_for_comparison = False
            self._owes_thorough = True
        return self.measure(plan, self._state.comparable(with_found=False)) if self._is_due(plan) else None

    def _is_due(self, plan: Plan) -> bool:
        if len(plan.view.members) == 1 or self._state.lineage.drifts:
            return False
        is_regular = self._state.global_step % self._spec.check_every == 0
        return is_regular or self._is_requested or self._owes_thorough or self._checkpoints.begun != self._saves

    def _is_thorough(self, step: GlobalStep) -> bool:
        return step == 0 or self._owes_thorough or self._checkpoints.begun != self._saves

    def measure(self, plan: Plan, captured: Captured) -> tuple[int, ...]:
        """Return the hashes by which the members compare their training states.

        The hashes of `captured` come first. If optimizer state is divided among the members, its hashes follow.
        """
        began = time.perf_counter()
        state = self._state
        self._members[plan.view.number] = plan.view.workers
        digests = (*captured.digests(), *state.owners.digests(is_thorough=self._is_thorough(state.global_step)))
        if state.blocks is not None and self._checkpoints.begun != self._saves:
            self._checkpoints.note_hashed(time.perf_counter() - began)
        self._entries = [*captured.entries(), *state.owners.entries()]
        took = time.perf_counter() - began
        self.spent_s += took
        logger.info("event=state-compared step=%d ms=%.2f total_s=%.4f", state.global_step, 1000 * took, self.spent_s)
        return digests

    @property
    def requests(self) -> bool:
        """Whether this member asks all members to compare their states in the next step.

        The request has no effect if they already compare in the current step.
        """
        if self._is_requested and self._state.lineage.drifts:
            return True  # only the newest barrier shows whether an alignment is due
        return not self._has_agreed or (self._bridge.feeds.has_joiners and not self._has_announced_joiner)

    def apply(self, results: Decision, step: GlobalStep, plan: Plan | None) -> None:
        """Check that the state hashes which the members sent at the end of a step are equal.

        `plan` describes the current view. It is None on a joiner, which has no view yet.

        If the hashes differ, this blocks until the leader ends the process in order to roll back to a checkpoint. In a
        job that cannot have such a checkpoint, it raises StatesDiffer instead.
        """
        members, self._members = self._members, {}
        has_saved = self._checkpoints.begun != self._saves
        was_thorough = self._state.blocks is not None and self._is_thorough(step)
        self._saves = self._checkpoints.begun
        has_joiners = self._bridge.feeds.has_joiners
        is_wanted = any(part.compares for part in results.parts)
        self._has_announced_joiner = has_joiners and (self._has_announced_joiner or is_wanted)
        if len(results.parts) == 1:  # all later members get their state from this single member
            self._is_requested = False
            self._owes_thorough = False
            if has_saved and not has_joiners:
                self._state.comparison_log.note(agreed_at=step)
            return
        compared = sum(part.digests is not None for part in results.parts)
        is_complete = compared == len(results.parts) and len({stamp.lineage for stamp in results.stamps}) == 1
        self._is_requested = not is_complete and (compared > 0 or is_wanted)
        # A checkpoint for --keep-best begins after the barrier, whose comparison may have sampled only one block.
        is_covered = is_complete and self._fewest_copies(results) > 0
        self._owes_thorough = was_thorough and not is_covered
        if compared and results.difference is not None:
            self._respond(results, step, plan, members.get(results.ended_in, ()))
        elif is_complete:
            self._has_agreed = results.ended_in in members
            # A block without a second copy can never be compared, so it does not hold back `agreed_at`.
            self._state.comparison_log.note(agreed_at=step if is_covered else self._state.comparison_log.last_agreement)
            self.note_equal(results, step)

    def note_equal(self, results: Decision, step: GlobalStep) -> None:
        """Record that all members' hashes in `results` are equal, so that a checkpoint may be called compared."""
        if self._state.blocks is None or self._fewest_copies(results) > 1:
            self._checkpoints.comparisons.note_equal(step)

    def _fewest_copies(self, results: Decision) -> int:
        """Return the smallest number of members that have hashed any one piece of the state for `results`."""
        if self._state.blocks is None:
            return len(results.parts)
        blocks = len(self._state.owners.names)
        return fewest_copies(part.digests[-blocks:] for part in results.parts if part.digests is not None)

    def _respond(self, results: Decision, step: GlobalStep, plan: Plan | None, members: Sequence[WorkerId]) -> None:
        """Report that the members' states differ, and wait until the leader ends this process for a rollback.

        Checkpoints since the last successful comparison are first marked as possibly damaged.
        """
        if plan is None or not members:  # this worker was a joiner, and the members report the difference
            self._bridge.give_way("the states of the members differ")
        agreed_at = self._state.comparison_log.current.agreed_at
        difference = self._describe(results, members, step, agreed_at)
        if not self._spec.checkpoint or step == 0:
            raise StatesDiffer(difference.message)
        good_until = self._state.comparison_log.current.began_at if agreed_at is None else agreed_at
        self._checkpoints.put_in_doubt(good_until, plan.view.number)
        self._checkpoints.close(WRITING_S)
        self._state.comparison_log.note(difference=difference)
        self._bridge.tell_now(activity="waits for a rollback, because the workers' states differ", paused=True)
        threading.Event().wait()

    def _describe(
        self, results: Decision, workers: Sequence[WorkerId], step: GlobalStep, agreed_at: GlobalStep | None
    ) -> StateDifference:
        difference = results.difference
        assert difference is not None
        since = max(0, step - self._spec.check_every) if agreed_at is None else agreed_at
        parameters = dict(zip(self._prepared.names, self._prepared.parameters, strict=True))
        is_known = difference.index is not None and difference.index < len(self._entries)
        entry = self._entries[difference.index or 0] if is_known else ""
        message = describe_max_norm(entry, parameters.get(entry), self._prepared.models)
        is_block = self._state.blocks is not None and entry in self._state.owners.names
        if is_block:
            message = blocks_differ(entry, difference.groups, workers, step, since)
        message = message or what_differs(results, self._entries, workers, step, since)
        groups = tuple(tuple(workers[member] for member in group) for group in difference.groups)
        lineage = results.stamps[difference.groups[0][0]].lineage
        same_lineage = [
            part.digests for part in results.parts if part.digests is not None and part.stamp.lineage == lineage
        ]
        columns = zip(*same_lineage, strict=False)
        differing = [
            name for name, column in zip(self._entries, columns, strict=False) if len({*column} - {NOT_HERE}) > 1
        ]
        if difference.index is None or not differing:
            return StateDifference(step, "", groups, message)
        is_narrow = any(all(_belongs_to(entry, name) for entry in differing) for name in self._prepared.names)
        is_narrow = is_narrow or is_block  # blocks come last, so everything that all members hold is equal
        parameter = parameters.get(differing[0])
        pieces = () if parameter is None else local_shards.local(parameter.detach()).flatten().chunk(PIECES)
        return StateDifference(step, differing[0], groups, message, is_narrow, tuple(digests_of(pieces)))


def _belongs_to(entry: str, parameter: str) -> bool:
    """Return whether `entry`, a tensor's name in the training state, refers to `parameter` or its optimizer state."""
    return re.search(rf"(^| ){re.escape(parameter)}(\W|$)", entry) is not None
