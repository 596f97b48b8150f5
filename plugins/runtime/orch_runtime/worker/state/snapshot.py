"""The training state in the form in which a worker stores it or sends it to joiners.

A snapshot has everything needed to resume at a step. One is offered to each consumer (:class:`Sink`) at the start of
every step or evaluation at which a worker could resume: see :mod:`orch_runtime.worker.step.training_state`.

The same format is used for transfers between members, and for the checkpoints that are written after a loop over
batches or before an exit.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import replace
from dataclasses import astuple, dataclass, field
from typing import Any, Protocol

import msgspec

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor, ExchangeKind, Resharding
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import GlobalStep, Shard, Step, ViewNumber
from orch_runtime.dataplane.step.barrier import STATE_LOST
from orch_runtime.dataplane.step.step_results import Decision, Results
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.worker.lineage import NO_STAMP, Stamp
from orch_runtime.worker.state.changed_rows import ChangedRows
from orch_runtime.worker.state.history import GuardRecord, LoopHistory, Progress
from orch_runtime.worker.state.live_tensors import NONE, LiveTensors

VERSION = 6


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The complete training state at the start of a training step, an evaluation or another exchange of all members.

    The tensors in `state` and `strategy` are not copies, so they change as soon as the script continues.
    """

    step: Step
    history: LoopHistory  # up to `step`
    cut_order: int  # the number of the resharding request that is in effect
    saves: int  # the number of the newest save request that the members have accepted
    decision: Decision | None  # of the previous step's barrier, for a member that is one step behind
    end_reason: str  # why there are no more steps, if there are none
    inexact: str  # why the weights differ from those of an undisturbed run; "" if they do not
    totals: Mapping[str, tuple[float, float]]  # the sum and weight of each value logged in this epoch's passes
    heads: tuple[Mapping[str, float | str], ...]  # results of evaluations before the epoch's first step
    state: Blob  # the contents of the prepared objects
    strategy: Blob  # the sync strategy's state that is common to all shards
    shards: Mapping[Shard, Blob] = field(default_factory=dict)  # strategy state of local shards; not packed
    owned: Collection[str] = ()  # parameters whose optimizer state is not in `state`, because not every member has it
    apart: Sequence[Blob] = ()  # the sharded optimizer state that this worker writes to checkpoints
    #: The checkpoints from which this run and its predecessors were resumed, oldest first. They determine which
    #: checkpoints the run may delete.
    origins: tuple[str, ...] = ()
    live: LiveTensors = NONE  # on a joiner: the tensors of `state` that are its script's own; not packed
    stamp: Stamp = NO_STAMP  # of the worker that had the state
    versions: Mapping[str, int] = field(default_factory=dict)  # the number of updates of each partitioned state
    spare: Sequence[Blob] = ()  # like `apart`, but written only if another holder dies in the final checkpoint
    #: Between two epochs, the `totals` of the one that has ended. A script may read them after its last epoch.
    earlier_totals: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    first_rates: tuple[float, ...] = ()  # the learning rates with which this epoch began
    agreed_at: GlobalStep | None = None  # in a job with tables: when the members last compared all blocks
    changes: Mapping[str, ChangedRows] = field(default_factory=dict)  # of each partitioned state; not packed

    @property
    def global_step(self) -> GlobalStep:
        """The number of training steps that were completed when this snapshot was taken."""
        return self.history.cursor.global_step(self.step)

    @property
    def resharding(self) -> Resharding:
        return Resharding(self.cut_order, self.history.cursor.shards)

    @property
    def ended_in(self) -> ViewNumber:
        """The number of the view in which the members completed the previous step, or 0 before the first step."""
        return ViewNumber(0 if self.decision is None else self.decision.ended_in)

    @property
    def alignment(self) -> int | None:
        """The identifier of the training state that all members copied in the previous step, or None if they did not.

        On mixed hardware the members' states drift apart, so at times they all copy the state of one member. The
        identifier is that state's *lineage*: a number that says where it came from and which hardware has updated it.
        """
        part = None if self.decision is None else self.decision.parts[0]
        is_aligned = part is not None and part.cursor is not None and part.cursor.kind is ExchangeKind.ALIGNMENT
        return part.stamp.lineage if part is not None and is_aligned else None

    @property
    def stateful(self) -> bool:
        """Whether the gradient synchronization keeps state for each shard, such as compression residuals.

        When a shard is assigned to another worker, its state must be sent there.
        """
        return bool(self.strategy.header["kinds"])

    def pack(self) -> Blob:
        """Serialize this snapshot of the training state as a JSON header and a list of tensors.

        The tensors may be the script's own, so the caller must copy them before the script continues.
        """
        history = self.history
        assert history.training is not None
        header = {
            "version": VERSION,
            "step": self.step,
            "cursor": history.cursor.row,
            "order": self.cut_order,
            "saves": self.saves,
            "decision": None if self.decision is None else Decision.encode(self.decision).header,
            "cuts": [list(resharding) for resharding in history.cuts],
            "training": list(astuple(history.training)),
            "irregular": history.irregular,
            "trips": history.iterations,
            "stream": msgspec.to_builtins(history.stream),
            "over": self.end_reason,
            "means": history.means,
            "outer": history.outer,
            "inexact": self.inexact,
            "totals": {name: list(row) for name, row in self.totals.items()},
            "heads": [dict(means) for means in self.heads],
            "origins": list(self.origins),
            "state": self.state.header,
            "strategy": self.strategy.header,
            "own": len(self.state.tensors),
            "stamp": list(self.stamp),
        }
        if guard := msgspec.to_builtins(history.guard):
            header["guard"] = guard
        if self.versions:
            header["versions"] = dict(self.versions)
        if self.earlier_totals:
            header["earlier_totals"] = {name: list(row) for name, row in self.earlier_totals.items()}
        if self.first_rates:
            header["first_rates"] = list(self.first_rates)
        if self.agreed_at is not None:
            header["agreed_at"] = self.agreed_at
        if history.accumulates:
            header["accumulates"] = True
        if history.main_due is not None:
            header["main_due"] = [*map(int, history.main_due)]
        return Blob(header, [*self.state.tensors, *self.strategy.tensors])

    @classmethod
    def unpack(cls, sent: Blob, step: Step) -> Snapshot:
        """Rebuild a snapshot of the training state from `sent`, a result of :meth:`pack`.

        Raises MalformedMessage if `sent` is invalid, or if its step number differs from `step`.
        """
        raw = sent.header
        tensors = list(sent.tensors)
        try:
            if raw["version"] != VERSION or raw["step"] != step:
                raise MalformedMessage(
                    f"a state of step {raw['step']}, version {raw['version']}, came where step {step} was expected"
                )
            state_count = int(raw["own"])
            training = _training(raw["training"])
            history = LoopHistory(
                _cursor(raw["cursor"], training),
                tuple((int(step), int(shards)) for step, shards in raw["cuts"]),
                training,
                bool(raw["irregular"]),
                int(raw.get("trips", 0)),
                {str(name): float(value) for name, value in raw["means"].items()},
                {str(name): float(value) for name, value in raw["outer"].items()},
                msgspec.convert(raw.get("stream"), Progress | None),
                guard=msgspec.convert(raw.get("guard", {}), GuardRecord),
                accumulates=bool(raw.get("accumulates")),
                main_due=msgspec.convert(raw.get("main_due"), tuple[int, int, int, int] | None),
            )
            return cls(
                step,
                history,
                int(raw["order"]),
                int(raw["saves"]),
                None if raw["decision"] is None else Decision.decode(Blob(raw["decision"])),
                str(raw["over"]),
                str(raw["inexact"]) if "inexact" in raw else STATE_LOST if raw["reset"] else "",
                _totals(raw["totals"]),
                tuple({str(name): _found(value) for name, value in means.items()} for means in raw["heads"]),
                Blob(raw["state"], tensors[:state_count]),
                Blob(raw["strategy"], tensors[state_count:]),
                origins=tuple(map(str, raw.get("origins", ()))),
                versions=msgspec.convert(raw.get("versions", {}), dict[str, int]),
                stamp=msgspec.convert(raw.get("stamp", ()), Stamp),
                earlier_totals=_totals(raw.get("earlier_totals", {})),
                first_rates=tuple(map(float, raw.get("first_rates", ()))),
                agreed_at=msgspec.convert(raw.get("agreed_at"), GlobalStep | None),
            )
        except (KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
            raise MalformedMessage(f"a state cannot be read: {error!r}") from error


def _totals(raw: Mapping[str, Sequence[float]]) -> dict[str, tuple[float, float]]:
    return {str(name): (float(total), float(weight)) for name, (total, weight) in raw.items()}


def _found(value: Any) -> float | str:
    return value if isinstance(value, str) else float(value)


def _cursor(row: Sequence[Any], training: Training) -> Cursor:
    """Decode a saved position in the data set. Older checkpoints count only batches, so derive their sample offset."""
    cursor = Cursor.of(row)
    read = min(cursor.batch * training.batch_size, training.samples)
    return cursor if cursor.size or cursor.offset else replace(cursor, offset=read)


def _training(row: Sequence[Any]) -> Training:
    epochs, samples, batch_size, drop_last, regular, limit, *extra = row
    most = None if limit is None else int(limit)
    return Training(int(epochs), int(samples), int(batch_size), bool(drop_last), bool(regular), most, *map(int, extra))


class Sink(Protocol):
    """The interface of a consumer of training states, such as the checkpoint writer or the sender to joiners.

    It can also ask for the results of each later step, such as the summed gradients.

    The methods run in the script's thread and must not block. A consumer that cannot keep up must discard data, or
    disconnect the worker that it is sending to.
    """

    @property
    def wants_results(self) -> bool:
        """Whether this consumer needs the results of the current step. Providing them costs a copy of the gradients."""

    def begin(self, step: Step, snapshot: Callable[[], Snapshot] | None, results: Results | None) -> None:
        """Notify this consumer of snapshots that `step` begins.

        `snapshot` is a function that captures the training state. That takes time, so call it only if the state is
        needed. The argument is None if no worker could resume at this step, and the consumer must then wait for a later
        one. `results` has the previous step's results if :attr:`wants_results` asked for them.
        """

    def push(self, results: Results) -> None:
        """Receive the results of the step that was just applied, such as its summed gradients.

        To be sure of getting them, a consumer must ask for them through :attr:`wants_results`.
        """
