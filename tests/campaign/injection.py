"""The injection of a schedule's faults into the machines of a running job."""

import logging
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from orch_testing.netns import Hosts
from tests.campaign.job import NAME, Job
from tests.campaign.machines import Machine
from tests.campaign.schedule import MOMENTARY, Fault, Kind

log = logging.getLogger(__name__)

AGENT, COORDINATOR = "orch_core.cli.main agent", "orch_runtime.coordinator.main"


@dataclass(frozen=True, slots=True)
class Injected:
    """A fault that has taken place."""

    fault: Fault
    at: float  # Unix time, seconds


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
        began, injected = time.monotonic(), []
        for at_s, begins, fault in sorted(changes, key=lambda change: change[:2]):
            time.sleep(max(0.0, began + at_s - time.monotonic()))
            if begins and self._begin(fault, self._job.machines[fault.host]):
                injected.append(Injected(fault, time.time()))
                log.info("+ %s, at step %d", fault, self._job.steps()[-1].number)
            elif not begins and fault in self._active:
                self._end(fault, self._job.machines[fault.host])
                log.info("- %s", fault)
        for command in self._commands:
            log.info("orch scale: %s", command.communicate()[0].strip()[-200:])
        return injected

    def _begin(self, fault: Fault, machine: Machine) -> bool:
        """Begin a fault, and return whether that was possible."""
        match fault.kind:
            case Kind.SCALE:
                self._commands.append(machine.orch("scale", fault.workers, "--job", NAME, timeout_s=30))
                return True
            case Kind.KILL_WORKER:
                pids = {step.pid for step in self._job.steps()[-50:] if step.host == machine.name}
                return _kill_first([one.pid for one in machine.processes() if one.local_pid in pids])
            case Kind.KILL_COORDINATOR:
                return _kill_first([one.pid for one in machine.processes() if COORDINATOR in one.command])
            case Kind.POWER if not self._has_agent_besides(machine):
                return False  # over ssh, no program would be left that could start anything
        self._active.append(fault)
        self._cut_links()
        match fault.kind:
            case Kind.POWER:
                machine.power_off()
            case Kind.FREEZE | Kind.SUSPEND:
                machine.signal_all(signal.SIGSTOP)
            case Kind.FULL_DISK:
                machine.fill_disk()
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


def _kill_first(pids: Sequence[int]) -> bool:
    with suppress(IndexError, ProcessLookupError):
        os.kill(pids[0], signal.SIGKILL)
        return True
    return False
