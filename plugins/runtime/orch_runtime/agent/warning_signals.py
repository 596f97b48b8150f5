"""An agent's response to SIGUSR1 and SIGUSR2, with which a scheduler warns of a time limit.

A scheduler may signal one process of a job, each host's agent, or every process. In all cases, two things happen:

* The training script's own signal handler runs once in every worker. To achieve that, an agent reports the signal to
  the leader, and the leader tells all agents. Each agent then signals its workers, unless the scheduler already has.
* The job writes a checkpoint. It then keeps training, unless it is configured to be requeued in Slurm. In that case it
  stops. `slurm_job_end` requests the requeue only after that, so that the requeue cannot cut the save short.
"""

import asyncio
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import OrchError
from orch_core.contracts.job import JobFile
from orch_runtime.local import slurm_allocation
from orch_runtime.messages.status import WarningSignal
from orch_runtime.protocol.agent.worker_restarts import Process
from orch_runtime.protocol.leader import decisions

SAME_SIGNAL_S = 3.0  # the copies of one signal reach an agent within this time
SPREAD_S = 0.3  # a scheduler signals all processes of a host within this time
RELAYED_SPREAD_S = 2.0  # and all hosts within this time
REPORTED_S = 30.0  # how long a signal stays in the agent's status, which outlasts an election


@dataclass(eq=False, repr=False)
class WarningSignals:
    """An agent's handler of SIGUSR1 and SIGUSR2, with which batch schedulers warn of a job's time limit.

    The agent may receive a signal itself, or hear from the leader that another host has received one. Use this object
    only on the event loop.

    Args:
        job: Returns the job's description, with the coordinators' current addresses.
        state: Returns the newest cluster state.
        processes: Returns this host's workers.
        sent_to_all: Returns the signals that were sent directly to the agent's child processes since it was last
            called, with one byte for each signal number.
        announce: Shows a message to the user. Any thread may call it.
    """

    job: Callable[[], JobFile]
    state: Callable[[], ClusterState | None]
    processes: Callable[[], Sequence[Process]]
    sent_to_all: Callable[[], bytes]
    announce: Callable[[str], None]

    def __post_init__(self) -> None:
        self._own: WarningSignal | None = None
        self._newest_at = 0.0  # of the signals that the leader has repeated
        self._handled_at: dict[int, float] = {}  # monotonic time, by signal
        self._broadcast_at: dict[int, float] = {}  # likewise: when the workers were last found to have received it
        self._relayed: set[int] = set()  # raised by `raise_relayed`, and not received yet
        self.wants_requeue = False  # the job must stop, so that its Slurm job can be requeued

    @property
    def report(self) -> WarningSignal | None:
        """The SIGUSR1 or SIGUSR2 that this agent has recently received and must tell the leader about, or None.

        A signal stays in the agent's status messages for `REPORTED_S` seconds. If it makes the job stop in order to be
        requeued by Slurm, it stays until the end.
        """
        is_recent = self._own is not None and time.time() - self._own.at < REPORTED_S
        return self._own if is_recent or self.wants_requeue else None

    def receive(self, number: int) -> None:
        """Handle SIGUSR1 or SIGUSR2: pass it on to the workers, and request a checkpoint or a Slurm requeue."""
        is_relayed = number in self._relayed
        self._relayed.discard(number)
        if self._is_copy(number):
            asyncio.get_running_loop().call_later(SPREAD_S, self._note_broadcasts)  # or the next signal would count
            return
        self._handled_at[number] = time.monotonic()
        asyncio.get_running_loop().call_later(RELAYED_SPREAD_S if is_relayed else SPREAD_S, self._forward, number)
        name = signal.Signals(number).name
        requeues, why_not = self._decide_requeue(name)
        self.wants_requeue |= requeues
        if is_relayed:
            return
        self._own = WarningSignal(time.time(), number)
        if requeues:
            self.announce(f"{name}: the job stops with a checkpoint, and its Slurm job is requeued")
        else:
            threading.Thread(target=self._request_checkpoint, args=(name, why_not), name="warning", daemon=True).start()

    def raise_relayed(self, warning: WarningSignal | None) -> None:
        """Handle a SIGUSR1 or SIGUSR2 that another agent has received and the leader has forwarded as `warning`.

        This process sends the same signal to itself, so that signal handlers installed by plugins run too.
        """
        if warning is not None and warning.at > self._newest_at:
            self._newest_at = warning.at
            if warning != self._own and not self._is_copy(warning.number):
                self._relayed.add(warning.number)
                signal.raise_signal(warning.number)

    def _is_copy(self, number: int) -> bool:
        return time.monotonic() - self._handled_at.get(number, -math.inf) < SAME_SIGNAL_S

    def _decide_requeue(self, name: str) -> tuple[bool, str]:
        """Decide whether the signal `name` should cause the Slurm job to be requeued.

        Return the decision, and an explanation for the user if `--max-resubmits` prevents the requeue.
        """
        spec = self.job().spec
        state = self.state()
        is_asked = spec.requeue or (state is not None and decisions.requeue_signal(state) == name)
        if not is_asked or (slurm_job := slurm_allocation.of_job(spec)) is None:
            return False, ""
        if spec.max_resubmits is not None and slurm_job.restarts >= spec.max_resubmits:
            return False, f"; its Slurm job is not requeued again (--max-resubmits {spec.max_resubmits})"
        return True, ""

    def _note_broadcasts(self) -> None:
        self._broadcast_at |= dict.fromkeys(self.sent_to_all(), time.monotonic())

    def _forward(self, number: int) -> None:
        self._note_broadcasts()
        if self._broadcast_at.get(number, -math.inf) >= self._handled_at[number]:
            return
        for pid in (
            pid for process in self.processes() if not process.ended for pid in (process.pid, *process.other_pids)
        ):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _request_checkpoint(self, name: str, remark: str) -> None:
        from orch_runtime.rpc import client

        job = self.job()
        try:
            client.command(
                [coordinator.address for coordinator in job.coordinators],
                job.token,
                "checkpoint",
                {},
                tls_token=job.tls_token,
            )
        except OrchError as error:
            self.announce(f"{name}: the job keeps training without a new checkpoint: {error}{remark}")
        else:
            self.announce(f"{name}: the job writes a checkpoint and keeps training{remark}")
