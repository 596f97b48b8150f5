"""The rules for when and how an agent shuts down the job on its host.

Normally the leader ends a job through the cluster state. These rules add what only the agent knows: signals, failures
that no worker can report, and how long there has been no leader. Times are seconds on the agent's clock.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.ids import MAIN, WorkerId, slot_and_incarnation
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.messages.status import Progress
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.agent.worker_restarts import Intent, Process, leaderless_end
from orch_runtime.protocol.exit_codes import how_it_ended
from orch_runtime.protocol.leader import main_worker, setup_failures
from orch_runtime.protocol.leader.bad_hosts import is_excused
from orch_runtime.protocol.leader.decisions import final_failure
from orch_runtime.protocol.worker.leaderless import GIVE_UP_S, LeaderlessEnd

LEADERLESS_S = 2.0  # a job that was asked to stop waits this long for a leader
FINAL_S = 5.0  # for the leader to commit the end
COORDINATORLESS_S = 600.0  # training continues for this long while no majority of coordinators can run
SAME_SIGNAL_S = 0.5  # one Ctrl-C may arrive twice: from the terminal and from a wrapper


@dataclass(slots=True)
class Shutdown:
    """An agent's shutdown state machine, which tracks signals and failures and decides when to end the workers.

    `coordinators` holds the coordinators' ids. If `leaves` is true, SIGTERM or Ctrl-C removes only this host's workers,
    and the job continues on its other hosts. If it is false, such a signal ends the whole job.
    """

    grace_s: float
    coordinators: Collection[str] = ()
    leaves: bool = False
    led_at: float = 0.0  # when a leader was last seen, or when the agent started

    failures: list[Failure] = field(default_factory=list)  # all that this agent has seen
    own: Failure | None = None  # the first failure that no worker can report
    interrupted_at: float | None = None  # Unix time
    how: JobStatus = JobStatus.INTERRUPTED  # STOPPED if the signal has come from `orch stop`, which found no leader
    _ends_alone: bool = False  # no member is left on this host, and no leader ends the job
    _signals: list[float] = field(default_factory=list)
    _failed_at: float | None = None
    _without_coordinators_since: float | None = None
    _idle_since: float | None = None
    _leaderless_since: float | None = None
    _end: LeaderlessEnd = field(default_factory=LeaderlessEnd)  # as this host's workers report it
    _last_failure: Failure | None = None  # the failure with which it ends alone; no leader learns of it

    # ---------------------------------------------------------------- inputs

    def interrupt(self, now: float, unix_s: float, *, is_stop: bool = False) -> bool:
        """Record a SIGTERM or Ctrl-C, and return whether it is the first such signal.

        A second signal normally kills the workers, even while they save a checkpoint. `is_stop` is true if `orch stop`
        has sent the signal. In that case it is ignored unless it is the first.
        """
        if self._signals and (is_stop or now - self._signals[-1] < SAME_SIGNAL_S):
            return False
        self.how = JobStatus.STOPPED if is_stop else JobStatus.INTERRUPTED
        self._signals.append(now)
        self.interrupted_at = self.interrupted_at or unix_s
        return len(self._signals) == 1

    def fail(self, failure: Failure, now: float, *, own: bool) -> None:
        """Record a failure that may end the job.

        `own` is true if no worker can report the failure, so that only this agent knows of it.
        """
        self.failures.append(failure)
        self._failed_at = self._failed_at or now
        if own and self.own is None:
            self.own = failure

    def judge_coordinators(
        self, failure: Failure | None, cluster_state: ClusterState | None, now: float
    ) -> tuple[bool, bool]:
        """Track an outage of the coordinators, and return (whether to warn the user now, whether to fail the job).

        `failure` describes the outage, or is None if a majority of the coordinators can run. A job that is training
        fails only after COORDINATORLESS_S seconds, so that the user can fix the cause, such as a full disk. A job that
        has not started training fails at once.
        """
        if failure is None:
            self._without_coordinators_since = None
            return False, False
        trains = cluster_state is not None and cluster_state.view is not None
        is_new_outage = self._without_coordinators_since is None
        if self._without_coordinators_since is None:
            self._without_coordinators_since = now
        is_overdue = now - self._without_coordinators_since >= COORDINATORLESS_S
        finished = self._end.result or (None if cluster_state is None else cluster_state.finished)
        fails = self.own is None and finished is None and (not trains or is_overdue)
        return is_new_outage and trains, fails

    def watch_workers(
        self, processes: Sequence[Process], cluster_state: ClusterState | None, spec: JobSpec, now: float
    ) -> None:
        """Decide whether this agent must exit by its own decision, because there is no leader to end the job.

        The caller must first update `led_at`, the time at which the agent last had a leader.

        An agent that the user has added to a job by hand keeps waiting for a leader, unless its workers have finished
        training or have given up waiting.
        """
        if self.led_at >= now:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now  # not `led_at`: this process may have been suspended since
        leaderless_s = 0.0 if self._leaderless_since is None else now - self._leaderless_since
        generation = 0 if cluster_state is None else cluster_state.generation
        self._end = leaderless_end(p for p in processes if p.generation == generation)
        self._ends_alone = False
        self._last_failure = None
        if cluster_state is None or cluster_state.status.final:
            return
        self.failures = [failure for failure in self.failures if self._is_fatal(failure, cluster_state)]
        self._failed_at = self._failed_at if self.failures else None
        if cluster_state.finished is not None:
            if leaderless_s >= FINAL_S - 1:  # before `is_over` ends an idle agent without looking at the exit codes
                self._end_after([p for p in processes if p.worker in cluster_state.living_members])
                has_died = main_worker.is_missing(cluster_state, cluster_state.living_members)
                if has_died and main_worker.owes_end(cluster_state):
                    self._last_failure = _no_leader(main_worker.REPEATS_END)
        elif self._end.result is not None:
            members = [p for p in processes if p.worker in self._end.members]
            if leaderless_s > 0 or all(now >= (p.exited_at or now) + FINAL_S for p in members):
                self._end_after(members)
        elif leaderless_s >= GIVE_UP_S and not any(p.alive for p in processes):
            gave_up = self._end.gave_up
            if gave_up or not self.leaves or spec.cluster is not None:
                self._ends_alone = True
                self._last_failure = _no_leader(gave_up or "it has no live worker", spec.mode)

    def _is_fatal(self, failure: Failure, cluster_state: ClusterState) -> bool:
        """Return whether `failure` makes this agent end the job, even without an order from the leader.

        Two kinds of failures are not fatal. One is an exception after which the leader has let the job continue. The
        other is a new worker's failure before its training loop while other workers train, which only a leader judges.
        """
        if failure is self.own:
            return True
        return not (is_excused(cluster_state, failure) or setup_failures.is_tolerable(cluster_state, failure))

    def _end_after(self, members: Sequence[Process]) -> None:
        """Let the agent exit after training, without a leader, once all processes in `members` have exited.

        If the main worker (slot w0) is among them, the job fails unless that worker has exited with code 0, because
        only it runs the whole script. Otherwise it is enough that any one of them has exited with code 0.
        """
        self._ends_alone = not any(p.alive for p in members)
        needed = [p for p in members if slot_and_incarnation(p.worker)[0] == MAIN] or members
        if self._ends_alone and needed and all(p.exit_code != 0 for p in needed):
            last = needed[0]
            how = f"{last.worker} {how_it_ended(last.exit_code, guess=True)} after training, before its script's end"
            self._last_failure = _no_leader(last.leaderless.gave_up or how)

    # ---------------------------------------------------------------- decisions

    @property
    def is_asked(self) -> bool:
        """Whether the agent has received a signal to shut down."""
        return bool(self._signals)

    @property
    def is_killed(self) -> bool:
        """Whether the agent has received a second signal, which means to kill the workers immediately."""
        return len(self._signals) > 1

    @property
    def until(self) -> float:
        """The time by which workers must exit after the agent's first SIGTERM or Ctrl-C, or 0.0 without a signal."""
        return self._signals[0] + self.grace_s if self._signals else 0.0

    @property
    def reported(self) -> Failure | None:
        """The failure that only this agent has seen and that it must report to the leader, or None."""
        return self.own if self.own is not None and self._is_reportable(self.own) else None

    def intent(self, cluster_state: ClusterState | None, now: float) -> Intent:
        if self.is_killed:
            return Intent.KILL
        failed_at = self._failed_at
        if failed_at is not None and (now - failed_at >= FINAL_S or self._is_leaderless(failed_at, now)):
            return Intent.END  # no leader has committed the failure
        if self.own is not None and not self._is_reportable(self.own):
            return Intent.END
        if not self._signals:
            return Intent.LEAVE if self._ends_alone else Intent.RUN  # not END: other hosts may still be at work
        if now >= self.until:
            return Intent.END
        if self.leaves:
            return Intent.LEAVE  # without a leader, too: then its workers save the state
        asked_at = self._signals[0]
        if self._is_leaderless(asked_at, now):
            return Intent.END
        # The current step may outlast the grace period. Workers then save the state from before that step.
        trains = cluster_state is None or (
            cluster_state.finished is None and traits_of(cluster_state.job.mode).uses_protocol
        )
        return Intent.END if trains and now - asked_at >= self.grace_s / 2 else Intent.DRAIN

    def is_over(self, cluster_state: ClusterState | None, now: float, *, busy: bool) -> bool:
        """Return whether the agent can exit. `busy` is true while a worker on this host is alive or starting."""
        if busy:
            self._idle_since = None
            return False
        self._idle_since = now if self._idle_since is None else self._idle_since
        if self._ends_alone:
            self.failures += [] if self._last_failure is None else [self._last_failure]
            return True
        is_final = cluster_state is not None and cluster_state.status.final
        if is_final or self.intent(cluster_state, now) in (Intent.END, Intent.KILL):
            return True
        asked = self.is_asked or (cluster_state is not None and bool(cluster_state.stop))
        trained = cluster_state is not None and cluster_state.view is not None
        if asked and not trained:
            return True
        # If the main worker dies in the script's end, this host's workers are needed again.
        is_done = cluster_state is not None and bool(cluster_state.finished) and not main_worker.owes_end(cluster_state)
        ends = asked or self._failed_at is not None or is_done
        return ends and now - self._idle_since >= FINAL_S

    def status(self, cluster_state: ClusterState | None, failure: Failure | None) -> JobStatus:
        """Return the job's final status as seen from this host. `failure` is the job's failure, if any."""
        if self.how is JobStatus.STOPPED and failure is not None:
            return JobStatus.FAILED  # a stopped job exits with code 0
        if self.interrupted_at is not None and failure is not None and failure.at >= self.interrupted_at:
            return self.how  # it failed because it was interrupted
        if cluster_state is not None and cluster_state.status.final:
            return cluster_state.status
        if self._signals:
            return self.how
        if failure is not None or cluster_state is None or final_failure(cluster_state) is not None:
            return JobStatus.FAILED
        if cluster_state.stop:
            return JobStatus.INTERRUPTED if cluster_state.stop == "interrupted" else JobStatus.STOPPED
        return JobStatus.FINISHED if cluster_state.finished is not None else JobStatus.FAILED

    def completed(
        self, cluster_state: ClusterState | None, progress: Progress | None
    ) -> tuple[ClusterState | None, Progress | None]:
        """Return `cluster_state` and `progress`, updated with the training that happened after the leader was lost.

        Workers keep training without a leader, and may even finish. They then report their result to their agent.
        """
        end = self._end
        if cluster_state is None or end == LeaderlessEnd():
            return cluster_state, progress
        if progress is None or end.progress.step >= progress.step:
            progress = end.progress
        return replace(cluster_state, finished=cluster_state.finished or end.result), progress

    def _is_leaderless(self, since: float, now: float) -> bool:
        """Return whether the job has had no leader for LEADERLESS_S seconds. Time before `since` does not count."""
        return now - max(since, self.led_at) >= LEADERLESS_S

    def _is_reportable(self, failure: Failure) -> bool:
        return failure.worker not in self.coordinators  # not the failure of the coordinators themselves


def _no_leader(detail: str, mode: str = "") -> Failure:
    message = (
        f"no leading coordinator can be reached, so this host gives up: {detail}; unless the job has continued on "
        f"other hosts, start it again{'' if traits_of(mode).script_saves else ' with --resume'}"
    )
    return Failure(WorkerId("agent"), "exit", message)
