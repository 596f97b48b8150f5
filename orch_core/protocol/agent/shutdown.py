"""When and how a job ends on one host. The leader ends it in the document; here is what an agent knows without that:
signals, failures that no worker can report, and for how long there has been no leader.

Pure: times are seconds of the agent's clock.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.job import JobStatus
from orch_core.protocol.agent.children import Intent

LEADERLESS_S = 2.0  # a job that was asked to stop waits this long for a leader
FINAL_S = 5.0  # for the leader to commit the end
COORDINATORLESS_S = 600.0  # training goes on for this long while no majority of coordinators can run
SAME_SIGNAL_S = 0.5  # one Ctrl-C may arrive twice: from the terminal and from a wrapper


@dataclass(slots=True)
class Closing:
    """`coordinators`: their ids. `leaves`: this host is one of several. If it is asked to end, its workers leave, and
    the job goes on."""

    grace_s: float
    coordinators: Collection[str] = ()
    leaves: bool = False
    led_at: float = 0.0  # when there was a leader last, or when the agent began

    failures: list[Failure] = field(default_factory=list)  # all that this agent has seen
    own: Failure | None = None  # one that no worker can report
    interrupted_at: float | None = None  # Unix time
    _signals: list[float] = field(default_factory=list)
    _failed_at: float | None = None
    _without_coordinators_since: float | None = None
    _idle_since: float | None = None

    # ---------------------------------------------------------------- what happens

    def interrupt(self, now: float, unix_s: float) -> bool:
        """SIGTERM or Ctrl-C. True: it is the first one."""
        if self._signals and now - self._signals[-1] < SAME_SIGNAL_S:
            return False
        self._signals.append(now)
        self.interrupted_at = self.interrupted_at or unix_s
        return len(self._signals) == 1

    def fail(self, failure: Failure, now: float, *, own: bool) -> None:
        """`own`: no worker can report it."""
        self.failures.append(failure)
        self._failed_at = self._failed_at or now
        if own and self.own is None:
            self.own = failure

    def judge_coordinators(
        self, failure: Failure | None, cluster_state: ClusterState | None, now: float
    ) -> tuple[bool, bool]:
        """`failure`: why no majority of them can run here. Returns whether that is news in a job that trains, and
        whether the job has to fail. Training goes on without coordinators, so there is time to clear a full disk. But
        no job begins without them."""
        if failure is None:
            self._without_coordinators_since = None
            return False, False
        trains, is_news = (
            cluster_state is not None and cluster_state.view is not None,
            self._without_coordinators_since is None,
        )
        since = self._without_coordinators_since = now if is_news else self._without_coordinators_since
        assert since is not None
        is_through = cluster_state is not None and cluster_state.finished is not None
        fails = self.own is None and not is_through and (not trains or now - since >= COORDINATORLESS_S)
        return is_news and trains, fails

    # ---------------------------------------------------------------- what follows from it

    @property
    def is_asked(self) -> bool:
        """To end on this host."""
        return bool(self._signals)

    @property
    def is_killed(self) -> bool:
        """It was asked twice."""
        return len(self._signals) > 1

    @property
    def until(self) -> float:
        """When whoever has asked it to end may kill everything."""
        return self._signals[0] + self.grace_s if self._signals else 0.0

    @property
    def reported(self) -> Failure | None:
        """For the leader."""
        return self.own if self.own is not None and self._can_be_told(self.own) else None

    def intent(self, cluster_state: ClusterState | None, now: float) -> Intent:
        if self.is_killed:
            return Intent.KILL
        failed_at = self._failed_at
        if failed_at is not None and (now - failed_at >= FINAL_S or self._is_leaderless(failed_at, now)):
            return Intent.END  # no leader has committed the failure
        if self.own is not None and not self._can_be_told(self.own):
            return Intent.END
        if not self._signals:
            return Intent.RUN
        if now >= self.until:
            return Intent.END
        if self.leaves:
            return Intent.LEAVE  # without a leader, too: then its workers save the state
        asked_at = self._signals[0]
        if self._is_leaderless(asked_at, now):
            return Intent.END
        # The present step may take longer than there is time. Then workers save the state from before it.
        trains = cluster_state is None or cluster_state.finished is None
        return Intent.END if trains and now - asked_at >= self.grace_s / 2 else Intent.DRAIN

    def is_over(self, cluster_state: ClusterState | None, now: float, *, busy: bool) -> bool:
        """`busy`: a worker of this host lives or is being born."""
        if busy:
            self._idle_since = None
            return False
        self._idle_since = now if self._idle_since is None else self._idle_since
        if (cluster_state is not None and cluster_state.status.final) or self.intent(cluster_state, now) in (
            Intent.END,
            Intent.KILL,
        ):
            return True
        asked = self.is_asked or (cluster_state is not None and bool(cluster_state.stop))
        trained = cluster_state is not None and cluster_state.view is not None
        if asked and not trained:
            return True
        ends = (
            asked or self._failed_at is not None or (cluster_state is not None and cluster_state.finished is not None)
        )
        return ends and now - self._idle_since >= FINAL_S

    def status(self, cluster_state: ClusterState | None, failure: Failure | None) -> JobStatus:
        """How the job has ended here. `failure`: what it has failed of, if it has."""
        if self.interrupted_at is not None and failure is not None and failure.at >= self.interrupted_at:
            return JobStatus.INTERRUPTED  # it failed because it was interrupted
        if cluster_state is not None and cluster_state.status.final:
            return cluster_state.status
        if self._signals:
            return JobStatus.INTERRUPTED
        if failure is not None or cluster_state is None:
            return JobStatus.FAILED
        if cluster_state.stop:
            return JobStatus.INTERRUPTED if cluster_state.stop == "interrupted" else JobStatus.STOPPED
        return JobStatus.FINISHED if cluster_state.finished is not None else JobStatus.FAILED

    def _is_leaderless(self, since: float, now: float) -> bool:
        """There was no leader for some time, although one was needed."""
        return now - max(since, self.led_at) >= LEADERLESS_S

    def _can_be_told(self, failure: Failure) -> bool:
        return failure.worker not in self.coordinators  # not the failure of the coordinators themselves
