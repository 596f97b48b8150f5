"""The component that an agent runs in place of orch's `Workers`: it follows the leader's generations on one host.

It decides nothing about restarts. It starts its processes of a generation at most once, and ends them when the leader
orders it, when a later generation exists, or when the agent itself has received a signal. Unless a rank has failed, it
first asks a script that can save to do so, which needs no leader.
"""

import asyncio
import os
import secrets
import signal
import time
from dataclasses import replace
from pathlib import Path

from orch_core import telemetry
from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_runtime.api.agent import (
    FORK_SERVER,
    NAME,
    WORKER_MARKER,
    ForkClient,
    Host,
    Journals,
    Situation,
    export_recovery,
)
from orch_runtime.api.host import catches_signal
from orch_runtime.api.rules import STALE_S, WINDOW_S, Intent, Process
from orch_torchrun import step_counters as counters
from orch_torchrun.agent import environment
from orch_torchrun.agent.cut_off import CutOff
from orch_torchrun.agent.generation import LocalGeneration
from orch_torchrun.agent.log_files import LogFolder
from orch_torchrun.agent.path_search import PathSearch
from orch_torchrun.agent.probes import Probes
from orch_torchrun.agent.stores import Stores
from orch_torchrun.agent.weight_history import WeightHistory
from orch_torchrun.heartbeats import Heartbeat, identity_of
from orch_torchrun.reports import HostReport, SaveReport, SaveVote
from orch_torchrun.settings import reporting_s, settings_of
from orch_torchrun.state import Generation, Member, state_of

PATIENCE = 10.0  # with the fork server: all ranks are forked at once, and one cold start would delay them all
HOLD_S = 0.5  # a signal for all of a host's processes may reach the agent after the ranks have exited with code 0
AGENT_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP")  # the agent handles these itself


class LocalRanks:
    """The :class:`orch_runtime.agent.worker_interface.LocalWorkers` of an `orch torchrun` job."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._settings = settings_of(host.job.spec)
        self._boot = secrets.token_hex(4)
        self._address = self._settings.store_host or host.address
        self._variables = environment.shared(os.environ, host.job.spec)
        self._fork_server = self._make_fork_server()
        self._stores = Stores(host, self._fork_server, self._variables, self._address, self._settings.store_port)
        self._logs = LogFolder(self._settings, host.folder.path)
        self._history = WeightHistory()
        self.journals = Journals(host.job.job, host.job.started_at)
        self._local: LocalGeneration | None = None  # of the generation `_seen`, if this host has started it
        self._seen = 0
        self._cut_off = CutOff(max(self._settings.patience_s, self._settings.keep_alive_s))
        self._probes = Probes(host.reporter.agent, self._settings.keep_alive_s)
        self._search = PathSearch(host.reporter.agent)
        self._heartbeat = Heartbeat(Path(self._settings.autosave), identity_of(host.job), host.job.spec.name)
        self._ends_at: float | None = None  # when the leader's order to end `_seen` takes effect
        self._saves_until: float | None = None  # the deadline of the last save of `_seen`, once that is requested
        self._handles_warning_until: float | None = None  # see `_is_handling_warning`; the job ends afterwards
        self._signal: int = signal.SIGTERM
        self._is_warm = self._handles_signals = self._is_replaced = False
        self._refreshed_at = time.monotonic()
        self._exported = 0  # the newest generation whose recovery has been exported

    @property
    def processes(self) -> tuple[Process, ...]:
        return () if self._local is None else self._local.processes

    @property
    def busy(self) -> bool:
        return self._local is not None and (self._local.busy or time.monotonic() < self._held_until)

    @property
    def _held_until(self) -> float:
        """The earliest time at which the leader is told that all ranks have completed the script."""
        succeeded_at = None if self._local is None else self._local.succeeded_at
        return 0.0 if succeeded_at is None else succeeded_at + HOLD_S

    def refresh(self, now: float) -> None:
        passed_s = min(now - self._refreshed_at, STALE_S)  # this agent may have been stopped
        self._refreshed_at = now
        self._cut_off.advance(passed_s)
        if self._local is not None:
            self._local.refresh(passed_s)

    def observe(self, cluster_state: ClusterState | None, step: GlobalStep, now: float) -> float | None:
        if cluster_state is not None:
            since_s = time.time() - cluster_state.started_at - WINDOW_S
            telemetry.RECENT_RESTARTS.set(sum(v.cause.is_failure and v.at_s > since_s for v in cluster_state.history))
        generation = None if cluster_state is None else state_of(cluster_state).generation
        if cluster_state is None or generation is None or self._local is None or generation.number != self._seen:
            return None
        is_requested = cluster_state.save > max(cluster_state.saved, cluster_state.unsaved)
        self._local.set_counter(counters.SAVE_REQUEST, cluster_state.save if is_requested else 0)
        if self._saves_until is None:
            self._local.set_counter(
                counters.AGENT_VOTE, SaveVote.RESIZE if generation.awaits_resize else SaveVote.TRAIN
            )
        if generation.first_step is not None and self._exported < generation.number:
            self._exported = generation.number
            self._local.set_counter(counters.STEPS_BEHIND, generation.steps_behind)
            self._local.set_counter(counters.FIRST_STEP, generation.first_step + 1)
            self._export_recovery(cluster_state, self._local)
        return None

    def reconcile(self, situation: Situation, now: float) -> float | None:
        self._handle_signals()
        cluster_state = self._own(situation.cluster_state)
        dues = [self._held_until if now < self._held_until else None]
        self._kill_if_cut_off(situation)
        continues = situation.intent is Intent.RUN and not (cluster_state is not None and cluster_state.is_ending)
        self._heartbeat.is_ending = not continues
        if cluster_state is not None and cluster_state.status.final and not self.busy:
            self._heartbeat.close()
        generation = None if cluster_state is None else state_of(cluster_state).generation
        if generation is not None and generation.number > self._seen and not self.busy:
            self._enter(generation, starts=continues)
        self._probes.follow(generation)
        dues.append(self._end_if_due(generation, situation, now, continues=continues))
        if continues and self._fork_server is not None:
            dues.append(self._fork_server.reconcile(now))
        if continues and not (self._fork_server is not None and self._fork_server.is_warming(now)):
            dues.append(self._stores.reconcile(now))
            self._is_warm |= bool(self._stores.port)
        if continues and cluster_state is not None:
            dues.append(self._search.reconcile(state_of(cluster_state).search, now))
        report = self._report()
        steps = dict[str, int]()
        if generation is not None and generation.number == report.generation and generation.first_step is not None:
            steps = {generation.worker(one.rank): generation.first_step + one.steps for one in report.ranks}
        self._host.reporter.mode_report = report.encode()
        self._host.reporter.read_steps = steps.copy
        return min((due for due in dues if due is not None), default=None)

    def close(self) -> None:
        if self._local is not None:
            self._local.close()
        self._heartbeat.close()
        self._probes.follow(None)
        self._stores.close()
        if self._fork_server is not None:
            self._fork_server.close()
        self.journals.close()

    def _own(self, cluster_state: ClusterState | None) -> ClusterState | None:
        """Return the cluster state, unless it is of a later job with the same endpoint. Fail once that job runs."""
        if cluster_state is None or cluster_state.started_at <= self._host.job.started_at:
            return cluster_state
        if (cluster_state.view is not None or cluster_state.status.final) and not self._is_replaced:
            self._is_replaced = True
            message = "another job has taken over this job's endpoint: give each job its own port"
            self._host.supervisor.failed(Failure(WorkerId("agent"), "host", message), own=True)
        return None

    def _kill_if_cut_off(self, situation: Situation) -> None:
        self._cut_off.hear(situation.heard_at)
        if (local := self._local) is None or not local.group.busy or local.group.is_ending:
            return
        if self._saves_until is None and self._cut_off.must_kill(situation.cluster_state, local.reports):
            self._host.supervisor.announce(
                "no leader answers and the script makes no steps, so its processes are killed"
            )
            local.kill()

    def _make_fork_server(self) -> ForkClient | None:
        host = self._host
        if why := environment.why_cold(host.job.spec, self._variables):
            host.supervisor.announce(f"each restart imports torch again, which takes seconds, because {why}")
            return None
        return ForkClient(
            host.spawner,
            host.pump,
            host.folder.log_of(NAME),
            lambda agent, control: (
                *environment.FORK_SERVER,
                str(agent),
                str(control),
                *environment.label(host.job.spec),
            ),
            {**self._variables, WORKER_MARKER: FORK_SERVER},
            host.supervisor.changed,
            PATIENCE,
        )

    def _enter(self, generation: Generation, *, starts: bool) -> None:
        """Leave the previous generation, whose processes have exited, and start this host's part of a new one."""
        if self._local is not None:
            self._local.close()
        self._stores.end_used()
        member = next((one for one in generation.members if self._is_me(one)), None)
        if member == generation.members[0] or generation.number > self._seen + 1:  # a missed one may have used it
            self._stores.use_spare()
        self._local = None
        self._seen = generation.number
        self._ends_at = None
        self._saves_until = None
        if member is not None and starts and generation.ending is None:
            self._local = LocalGeneration(
                self._host, generation, member, self._fork_server, self.journals, self._history
            )
            if self._settings.autosave:
                self._heartbeat.start()
            self._local.start(self._variables, self._logs)

    def _is_me(self, member: Member) -> bool:
        return (member.agent, member.boot) == (self._host.reporter.agent, self._boot)

    def _end_if_due(
        self, generation: Generation | None, situation: Situation, now: float, *, continues: bool
    ) -> float | None:
        """End the processes if that is due, and return when to look again, if at all."""
        if generation is None:
            return None if self._local is None or continues else self._local.end(now, 0.0, self._signal)
        if generation.is_over:
            self._stores.end_used()
        if self._local is None or not self.busy:
            return None
        if situation.intent is Intent.KILL or generation.number > self._seen or generation.is_over:
            self._local.kill()  # after a partition, the job may have continued without this host
            return None
        if generation.ending is not None and self._ends_at is None:
            self._ends_at = now + generation.ending.delay_s
        if continues and (self._ends_at is None or now < self._ends_at):
            return self._ends_at
        ending = generation.ending
        grace_s = self._host.job.spec.grace_s
        if self._local.can_save and (ending is None or ending.allows_save):
            self._local.set_counter(counters.AGENT_VOTE, SaveVote.LEAVE)
            self._saves_until = self._saves_until or (situation.until or now + grace_s) - reporting_s(grace_s)
            if now < self._saves_until:
                return self._saves_until
        if self._saves_until is not None and not self._local.group.is_ending and self._local.has_unsaved_steps:
            message = f"the script's last steps are not saved: {self._local.saves.last_error or 'it must end now'}"
            self._host.supervisor.announce(message)
            if situation.intent is Intent.END and now < situation.until:  # a stop, and no leader reports that
                self._host.supervisor.failed(Failure(WorkerId("agent"), "checkpoint", message), own=True)
        if situation.intent is Intent.RUN and not continues and self._is_handling_warning(generation, self._local):
            self._handles_warning_until = self._handles_warning_until or now + grace_s
            if now < self._handles_warning_until:
                return self._handles_warning_until
        return self._local.end(now, grace_s, self._signal)

    def _is_handling_warning(self, generation: Generation, local: LocalGeneration) -> bool:
        """Return whether the script may be saving by itself, at the signal for which `--requeue` stops the job.

        SIGTERM would kill such a script before or during its save.
        """
        if not (self._host.job.spec.requeue and generation.warning_signal) or local.can_save:
            return False
        if self._handles_warning_until is not None:  # Python removes its handlers while it exits
            return True
        return any(catches_signal(rank.pid, generation.warning_signal) for rank in local.processes if not rank.ended)

    def _handle_signals(self) -> None:
        """Make the further signals of `--signals-to-handle` end the job. The script receives the same signal."""

        def forward(number: int) -> None:
            self._signal = number
            signal.raise_signal(signal.SIGTERM)

        if not self._handles_signals:
            self._handles_signals = True
            for name in {*self._settings.signals.split(",")} - {*AGENT_SIGNALS, ""}:
                asyncio.get_running_loop().add_signal_handler(signal.Signals[name], forward, signal.Signals[name])

    def _export_recovery(self, cluster_state: ClusterState, local: LocalGeneration) -> None:
        job = self._host.job
        for recovery in [one for one in cluster_state.recoveries if one.view == self._seen]:
            for report in local.reports:
                end_ns = int((report.first_step_at or time.time()) * 1e9)
                export_recovery(recovery, job.job, job.started_at, end_ns, leads=report.rank == 0)

    def _report(self) -> HostReport:
        local = self._local
        is_busy = self.busy
        is_held = is_busy and local is not None and local.succeeded_at is not None
        ranks = () if local is None else local.reports
        return HostReport(
            boot=self._boot,
            address=self._address,
            processes=self._settings.processes,
            node_rank=self._settings.node_rank,
            is_warm=self._is_warm,
            store_port=self._stores.port,
            generation=self._seen,
            is_busy=is_busy,
            ranks=tuple(replace(rank, exit=None) for rank in ranks) if is_held else ranks,
            evidence=None if local is None else local.evidence,
            job_started_at=self._host.job.started_at,
            cut_short="" if local is None else local.cut_short,
            probe_port=self._stores.probe_port,
            answering=self._probes.answering,
            refusing=self._probes.refusing,
            saves=SaveReport() if local is None else local.saves,
            found=self._search.found,
        )
