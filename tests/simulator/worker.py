"""A worker process: the keeper with the real `Member`, its links to peers, and the script's thread."""

from __future__ import annotations

from collections import deque
from copy import replace
from typing import TYPE_CHECKING, Any, NoReturn, assert_never

from orch_core.contracts.cluster_state import ClusterState, Finished, Training, ViewMember
from orch_core.contracts.ids import GlobalStep, SlotId, ViewNumber, WorkerId, slot_and_incarnation
from orch_core.contracts.rollback import Comparisons
from orch_runtime.coordinator.publisher import for_workers
from orch_runtime.messages.status import BlockedPort, BlockStatus, Phase, WorkerStatus
from orch_runtime.protocol.checkpoint.part_writers import News
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.protocol.worker import leaderless
from orch_runtime.protocol.worker import member_events as machine
from orch_runtime.protocol.worker.leaderless import Leaderless, LeaderlessEnd, Vote
from orch_runtime.protocol.worker.loop_progress import INTERRUPTED
from orch_runtime.protocol.worker.member import EVICTED, Member
from orch_runtime.protocol.worker.member_events import Effect, Event
from orch_runtime.protocol.worker.probe_targets import ProbeTargets, first_targets, is_listed
from orch_runtime.protocol.worker.save_before_exit import ExitTimers, has_successor
from orch_runtime.protocol.worker.status_report import phase_of, status_of
from orch_runtime.protocol.worker.stepper_requests import Instructions
from orch_runtime.protocol.worker.view_plan import Plan
from tests.simulator.block_reads import REQUESTS
from tests.simulator.block_script import BlockScript
from tests.simulator.coordinator import Client
from tests.simulator.device import Device
from tests.simulator.follow import CatchUpRequest, Feeds, Following, Label
from tests.simulator.links import Links
from tests.simulator.local_ranks import LocalRanks, RankLink
from tests.simulator.main_worker import MainCode, Setup
from tests.simulator.saves import Saves
from tests.simulator.script import Group, Script
from tests.simulator.updates import Code
from tests.simulator.world import Connection, Killed, Violation

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation

LOOK_S = 0.05  # as in keepers
TRAINING = Training(epochs=1, samples=1, batch_size=1)

IRREGULAR = Training(epochs=1, samples=0, batch_size=1, regular=False)


class Worker(Client):
    def __init__(self, simulation: Simulation, worker: WorkerId, pid: int, host: str) -> None:
        self.place: SlotId = slot_and_incarnation(worker)[0]
        super().__init__(simulation, worker, host)
        self.id = worker
        self.pid = pid
        self.member = Member(worker, simulation.swarm.shards, simulation.swarm.min_workers)
        swarm = simulation.swarm
        self.member.radix = swarm.radix
        self.member.hardware = swarm.hardware and swarm.hardware[int(self.place[1:]) % len(swarm.hardware)]
        self.address = f"{swarm.machine_of(self.place)}:{pid}"
        self.noted_step: GlobalStep | None = None  # of its last pass, as in a crash note
        self.saves = Saves(self, int(self.place[1:]) % swarm.stores + 1 if swarm.save_every_s else 0)
        self.member.store = self.saves.number
        self.first_step_at: float | None = None
        self.comparisons = Comparisons()  # only scenarios set it
        self.device = Device()
        self.code = Code(self)
        self.setup = Setup(self)
        self.main_code = MainCode(self)
        self.script = BlockScript(self) if swarm.blocks else Script(self)
        self.feeds = Feeds(self)
        self.following = Following(self)
        self.group: Group | None = None  # open, whether or not the script has taken it
        self.stalled_s = 0.0  # set by a scenario: how long its script waits for a core next time
        self.busy = False  # frozen, but its agent sees a running process
        self.exit_code: int | None = None
        self.join_problem = ""
        self.links = Links(self)
        self.local_ranks = LocalRanks(self)
        self._life = self.script.life()
        self._blocked = False  # the script waits to be woken
        self._woken = False
        self._events: deque[Event] = deque()
        self._handling = False
        self._armed: float | None = None
        self._sequence = 0
        self._announced = False
        self._exit_timers = ExitTimers(simulation.spec.grace_s)
        self._exit_checkpoint = ""  # a checkpoint that has its state
        self._leaderless = Leaderless(is_patient=bool(swarm.agents) and simulation.spec.cluster is None)
        self.exit_report = LeaderlessEnd()

    def start(self) -> None:
        self.find_leader()
        self.later(0.0, self._resume)
        self.later(HEARTBEAT_S * self.world.rng.random(), self._heartbeat)

    @property
    def is_stopped(self) -> bool:
        """As its agent sees it."""
        return self.frozen and not self.busy

    # the script's thread

    def hop(self, action: Any, *args: Any) -> None:
        """From the script's thread to the keeper's loop."""
        self.later(self.hop_s(), action, *args)

    def hop_s(self) -> float:
        """How long it takes until another thread runs."""
        return 0.00005 + 0.0003 * self.world.rng.random()

    def core_s(self) -> float:
        """How long it takes until this thread goes on: it may wait for a core while views change."""
        stalled, self.stalled_s = self.stalled_s, 0.0
        rng = self.world.rng
        return stalled or self.hop_s() if rng.random() < 0.95 else 0.1 * rng.random()

    def wake(self) -> None:
        if self._blocked and not self._woken:
            self._woken = True
            self.later(self.hop_s(), self._resume)

    def _resume(self) -> None:
        self._woken = False
        self._blocked = False
        wait = next(self._life, None)
        if wait is None:
            self._blocked = True
        else:
            self.later(wait, self._resume)

    # the leader

    def report(self) -> None:
        self.point("status")
        self.tell(self._status())
        self.point("status sent")

    def look(self) -> None:
        """The script holds a view's state, or has caught up with the members."""
        self.tell_what_was_fed()
        holds = self.script.steps.view.ready_in
        if holds is not None and holds != self.member.opened:
            self.feed(machine.StateHeld(holds))
        else:
            self.report()

    def tell_what_was_fed(self) -> None:
        """As keepers do: whenever they look, and for as long as the worker lives."""
        applied = self.script.steps.position.applied
        if self.script.steps.catch_up.has_state and applied is not None:
            self.feed(machine.Fed(applied))

    def _heartbeat(self) -> None:
        self.tell_what_was_fed()
        cluster_state, joiner = self.cluster_state, self.following.follower
        waits = joiner.lost and self.member.view is None and self.script.phase is not Phase.DONE
        if waits and cluster_state and joiner.is_left_behind(cluster_state.view, cluster_state.formed, self._reached()):
            self.exit(EVICTED)
        self.tell(self._status())
        self.later(HEARTBEAT_S, self._heartbeat)
        self._look_without_leader()

    def _look_without_leader(self) -> None:
        script, view = self.script, self.member.view
        members = () if view is None else view.workers
        result = self._done() if script.phase is Phase.DONE else None
        match self._leaderless.look(
            self.member,
            self.world.now,
            led=self.uplink is not None,
            result=result,
            stops=script.stops,
            paused=script.paused or self.code.held is not None,
            saved=bool(self._exit_checkpoint),
            is_trying_update=self.saves.news.is_trying_update,
        ):
            case leaderless.SendVote(vote, peers):
                for peer in (self.simulation.workers[w] for w in peers):
                    if (connection := self.world.connect(self, peer, "vote")) is not None:
                        connection.send(self, vote)
            case leaderless.Stop(end_at):
                script.steps.requests.end_agreed(end_at)
                self.wake()
            case leaderless.Complete():
                self.world.say(f"{self.name} ends training without a leader")
                self.exit_report = LeaderlessEnd(result, members=members)
                self.simulation.checks.agreed(self)
                self.feed(machine.Ended())
            case leaderless.Drifted(other) if result is not None:
                self.exit_report = LeaderlessEnd(failure=leaderless.drift_failure(self.id, other, result, 0.0))
                self.exit(1)
            case leaderless.Save():
                self._demand_save()
            case leaderless.GiveUp():
                self.exit_report = LeaderlessEnd(
                    gave_up=leaderless.give_up_message(self.id, result, self._exit_checkpoint)
                )
                self.exit(EVICTED)

    def _status(self) -> WorkerStatus:
        script, steps, saves = self.script, self.script.steps, self.saves
        self._sequence += 1
        joiner = self.following.follower if self.following.begun else None
        is_done = script.phase is Phase.DONE
        status = status_of(
            self.member,
            steps,
            phase_of(
                self.member, joiner, is_caught_up=steps.catch_up.is_caught_up, ready=self._announced, done=is_done
            ),
            settled=steps.share.settled,
            reached=self._reached() if self.member.view is None else (),
            sequence=self._sequence,
            pid=self.pid,
            host=self.host,
            address=self.address,
        )
        stall = self.device.stall(self.world.now)
        return replace(
            status,
            shards=steps.assigned_shards(steps.loop.next_step) if stall.seconds else (),
            blocked=self._blocked_ports(),
            is_probing=self._is_probing(),
            round_trip_s=self.simulation.swarm.round_trip_s,
            device_wait_s=stall.seconds,
            in_collective=stall.in_collective,
            cursor=self.simulation.course.cursor(0 if status.applied is None else status.applied + 1),
            opened_evaluations=self.simulation.course.cursor(status.opened_step or 0).evaluations,
            paused=script.paused,
            training=IRREGULAR if self.simulation.swarm.blocks and self.simulation.swarm.join_every > 1 else None,
            blocks=BlockStatus(len(script.ownership.held)) if self.simulation.swarm.blocks else None,
            block_copies=self.simulation.swarm.owners if self.simulation.swarm.blocks and steps.plan else 0,
            fits_stand_in=self.simulation.swarm.blocks and self.block_script.fits_stand_in,
            fits_in_view=self.block_script.fits_in_view if self.simulation.swarm.blocks else None,
            main_duties=self.simulation.swarm.duties if self._announced else None,
            proposals=self.setup.proposals,
            missed_work=self.main_code.missed_work,
            stops=script.stops,
            held=self.code.held,
            is_saving=self.code.held is not None and saves.busy,
            failure=self.code.failure,
            saved=saves.saved,
            unsaved=saves.unsaved,
            starts_anew=script.starts_anew,
            unread="" if saves.store.answers else "no answer",
            read_older=script.read_older,
            first_step_at=self.first_step_at,
            comparisons=self.comparisons,
            done=self._done() if is_done else None,
        )

    def _reached(self) -> list[WorkerId]:
        """Workers that answer its probes: not if the network is cut in either direction, nor if they are stopped."""
        accepts = self.world.accepts
        running = (other for other in self._probed() if other.alive and not other.frozen)
        return [other.id for other in running if accepts(self.host, other.host) and accepts(other.host, self.host)]

    def _probed(self) -> list[Worker]:
        cluster_state, me = self.cluster_state, ViewMember(self.id, self.address)
        if cluster_state is None:
            return []
        targets = first_targets(cluster_state, me) if cluster_state.view is None else ProbeTargets(cluster_state).of(me)
        return [self.simulation.workers[worker] for worker in targets]

    def _blocked_ports(self) -> tuple[BlockedPort, ...]:
        """Return the addresses at which a firewall stops its probes, or the connections that are dialled back."""
        is_filtered = self.world.is_filtered
        if not (self.world.firewalled or self.world.mute) or self.member.view is not None:
            return ()
        return tuple(
            BlockedPort(other.id, other.address, is_own=False)
            if is_filtered(self.host, other.host)
            else BlockedPort(other.id, self.address, is_own=True)
            for other in self._probed()
            if is_filtered(self.host, other.host) or is_filtered(other.host, self.host)
        )

    def _is_probing(self) -> bool:
        """Return whether it has yet to learn whom to probe. Probes are only worth simulating if there is a firewall."""
        cluster_state = self.cluster_state
        return bool(self.world.firewalled or self.world.mute) and (
            cluster_state is None or not is_listed(cluster_state, self.id)
        )

    def ready(self) -> None:
        """The script is ready. Begin to follow before the leader hears of it, or it might admit the worker as it is."""
        self._announced = True
        self.begin_following()
        self.report()

    def begin_following(self) -> None:
        if self.simulation.swarm.follow and self.cluster_state is not None:
            self.following.look(self.cluster_state)

    def _done(self) -> Finished:
        script = self.script
        cursor = self.simulation.course.cursor(script.steps.loop.next_step)
        steps, digest = cursor.global_step(script.steps.loop.next_step), str(script.state)
        stopped = script.steps.loop.end_reason in ("stop", INTERRUPTED)
        return Finished(steps, digest, digest, {}, TRAINING, stopped=stopped, cursor=cursor)

    @property
    def block_script(self) -> BlockScript:
        """The script of a worker in a job with partitioned weights."""
        assert isinstance(self.script, BlockScript)
        return self.script

    def receive(self, connection: Connection, payload: Any) -> None:
        if connection is self.uplink:
            self._hear(for_workers(payload))
        elif connection.label == REQUESTS:
            self.block_script.reads.receive(connection, payload)
        elif isinstance(payload, Vote):
            self._leaderless.receive(payload, self.world.now)
        elif isinstance(payload, CatchUpRequest):
            self.feeds.accept(connection, payload)
        elif isinstance(connection.label, Label):
            self.following.on_message(connection, payload)
        elif isinstance(connection.label, RankLink):
            self.local_ranks.receive(connection, payload)
        else:
            self.links.receive(connection, payload)

    def lost(self, connection: Connection) -> None:
        if connection is self.uplink:
            super().lost(connection)
        elif connection.label == REQUESTS:
            self.wake()
        elif isinstance(connection.label, Label):
            (self.following if connection.label.follower == self.id else self.feeds).lost(connection)
        elif isinstance(connection.label, RankLink):
            self.local_ranks.lost(connection)
        elif isinstance(connection.label, tuple):
            self.links.lost(connection)

    def _hear(self, cluster_state: ClusterState) -> None:
        if not self.takes(cluster_state):
            return
        if self.script.phase is Phase.READY:
            self.begin_following()
        self.script.steps.requests.set_instructions(Instructions.of(cluster_state))
        living, rollbacks = cluster_state.living_members, cluster_state.rollbacks
        self.saves.news = News(
            cluster_state.save, living, rollbacks=rollbacks, is_trying_update=cluster_state.is_trying_update
        )
        self.wake()
        is_outdated = self.script.steps.catch_up.is_outdated(cluster_state.checkpoints)
        self.feed(machine.ClusterStateSeen(cluster_state, is_outdated, done=self.script.phase is Phase.DONE))

    # the machine

    def sigterm(self) -> None:
        self.begin_shutdown()
        self.terminate()

    def begin_shutdown(self) -> None:
        if self._exit_timers.sigterm_at is None:
            self._exit_timers.sigterm_at = self.world.now
            self._look_at_the_end()

    def _look_at_the_end(self) -> None:
        now, cluster_state, last_hours = self.world.now, self.cluster_state, self._exit_timers
        last_hours.look(now, led=self.uplink is not None)
        last_hours.has_successor = cluster_state is not None and has_successor(cluster_state, self.id)
        if self._exit_checkpoint:
            if last_hours.may_end(self._exit_checkpoint, cluster_state.checkpoints if cluster_state else (), now):
                self.exit(EVICTED)
        elif last_hours.has_to_save(self.member, now):
            self._demand_save()
        self.later(LOOK_S, self._look_at_the_end)

    def _demand_save(self) -> None:
        self.script.steps.departure.demand_save(gives_up=self._leaderless.gives_up)
        if self.script.steps.is_save_blocked:
            self.feed(machine.GoAlone())
        self.wake()

    def go(self, checkpoint: str) -> None:
        """Its state is in there."""
        self._exit_checkpoint = checkpoint
        self.report()

    def terminate(self) -> None:
        """SIGTERM, or the document says that it should leave."""
        if self.script.phase is not Phase.DONE and not self.member.leaving:
            self.feed(machine.Leave())

    def feed(self, event: Event) -> None:
        self._events.append(event)
        if self._handling:
            return
        self._handling = True
        try:
            while self._events:
                event, hello = self._events.popleft(), self.member.hello
                effects = self.member.handle(event, self.world.now)
                if self.member.hello is not None and self.member.hello is not hello:
                    self.simulation.checks.hello(self, self.member.hello)
                for effect in effects:
                    self._perform(effect)
        finally:
            self._handling = False
        deadline = self.member.deadline
        if deadline is not None and deadline != self._armed:
            self.world.at(deadline, self, self._tick, deadline)
        self._armed = deadline

    def _tick(self, deadline: float) -> None:
        if self.member.deadline == deadline:
            self._armed = None
            self.feed(machine.Tick())

    def _perform(self, effect: Effect) -> None:
        match effect:
            case machine.CloseGroup():
                self._close_group()
            case machine.Greet(introduction, peers):
                self.links.greet(introduction, peers)
            case machine.Relay(view, peers, wave):
                for peer in peers:
                    self.links.send(view, peer, wave)
            case machine.Dial(view, other):
                self.links.dial(view, other.worker)
            case machine.Knock(view, other):
                self.links.knock(view, other.worker)
            case machine.OpenGroup(plan):
                self._open_group(plan)
            case machine.SendStatus():
                self.report()
            case machine.Rest():
                self.script.steps.end_committed()
                self.wake()
            case machine.Exit(code, reason):
                self.world.say(f"{self.name} exits {code}: {reason}")
                if code == 2:
                    raise Violation(reason)
                if "optimizer state" in reason:
                    self.simulation.checks.gives_up(self)
                self.exit(code)
            case _:
                assert_never(effect)

    def give_way(self, reason: str) -> NoReturn:
        """The script's thread ends the process."""
        self.world.say(f"{self.name} gives way: {reason}")
        self.join_problem = reason
        self.exit(EVICTED)
        raise Killed

    def exit(self, code: int) -> None:
        self.exit_code = code
        self.simulation.exited(self)
        self.point("exit")

    # groups and links

    def _close_group(self) -> None:
        if self.group is not None:
            self.group.closed = True
            self.device.abort(self.world.now)
            self.group = None
            self.wake()
        view = self.member.view
        if view is None:
            return
        self.following.stop()
        self.links.drop(self.member.drops_below)
        self.local_ranks.drop(self.member.drops_below)
        position = self.script.steps.close()
        delay = self.simulation.swarm.freeze_s * self.world.rng.random()
        if delay:
            self.later(delay, self._group_closed, view.number, position)
        else:
            self._group_closed(view.number, position)

    def _group_closed(self, view: ViewNumber, position: Any) -> None:
        if self.member.view is not None and self.member.view.number == view:
            self.feed(machine.GroupClosed(position))

    def _open_group(self, plan: Plan) -> None:
        number, links = plan.view.number, self.links
        neighbours = plan.tree.neighbours(self.id)
        if missing := [w for w in neighbours if (number, w) not in links.outgoing or (number, w) not in links.incoming]:
            raise Violation(f"{self.name} opens view {number} without its links to {missing}")
        self.group = Group(plan)
        self.feeds.drops.forget(plan.view.workers)
        self.script.steps.view.offer(plan, self.group)
        if not plan.alone:
            self.simulation.checks.opened(self, plan)
        self.point("opened")
        self.wake()
