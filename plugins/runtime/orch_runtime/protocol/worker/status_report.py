"""Construction of a worker's status from its two state machines, :class:`Member` and :class:`Stepper`."""

from collections.abc import Collection
from typing import Protocol

from orch_core.contracts.ids import Step, WorkerId, worker_order
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.catch_up import Joiner
from orch_runtime.protocol.worker.member import Member


class Script(Protocol):
    """The facts about the script's training progress that go into a worker's status message.

    They come from :class:`Stepper`, the state machine that runs the steps, or from a snapshot of it.
    """

    @property
    def position(self) -> Position: ...
    @property
    def begun(self) -> Step | None: ...
    @property
    def exchanges(self) -> bool: ...
    @property
    def has_shard_state(self) -> bool: ...


def phase_of(member: Member, joiner: Joiner | None, *, is_caught_up: bool, ready: bool, done: bool) -> Phase:
    """Return the phase that a worker reports to the leader.

    `joiner` is the worker's record of catching up, or None if it never had to catch up. `ready` is true once the script
    has reached its training loops, and `done` once it has left them.
    """
    if done or not ready:
        return Phase.DONE if done else Phase.STARTING
    if member.view is not None:
        return Phase.TRAINING
    waits = joiner is not None and joiner.must_keep_catching_up(is_caught_up=is_caught_up)
    return Phase.FOLLOWING if waits else Phase.READY


def status_of(
    member: Member,
    script: Script,
    phase: Phase,
    *,
    settled: bool,
    reached: Collection[WorkerId],
    sequence: int,
    pid: int,
    host: str,
    address: str,
) -> WorkerStatus:
    """Build the part of a worker's status that describes its view, its links and its progress through the steps.

    `reached` lists the workers to which this worker, as a joiner, has successfully tested its connection. `settled` is
    true if all members hold the optimizer state that is assigned to them.
    """
    position = script.position
    return WorkerStatus(
        worker=member.me,
        sequence=sequence,
        pid=pid,
        host=host,
        address=address,
        phase=phase,
        view=None if member.view is None else member.view.number,
        opened=member.opened,
        opened_step=member.opened_step,
        broken=member.broken,
        broken_peers=member.broken_peers,
        unreachable=member.unreachable,
        late=member.late,
        reached=tuple(sorted(reached, key=worker_order)) if member.view is None else (),
        leaving=member.leaving,
        applied=position.applied,
        computing=position.computing,
        owned=position.owned,
        entered=script.begun,
        exchanges=script.exchanges,
        has_shard_state=script.has_shard_state,
        settled=settled,
        fingerprint=member.fingerprint,
        hardware=member.hardware,
        fallback=position.fallback,
        generation=member.generation,
    )
