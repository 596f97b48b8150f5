"""The injection of a schedule's faults into the machines of a running job."""

import logging
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from orch_testing.netns import Hosts
from tests.campaign.job import NAME, Job
from tests.campaign.machines import Machine
from tests.campaign.schedule import MOMENTARY, Fault, Kind
from tests.campaign.survivors import AGENT, COORDINATOR

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Injected:
    """A fault that has taken place."""

    fault: Fault
    at: float  # Unix time, seconds
    until: float
    hosts: list[str]  # those that it affects
    has_coordinator: bool  # the victim's host had one
    victim: str = ""  # the worker, slot or coordinator that was killed
    onset_s: float = 0.0  # it took effect within this time after `at`, which can be seconds on a busy machine


class Injector:
    """Begins and ends faults at their times."""

    def __init__(self, job: Job, network: Hosts) -> None:
        self._job, self._network = job, network
        self._active: list[Fault] = []
        self._commands: list[subprocess.Popen[str]] = []

    def run(self, faults: Sequence[Fault]) -> list[Injected]:
        """Inject `faults`, and return those that could take place. Afterwards all hosts and links work."""
        changes = [(fault.begin_s, True, fault) for fault in faults]
        changes += [(fault.end_s, False, fault) for fault in faults if fault.kind not in MOMENTARY]
        began, injected = time.monotonic(), dict[Fault, Injected]()
        for at_s, begins, fault in sorted(changes, key=lambda change: change[:2]):
            time.sleep(max(0.0, began + at_s - time.monotonic()))
            if begins and self._begin(record := self._record(fault), self._job.machines[fault.host]):
                injected[fault] = record
                log.info("+ %s, at step %d", fault, self._job.steps()[-1].number)
            elif not begins and fault in self._active:
                self._end(fault, self._job.machines[fault.host])
                injected[fault].until = time.time()
                log.info("- %s", fault)
        for command in self._commands:
            log.info("orch scale: %s", command.communicate()[0].strip()[-200:])
        return [*injected.values()]

    def _record(self, fault: Fault) -> Injected:
        machines, hosts = self._job.machines, [fault.host]
        if fault.kind is Kind.FULL_DISK:
            hosts = [name for name, one in machines.items() if one.disk == machines[fault.host].disk]
        elif fault.kind in (Kind.SPLIT, Kind.ONE_WAY, Kind.PARTIAL):
            hosts = sorted({host for link in fault.links for host in link})
        has_coordinator = any(COORDINATOR in one.command for one in machines[fault.host].processes())
        return Injected(fault, time.time(), time.time(), hosts, has_coordinator)

    def _begin(self, record: Injected, machine: Machine) -> bool:
        """Begin a fault, and return whether that was possible."""
        match (fault := record.fault).kind:
            case Kind.SCALE:
                self._commands.append(machine.orch("scale", fault.workers, "--job", NAME, timeout_s=30))
                return True
            case Kind.KILL_WORKER:
                names = {step.pid: step.worker for step in self._job.steps()[-50:] if step.host == machine.name}
                return _kill_first(
                    record, {one.pid: names[one.local_pid] for one in machine.processes() if one.local_pid in names}
                )
            case Kind.KILL_COORDINATOR:
                found = [one for one in machine.processes() if COORDINATOR in one.command]
                return _kill_first(record, {one.pid: one.command.split()[-1] for one in found})
            case Kind.POWER if not self._has_agent_besides(machine):
                return False  # over ssh, no program would be left that could start anything
        self._active.append(fault)
        record.at = time.time()
        self._cut_links()
        match fault.kind:
            case Kind.POWER:
                machine.power_off()
            case Kind.FREEZE | Kind.SUSPEND:
                machine.signal_all(signal.SIGSTOP)
            case Kind.FULL_DISK:
                machine.fill_disk()
        record.onset_s = time.time() - record.at
        return True

    def _end(self, fault: Fault, machine: Machine) -> None:
        self._active.remove(fault)
        self._cut_links()
        match fault.kind:
            case Kind.POWER:
                machine.boot()
            case Kind.FREEZE | Kind.SUSPEND:
                machine.signal_all(signal.SIGCONT)
            case Kind.FULL_DISK:
                machine.free_disk()

    def _cut_links(self) -> None:
        self._network.cut_only(link for fault in self._active for link in fault.links)

    def _has_agent_besides(self, machine: Machine) -> bool:
        others = [other for other in self._job.machines.values() if other is not machine and other.is_on]
        return any(AGENT in one.command or COORDINATOR in one.command for other in others for one in other.processes())


def _kill_first(record: Injected, names: Mapping[int, str]) -> bool:
    with suppress(StopIteration, ProcessLookupError):
        pid, record.victim = next(iter(names.items()))
        os.kill(pid, signal.SIGKILL)
        record.at = record.until = time.time()
        return True
    return False
