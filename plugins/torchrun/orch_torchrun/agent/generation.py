"""This host's processes of one generation, from their start to the reports on their exits."""

import os
import signal
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import WorkerId
from orch_runtime.api.agent import Child, ForkClient, Host, Journals, ProcessGroup, code_variables
from orch_runtime.api.rules import Process
from orch_torchrun.agent import environment
from orch_torchrun.agent.descendants import Descendants
from orch_torchrun.agent.log_files import ERROR_FILE, LogFolder
from orch_torchrun.agent.rank import Rank
from orch_torchrun.agent.weight_history import WeightHistory
from orch_torchrun.process.orders import Order, RankOrder
from orch_torchrun.reports import RankReport, SaveReport, StartEvidence
from orch_torchrun.settings import settings_of
from orch_torchrun.state import Generation, Member

UNKILLABLE_AFTER = 3  # in units of `Settings.patience_s`, since SIGKILL; the grace period has usually passed before


@dataclass(eq=False, repr=False)
class LocalGeneration:
    """The ranks that one member runs in one generation."""

    host: Host
    generation: Generation
    member: Member
    fork_server: ForkClient | None
    journals: Journals
    history: WeightHistory

    def __post_init__(self) -> None:
        self.group = ProcessGroup(
            self.host.spawner,
            self.fork_server,
            started=self._started,
            exited=self._exited,
            failed=self._not_started,
            keeps_descendants=True,
        )
        self._descendants = Descendants(self.host, self._gone)
        ranks = [
            Rank(self.host, self.generation.worker(rank), rank, rank - self.member.first_rank)
            for rank in self.member.ranks
        ]
        self.ranks: Mapping[str, Rank] = {rank.worker: rank for rank in ranks}
        self.evidence: StartEvidence | None = None
        self._asked_at: float | None = None  # Unix time
        self._exited_at: dict[str, float] = {}  # monotonic time

    @property
    def busy(self) -> bool:
        """Whether a rank is being forked or is running, or a process that it has started may be."""
        is_waiting = any(rank.is_running for rank in self.ranks.values()) if self.group.is_ending else self.group.busy
        return is_waiting or self._descendants.busy

    @property
    def succeeded_at(self) -> float | None:
        """The monotonic time of the last exit, if all ranks have exited with code 0 and nobody has ended them."""
        if self.group.busy or self.group.is_ending or any(process.exit_code for process in self.processes):
            return None
        return max(self._exited_at.values(), default=None)

    @property
    def cut_short(self) -> str:
        """A message that names the ranks' descendants that were killed at the time limit, or "" if none was."""
        return self._descendants.cut_short

    @property
    def reports(self) -> tuple[RankReport, ...]:
        """The reports on the processes that have started."""
        return tuple(rank.report for rank in self.ranks.values() if rank.report is not None)

    @property
    def saves(self) -> SaveReport:
        """The newest report of any rank on the generation's saves."""
        return SaveReport.newest(rank.saves for rank in self.ranks.values())

    @property
    def can_save(self) -> bool:
        """Whether the ranks would save if they were asked. One that has completed its script needs no save."""
        has_failed = any(process.exit_code for process in self.processes)
        is_able = any(rank.can_save for rank in self.ranks.values())
        return is_able and not (has_failed or self.saves.is_parked or self.group.is_ending)

    @property
    def has_unsaved_steps(self) -> bool:
        """Whether a running rank has made steps since the last save."""
        return any(report.exit is None and report.steps > self.saves.steps for report in self.reports)

    def set_counter(self, index: int, value: int) -> None:
        """Write one of the step counters of all ranks."""
        for rank in self.ranks.values():
            rank.set_counter(index, value)

    @property
    def processes(self) -> tuple[Process, ...]:
        """The core's records of the processes that have started."""
        return tuple(
            Process(
                rank.worker,
                child.pid,
                child.started_at,
                self._exited_at.get(rank.worker),
                None if rank.report is None or rank.report.exit is None else rank.report.exit.code,
                left=rank.report is not None and rank.report.exit is not None and not rank.report.exit.is_own_failure,
            )
            for rank in self.ranks.values()
            if (child := rank.child) is not None
        )

    def start(self, common: Mapping[str, str], logs: LogFolder) -> None:
        """Start all ranks. `common` is the environment that they share."""
        generation = self.generation
        spec = self.host.job.spec
        stdin = {} if spec.cluster is not None and spec.cluster.backend else {0: 0}  # not a launcher's
        for rank in self.ranks.values():
            try:
                variables = environment.of_rank(common, spec, generation, self.member, rank.local_rank)
            except ConfigurationError as error:
                self._not_started(rank.worker, error)
                return
            output = rank.open(logs, generation.number)
            variables["TORCHELASTIC_ERROR_FILE"] = "" if rank.folder is None else str(rank.folder / ERROR_FILE)
            order = RankOrder(
                *environment.arguments(
                    replace(spec, args=(*spec.args, *generation.restart_args)), common, rank.local_rank
                ),
                ending_signals=tuple(settings_of(spec).signals.split(",")),
                generation=generation.number,
                rank=rank.rank,
                world_size=generation.size,
                is_first_local=rank.local_rank == 0,
                counters=rank.counters_path,
                journal=self.journals.open(rank.worker) or "",
                streams={stream: f"/proc/{os.getpid()}/fd/{own}" for stream, own in (stdin | rank.pipes).items()},
                mark=self._descendants.new_mark(rank.worker),
                error_copy=rank.error_path,
                save_reports="" if rank.save_pipe is None else rank.save_pipe.path,
                inherited=generation.inherited,
            )
            if not order.executes:  # another program would pass them on to jobs that it starts
                variables |= code_variables(self.host.folder.path, spec.code, spec)
            variables = environment.with_order(variables, rank.worker, Order(rank=order))
            self.group.start(rank.worker, (*environment.PROCESS, *environment.label(spec)), variables, output)

    def refresh(self, passed_s: float) -> None:
        """Update the reports on the live processes, `passed_s` seconds after the previous update."""
        limit_s = UNKILLABLE_AFTER * settings_of(self.host.job.spec).patience_s
        for rank in self.ranks.values():
            rank.refresh(passed_s)
            self._look_for_evidence(rank)
            if rank.child is not None and rank.is_running and (rank.killed_s or 0.0) >= limit_s:  # it hangs in a driver
                self.host.supervisor.announce(f"SIGKILL has not ended {rank.worker} in {limit_s:g} s: it is given up")
                self._ended(rank, -signal.SIGKILL, is_unkillable=True)
                self._descendants.kill_those_of(rank.child)

    def end(self, now: float, grace_s: float, number: int) -> float | None:
        """End the processes like :meth:`ProcessGroup.end`. From now on their exit codes mean nothing."""
        self._ask()
        self._descendants.end(grace_s, number)
        if not self.group.is_ending:
            self._note_kill(rank for rank in self.ranks.values() if rank.child is not None and rank.child.stopped)
        for rank in self.ranks.values():
            if rank.child is not None and rank.can_save:  # it would take SIGTERM for a request to save
                rank.child.kill()
                self._note_kill([rank])
        if (due := self.group.end(now, grace_s, number)) is None:
            self._note_kill(self.ranks.values())
        return due

    def kill(self) -> None:
        """Kill the processes at once."""
        self._ask()
        self.group.kill()
        self._note_kill(self.ranks.values())
        self._descendants.kill()

    def close(self) -> None:
        """Kill the processes and release their files. Idempotent."""
        self.kill()
        for rank in self.ranks.values():
            self.journals.ended(rank.worker)
            rank.close()

    def _ask(self) -> None:
        self._asked_at = self._asked_at or time.time()
        if self.succeeded_at is not None and self._descendants.busy:  # an upload that is cut short is no success
            for rank in self.ranks.values():
                rank.interrupted()

    def _note_kill(self, ranks: Iterable[Rank]) -> None:
        for rank in ranks:
            rank.killed_s = rank.killed_s or 0.0

    def _look_for_evidence(self, rank: Rank) -> None:
        if self.evidence is None and rank.local_rank == 0 and rank.report is not None and rank.report.steps:
            self.evidence = self.history.evidence(self.generation.number, rank.counters())

    def _started(self, child: Child) -> None:
        self.ranks[child.name].started(child)
        self.journals.began(WorkerId(child.name), child.pid)
        self.host.supervisor.changed()

    def _not_started(self, name: str, error: ConfigurationError) -> None:
        self.host.supervisor.failed(Failure(WorkerId(name), "configuration", str(error), exit_code=2), own=True)
        self.host.supervisor.changed()

    def _exited(self, child: Child) -> None:
        host = self.host
        rank = self.ranks[child.name]
        assert child.exit_code is not None
        if rank.is_running:  # and has not been given up
            self._ended(rank, child.exit_code)
        self._descendants.add(child)
        if not self.group.busy:
            self._descendants.limit(host.job.spec.grace_s)
        host.supervisor.changed()

    def _ended(self, rank: Rank, code: int, *, is_unkillable: bool = False) -> None:
        self._exited_at[rank.worker] = time.monotonic()
        rank.exited(code, self._asked_at, is_unkillable=is_unkillable)
        self._look_for_evidence(rank)
        if rank.local_rank == 0:
            self.history.add(self.generation.number, rank.counters())
        rank.close()
        self.journals.ended(rank.worker)

    def _gone(self, child: Child) -> None:
        self.host.pump.ended(child.name)  # not earlier: a descendant would die of SIGPIPE
        self.host.supervisor.changed()
