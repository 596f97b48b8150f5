"""Checkpoints in virtual time: stores, and how a worker writes to one beside its script. The rules are those of the
workers."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from orch_core.contracts.ids import Shard, Step, ViewNumber
from orch_runtime.protocol.checkpoint.names import is_abandoned
from orch_runtime.protocol.checkpoint.part_writers import News, SaveAgreement, Writers, left_to, why_given_up
from tests.simulator.bits import Snapshot
from tests.simulator.checks import hold

if TYPE_CHECKING:
    from tests.simulator.worker import Worker

LOOK_S = 0.1


@dataclass(frozen=True, slots=True)
class Part:
    name: str
    order: int
    writers: Writers
    step: Step
    snapshot: Snapshot
    shards: frozenset[Shard]  # whose strategy state is in it
    last: bool = False  # no other checkpoint follows


@dataclass(slots=True)
class Store:
    """What one place holds. It outlives all processes."""

    whole: dict[str, tuple[Step, Snapshot, tuple[Shard, ...]]] = field(default_factory=dict)
    parts: dict[str, dict[int, Part]] = field(default_factory=dict)
    answers: bool = True


class Saves:
    """A worker's end."""

    def __init__(self, worker: Worker, number: int) -> None:
        """`number`: of its store; 0: it has none."""
        self.worker, self.number = worker, number
        self.store = worker.simulation.stores.setdefault(number, Store())
        self.saver = SaveAgreement()
        self.news = News()
        self.saved: tuple[str, int] | None = None
        self.unsaved: tuple[int, str] | None = None
        self._open = 0  # parts that are not through

    @property
    def busy(self) -> bool:
        return self._open > 0

    def begin(self, step: Step, snapshot: Snapshot) -> None:
        """A batch begins."""
        if (writers := self.saver.take()) is not None:
            self.worker.point("checkpoint copied")
            self._write(writers, step, snapshot, last=False)

    def end(self, step: Step, snapshot: Snapshot, ended_in: ViewNumber) -> None:
        """Training is over."""
        if (writers := self.saver.last(ended_in)) is not None:
            self._write(writers, step, snapshot, last=True)
        elif (heir := self.saver.heir(ended_in, self.worker.id)) is not None and not snapshot.values:
            self._open += 1
            self._inherit(heir, step, snapshot, ended_in)

    def _inherit(self, writers: Writers, step: Step, snapshot: Snapshot, ended_in: ViewNumber) -> None:
        if not self.has_newer(Step(step - 1), ended_in):
            if not self.saver.inherits(self.worker.id, self.news):
                self.worker.later(LOOK_S, self._inherit, writers, step, snapshot, ended_in)
                return
            self._write(writers, step, snapshot, last=True)
        self._is_through()

    def _write(self, writers: Writers, step: Step, snapshot: Snapshot, *, last: bool) -> None:
        self.worker.simulation.update_checks.writes(self.worker)
        self._open += 1
        shards = frozenset(self.worker.script.shard_state)
        part = Part(self._name(step, writers.view), self.saver.followed, writers, step, snapshot, shards, last)
        swarm = self.worker.simulation.swarm
        self.worker.later(swarm.time(swarm.write_s), self._written, part)

    def _name(self, step: Step, view: ViewNumber) -> str:
        return f"{self.worker.simulation.course.number(step):04d}-{view}"

    def _written(self, part: Part) -> None:
        self.store.parts.setdefault(part.name, {})[part.writers.index] = part
        self.worker.point("part written")
        if part.last or part.writers.index == 0:
            self._look(part)
        else:
            self._is_through()

    def _look(self, part: Part) -> None:
        there, is_apart = self.store.parts[part.name], bool(part.snapshot.values)
        missing = [index for index in range(part.writers.count) if index not in there]
        mine: tuple[int, ...] | None = ()
        if part.last and (mine := left_to(part.writers, missing, self.news)) and not is_apart:
            for index in mine:  # all but the strategy state that only the dead had
                there[index] = replace(part, writers=replace(part.writers, index=index), shards=frozenset())
            missing = [index for index in missing if index not in mine]
        if part.name not in self.store.whole:
            absent = [part.writers.workers[index] for index in missing]
            if not missing and mine is not None:
                self._complete(part)
            elif (part.last and not is_apart) or not why_given_up(part.order, absent, self.news, last=part.last):
                self.worker.later(LOOK_S, self._look, part)
                return
        self._is_through()

    def _complete(self, part: Part) -> None:
        there = self.store.parts[part.name].values()
        hold(len({one.snapshot.replica[1] for one in there}) == 1, f"the parts of {part.name} are of one replica")
        kept = {index: digest for one in there for index, digest in one.snapshot.kept}
        if len(kept) < len(part.snapshot.values):
            self.unsaved = part.order, "nobody that writes to this store has the optimizer state of some parameter"
        else:
            shards = tuple(sorted({shard for one in there for shard in one.shards}))
            self.store.whole[part.name] = (part.step, part.snapshot._replace(kept=tuple(sorted(kept.items()))), shards)
            self.worker.point("checkpoint whole")
            self.saved = (part.name, part.order)
        self.worker.hop(self.worker.report)

    def _is_through(self) -> None:
        self._open -= 1
        self.worker.wake()

    def save_alone(self, step: Step, snapshot: Snapshot, shards: frozenset[Shard], view: ViewNumber) -> str:
        """Of a process that has to end: all of the state in one part. "" if it has not all of it."""
        usable = (name for name in self.store.whole if not is_abandoned(name, self.news.rollbacks))
        there = next((name for name in usable if self.store.whole[name][0] >= step), "")
        if there and self.worker.script.steps.fallback is None:  # otherwise its state has another shard count
            return there  # of a member that had to go, too
        if len(snapshot.kept) < len(snapshot.values):
            return ""
        name = self._name(step, view)
        self.store.whole[name] = (step, snapshot, tuple(sorted(shards)))
        return name

    def has_newer(self, step: Step, ended_in: ViewNumber) -> bool:
        """Than State(`step`), to which the barrier of that view has led."""
        return any(_age(name)[0] >= ended_in and saved[0] > step for name, saved in self.store.whole.items())

    def read(self, names: tuple[str, ...]) -> tuple[Step, Snapshot, tuple[Shard, ...]] | None:
        """The last of these that is here, or a newer one of which no leader has heard."""
        usable = (name for name in self.store.whole if not is_abandoned(name, self.news.rollbacks))
        newest = max(usable, key=_age, default=None)
        return None if newest is None or not self.store.answers else self.store.whole[newest]


def _age(name: str) -> tuple[int, int]:
    """As `manifests.age_of`: a run that has gone back is in a later view."""
    step, view = name.split("-")
    return int(view), int(step)
