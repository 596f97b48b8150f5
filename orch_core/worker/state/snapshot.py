"""State(s) in the form in which a worker sends or stores it: everything that is needed to continue with step s, and to
feed others.

Snapshots are taken in one place, where a batch begins (:mod:`orch_core.worker.step.held_state`), and given to each
:class:`Sink`. A member that copies the state to another one within a view uses the same format.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Protocol

import msgspec

from orch_core.contracts.cluster_state import Training
from orch_core.contracts.cursor import Cursor, Resharding
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import GlobalStep, Shard, Step, ViewNumber
from orch_core.dataplane.step.barrier import STATE_LOST
from orch_core.dataplane.step.step_results import Decision, Results
from orch_core.dataplane.wire.group import Blob
from orch_core.protocol.sharding.stream_lanes import Progress
from orch_core.worker.state.history import History

VERSION = 6


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Refers to the script's own tensors: those of `state` and `strategy` change as soon as the script goes on."""

    step: Step
    history: History  # before it
    cut_order: int  # the number of the order by which batches are cut
    saves: int  # the newest order to write a checkpoint that the members follow
    decision: Decision | None  # of the barrier that has ended the step before, for a member that is one step behind
    over: str  # why there are no more steps, if there are none
    inexact: str  # why the bits are not those of an undisturbed run; "" if they are
    totals: Mapping[str, tuple[float, float]]  # of what the epoch's passes have logged so far
    heads: tuple[Mapping[str, float | str], ...]  # what evaluations before the epoch's first step came to
    state: Blob  # what the prepared objects hold
    strategy: Blob  # what strategies keep for all shards together
    shards: Mapping[Shard, Blob] = field(default_factory=dict)  # for each that is here. It travels in other ways
    owned: Collection[str] = ()  # parameters whose optimizer state is not in `state`, because not every member has it
    apart: Sequence[Blob] = ()  # some of that, which this worker writes to checkpoints
    #: The checkpoints with which this run and those before it began, oldest first. They tell which ones it may delete.
    origins: tuple[str, ...] = ()

    @property
    def made(self) -> GlobalStep:
        """Steps of the script until then."""
        return self.history.cursor.made(self.step)

    @property
    def cut(self) -> Resharding:
        return Resharding(self.cut_order, self.history.cursor.shards)

    @property
    def ended_in(self) -> ViewNumber:
        """The view of that barrier."""
        return ViewNumber(0 if self.decision is None else self.decision.ended_in)

    @property
    def stateful(self) -> bool:
        """The strategy keeps state for each shard, too: it travels with the shards."""
        return bool(self.strategy.header["kinds"])

    def pack(self) -> Blob:
        """Refers to the same tensors: copy them before the script goes on."""
        history = self.history
        assert history.training is not None
        header = {
            "version": VERSION,
            "step": self.step,
            "cursor": history.cursor.row,
            "order": self.cut_order,
            "saves": self.saves,
            "decision": None if self.decision is None else Decision.encode(self.decision).header,
            "cuts": [list(cut) for cut in history.cuts],
            "training": list(astuple(history.training)),
            "irregular": history.irregular,
            "trips": history.iterations,
            "stream": msgspec.to_builtins(history.stream),
            "over": self.over,
            "means": history.means,
            "outer": history.outer,
            "inexact": self.inexact,
            "totals": {name: list(row) for name, row in self.totals.items()},
            "heads": [dict(means) for means in self.heads],
            "origins": list(self.origins),
            "state": self.state.header,
            "strategy": self.strategy.header,
            "own": len(self.state.tensors),
        }
        return Blob(header, [*self.state.tensors, *self.strategy.tensors])

    @classmethod
    def unpack(cls, sent: Blob, step: Step) -> "Snapshot":
        """The inverse of :meth:`pack`. Raises MalformedMessage."""
        raw, tensors = sent.header, list(sent.tensors)
        try:
            if raw["version"] != VERSION or raw["step"] != step:
                raise MalformedMessage(
                    f"a state of step {raw['step']}, version {raw['version']}, came where step {step} was expected"
                )
            own, training = int(raw["own"]), _training(raw["training"])
            history = History(
                _cursor(raw["cursor"], training),
                tuple((int(step), int(shards)) for step, shards in raw["cuts"]),
                training,
                bool(raw["irregular"]),
                int(raw.get("trips", 0)),
                {str(name): float(value) for name, value in raw["means"].items()},
                {str(name): float(value) for name, value in raw["outer"].items()},
                msgspec.convert(raw.get("stream"), Progress | None),
            )
            return cls(
                step,
                history,
                int(raw["order"]),
                int(raw["saves"]),
                None if raw["decision"] is None else Decision.decode(Blob(raw["decision"])),
                str(raw["over"]),
                str(raw["inexact"]) if "inexact" in raw else STATE_LOST if raw["reset"] else "",
                {str(name): (float(total), float(weight)) for name, (total, weight) in raw["totals"].items()},
                tuple({str(name): _found(value) for name, value in means.items()} for means in raw["heads"]),
                Blob(raw["state"], tensors[:own]),
                Blob(raw["strategy"], tensors[own:]),
                origins=tuple(map(str, raw.get("origins", ()))),
            )
        except (KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
            raise MalformedMessage(f"a state cannot be read: {error!r}") from error


def _found(value: Any) -> float | str:
    return value if isinstance(value, str) else float(value)


def _cursor(row: Sequence[Any], training: Training) -> Cursor:
    """Older checkpoints only say how many batches were read."""
    cursor = Cursor.of(row)
    read = min(cursor.batch * training.batch_size, training.samples)
    return cursor if cursor.size or cursor.offset else replace(cursor, offset=read)


def _training(row: Sequence[Any]) -> Training:
    epochs, samples, batch_size, drop_last, regular, limit, *extra = row
    most = None if limit is None else int(limit)
    return Training(int(epochs), int(samples), int(batch_size), bool(drop_last), bool(regular), most, *map(int, extra))


class Sink(Protocol):
    """Receives State(s), and perhaps the results of every step from then on. Its methods are called by the script's
    thread and must not wait: a sink that cannot keep up has to drop data or its receiver."""

    @property
    def wants_results(self) -> bool:
        """Of the open step. They cost a copy of the gradients."""

    def begin(self, step: Step, snapshot: Callable[[], Snapshot] | None, results: Results | None) -> None:
        """`step` begins. Call `snapshot` only if it is needed: that takes time. None: no worker could continue from
        here, so a sink has to wait for a later step. `results`: of the step before, if they were wanted."""

    def push(self, results: Results) -> None:
        """A step was applied, and its results were wanted."""
