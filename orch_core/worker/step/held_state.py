"""State(s) on this worker: what it consists of, who gets a copy, and how another one takes its place.

Another one comes from a member, within a view or beside it, or from a checkpoint. It is installed in the script's
objects when the next batch begins, so the script's code before that cannot disturb it.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from orch_core.checkpoints import manifests
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import GlobalStep, Shard, Step
from orch_core.contracts.job import NEWEST, UNHEARD, JobSpec
from orch_core.dataplane.step.reducer import GradientReducer
from orch_core.dataplane.wire.group import Group
from orch_core.protocol.worker.member import Plan
from orch_core.protocol.worker.stepper import Give, MoveState, Stepper, Take
from orch_core.worker.checkpoint.writer import Checkpoints
from orch_core.worker.diagnostics.reproducibility import Reproducibility
from orch_core.worker.resume.adapt_state import fitted
from orch_core.worker.resume.partial_epoch import PartlyRead
from orch_core.worker.sharded_optimizer.owners import Owners
from orch_core.worker.state.capture import Captured, Start, capture
from orch_core.worker.state.carried import CarriedValues
from orch_core.worker.state.history import History
from orch_core.worker.state.prepared import Prepared
from orch_core.worker.state.snapshot import Sink, Snapshot
from orch_core.worker.step import state_transfers
from orch_core.worker.step.epoch_log import Epoch
from orch_core.worker.step.incoming_state import Arrival
from orch_core.worker.view.thread_bridge import ControlBridge

logger = logging.getLogger(__name__)


class HeldState:
    """One per job and worker."""

    engine: GradientReducer  # it and the owners are there once the prepared objects are fixed
    owners: Owners

    def __init__(
        self,
        spec: JobSpec,
        bridge: ControlBridge,
        stepper: Stepper,
        prepared: Prepared,
        checkpoints: Checkpoints,
        carried: CarriedValues,
    ) -> None:
        self._seed, self._per_worker_batches = spec.seed, spec.per_worker_batches
        self._bridge, self._stepper = bridge, stepper
        self._prepared = prepared
        self._checkpoints = checkpoints
        self.carried = carried
        self.exactness = Reproducibility(prepared, lambda: bridge.news)
        self.history = History.first(spec.shards)
        self.epoch = Epoch()  # and what was logged in it
        self.arrival = Arrival()
        self.resumed_at = GlobalStep(0)  # this worker has begun with a checkpoint
        self._start: Start | None = None  # what passes change, as it was when the batch began; None between two batches
        self._newcomer = False  # this worker joined in the middle of an epoch, and has not begun one itself
        self._sinks: tuple[Sink, ...] = (bridge.feeds, checkpoints)

    @property
    def cursor(self) -> Cursor:
        """Of the next step, or the open one."""
        return self.history.cursor

    @property
    def made(self) -> GlobalStep:
        """Steps of the script before the open or the next one."""
        return self.cursor.made(self._stepper.next_step)

    @property
    def is_open_to_others(self) -> bool:
        """Whether a joining worker could continue from here. Between two loops over the same batch it would lack what
        the script has computed since the first one, and in an irregular epoch its own counters would be wrong."""
        return self.cursor.is_epoch_start or not (self.cursor.trip or self.history.irregular)

    # ---------------------------------------------------------------- as the script goes on

    def leave_batches(self) -> None:
        """The script has left a loop over them. Until it comes to another batch, the state is what its objects hold."""
        self._start = None
        self.install()

    def come_to(self, cursor: Cursor) -> None:
        """The next step should begin at this place of the script."""
        self._start = None
        self.epoch.begin_step()
        self.owners.put_back()
        self.history.cursor = cursor
        if cursor.is_epoch_start and self._newcomer:
            self._come(newcomer=False)

    def install(self) -> None:
        """If another state has come, put it into the script's objects."""
        self.arrival.install(self._prepared)

    def begin(self, step: Step, *, sums: bool = True) -> None:
        """`step` begins with what the script's objects hold now. `sums`: it has gradients."""
        self._prepared.check()
        self._start = Start.of(self._prepared)
        self.engine.open(step, self._start.buffers, self.made, sums=sums)
        self.exactness.begin_step()
        snapshot = self.snapshot if self.is_open_to_others else None
        for sink in self._sinks:
            sink.begin(step, snapshot, self.engine.results)

    def begin_exchange(self, step: Step) -> None:
        """It neither reads nor changes the script's objects."""
        self.engine.open(step, sums=False)
        for sink in self._sinks:
            sink.begin(step, None, self.engine.results)

    @property
    def wants_results(self) -> bool:
        """Whether a sink needs those of the open step."""
        return any(sink.wants_results for sink in self._sinks)

    def push_results(self) -> None:
        """The step is applied."""
        if self.engine.results is not None:
            for sink in self._sinks:
                sink.push(self.engine.results)

    def remember(self, evaluated: Mapping[str, float]) -> None:
        """What an evaluation came to, for people, for workers that join and for the next checkpoint."""
        self._bridge.evaluated(evaluated, self.made)
        self.epoch.remember(evaluated)
        self._checkpoints.measures.evaluate(evaluated)
        self._checkpoints.measured(self.made)

    def enter_view(self, plan: Plan, lost: Sequence[Shard]) -> None:
        """`lost`: shards whose strategy state has died with its holder."""
        if plan.donor != plan.me:
            self.arrival.say_nothing()
        self._checkpoints.enter_view(plan)
        self.owners.enter(plan)
        if self._stepper.shards != self.engine.shards:  # training begins anew, with another number than the first time
            self.history.cuts = ()
            self.reshard()
        if lost:
            self.engine.start_again(lost)

    def reshard(self) -> None:
        """From the next step on batches are cut into another number of shards."""
        shards, lost = self._stepper.shards, self.engine.has_shard_state
        self.engine.cut(shards)
        self.carried.cut(shards)
        self.history.cursor = replace(self.cursor, shards=shards)
        self.history.cuts = (*self.history.cuts, (int(self.made), shards))
        logger.info("event=cut-anew step=%d shards=%d strategy_state_lost=%s", self._stepper.next_step, shards, lost)

    # ---------------------------------------------------------------- a copy of it

    def capture(self) -> Captured:
        """What the prepared objects held when the present batch began, or hold between two steps."""
        if (state := self.arrival.state) is not None:  # pass on what has arrived
            return Captured(state.header, list(state.tensors), [])
        return capture(self._prepared, self._start or Start.of(self._prepared), self.owners.names)

    def snapshot(self, cursor: Cursor | None = None) -> Snapshot:
        """State(next step). `cursor`: where it stands, if that is not known from the step."""
        history = self.history.at(cursor or self.cursor)
        totals, heads = self.epoch.logged(history.cursor)
        return Snapshot(
            self._stepper.next_step,
            history,
            self._stepper.cut,
            self._checkpoints.followed,
            self.engine.decision,
            self._stepper.over,
            self.exactness.why,
            totals,
            heads,
            self.capture().blob(),
            self.engine.export_state(),
            {shard: self.engine.export_shard(shard) for shard in self.engine.state_shards}
            if self.engine.has_shard_state
            else {},
            self.owners.names,
            self.owners.to_write(),
            self._checkpoints.origins,
        )

    def give(self, task: Give, links: Group) -> None:
        """To members that lack it, or only the end of the step before. Raises ViewBroken."""
        state_transfers.give(links, task, self.engine, self.snapshot)
        with self._bridge as stepper:
            stepper.given()

    def move(self, task: MoveState, links: Group) -> None:
        """The strategy's state moves with the shards that change hands. Raises ViewBroken."""
        plan = self._stepper.plan
        assert plan is not None
        state_transfers.exchange(links, task, self.engine, plan.me, plan.view.workers)
        with self._bridge as stepper:
            stepper.exchanged(task.step, self.engine.state_shards)

    # ---------------------------------------------------------------- another one

    def take(self, task: Take, links: Group) -> bool:
        """From a member of the view. False: the view has ended. Raises ViewBroken."""
        new = state_transfers.take(links, task.step, task.donor)
        with self._bridge as stepper:
            taken = stepper.take(new.step, stateful=new.stateful, over=new.over, cut=new.cut, ended_in=new.ended_in)
        if taken:
            self._read(new)
        return taken

    def follow(self, new: Snapshot) -> None:
        """From the member that feeds this worker."""
        with self._bridge as stepper:
            stepper.go_on_from(new.step, stateful=new.stateful, over=new.over, cut=new.cut, ended_in=new.ended_in)
        self._read(new)

    def restore(self, names: Sequence[str]) -> None:
        """From the last of these checkpoints that is good. If none is, another worker may have one; the leader decides
        what happens if no worker has."""
        self._bridge.tell(doing="reading a checkpoint")
        stored = self._checkpoints.read(names, self._prepared.model)
        if stored is None:
            with self._bridge as stepper:
                nobody_trains, stepper.restore = bool(stepper.restore), ()
            if nobody_trains:
                self._bridge.tell_now(starts_anew=True, unread=self._checkpoints.unread)
            return
        if (count := stored.facts.get("per_worker_batches", 0)) != self._per_worker_batches:
            how = f"with --per-worker-batches --shards {count}" if count else "without --per-worker-batches"
            raise ConfigurationError(f"checkpoint {stored.name} has another global batch: resume it {how}")
        snapshot, resumed = stored.snapshot, None
        if self._checkpoints.is_foreign(stored):  # this job counts orders anew
            resumed = fitted(self._prepared, stored)
            snapshot = replace(snapshot, cut_order=0, saves=0, origins=stored.origins, state=resumed.state)
            snapshot.history.iterations = 0
        expected = names[-1] not in (NEWEST, UNHEARD)
        read_older = expected and manifests.age_of(stored.name) < manifests.age_of(names[-1])
        self._bridge.tell(read_older=read_older, cursor=snapshot.history.cursor)
        with self._bridge as stepper:
            stateful, shards = snapshot.stateful, tuple(sorted(stored.shards))
            owned, cut = self.owners.all, snapshot.cut
            if not stepper.restored(snapshot.step, stateful=stateful, cut=cut, shard_state=shards, owned=owned):
                return
        self._read(snapshot, whole=True)
        for state in stored.shards.values():
            self.engine.import_shard(state)
        self.resumed_at, history = self.made, snapshot.history
        self.arrival = Arrival(snapshot.state, is_from_an_end=bool(snapshot.over), resumed=resumed)
        if not history.cursor.is_epoch_start:
            assert history.training is not None
            same_seed = stored.facts["seed"] == self._seed
            self.arrival.left = PartlyRead(history.cursor, history.training, same_seed, snapshot.decision)

    def _read(self, snapshot: Snapshot, *, whole: bool = False) -> None:
        """`whole`: with all optimizer state."""
        history = self.history = snapshot.history
        self.arrival = Arrival(snapshot.state, history.training)
        self.owners.have(snapshot.step, everything=whole)
        if history.cursor.shards != self.engine.shards:
            self.engine.cut(history.cursor.shards)
            self.carried.cut(history.cursor.shards)
        self.engine.import_state(snapshot.strategy)
        self._checkpoints.learn(snapshot.saves, snapshot.origins, snapshot.made)
        self.engine.decision, self.engine.results = snapshot.decision, None
        self.exactness.why = self.exactness.why or snapshot.inexact
        self.epoch.take(snapshot.totals, snapshot.heads)
        self._come(newcomer=not history.cursor.is_epoch_start)

    def _come(self, *, newcomer: bool) -> None:
        self._newcomer = newcomer
        self._bridge.tell_now(newcomer=newcomer)
