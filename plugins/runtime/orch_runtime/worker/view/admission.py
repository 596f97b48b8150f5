"""A joiner's way into the job: it catches up with a member, and probes the workers that it will have to reach."""

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field

from orch_core.contracts.cluster_state import ClusterState, View, ViewMember
from orch_core.contracts.ids import ViewNumber
from orch_core.network.hosts import leaves_host
from orch_runtime.protocol.worker.catch_up import Joiner, skips_catching_up
from orch_runtime.protocol.worker.member import EVICTED, Member
from orch_runtime.protocol.worker.member_events import (
    Event,
    Fed,
)
from orch_runtime.protocol.worker.probe_targets import ProbeTargets, first_targets, is_listed
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view.control_bridge import ControlBridge, Reading
from orch_runtime.worker.view.peers import Peers
from orch_runtime.worker.view.state_receiver import StateReceiver

NO_SOURCE_TIMEOUT_S = 60.0  # how long a joiner without a source waits, because its state may be the last copy

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Admission:
    """The part of the control thread that prepares a worker for its first view.

    The leader admits a joiner on the basis of its status. So `report_soon` is called whenever the joiner becomes ready,
    or stops being ready. `handle` passes an event to the :class:`Member`, and `exit_process` ends the process.
    """

    setting: WorkerSettings
    bridge: ControlBridge
    member: Member
    _: KW_ONLY
    handle: Callable[[Event], None]
    exit_process: Callable[[int, str], None]
    report_soon: Callable[[], None]
    wake: Callable[[], None]
    peers: Peers = field(init=False)  # set when the control thread starts
    view: View | None = None  # the newest view in the cluster state
    receiver: StateReceiver | None = None  # None unless this worker has joined a running job
    _sources: Sequence[ViewMember] = ()  # the members of `view` from which a joiner may catch up
    _formed: ViewNumber | None = None  # the newest view that has formed
    _skips_catching_up: bool = False
    _is_caught_up: bool = False
    _source_lost_at: float | None = None
    _is_listed: bool = False  # a cluster state has had this worker's address

    @property
    def joiner(self) -> Joiner | None:
        return None if self.receiver is None else self.receiver.follower

    def follow(self, cluster_state: ClusterState) -> None:
        """Learn from `cluster_state` whether to catch up, and from which members."""
        self._formed = cluster_state.formed or self._formed
        self._skips_catching_up = skips_catching_up(self.setting.worker, cluster_state)
        if cluster_state.view is not None:
            self.view = cluster_state.view
            self._sources = cluster_state.state_sources
            if self.receiver is not None:
                self.receiver.seen(self.view.workers)

    def stop_catching_up(self) -> None:
        if self.receiver is not None:
            self.receiver.stop()

    def poll(self, reading: Reading) -> None:
        """Start a joiner's catch-up once its script is ready, and supervise it until the joiner enters a view."""
        if self.receiver is not None:
            self._supervise(self.receiver.follower, reading)
            return
        is_left_out = (
            self.member.view is None and self.view is not None and self.setting.worker not in self.view.workers
        )
        if is_left_out and reading.status.announcement is not None:
            self._start_catching_up()

    def _start_catching_up(self) -> None:
        setting = self.setting
        self.receiver = StateReceiver(
            setting.worker, setting.token, lambda: self._sources, self.bridge, self.wake, setting.tls_token
        )
        if self._skips_catching_up:
            # Like a joiner that is too slow to catch up, this worker is ready at once, and gets the state in its view.
            self.receiver.follower.outpaced = True
            self.report_soon()
        else:
            self.receiver.start()

    def _supervise(self, joiner: Joiner, reading: Reading) -> None:
        applied = reading.position.applied
        if not self._is_caught_up and not joiner.must_keep_catching_up(is_caught_up=reading.is_caught_up):
            self._is_caught_up = True
            self.report_soon()
            logger.info("event=ready-to-join worker=%s applied=%s", self.setting.worker, applied)
        if reading.follows and applied is not None:
            self.handle(Fed(applied, joiner.transfer_s))
        needs_results = self.member.view is None and reading.status.done is None
        if not (joiner.lost and needs_results):
            self._source_lost_at = None
        elif self._source_lost_at is None:
            self._source_lost_at = time.monotonic()
            self.report_soon()  # the leader must not admit this worker to a view now
        elif self._should_exit(joiner, self._source_lost_at):
            self.exit_process(EVICTED, "the member that this worker followed is gone")

    def _should_exit(self, joiner: Joiner, lost_at: float) -> bool:
        """Return whether a joiner should exit after losing contact with the member from which it was catching up.

        It cannot start over from a newer state, because its script has already run steps. So it must be replaced. It
        exits once the members are known to continue without it, or when a timeout has passed since the time `lost_at`.
        """
        is_left_behind = joiner.is_left_behind(self.view, self._formed, self.peers.probe.reached)
        return is_left_behind or time.monotonic() - lost_at > NO_SOURCE_TIMEOUT_S

    def aim_probe(self, cluster_state: ClusterState) -> None:
        """Choose the workers that this joiner must be able to reach before it becomes a member.

        They are the workers that it will connect to when the next view starts. A background task keeps testing them. If
        this worker is not waiting to join, that task gets no workers to test. Before the first view, it gets a few on
        other hosts.
        """
        me = ViewMember(self.setting.worker, self.peers.address)
        was_probing = self.is_probing
        self._is_listed = self._is_listed or is_listed(cluster_state, me.worker)
        if self.member.view is not None:
            self.peers.probe.aim({})
        elif cluster_state.view is None:
            self.peers.probe.aim(first_targets(cluster_state, me), repeats=False)
        else:
            self.peers.probe.aim(ProbeTargets(cluster_state).of(me))
        if self.is_probing != was_probing:
            self.report_soon()

    @property
    def is_probing(self) -> bool:
        """Whether the first view should wait for this worker's probes of other hosts."""
        if self.view is not None or self.member.view is not None or not leaves_host(self.peers.address):
            return False
        return not self._is_listed or bool(self.peers.probe.untested)
