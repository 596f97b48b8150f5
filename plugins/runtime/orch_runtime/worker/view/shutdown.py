"""A worker's orderly exit after SIGTERM, after handing over a step that did not fit, or after long without a leader.

In each case, the worker may hold the last copy of the training state, which its script must then save first.
"""

import logging
import signal
import time
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.worker import leaderless
from orch_runtime.protocol.worker.leaderless import Leaderless, LeaderlessEnd, Vote
from orch_runtime.protocol.worker.member import EVICTED, Member
from orch_runtime.protocol.worker.member_events import (
    Ended,
    Event,
    GoAlone,
    Leave,
)
from orch_runtime.protocol.worker.save_before_exit import ExitTimers, has_successor
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view.control_bridge import ControlBridge, Reading, ScriptStatus
from orch_runtime.worker.view.peers import Peers
from orch_runtime.worker.view.status_reporter import StatusReporter

OWN_HANDLER_S = 1.0  # the time given to the script's own SIGTERM handler

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Shutdown:
    """The part of the control thread that runs the timers of :class:`ExitTimers` and :class:`Leaderless`.

    `handle` passes an event to the :class:`Member`, and `exit_process` ends the process.
    """

    setting: WorkerSettings
    bridge: ControlBridge
    member: Member
    reporter: StatusReporter
    _: KW_ONLY
    handle: Callable[[Event], None]
    exit_process: Callable[[int, str], None]
    peers: Peers = field(init=False)  # set when the control thread starts

    def __post_init__(self) -> None:
        spec = self.setting.spec
        self._exit_timers = ExitTimers(spec.grace_s)
        self._leaderless = Leaderless(is_patient=spec.cluster is None and not self.setting.on_one_host)
        self._leave_at: float | None = None
        self._agreed_end: LeaderlessEnd | None = None  # set once the members have ended training by themselves
        self._checkpoints: tuple[str, ...] = ()  # the checkpoints that the leader knows

    @property
    def has_begun(self) -> bool:
        return self._exit_timers.sigterm_at is not None

    def begin(self) -> None:
        """Start the timers after SIGTERM. A script with its own handler gets some time to use it before leaving."""
        self._exit_timers.sigterm_at = self._exit_timers.sigterm_at or time.monotonic()
        has_script_handler = signal.getsignal(signal.SIGTERM) is not ignore_signal
        self._leave_at = time.monotonic() + (OWN_HANDLER_S if has_script_handler else 0.0)

    def follow(self, cluster_state: ClusterState) -> None:
        """Learn from `cluster_state` which checkpoints the leader knows, and whether this worker has a successor."""
        self._checkpoints = cluster_state.checkpoints
        self._exit_timers.has_successor = has_successor(cluster_state, self.setting.worker)

    def receive_vote(self, vote: Vote) -> None:
        self._leaderless.receive(vote, time.monotonic())

    def leave(self) -> None:
        """Ask the leader for a view without this worker."""
        if not self.member.leaving:
            logger.info("event=leaving worker=%s", self.setting.worker)
            self.handle(Leave())

    def poll(self, reading: Reading, now: float) -> None:
        """Act on the timers that have expired."""
        if self._leave_at is not None and now >= self._leave_at:
            self._leave_at = None
            self.leave()
        if (fallback := reading.position.fallback) is not None and fallback.is_adopted:
            # Start the exit timer, so that the state is saved if no other worker takes it over.
            self._exit_timers.sigterm_at = self._exit_timers.sigterm_at or now
        self._poll_leaderless(now, reading.status)
        self._poll_exit_timers(now, reading.status.exit_checkpoint)

    def update_exit_report(self) -> None:
        """Write the file for the agent again, if the members have had to end training without a leader."""
        if self._agreed_end is not None:
            self._report_to_agent(self._agreed_end)

    def _poll_exit_timers(self, now: float, exit_checkpoint: str) -> None:
        """Advance the shutdown after SIGTERM. If no other worker will keep the state, make the script save it first."""
        exit_timers = self._exit_timers
        exit_timers.look(now, led=self.reporter.has_leader)
        if exit_checkpoint:
            if exit_timers.may_end(exit_checkpoint, self._checkpoints, now):
                self.exit_process(
                    EVICTED, f"{self.setting.worker} was told to end, and its state is in {exit_checkpoint}"
                )
        elif exit_timers.has_to_save(self.member, now):
            self._demand_save()

    def _demand_save(self) -> None:
        """Make the script's thread save a checkpoint of the whole state before this worker exits.

        The script may be stuck in an unfinished step, waiting for members that are gone. The worker then finishes that
        work alone before it saves.
        """
        with self.bridge as stepper:
            stepper.departure.demand_save(gives_up=self._leaderless.gives_up)
            is_save_blocked = stepper.is_save_blocked
        if is_save_blocked:
            self.handle(GoAlone())

    def _poll_leaderless(self, now: float, script_status: ScriptStatus) -> None:
        """End training together with the other members, or give up, if there has been no leader for too long."""
        me = self.setting.worker
        view = self.member.view
        result = script_status.done
        match self._leaderless.look(
            self.member,
            now,
            led=self.reporter.has_leader,
            result=result,
            stops=script_status.stops,
            paused=script_status.paused or script_status.held is not None,
            saved=bool(script_status.exit_checkpoint),
            is_trying_update=self.bridge.news.is_trying_update,
        ):
            case leaderless.SendVote(vote, peers) if view is not None:
                self.peers.send_vote(vote, [member.address for member in view.members if member.worker in peers])
            case leaderless.Stop(end_at):
                with self.bridge as stepper:
                    stepper.requests.end_agreed(end_at)
            case leaderless.Complete() if view is not None:
                logger.info("event=ended-without-leader worker=%s view=%d", me, view.number)
                self._agreed_end = LeaderlessEnd(result, members=view.workers)
                self._report_to_agent(self._agreed_end)
                self.handle(Ended())
            case leaderless.Drifted(other) if result is not None:
                failure = leaderless.drift_failure(me, other, result, time.time())
                self._report_to_agent(LeaderlessEnd(failure=failure))
                self.exit_process(failure.exit_code, failure.message)
            case leaderless.Save():
                self._demand_save()
            case leaderless.GiveUp():
                message = leaderless.give_up_message(me, result, script_status.exit_checkpoint)
                self._report_to_agent(LeaderlessEnd(gave_up=message))
                self.exit_process(EVICTED, message)

    def _report_to_agent(self, end: LeaderlessEnd) -> None:
        status = self.reporter.status(self.bridge.read())
        progress = Progress(
            status.global_step,
            status.epoch,
            status.means,
            cursor=status.cursor,
            evaluated=status.evaluated,
            evaluated_at=status.evaluated_at,
        )
        try:
            Path(self.setting.exit_report).write_bytes(codec.encode(replace(end, progress=progress)))
        except OSError as error:
            logger.warning("event=end-not-reported why=%r", str(error))  # the agent then fails for lack of a leader


def ignore_signal(*_: object) -> None:
    """Do nothing, as a signal handler: the control thread reads the signal's number from the wake-up descriptor."""
