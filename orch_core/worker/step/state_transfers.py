"""What members send each other when a view begins, over its links: decisions, sums, whole states, strategy state."""

from collections.abc import Callable, Mapping, Sequence

from orch_core import failpoints
from orch_core.contracts.ids import Step, WorkerId
from orch_core.dataplane.step.reducer import GradientReducer
from orch_core.dataplane.step.step_results import Decision, Results
from orch_core.dataplane.wire.group import Blob, Group
from orch_core.dataplane.wire.tcp import Kind
from orch_core.protocol.sharding.shard_assignment import Move
from orch_core.protocol.worker.stepper import Give, MoveState
from orch_core.worker.state.snapshot import Snapshot


def give(links: Group, task: Give, engine: GradientReducer, snapshot: Callable[[], Snapshot]) -> None:
    """Raises ViewBroken, as all of these do."""
    decision, results = engine.decision, engine.results
    told: dict[int, Blob] = {}
    if task.behind:
        assert decision is not None
        told |= dict.fromkeys(task.behind, Decision.encode(decision))
    if task.lagging:
        assert results is not None
        told |= dict.fromkeys(task.lagging, results.encode())
    if told:
        links.exchange_blobs(Kind.RESULTS, task.step - 1, told, ())
    if task.without:
        blob = snapshot().pack()
        half = len(blob.tensors) // 2
        first, second = Blob(blob.header, blob.tensors[:half]), Blob(None, blob.tensors[half:])
        links.exchange_blobs(Kind.STATE, task.step, dict.fromkeys(task.without, first), ())
        failpoints.reach("state-half-sent", task.step)
        links.exchange_blobs(Kind.STATE, task.step, dict.fromkeys(task.without, second), ())


def take(links: Group, step: Step, donor: int) -> Snapshot:
    """The state that :func:`give` sends."""
    first = links.exchange_blobs(Kind.STATE, step, {}, [donor])[donor]
    failpoints.reach("state-half-received", step)
    second = links.exchange_blobs(Kind.STATE, step, {}, [donor])[donor]
    return Snapshot.unpack(Blob(first.header, [*first.tensors, *second.tensors]), step)


def fetch(links: Group, step: Step, donor: int) -> Blob:
    """What its barrier has decided, and perhaps its sums."""
    return links.exchange_blobs(Kind.RESULTS, step, {}, [donor])[donor]


def pass_on(links: Group, step: Step, results: Results, to: Sequence[int]) -> None:
    links.exchange_blobs(Kind.RESULTS, step, dict.fromkeys(to, results.encode()), ())


def exchange(links: Group, task: MoveState, engine: GradientReducer, me: WorkerId, workers: Sequence[WorkerId]) -> None:
    """Strategy state of shards that change hands."""
    index_of = {worker: index for index, worker in enumerate(workers)}
    sends = _packed([move for move in task.moves if move.source == me], index_of, engine)
    receives = sorted({index_of[m.source] for m in task.moves if m.target == me and m.source is not None})
    for blob in links.exchange_blobs(Kind.SHARD_STATE, task.step, sends, receives).values():
        for part in blob.split():
            engine.import_shard(part)


def _packed(moves: Sequence[Move], index_of: Mapping[WorkerId, int], engine: GradientReducer) -> dict[int, Blob]:
    packed: dict[int, list[Blob]] = {}
    for move in moves:
        packed.setdefault(index_of[move.target], []).append(engine.export_shard(move.shard))
    return {target: Blob.joined(blobs) for target, blobs in packed.items()}
