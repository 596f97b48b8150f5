"""The workers of one host: how each life starts, what it leaves behind, and what the agent knows of it meanwhile.

:func:`orch_core.protocol.agent.children.reconcile` decides who runs.
"""

import logging
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol, assert_never

from orch_core.agent.folder import JobFolder
from orch_core.agent.report.journals import Journals
from orch_core.agent.report.status import LastWords, Reporter, read_failure
from orch_core.agent.spawn import guardian
from orch_core.agent.spawn.deathwatch import DeathWatch
from orch_core.agent.spawn.environment import worker_environment
from orch_core.agent.spawn.fork_client import Birth, ForkServer
from orch_core.agent.spawn.local_indices import LocalIndices
from orch_core.agent.spawn.log_capture import LogPump
from orch_core.agent.spawn.process import Child, Spawner
from orch_core.agent.stack_dumps import Witness
from orch_core.contracts.cluster_state import ClusterState, Failure, Stuck
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import GlobalStep, ViewNumber, WorkerId
from orch_core.contracts.job import JobFile, JobSpec
from orch_core.contracts.status import Stacks
from orch_core.local.crash_note import read_note, read_view
from orch_core.local.journal import VARIABLE as JOURNAL
from orch_core.local.lifeline import VARIABLE as LIFELINE
from orch_core.local.lifeline import Lifeline
from orch_core.protocol.agent.children import Action, Kill, Process, Signal, Start, observe, prune

WorkerProgram = Callable[[JobSpec], Sequence[str]]

logger = logging.getLogger(__name__)


class Supervisor(Protocol):
    """Whoever runs the workers, and wants to hear of them."""

    def changed(self) -> None:
        """A worker was started, or has ended."""

    def failed(self, failure: Failure, *, own: bool) -> None:
        """`own`: no worker can report it."""

    def say(self, sentence: str) -> None:
        """To people."""

    def aside(self, task: Callable[..., object], *arguments: object) -> None:
        """Do this in a thread that may wait for a disk."""


class Workers:
    """`processes`: the lives of which this agent knows already."""

    def __init__(
        self,
        folder: JobFolder,
        job: JobFile,
        program: WorkerProgram,
        environment: Mapping[str, str],
        spawner: Spawner,
        pump: LogPump,
        fork_server: ForkServer | None,
        reporter: Reporter,
        supervisor: Supervisor,
        processes: tuple[Process, ...] = (),
    ) -> None:
        self.processes = processes
        self._folder, self._job, self._program, self._environment = folder, job, program, environment
        self._spawner, self._pump, self._fork_server = spawner, pump, fork_server
        self._reporter, self._supervisor = reporter, supervisor
        self._births: dict[WorkerId, Birth] = {}
        self._children: dict[WorkerId, Child] = {}
        self._watches: dict[WorkerId, DeathWatch] = {}
        self._slots = LocalIndices()
        self._witness = Witness(folder.path, self._captured)
        self.journals = Journals(job.job, job.started_at)

    @property
    def busy(self) -> bool:
        """A worker lives or is being born."""
        return bool(self._children or self._births)

    # ---------------------------------------------------------------- what is known of them

    def refresh(self, now: float) -> None:
        """At every heartbeat: see who is stopped, and forget those that no rule asks for."""
        for process in self.processes:
            child = self._children.get(process.worker)
            if child is not None and (stopped := child.stopped) != process.stopped:
                self._change(process, stopped=stopped)
        self.processes = prune(self.processes, now)

    def observe(self, cluster_state: ClusterState | None, step: GlobalStep, now: float) -> float | None:
        """Read a document. Returns when to look again, if a stuck worker is asked for its stacks."""
        due = self._witness.look(cluster_state.stuck if cluster_state is not None else (), self._children, now)
        self.processes = observe(self.processes, cluster_state, step, now)
        return due

    def _change(self, process: Process, **changes: Any) -> None:
        worker = process.worker
        self.processes = tuple(replace(p, **changes) if p.worker == worker else p for p in self.processes)

    # ---------------------------------------------------------------- what should run

    def carry_out(self, actions: Iterable[Action], now: float) -> None:
        for action in actions:
            match action:
                case Start(worker):
                    self._start(worker, now)
                case Signal(pid, number):
                    for process in self._living(pid):
                        self._children[process.worker].signal(number)
                        self._change(process, asked_at=now)
                case Kill(pid):
                    self._kill(pid)
                case _:
                    assert_never(action)

    def _living(self, pid: int) -> list[Process]:
        return [process for process in self.processes if process.pid == pid and process.alive]

    def _kill(self, pid: int) -> None:
        for process in self._living(pid):
            self._children[process.worker].kill()

    def close(self) -> None:
        """Kill them all."""
        for birth in self._births.values():
            birth.cancel()
        if self._fork_server is not None:
            self._fork_server.close()
        for child in self._children.values():
            child.kill()
        for watch in self._watches.values():
            watch.close()
        self.journals.close()

    # ---------------------------------------------------------------- a life begins

    def _start(self, worker: WorkerId, now: float) -> None:
        if worker in self._births or (self._fork_server is not None and self._fork_server.is_warming(now)):
            return  # `reconcile` asks for it again when that has changed
        program = self._program(self._job.spec)
        env = worker_environment(self._environment, self._job.spec, worker)
        env["ORCH_SLOT"] = str(self._slots.give(worker, {*self._births, *self._children}))
        if (lifeline := _lifeline()) is not None:
            env[LIFELINE] = lifeline.path
        if (journal := self.journals.open(worker)) is not None:
            env[JOURNAL] = journal
        output = self._open_log(worker)

        def born(child: Child | None) -> None:
            self._births.pop(worker, None)
            try:
                self._started(worker, child or self._spawner.spawn(worker, program, env, output), lifeline)
            except ConfigurationError as error:
                if lifeline is not None:
                    lifeline.close()
                self.journals.ended(worker)
                self._supervisor.failed(Failure(worker, "configuration", str(error), exit_code=2), own=True)
            finally:
                os.close(output)

        birth = self._fork_server.bear(worker, program, env, output, born) if self._fork_server is not None else None
        if birth is None:
            born(None)
        else:
            self._births[worker] = birth

    def _open_log(self, worker: WorkerId) -> int:
        try:
            return self._pump.open(worker, self._folder.log_of(worker))
        except OSError as error:
            self._supervisor.say(f"the output of {worker} is lost: its log cannot be opened ({error.strerror})")
            return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)

    def _started(self, worker: WorkerId, child: Child, lifeline: Lifeline | None) -> None:
        self._children[worker] = child
        self.journals.began(worker, child.pid)
        self.processes = (*self.processes, Process(worker, child.pid, time.monotonic()))
        child.watch(self._ended)
        if lifeline is not None:
            self._watches[worker] = DeathWatch(child, lifeline, self._dies)
            self._watches[worker].start()
        logger.info("event=worker-started worker=%s pid=%d", worker, child.pid)
        self._supervisor.changed()

    # ---------------------------------------------------------------- and ends

    def _dies(self, child: Child, number: int) -> None:
        """A worker was killed, and its memory is being freed. Only the next life of its place has to wait for that."""
        child.kill()  # and the processes that it has started
        process, _ = self._last_words(child)
        self._change(process, dying_of=number, dying_at=time.monotonic())
        self._supervisor.changed()

    def _ended(self, child: Child) -> None:
        worker = WorkerId(child.name)
        process, failure = self._last_words(child)
        if failure is not None and child.exit_code != 0:
            self._supervisor.failed(failure, own=False)
        self._change(process, exited_at=time.monotonic(), exit_code=child.exit_code, failed=failure is not None)
        if (watch := self._watches.pop(worker, None)) is not None:
            watch.close()
        self._spawner.forget(child)
        self._pump.ended(worker)
        del self._children[worker]
        self._supervisor.aside(guardian.sweep, str(self._folder.path), worker)
        logger.info("event=worker-ended worker=%s exit_code=%s", worker, child.exit_code)
        self._supervisor.changed()

    def _last_words(self, child: Child) -> tuple[Process, Failure | None]:
        """Read what a dead worker has left in files, and keep it for the report."""
        worker = WorkerId(child.name)
        process = next(p for p in self.processes if p.worker == worker)
        self.journals.ended(worker)
        notes = self._folder.path / "notes"
        note, saw = read_note(notes / worker), read_view(notes / f"{worker}.view")
        failure = read_failure(self._folder.path, worker)
        if failure is not None and process.asked_at is not None:
            failure = None  # it was told to end, and that may raise an exception anywhere
        self._reporter.heard(worker, LastWords(note, failure, None if saw is None else ViewNumber(saw)))
        return process, failure

    def _captured(self, entry: Stuck, stacks: Stacks) -> None:
        """A stuck worker has sent its stacks, or does not answer. Either way it can be killed now."""
        self._reporter.captured(entry.worker, stacks)
        if entry.replaced:
            process = next(p for p in self.processes if p.worker == entry.worker)
            self._change(process, stuck=True)
            self._kill(process.pid)


def _lifeline() -> Lifeline | None:
    try:
        return Lifeline()
    except OSError as error:
        logger.warning("event=no-lifeline why=%r", str(error))  # then a death is seen only when its memory is freed
        return None
