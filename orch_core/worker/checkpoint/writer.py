"""A worker's checkpoints: writes its part of each while training continues, and reads one if no worker has a state.

::

    script's thread   open() ... start(names) ... willing(), decide(), begin(step) in every step ... end(), close()
    its own thread    opens the store; writes one part after the other

A member's script waits only for the copy of its part. Errors of the store are reported to the leader, and training
continues without the checkpoint.
"""

import logging
import math
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor

from orch_core.checkpoints import manifests, runs
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import GlobalStep, Step, ViewNumber, WorkerId
from orch_core.contracts.job import NEWEST
from orch_core.dataplane.step.step_results import Results
from orch_core.dataplane.tensors.buffer_pool import empty_once, room_for
from orch_core.local.priority import carry_data
from orch_core.protocol.checkpoint.parts import News, SaveAgreement, Writers, are_gone, left_to, why_given_up
from orch_core.protocol.checkpoint.retention import Rule
from orch_core.protocol.worker.member import Plan
from orch_core.worker.checkpoint import cost_metrics
from orch_core.worker.checkpoint.best_metric import Measures
from orch_core.worker.checkpoint.cleanup import CheckpointCleanup, NoRoom
from orch_core.worker.checkpoint.notices import warnings
from orch_core.worker.checkpoint.storage_format import Part, Stored, complete, described, load, missing, part_of, write
from orch_core.worker.state.snapshot import Snapshot

SHARE = 0.01  # of the training time that copies may take
SETTLED_S = 1.0  # by then all who have begun to write the same key at the same time are through
EPOCH_SHARE = 0.02  # ... and that writing may take for checkpoints at the end of an epoch, in a thread beside training
OPENING_S = 10.0  # a store that answers later is not used
PATIENCE_S = 60.0  # for the parts of other members, or ten times as long as one's own has taken
HANGS_S = 300.0  # without progress while a part is written
ROOM_S = 10.0  # for the first member to delete older checkpoints on a full disk
LOOK_S = 0.1
ANOTHER_S = 10.0  # for a worker that fails with this one, and writes the state of both
CLAIM = "claim"  # the key by which only one of them does
BACK_S = 300.0  # for a store that must be read: after a power cut it may come back later than the workers
AGAIN_S = 5.0  # between two attempts
STALLED_S = 20.0  # the end of a process does not wait longer for a store that takes nothing
JOINED_PER_S = 100e6  # bytes: so fast a store at least puts a large object together, in silence, when it has all of it
MISSING = "the last checkpoint is missing, and the older ones are good"
WARNINGS_KEPT = 4
IDENTITY = "store"  # the key of a random number, by which members find out whether they see the same store

T = TypeVar("T")

logger = logging.getLogger(__name__)


class Tell(Protocol):
    """Reports to the leader: see :class:`orch_core.contracts.status.WorkerStatus`."""

    def __call__(
        self,
        *,
        saved: tuple[str, int] | None = None,
        unsaved: tuple[int, str] | None = None,
        warnings: tuple[str, ...] = (),
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class Policy:
    """Which checkpoints a job writes and keeps. `facts` go into manifests: `started_at` is one of them."""

    facts: Mapping[str, Any]
    keep: Rule
    one_host: bool = True  # so all members see the same store
    of_command: bool | None = None  # other scripts write under the same name. True: their runs must not go on
    every_steps: int = 0  # between two checkpoints, whatever they cost; 0: by the time
    every_s: float = 0.0  # the same where there is no leader; 0: the leader orders them


class Abandoned(Exception):
    """This part is not needed any more."""


class Checkpoints:
    """One per worker: a :class:`orch_core.worker.state.snapshot.Sink`. `open_store`: None if the job has none."""

    wants_results = False

    def __init__(
        self,
        open_store: Callable[[], CheckpointStore] | None = None,
        policy: Policy | None = None,
        tell: Tell = lambda **_: None,
        news: Callable[[], News] = News,
    ) -> None:
        self._open_store, self._tell, self._news = open_store, tell, news
        self._policy = policy or Policy({}, Rule())
        self.measures = Measures(self._policy.keep.best)
        self._saver = SaveAgreement()
        self.origins: tuple[str, ...] = ()  # see Snapshot
        self.unread = ""  # why :meth:`read` has found nothing, although there may be something
        self._names: Sequence[str] = ()
        self._script: Mapping[str, Any] = {}
        self._store: CheckpointStore | None = None
        self._stock: CheckpointCleanup | None = None
        self._where: int | None = None  # None: it is being opened
        self._opens = False  # ... and perhaps for longer than OPENING_S
        self._why = ""  # there is no store
        self._warnings: tuple[str, ...] = ()
        self._room: Tensor | None = None
        self._parts: deque[tuple[Part, int, cost_metrics.Costs]] = deque()  # with the whole state's size
        self._changed = threading.Condition()
        self._closed = self._abandoned = self._stopped = False
        self._moved_at = 0.0  # time.monotonic() when the store has taken or answered something
        self._longest_s = 0.0  # that it has taken to write a part
        self._joining_s = 0.0  # for which a store that works may be silent at the end of the present part
        self._steps = 0  # that had been done when the members last followed an order, as far as is known
        self._taken: tuple[int, Part] | None = None  # the newest part, and how many steps its state had
        self._late: deque[tuple[str, Mapping[str, Any]]] = deque()  # what was said when a checkpoint had been copied
        self._left: Callable[[int], Part] | None = None  # any part of the last checkpoint: its state is still here
        self._heir_of: tuple[str, tuple[WorkerId, ...]] | None = None  # who should write the last checkpoint, and which
        self._alone: Part | None = None  # the whole state, for which the script waits
        self._whole = ""  # the checkpoint that has it
        self._outdated: list[Part] = []  # not copied, and the script has gone on: their tensors have changed
        self._next_at = 0.0  # time.monotonic() before which another copy would cost too much
        self._epoch_at = 0.0  # ... and before which another one between two epochs would
        self._view = ViewNumber(0)
        self._awaited = ViewNumber(0)  # the view whose members write the next one; 0: none is on its way
        self._due_at = time.monotonic() + self._policy.every_s
        self._thread: threading.Thread | None = None

    # ---------------------------------------------------------------- the script's thread

    def open(self) -> int:
        """Where this worker writes: members with the same number see the same store. 0: nowhere."""
        if self._open_store is None:
            return 0
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="orch-checkpoints", daemon=True)
            self._thread.start()
        with self._changed:
            if not self._changed.wait_for(lambda: self._where is not None, OPENING_S):
                self._where, self._why = 0, f"the store has not answered for {OPENING_S:.0f} s"
            return self._where or 0

    def start(self, names: Sequence[str], **script: Any) -> None:
        """`names`: of the first tensors of a state, which are the models'. `script`: what manifests say about it."""
        self._names, self._script = names, script

    @property
    def started_at(self) -> float:
        """When this worker's job did. Unix seconds."""
        return float(self._policy.facts["started_at"])

    @property
    def _run_id(self) -> str:
        return manifests.run_of(manifests.name_of(self.started_at, 0, 0))

    @property
    def followed(self) -> int:
        """The newest order that the members follow."""
        return self._saver.followed

    def learn(self, followed: int, origins: tuple[str, ...] = (), steps: int = 0) -> None:
        """The same, from a state that this worker has received, after so many steps. `origins`: see
        :class:`Snapshot`."""
        self._saver.followed, self.origins, self._steps = followed, origins, steps

    def enter_view(self, plan: Plan) -> None:
        self._view = plan.view.number
        if self._where:
            self._saver.enter(plan)

    def willing(
        self,
        heard: int,
        steps: int = 0,
        *,
        evaluates: bool = False,
        ends_epoch: bool = False,
        awaits_epoch: bool = False,
    ) -> int:
        """The newest order that this member would follow now. `heard`: the newest one. `steps`: those that will be done
        when the barrier is through. `evaluates`: it ends an evaluation, and the weights may turn out to be the best.
        `ends_epoch`: the script's code between two epochs comes next. An error in there should not cost a minute of
        training, so the state before it is saved, too, wherever that costs little. `awaits_epoch`: the next state that
        can be saved is that with which an epoch begins. A job that is stopped goes on there, so none is left out."""
        measured = self.measures.waits or (ends_epoch and self.measures.after_epochs)
        measured = measured or (evaluates and self._policy.keep.best is not None and not self._has(steps))
        now = time.monotonic()
        due = awaits_epoch and self._awaited != self._view and now >= self._epoch_at
        if every := self._policy.every_steps:
            due = due or steps // every > self._steps // every
            return self._saver.willing(heard, free=self._is_free, wants=due or measured)
        due = due or (self._policy.every_s > 0 and now >= self._due_at) or (ends_epoch and now >= self._epoch_at)
        cheap = now >= self._next_at
        return self._saver.willing(heard, free=self._is_free and (cheap or measured), wants=due or measured)

    @property
    def _is_free(self) -> bool:
        """Members wait for a slow disk, but not for one that hangs, because those of other hosts may work."""
        return not self._parts or time.monotonic() - self._moved_at > HANGS_S + self._joining_s

    def decide(
        self, order: int, ended_in: ViewNumber, steps: int = 0, evaluated: Mapping[str, float] | None = None
    ) -> None:
        """A step is applied, with the oldest order in its barrier, and the view of that. `steps`: those that are done.
        `evaluated`: it was an evaluation, and this is what it came to."""
        if evaluated is not None and self._policy.keep.best is not None and not self.measures.decides(evaluated):
            order = self.followed  # all members have offered to save the state, and need not
        if order > self.followed:
            self._steps, self._due_at, self._awaited = steps, time.monotonic() + self._policy.every_s, ended_in
            if self._open_store is not None and not self._where:
                self._tell(unsaved=(order, self._why))
        self._saver.decide(order, ended_in)

    def _has(self, steps: int) -> bool:
        """The newest checkpoint that this worker knows of has the state after so many steps."""
        return self._taken is not None and self._taken[0] == steps

    def measured(self, steps: int) -> None:
        """The script has said something of the state after so many steps. If a checkpoint has that state, it belongs
        there: an epoch, say, ends with a checkpoint before it ends with an evaluation."""
        if self._taken is None or self._taken[0] != steps:
            return
        said, part = self.measures.take(), self._taken[1]
        if part.writers.index == 0:
            with self._changed:
                self._late.append((part.name, said))
                self._changed.notify_all()

    def begin(self, step: Step, snapshot: Callable[[], Snapshot] | None, results: Results | None) -> None:
        if snapshot is None:
            return
        self._awaited = ViewNumber(0)
        if (writers := self._saver.take()) is not None:
            self._take(writers, snapshot())

    def push(self, results: Results) -> None:
        pass

    def stop(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot]) -> None:
        """Training stops, and its last barrier was in this view: write the last state before the script goes on. It may
        come to other loops, but not back to where a job is resumed. While it :meth:`needs_state`, the script should
        change nothing. Then call :meth:`let_go`."""
        if self._stopped:
            return
        self._stopped = True
        if (writers := self._saver.last(ended_in)) is not None:
            part, size = self._last_part_of(writers, snapshot())
            tensors = list(part.tensors.values())
            room = empty_once(room_for(tensors), torch.uint8)  # an earlier part may still be in the other one
            part = part.copied(room)
            self._add(part, size, 0.0)
        else:
            self._inherit(ended_in, snapshot)

    def needs_state(self) -> bool:
        """Members may still die with their parts of the last checkpoint, and a living one would write these, too. But
        nobody waits for a store that hangs."""
        with self._changed:
            is_open = any(part.last and (part.writers.count > 1 or self._heir_of) for part, *_ in self._parts)
            return is_open and time.monotonic() < self._moved_at + STALLED_S + self._longest_s

    def let_go(self) -> None:
        """The script changes the state now. What is copied may still be written."""
        with self._changed:
            self._left = None

    def end(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot]) -> None:
        """Training is over, and the script's loops are, too. Unless a stop has saved a state that another job continues
        from, write the last one. It is not copied, because nothing changes it before :meth:`close`."""
        if self._stopped:
            return
        if (writers := self._saver.last(ended_in)) is not None:
            self._add(*self._last_part_of(writers, snapshot()), 0.0)
        else:
            self._inherit(ended_in, snapshot)

    def _inherit(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot]) -> None:
        """This worker may have joined after the last barrier. Then it writes the last state if nobody else can."""
        if (heir := self._saver.heir(ended_in)) is None or (state := snapshot()).owned:
            return
        writers, before = heir
        self._heir_of = manifests.name_of(self.started_at, state.made, ended_in), before
        self._add(*self._last_part_of(writers, state), 0.0)

    def save_alone(self, writers: Writers, snapshot: Callable[[], Snapshot], *, shares: bool = False) -> str:
        """This process has to end, and nobody else has the state: write all of it, and wait for that. Returns the
        checkpoint's name; "" if it could not be written. `shares`: others may do the same now, and one of them is
        enough."""
        if not self._where:
            return ""
        part, size = self._part_of(writers, snapshot())
        part = replace(part, last=True)
        if shares and self._is_written_by_another(part.name):
            return part.name
        self._alone, self._whole = part, ""
        self._add(part, size, 0.0)
        with self._changed:
            while any(waiting is part for waiting, *_ in self._parts):
                left_s = self._moved_at + STALLED_S + self._longest_s - time.monotonic()
                if left_s <= 0:
                    self._outdated.append(part)
                    break
                self._changed.wait(left_s)
            self._alone = None
            return self._whole

    def newer_than(self, steps: int, ended_in: ViewNumber) -> str:
        """A checkpoint of this run that is further than the state after so many steps, to which the barrier of that
        view has led; "" if there is none, or the store does not answer."""
        if self._store is None:
            return ""
        try:
            return manifests.as_new_as(self._store, manifests.name_of(self.started_at, steps + 1, ended_in))
        except Exception as error:  # noqa: BLE001 - a plugin's: this state is as good as any that is known
            logger.warning("event=checkpoints-unreadable why=%r", str(error) or type(error).__name__)
            return ""

    def _is_written_by_another(self, name: str) -> bool:
        store, until = self._store, time.monotonic() + ANOTHER_S
        assert store is not None
        try:
            if store.put_if_absent(f"{name}/{CLAIM}", b"1"):
                return False
            while time.monotonic() < until:
                if manifests.as_new_as(store, name):
                    return True
                time.sleep(LOOK_S)
        except Exception as error:  # noqa: BLE001 - a plugin's: whoever writes will hear it again
            logger.warning("event=checkpoint-unclaimed name=%s why=%r", name, str(error) or type(error).__name__)
        return False

    def _take(self, writers: Writers, snapshot: Snapshot) -> None:
        began = time.monotonic()
        part, size = self._part_of(writers, snapshot)
        with self._changed:
            earlier = self._parts[0][0].name if self._parts else ""
        if earlier:  # its tensors are in the room for copies
            self._failed(part, f"its disk has hung since it began to write {earlier}")
            return
        tensors = list(part.tensors.values())
        if self._room is None or len(self._room) < room_for(tensors):
            self._room = empty_once(room_for(tensors), torch.uint8)
        part = part.copied(self._room)
        took = time.monotonic() - began
        self._next_at = began + took / SHARE
        logger.info("event=checkpoint-copied name=%s ms=%.1f tensors=%d", part.name, 1000 * took, len(tensors))
        self._add(part, size, took)

    def _part_of(self, writers: Writers, snapshot: Snapshot) -> tuple[Part, int]:
        facts = {**self._policy.facts, **self._script, **self.measures.take()}
        part, size = part_of(snapshot, writers, self._saver.followed, facts, self._names)
        self._taken = snapshot.made, replace(part, tensors={})
        return part, size

    def _last_part_of(self, writers: Writers, snapshot: Snapshot) -> tuple[Part, int]:
        part, size = self._part_of(writers, snapshot)
        bare, facts = replace(snapshot, shards={}, apart=()), self._policy.facts

        def another(index: int) -> Part:
            """The strategy state of a dead member's shards is lost with it."""
            return part_of(bare, replace(writers, index=index), part.save_order, facts, self._names)[0]

        self._left = None if snapshot.owned else another  # optimizer state that has owners may be lost, too
        return replace(part, last=True), size

    def _add(self, part: Part, size: int, copied_s: float) -> None:
        with self._changed:
            self._moved_at, self._joining_s = time.monotonic(), part.size / JOINED_PER_S
            self._parts.append((part, size, cost_metrics.Costs(self._policy.facts, part, copied_s)))
            self._changed.notify_all()

    def close(self, at_most_s: float = math.inf) -> None:
        """Wait until what was taken is written, however slowly, but not for a store that hangs."""
        if self._thread is None:
            return
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        began = time.monotonic()
        while self._thread.is_alive():
            # What a store has taken may still be on its way, for as long as a whole part has needed before.
            patience_s = STALLED_S + self._joining_s + self._longest_s
            left_s = min(max(began, self._moved_at) + patience_s, began + at_most_s) - time.monotonic()
            if left_s <= 0:
                self._abandoned = True  # the script goes on, and changes the tensors
                with self._changed:
                    for part, *_ in list(self._parts)[-1:]:
                        self._failed(part, f"the store has not answered for {patience_s:.0f} s")
                return
            self._thread.join(left_s)

    # ---------------------------------------------------------------- where nobody has a state

    def read(self, names: Sequence[str], model: Mapping[str, Tensor]) -> Stored | None:
        """The last one of these that is good, or a newer one of this run of which no leader has heard. Raises
        ConfigurationError if it is of another model or seed."""
        self.unread = ""
        store, there = self._listed()
        if store is None:
            return None
        for name in self._in_turn(store, there, names):
            try:
                stored = load(store, name)
            except Exception as error:  # noqa: BLE001 - a plugin's, or a damaged file: an older one may be good
                self.unread = why = str(error) or type(error).__name__
                logger.warning("event=checkpoint-unreadable name=%s why=%r", name, why)
                cost_metrics.failed(cost_metrics.UNREADABLE)
                continue
            if not manifests.is_beginning(stored.facts):
                continue
            if not self.is_foreign(stored):
                _check_model(stored, model)
            if NEWEST in names and stored.facts["seed"] != self._policy.facts["seed"]:
                seed = stored.facts["seed"]
                how = f"give --seed {seed}, or ORCH_SEED={seed} to plain Python"
                raise ConfigurationError(f"checkpoint {name} was written with seed {seed}: {how}")
            return stored
        return None

    def first_step(self, names: Sequence[str]) -> GlobalStep:
        """With which a job begins that goes on from one of these."""
        store, there = self._listed()
        name = None if store is None else next(iter(self._in_turn(store, there, names)), None)
        return GlobalStep(0 if name is None else manifests.step_of(name) or 0)

    def _in_turn(self, store: CheckpointStore, there: Sequence[str], names: Sequence[str]) -> Iterable[str]:
        """In which order to try them. If all workers of a job have died, it goes on where it was, whatever that is
        worth: its weights do not depend on deaths. Whoever resumes a job wants a good one."""
        if NEWEST not in names:
            return reversed(self._known(there, names))
        try:
            found = runs.read(store)
        except Exception as error:  # noqa: BLE001 - a plugin's
            self.unread = str(error) or type(error).__name__
            return ()
        self.unread = found.damaged
        if self._policy.of_command is not None:
            found = found.of(self._policy.facts, strictly=self._policy.of_command)
        return () if found.next is None else reversed(found.next.names)

    def is_foreign(self, stored: Stored) -> bool:
        """Another job has written it, perhaps with another script."""
        return bool(stored.facts["started_at"] != self.started_at)

    def _listed(self) -> tuple[CheckpointStore | None, Sequence[str]]:
        """The store and its contents. If it does not answer, this worker waits, unless others train meanwhile: no
        answer does not mean that there are no checkpoints."""
        until = time.monotonic() + BACK_S
        while True:
            try:
                store = self._store = self._store or self._reopened()
                return store, manifests.found(store)
            except Exception as error:  # noqa: BLE001 - a plugin's
                self.unread = str(error) or type(error).__name__
                logger.warning("event=checkpoints-unreadable why=%r", self.unread)
                if isinstance(error, ConfigurationError) or self._news().living or time.monotonic() > until:
                    return None, ()
            time.sleep(AGAIN_S)

    def _reopened(self) -> CheckpointStore:
        if self._open_store is None:
            raise ConfigurationError("this job has no store for checkpoints")
        if self._opens:
            raise TimeoutError(self._why)
        return self._open_store()

    def _known(self, there: Sequence[str], names: Sequence[str]) -> list[str]:
        """All of this run, after those that it has begun with. No leader may have heard of the newest."""
        inherited = [name for name in names if name in there and manifests.run_of(name) != self._run_id]
        own = [name for name in there if manifests.run_of(name) == self._run_id]
        return inherited + sorted(own, key=manifests.age_of)

    # ---------------------------------------------------------------- its own thread

    def _run(self) -> None:
        carry_data()
        self._opens = True
        where, why = self._opened()
        self._opens = False
        with self._changed:
            if self._where is None:
                self._where, self._why = where, why
            self._changed.notify_all()
        while (task := self._next()) is not None:
            task()

    def _next(self) -> Callable[[], None] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._parts or self._late or self._closed)
            if self._parts:
                return partial(self._carry_out, *self._parts[0])
            return partial(self._amend, *self._late.popleft()) if self._late else None

    def _carry_out(self, part: Part, size: int, cost: cost_metrics.Costs) -> None:
        """`size`: of the whole state."""
        try:
            self._write(part, size, cost)
        except Abandoned as why_not:
            logger.warning("event=checkpoint-given-up name=%s why=%r", part.name, str(why_not))
            if part.last:
                self._failed(part, str(why_not))
            cost.failed(cost_metrics.GIVEN_UP)
        except Exception as error:  # noqa: BLE001 - a plugin's, and training goes on whatever it is
            self._failed(part, str(error) or type(error).__name__)
            cost.failed(cost_metrics.reason_of(error))
        cost.end()
        with self._changed:
            self._parts.popleft()
            self._changed.notify_all()

    def _amend(self, name: str, said: Mapping[str, Any]) -> None:
        """Add to a manifest what was said of its state later."""
        assert self._stock is not None
        try:
            self._stock.amend(name, said)
        except Exception as error:  # noqa: BLE001 - a plugin's, or the checkpoint was never completed
            logger.warning("event=checkpoint-not-amended name=%s why=%r", name, str(error) or type(error).__name__)

    def _opened(self) -> tuple[int, str]:
        assert self._open_store is not None
        try:
            store = self._open_store()
            where = 1
            if not self._policy.one_host:
                where = _identity(store)
        except Exception as error:  # noqa: BLE001 - a plugin's
            why = str(error) or type(error).__name__
            logger.warning("event=no-checkpoints why=%r", why)
            cost_metrics.failed(cost_metrics.reason_of(error))
            return 0, why
        self._store = store
        return where, ""

    def _failed(self, part: Part, why: str) -> None:
        logger.warning("event=checkpoint-failed name=%s why=%r", part.name, why)
        if part.last:  # nobody has ordered it: it counts as the next one
            self._tell(unsaved=(part.save_order + 1, f"{why}: {MISSING}"))
        else:
            self._tell(unsaved=(part.save_order, why))

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            logger.info("event=checkpoint-warning why=%r", text)
            self._warnings = (*self._warnings, text)[-WARNINGS_KEPT:]
            self._tell(warnings=self._warnings)

    def _write(self, part: Part, size: int, cost: cost_metrics.Costs) -> None:
        """`size`: of the whole state."""
        store, began = self._store, time.monotonic()
        assert store is not None
        if self._alone is not None and (there := manifests.as_new_as(store, part.name)):
            self._completed(there, part)  # members that had to go with this one have saved the state
            cost.is_spare = True
            return
        if self._heir_of is not None and not self._inherits(store, part, *self._heir_of):
            cost.is_spare = True
            return
        stock = self._stock = self._stock or CheckpointCleanup(
            store, self._policy.keep, self._run_id, lambda: self.origins
        )
        is_first = part.writers.index == 0
        if is_first:
            stock.tidy(part.name, begins=True)
        self._find_room(stock, part, size)
        self._repeated(lambda: write(store, part, lambda: self._check(part, self._news())), stock, part, size)
        cost.written()
        took = time.monotonic() - began
        self._longest_s = max(self._longest_s, took)
        self._epoch_at = began + took / EPOCH_SHARE
        if self._await_parts(store, part, max(PATIENCE_S + self._joining_s, 10 * took)):
            manifest = self._repeated(lambda: complete(store, part), stock, part, size)
            written = stock.add(part.name, manifest)
            cost.whole(written.size)
            self._completed(part.name, part)
            for text in warnings(stock.there, manifest, self._policy.keep.best):
                self._warn(text)
            stock.tidy(part.name)

    def _inherits(self, store: CheckpointStore, part: Part, name: str, before: Sequence[WorkerId]) -> bool:
        """Wait until the members before this one have saved the last state, or are gone. False: it is saved, or one of
        them lives and cannot save it."""
        until = time.monotonic() + PATIENCE_S
        while time.monotonic() < until:
            news = self._news()  # before looking, as in `_await_parts`
            if manifests.as_new_as(store, name):
                return False
            self._check(part, news)
            if are_gone(before, news):
                return True
            time.sleep(LOOK_S)
        return False

    def _completed(self, name: str, part: Part) -> None:
        if part is self._alone:
            self._whole = name
        self._tell(saved=(name, part.save_order))

    def _repeated(self, act: Callable[[], T], stock: CheckpointCleanup, part: Part, size: int) -> T:
        """... if the disk has filled up since there was room."""
        try:
            return act()
        except OSError as error:
            if cost_metrics.reason_of(error) != cost_metrics.FULL:
                raise
        self._find_room(stock, part, size, full=True)
        return act()

    def _find_room(self, stock: CheckpointCleanup, part: Part, size: int, *, full: bool = False) -> None:
        """In this thread, because on a disk that hangs even the question how full it is blocks. The first member
        deletes what is not needed, and the others wait for that. Raises NoRoom."""
        if part.writers.index == 0:
            stock.make_room(size, full=full)
            return
        until = time.monotonic() + ROOM_S
        while stock.lacks(part.size):
            if time.monotonic() > until:
                raise NoRoom(stock.why_not(part.size))
            self._check(part, self._news())
            time.sleep(LOOK_S)

    def _check(self, part: Part, news: News, missing: Sequence[WorkerId] = ()) -> None:
        """The store has taken or answered something. Raises Abandoned."""
        self._moved_at = time.monotonic()
        if self._abandoned:
            raise Abandoned("the process ends")
        if any(part is outdated for outdated in self._outdated):
            raise Abandoned("the store has hung, and training has gone on")
        if self._heir_of is not None and self._left is None:
            raise Abandoned("the script has gone on")
        if why := why_given_up(part.save_order, missing, news, last=part.last):
            raise Abandoned(why)

    def _await_parts(self, store: CheckpointStore, part: Part, patience_s: float) -> bool:
        """Whether this member is to write the manifest, because all parts are there."""
        until = time.monotonic() + patience_s
        while True:
            news = self._news()  # before looking: a member that is gone by now writes nothing afterwards
            holds = part.last and self._left is not None
            if part.writers.index > 0 and not holds:
                return False
            absent = missing(store, part)
            mine = left_to(part.writers, absent, news) if holds else ()
            if mine is None and manifests.whole(store.list(f"{part.name}/")):
                return False
            for index in mine or ():
                self._write_for_the_dead(store, part, index)
            left = [part.writers.workers[index] for index in absent if index not in (mine or ())]
            if mine is not None and not left:
                return True
            self._check(part, news, () if holds else left)
            if self._alone is not None:
                raise Abandoned("this worker has to go, and saves the whole state")
            if time.monotonic() > until:
                what = f"{left[0]} has not written its part" if left else "nobody has written the manifest"
                raise TimeoutError(f"{what} within {patience_s:.0f} s")
            time.sleep(LOOK_S)

    def _write_for_the_dead(self, store: CheckpointStore, part: Part, index: int) -> None:
        """Raises Abandoned if the script goes on meanwhile, and changes the tensors."""
        make = self._left

        def check() -> None:
            self._check(part, self._news())
            if self._left is None:
                raise Abandoned(f"{part.writers.workers[index]} is gone, and its part is missing")

        if make is not None:
            logger.info("event=part-taken-over name=%s of=%s", part.name, part.writers.workers[index])
            write(store, make(index), check)
        check()


def _identity(store: CheckpointStore) -> int:
    """Equal for all who see this store."""
    mine = secrets.token_hex(6).encode()
    try:
        store.put_if_absent(IDENTITY, mine)
    except ConfigurationError:  # it cannot tell who is first
        try:
            store.get(IDENTITY)
        except KeyError:
            store.put(IDENTITY, mine)
            time.sleep(SETTLED_S)
    return int(store.get(IDENTITY), 16) or 1


def _check_model(stored: Stored, model: Mapping[str, Tensor]) -> None:
    """Raises ConfigurationError."""
    for name in [*model, *stored.model]:
        here, there = (described(tensors.get(name)) for tensors in (model, stored.model))
        if here != there:
            raise ConfigurationError(
                f"checkpoint {stored.name} is of another model: {name} is {there} in the checkpoint and "
                f"{here} in your script; run the script that has written it, or begin anew without --resume"
            )
