"""A worker's background thread, which talks to the leader and connects to the other members of each view.

The state machine :class:`Member` makes the thread's decisions about views. :class:`Admission` prepares a joiner for
its first view, :class:`StatusReporter` reports to the leader, and :class:`Shutdown` ends the worker.

The thread runs one asyncio loop. Everything that happens becomes an event for the state machine, whose effects are
carried out at once. The script never waits here.

An unreachable coordinator does not disturb training: status reports and cluster state updates are delayed, and training
continues in the current view. :mod:`orch_runtime.protocol.worker.leaderless` bounds the waits that follow.
"""

import asyncio
import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Set
from contextlib import suppress
from traceback import walk_tb
from typing import Any, assert_never

from orch_core import telemetry, telemetry_sampling
from orch_core.contracts import codec
from orch_core.contracts.address import split
from orch_core.contracts.cluster_state import ClusterState, Failure, Recovery, View
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import ViewNumber, WorkerId, worker_order
from orch_core.network.port_range import PortsExhausted
from orch_runtime import recovery_spans
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.local import local_ranks
from orch_runtime.local.crash_note import write_view
from orch_runtime.local.own_code import is_orch_file
from orch_runtime.local.priority import raise_priority
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.main_readiness import main_prepares
from orch_runtime.protocol.worker.member import Member
from orch_runtime.protocol.worker.member_events import (
    CloseGroup,
    ClusterStateSeen,
    Dial,
    Event,
    Exit,
    Greet,
    GroupClosed,
    Introduced,
    Knock,
    LinkBroken,
    OpenGroup,
    Relay,
    Rest,
    SendStatus,
    StateHeld,
    Tick,
)
from orch_runtime.protocol.worker.stall_clock import Stall
from orch_runtime.protocol.worker.stepper_requests import WRITES_FROZEN, Instructions
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.worker.process import close_on_fork, journal
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view.admission import Admission
from orch_runtime.worker.view.control_bridge import ControlBridge, Lost, Reading, ScriptStatus
from orch_runtime.worker.view.local_rank_messages import (
    DeviceStalled,
    Drained,
    Failing,
    FeedEnded,
    Received,
    Report,
    StatusFields,
    Terminated,
    read_messages,
)
from orch_runtime.worker.view.peers import Listener, Peers
from orch_runtime.worker.view.recovery_clock import RecoveryClock
from orch_runtime.worker.view.shutdown import Shutdown
from orch_runtime.worker.view.status_reporter import StatusReporter

FAILED = "this worker's control thread has failed, which is a bug in orch: see the worker's log"

logger = logging.getLogger(__name__)

ExitProcess = Callable[[int, str], None]


class ControlThread:
    """The background thread that handles a worker's membership and reports its status to the leader.

    Call ``start()`` from the main thread. The callback `leave(code, reason)` must end the process at once, whatever the
    script is doing.

    If the worker has several processes, only the first one runs this thread. `ports` then lists the ports on which the
    other processes listen.
    """

    _peers: Peers  # exists after start()

    def __init__(
        self, setting: WorkerSettings, bridge: ControlBridge, leave: ExitProcess, ports: tuple[int, ...] = ()
    ) -> None:
        self._setting = setting
        telemetry.set_run(setting.spec.name, setting.started_at)
        self._bridge = bridge
        self._leave_process = leave
        self._member = Member(
            setting.worker, setting.spec.shards, setting.spec.min_workers, ports=ports, generation=setting.generation
        )
        self._thread = threading.Thread(target=self._run, name="orch-keeper", daemon=True)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._hint = asyncio.Event()
        self._started = threading.Event()
        self._closing = False
        self._parent = os.getppid()
        self._signals: socket.socket | None = None
        self._is_announced = False
        self._group: tuple[Plan, PeerGroup | None] | None = None
        self._noted = ViewNumber(0)  # the newest view that is recorded on disk
        self._clock = RecoveryClock()
        self._admission = Admission(
            setting,
            bridge,
            self._member,
            handle=self._handle,
            exit_process=self._exit,
            report_soon=self._report_soon,
            wake=self.wake,
        )
        self._reporter = StatusReporter(setting, bridge, self._member, self._admission)
        self._shutdown = Shutdown(
            setting, bridge, self._member, self._reporter, handle=self._handle, exit_process=self._exit
        )
        bridge.wake = self.wake
        bridge.leave = leave

    # ---------------------------------------------------------------- for the main thread

    def start(self, signals: socket.socket | None = None) -> None:
        """Start the control thread, and wait until it accepts connections.

        `signals` is the reading end of the socket that was passed to ``signal.set_wakeup_fd``.
        """
        self._signals = signals
        self._thread.start()
        self._started.wait()

    def wake(self) -> None:
        """Make the control thread check the script's progress now. Safe to call from any thread."""
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._hint.set)

    def fail(self, failure: Failure) -> None:
        """Report the script's exception to the leader. The agent finds the same report in a file."""
        self._reporter.note_failure(failure)
        self.wake()

    def update_exit_report(self) -> None:
        """Add the newest evaluation results to the file that the agent reads when this worker exits.

        Normally the leader receives these results, and this method does nothing. The file is written only if the
        members had to end training without a leader.
        """
        self._shutdown.update_exit_report()

    def close(self, timeout_s: float = 2.0) -> None:
        """End the thread. Idempotent."""
        self._closing = True
        self.wake()
        self._thread.join(timeout_s)

    # ---------------------------------------------------------------- the loop

    def _run(self) -> None:
        try:
            logger.info(
                "event=keeper-started worker=%s priority=%s", self._setting.worker, raise_priority(inherit=True)
            )
            asyncio.run(self._main())
        except PortsExhausted as error:
            self._leave_process(2, str(error))
        except BaseException as error:  # noqa: BLE001 - the thread's root: it is logged, and the process ends
            self._failed(error)
        finally:
            self._started.set()

    def _failed(self, error: BaseException) -> None:
        """Log an internal error and end the process: a worker without a control thread would block the others."""
        logger.error("event=keeper-failed worker=%s", self._setting.worker, exc_info=error)
        self._leave_process(1, FAILED)

    async def _main(self) -> None:
        setting = self._setting
        loop = asyncio.get_running_loop()
        fail_on_callback_errors(self._failed)
        self._hint = asyncio.Event()
        self._loop = loop  # last: other threads use the hint as soon as they see the loop
        listener = Listener(
            self._on_peer_event, self._on_link_broken, self._on_probe_result, self._failed, self._shutdown.receive_vote
        )
        peers = Peers(
            setting.host,
            setting.token,
            listener,
            self._bridge.feeds,
            setting.tls_token,
            self._member.ports,
            setting.spec.ports,
        )
        self._peers = self._admission.peers = self._shutdown.peers = peers
        peers.carry_requests(self._bridge.request_links)
        peers.start()
        close_on_fork.watch_ports(split(address)[1] for address in setting.coordinators)
        if self._signals is not None:
            loop.add_reader(self._signals.fileno(), self._read_signals)
        for channel in local_ranks.current().controls:
            read_messages(channel, self._handle_report)
        self._started.set()
        stream_arguments = (setting.coordinators, setting.token, setting.worker, setting.tls_token, setting.whereabouts)
        async with LeaderStream(*stream_arguments) as stream:
            self._reporter.stream = stream
            reader = loop.create_task(self._listen(stream), name="listen-to-leader")
            try:
                while not self._closing:
                    self._poll()
                    timer = loop.call_later(self._wait_s(), self._hint.set)
                    await self._hint.wait()
                    timer.cancel()
                    self._hint.clear()
                    if reader.done():
                        reader.result()
                        raise AssertionError("the stream to the leader has ended by itself")
            finally:
                self._reporter.close()
                self._admission.stop_catching_up()
                reader.cancel()
                await asyncio.wait([reader])
                await peers.close()

    def _trace(self, recovery: Recovery) -> None:
        """Export a finished recovery to telemetry, with its phases as spans of a trace that all members write to."""
        job = self._setting
        view = self._admission.view
        leads = view is not None and view.workers[:1] == (job.worker,)
        end_ns = time.time_ns() - int((time.monotonic() - self._clock.done_at) * 1e9)
        recovery_spans.export(recovery, job.spec.name, job.started_at, end_ns, leads=leads, worker=job.worker)

    def _wait_s(self) -> float:
        now = time.monotonic()
        is_disturbed = self._group is None or self._clock.view is not None or self._shutdown.has_begun
        due = [self._reporter.pace.wait_s(now, is_disturbed=is_disturbed)]
        if self._member.deadline is not None:
            due.append(self._member.deadline - now)
        return max(0.0, min(due))

    def _poll(self) -> None:
        """Run this worker's periodic checks, and send a status report to the leader if one is due.

        The checks react to the script's progress and to expired timers. They end the process if its agent is gone.
        """
        now = time.monotonic()
        reading = self._bridge.read()
        self._follow_script(reading.status)
        self._admission.poll(reading)
        if (lost := self._bridge.take_lost()) is not None:
            self._handle_lost_link(lost)
        self._report_held_state(reading, now)
        if self._member.deadline is not None and now >= self._member.deadline:
            self._handle(Tick())
        self._shutdown.poll(reading, now)
        if os.getppid() != self._parent:  # the kernel gives an orphan another parent
            self._exit(1, "the agent of this worker is gone")
        if (recovery := self._clock.measured(reading.status.applied_at)) is not None:
            self._reporter.recovery = recovery
            self._report_soon()
            self._trace(recovery)
        self._reporter.send_if_due(now)

    def _follow_script(self, script: ScriptStatus) -> None:
        """Take over what the script's thread has found out about this worker's model, hardware and store."""
        member = self._member
        if script.announcement is not None and not self._is_announced:
            self._is_announced = True
            self._report_soon()
            member.fingerprint = script.announcement.fingerprint
            member.hardware = script.announcement.hardware
            member.model = script.announcement.model
            member.store = script.announcement.store
        member.store = script.reopened_store or member.store
        self._reporter.watch_device(script)
        if script.writes_frozen:
            self._bridge.add_decisions({WRITES_FROZEN: "true"}, are_final=False)

    def _report_held_state(self, reading: Reading, now: float) -> None:
        """Tell the state machine if the script's thread holds the training state of a newer view than before."""
        view = reading.holds
        opened = self._member.opened
        if view is None or (opened is not None and view <= opened):
            return
        self._clock.formed(view, now)
        self._handle(StateHeld(view))
        if self._member.opened == view:  # otherwise that view has already ended
            self._reporter.opened_evaluations = reading.held_evaluations

    # ---------------------------------------------------------------- events

    def _handle(self, event: Event) -> None:
        """Pass `event` to the state machine that moves this worker between views, and perform the actions it returns.

        An action may be to connect to a peer, for example. No other event is handled in between.
        """
        todo: list[Event] = [event]
        while todo:
            effects = self._member.handle(todo.pop(0), time.monotonic())
            self._note_view()
            for effect in effects:
                match effect:
                    case CloseGroup():
                        todo.append(GroupClosed(self._close_group()))
                    case Greet(introduction, neighbours):
                        self._peers.greet(introduction, neighbours)
                    case Relay(view, neighbours, wave):
                        self._peers.relay(view, neighbours, wave)
                    case Dial(view, peer):
                        self._peers.dial(view, peer)
                    case Knock(view, peer):
                        self._peers.knock(view, peer)
                    case OpenGroup(plan):
                        self._open_group(plan)
                    case SendStatus():
                        self._report_soon()
                    case Rest():
                        self._bridge.end()
                    case Exit(code, reason):
                        self._exit(code, reason)
        if self._reporter.is_due:
            self._hint.set()

    def _note_view(self) -> None:
        """Write the newest view number to disk. Call this before telling any other process about entering that view.

        This is done only in a job with one coordinator. If that coordinator loses its Raft log, it can find the number
        in the file, even after this worker has died.
        """
        number = self._member.saw
        folder = self._setting.folder
        if number == self._noted or folder is None or len(self._setting.coordinators) > 1:
            return
        self._noted = number
        try:
            write_view(folder / "notes" / f"{self._setting.worker}.view", number)
        except OSError as error:
            logger.warning("event=view-not-noted view=%d why=%r", number, str(error))

    def _close_group(self) -> Position:
        """Close the links of the current view, and return the script's progress through the steps.

        Monitoring of the links stops first, so that closing them is not mistaken for a failure.
        """
        self._peers.drop(self._member.drops_below)
        self._group = None
        self._reporter.pace.view_closed()
        journal.STEPS.enter_view(0, 0)
        self._admission.stop_catching_up()
        return self._bridge.close()

    def _open_group(self, plan: Plan) -> None:
        group = self._peers.open_group(plan) if len(plan.view.members) > 1 else None
        self._group = (plan, group)
        self._reporter.pace.view_opened(time.monotonic())
        telemetry_sampling.record_job_size(len(plan.view.members))
        journal.STEPS.enter_view(plan.view.number, len(plan.view.members))
        logger.info("event=view-open view=%d step=%d members=%d", plan.view.number, plan.step, len(plan.view.members))
        self._bridge.offer(plan, group)

    def _report_soon(self) -> None:
        self._reporter.is_due = True

    def _on_probe_result(self) -> None:
        self._report_soon()
        self._hint.set()

    def _on_peer_event(self, event: Event) -> None:
        if isinstance(event, Introduced):
            self._handle_new_view(event.introduction.view, event)
        else:
            self._handle(event)

    def _on_link_broken(self, view: ViewNumber, peer: WorkerId, silent: bool) -> None:
        self._end_links(view, peer, silent, self._peers.silent(view))

    def _end_links(self, view: ViewNumber, peer: WorkerId, silent: bool, quiet: Set[WorkerId]) -> None:
        """Report that the link to `peer` has broken. `silent` is true if the peer has stopped responding.

        `quiet` is the set of peers whose links are still open but unresponsive. They are reported first. One broken
        link closes all others, so there would be no later chance to detect those peers.
        """
        for other in sorted(quiet - {peer}, key=worker_order):
            self._end_link(view, other, silent=True)
        self._end_link(view, peer, silent=silent)

    def _end_link(self, view: ViewNumber, peer: WorkerId, *, silent: bool) -> None:
        if self._member.view is not None and self._member.view.number == view:
            self._clock.broke(time.monotonic(), self._last_contact_at(peer), self._bridge.read().status.applied_at)
            logger.info("event=link-broken view=%d peer=%s silent=%s", view, peer, silent)
        self._handle(LinkBroken(view, peer, silent))

    def _handle_lost_link(self, lost: Lost) -> None:
        """Handle a broken link that the script's thread has found, and any peers that it found unresponsive."""
        view = self._member.view
        if view is None or view.number != lost.view:
            return
        others = self._member.tree.neighbours(self._setting.worker)
        peer = view.workers[lost.peer] if lost.peer is not None and lost.peer < len(view.workers) else None
        if peer is not None or others:
            quiet = {view.workers[index] for index in lost.quiet if index < len(view.workers)}
            self._end_links(lost.view, peer or others[0], lost.silent, quiet)

    def _handle_report(self, report: Report) -> None:
        """Handle a message from another process of this worker, for example about a broken link or a failure."""
        match report:
            case Lost():
                if self._group is not None:  # otherwise that link broke because this worker closed its own
                    self._handle_lost_link(report)
            case Received() | FeedEnded():
                assert self._admission.receiver is not None
                self._admission.receiver.on_rank_report(report)
            case StatusFields(fields):
                self._bridge.tell_now(**fields)
            case DeviceStalled(rank, seconds, in_collective):
                self._reporter.stalls.ranks[rank] = Stall(seconds, in_collective)
            case Terminated():
                self._begin_shutdown()
            case Failure():
                self.fail(report)
            case Failing() | Drained():
                self._bridge.deliver_failing(report)
            case _:
                assert_never(report)

    def _last_contact_at(self, peer: WorkerId) -> float | None:
        plan, group = self._group or (None, None)
        if plan is None or group is None:
            return None
        return group.last_received_at.get(plan.view.workers.index(peer)) if peer in plan.view.workers else None

    def _handle_new_view(self, view: View, event: Event) -> None:
        before = self._member.view
        self._bridge.request_links.follow(view)
        self._clock.seen(view, time.monotonic(), self._bridge.read().status.applied_at, known=before)
        self._handle(event)

    async def _listen(self, stream: LeaderStream) -> None:
        async for update in stream.updates():
            if stream.leader is not None:
                close_on_fork.watch_ports([split(stream.leader)[1]])  # the leader may be at a new address
            try:
                if update.progress and not self._is_announced:
                    self._bridge.stands_at = codec.decode(Progress, update.progress).step
                if update.cluster_state is None:
                    continue
                cluster_state = codec.decode(ClusterState, update.cluster_state)
            except MalformedMessage as error:
                logger.warning("event=leader-unreadable cause=%r", str(error))
                continue
            self._handle_cluster_state(cluster_state)

    def _handle_cluster_state(self, cluster_state: ClusterState) -> None:
        """Pass a new cluster state from the leader on to the script's thread and the state machine."""
        view = cluster_state.view
        if cluster_state.generation != self._setting.generation:  # the worker exits before a paused script can resume
            self._handle(ClusterStateSeen(cluster_state, is_outdated=False, done=False))
            return
        self._reporter.findings_from = cluster_state.findings_from
        self._shutdown.follow(cluster_state)
        # The script's thread gets its instructions before the state machine can offer it the new view.
        self._bridge.main_prepares = main_prepares(cluster_state)
        self._bridge.add_decisions(dict(cluster_state.decisions), are_final=True)
        self._bridge.set_instructions(
            Instructions.of(cluster_state),
            job_runs=view is not None or bool(cluster_state.checkpoints),
            living=cluster_state.living_members,
            awaits=len(cluster_state.living_members) < len(cluster_state.wanted_slots),
        )
        with self._bridge as stepper:
            is_outdated = stepper.catch_up.is_outdated(cluster_state.checkpoints)
        event = ClusterStateSeen(cluster_state, is_outdated, done=self._bridge.read().status.done is not None)
        self._admission.follow(cluster_state)
        if view is None:
            self._handle(event)
        else:
            self._handle_new_view(view, event)
        self._admission.aim_probe(cluster_state)  # last, because the event may have made this worker a member
        self._hint.set()

    # ---------------------------------------------------------------- leaving

    def _read_signals(self) -> None:
        assert self._signals is not None
        try:
            numbers = self._signals.recv(64)
        except BlockingIOError:
            return
        if signal.SIGTERM in numbers:
            self._begin_shutdown()

    def _begin_shutdown(self) -> None:
        self._shutdown.begin()
        self._hint.set()

    def _exit(self, code: int, reason: str) -> None:
        logger.info("event=exit worker=%s code=%d reason=%r", self._setting.worker, code, reason)
        self._leave_process(code, reason)


def fail_on_callback_errors(failed: Callable[[BaseException], None]) -> None:
    """Make the running event loop call `failed` when one of its callbacks raises an exception in orch's code.

    Other exceptions are only logged, because they may be harmless. For example, all event loops of a process share
    gRPC's poller. If the script uses ``grpc.aio`` and closes its own loop, the poller can raise in orch's loop.
    """

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception") if "handle" in context else None
        if error and any(is_orch_file(frame.f_code.co_filename) for frame, _ in walk_tb(error.__traceback__)):
            failed(error)
        else:
            loop.default_exception_handler(context)

    asyncio.get_running_loop().set_exception_handler(handle)
