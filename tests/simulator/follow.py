"""How a joining worker gets the state before it is a member, over simulated links. The rules are those of the
workers."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import Step, WorkerId
from orch_runtime.protocol.worker.catch_up import Backlog, Drops, Item, Joiner, Need, need, skips_catching_up
from tests.simulator.bits import Results, Snapshot
from tests.simulator.world import Connection

if TYPE_CHECKING:
    from tests.simulator.worker import Worker

AGAIN_S = 0.1
SPARE_BYTES = 2 << 30
COMPARED_FROM = 512  # bytes; a smaller state is one message


class CatchUpRequest(NamedTuple):
    """The first message of a follower."""

    had: Step | None


class Coming(NamedTuple):
    """Results up to this step are on their way."""

    step: Step


class Samples(NamedTuple):
    """The first message of a state."""


class Outpaced(NamedTuple):
    """Join as you are."""


class Label(NamedTuple):
    """Of a connection between a follower and a member."""

    follower: WorkerId
    member: WorkerId


class Feeds:
    """A member's end."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.swarm = worker.simulation.swarm
        self.held = False  # set by a scenario: its threads do not run
        self.drops = Drops()
        self.dropped = 0
        self._backlogs: dict[Connection, Backlog] = {}
        self._busy: set[Connection] = set()  # something is being sent on them

    @property
    def feeds_somebody(self) -> bool:
        return bool(self._backlogs)

    def hold(self) -> None:
        self.held = True

    def release(self) -> None:
        self.held = False
        for connection in list(self._backlogs):
            self._send(connection)

    def accept(self, connection: Connection, request: CatchUpRequest) -> None:
        if self.drops.outpaced(connection.label.follower):
            connection.send(self.worker, Outpaced())
        else:
            self._backlogs[connection] = Backlog(lambda: SPARE_BYTES, request.had)

    def lost(self, connection: Connection) -> None:
        self._backlogs.pop(connection, None)

    def begin(self, step: Step, snapshot: Snapshot | None) -> None:
        """A batch begins: followers that wait for that get what they need. None: nobody could go on from here."""
        for connection, backlog in list(self._backlogs.items()):
            if not backlog.waits:
                continue
            script = self.worker.script
            match need(backlog.had, step, kept=script.steps.last_step.keeps_sums):
                case Need.STATE:
                    if snapshot is None:
                        continue
                    self.worker.point("captured")
                    backlog.begin(Item(step, snapshot, 3 * self.swarm.results_bytes, is_state=True))
                case Need.RESULTS:
                    backlog.begin(Item(Step(step - 1), script.kept))
                case Need.NOTHING:
                    backlog.begin(None)
                case Need.TOO_MUCH:
                    self._drop(connection)
            self._send(connection)

    def push(self, results: Results) -> None:
        for connection, backlog in list(self._backlogs.items()):
            if backlog.add(Item(results.step, results, self.swarm.results_bytes)):
                self._send(connection)
            else:
                self.dropped += 1
                self.drops.attempts.add((connection.label.follower, self.dropped))
                self._drop(connection)

    def _drop(self, connection: Connection) -> None:
        del self._backlogs[connection]
        connection.close(self.worker)

    def _send(self, connection: Connection) -> None:
        backlog = self._backlogs.get(connection)
        if self.held or backlog is None or connection in self._busy or (item := backlog.take()) is None:
            return
        self._busy.add(connection)
        backlog.sent(0)
        if not item.is_state:
            connection.send(self.worker, Coming(Step(item.step + len(backlog))))
        elif item.size >= COMPARED_FROM:
            connection.send(self.worker, Samples())
        self.worker.later(self.swarm.feed_s, self._sent, connection, item)

    def _sent(self, connection: Connection, item: Item) -> None:
        self._busy.discard(connection)
        if (backlog := self._backlogs.get(connection)) is not None:
            backlog.sent(item.size)
            backlog.delivered()
        connection.send(self.worker, item)
        self.worker.point("fed beside")
        self._send(connection)


class Following:
    """A joining worker's end. Begins when its script is ready and a document shows a view without it."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.follower = Joiner(worker.id)
        self.link: Connection | None = None
        self.begun = False
        self._stopped = False
        self._inbox: deque[Coming | Samples | Outpaced | Item] = deque()  # its thread has not read these yet

    def look(self, cluster_state: ClusterState) -> None:
        view = cluster_state.view
        if self._stopped or view is None:
            return
        if not self.begun:
            if self.worker.member.view is None and self.worker.id not in view.workers:
                self.begun = True
                if skips_catching_up(self.worker.id, cluster_state):
                    self._take(Outpaced())
                else:
                    self._ask()
        elif self.link is not None and self.follower.feeder not in view.workers:
            self.link.close(self.worker)
            self.lost(self.link)

    def _ask(self) -> None:
        cluster_state = self.worker.cluster_state
        if self._stopped or self.worker.exit_code is not None or cluster_state is None:
            return
        if self._inbox:  # what the last feeder has sent is read first, and counts
            self.worker.later(AGAIN_S, self._ask)
            return
        steps = self.worker.script.steps
        members = [member.worker for member in cluster_state.state_sources]
        feeder = self.follower.ask(members, stateful=steps.share.stateful or steps.loop.applied is None)
        if feeder is None:
            if self.follower.lost:
                self.worker.report()  # no view should take it in now
            else:
                self.worker.later(AGAIN_S, self._ask)
            return
        member = self.worker.simulation.workers[feeder]
        self.link = self.worker.world.connect(self.worker, member, Label(self.worker.id, feeder))
        if self.link is None:
            self.follower.failed()
            self.worker.later(AGAIN_S, self._ask)
        else:
            self.worker.later(
                self.worker.world.latency(), self.link.send, self.worker, CatchUpRequest(self.follower.had)
            )

    def lost(self, connection: Connection) -> None:
        if connection is self.link:
            self.link = None
            self.follower.failed()
            self._ask()

    def on_message(self, connection: Connection, message: Coming | Samples | Outpaced | Item) -> None:
        if connection is self.link:
            self.follower.was_served = True
            self._inbox.append(message)
            if len(self._inbox) == 1:
                self.worker.later(self.worker.core_s(), self._read)

    def _read(self) -> None:
        self._take(self._inbox.popleft())
        if self._inbox:
            self.worker.later(self.worker.core_s(), self._read)

    def _take(self, message: Coming | Samples | Outpaced | Item) -> None:
        steps = self.worker.script.steps
        match message:
            case Coming(step):
                steps.catch_up.expect(step)
            case Outpaced():
                self.follower.outpaced = True
                self.stop()
                self.worker.report()
            case Item(step, payload, _, is_state):
                had = Step(step - 1) if is_state else step
                if self.follower.had is not None and had <= self.follower.had:
                    return  # it came from the previous feeder already
                learns = not self.worker.simulation.course.trip(step)
                arrive = steps.queue_state if is_state else partial(steps.queue_results, learns=learns)
                if arrive(step, payload, payload.ended_in, payload.cut):
                    self.follower.had = had
                    self.worker.point("fed beside")
                    self.worker.wake()
                    self.worker.tell_what_was_fed()

    def stop(self) -> None:
        """Receive nothing more: its position is in a hello."""
        self._stopped = True
        if self.link is not None:
            self.link.close(self.worker)
            self.link = None
