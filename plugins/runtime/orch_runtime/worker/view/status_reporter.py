"""A worker's status reports to the leader: what they contain, and when one is sent."""

import os
import socket
import time
from dataclasses import fields, replace

from orch_core.contracts.cluster_state import Failure, Recovery
from orch_core.contracts.ids import LARGE_JOB
from orch_runtime.local import lifeline
from orch_runtime.messages.status import WorkerStatus
from orch_runtime.protocol.worker.member import Member
from orch_runtime.protocol.worker.stall_clock import Stall, StallClock, WorkerStall
from orch_runtime.protocol.worker.status_report import phase_of, status_of
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.view.admission import Admission
from orch_runtime.worker.view.control_bridge import ControlBridge, Reading, ScriptStatus
from orch_runtime.worker.view.device_watch import DeviceWatch
from orch_runtime.worker.view.report_pace import ReportPace

#: A field that the script's status and the worker's status both have is passed on to the leader.
SHARED_FIELDS = tuple(field.name for field in fields(WorkerStatus) if field.name in ScriptStatus.__struct_fields__)


class StatusReporter:
    """The part of the control thread that collects a worker's status, and sends it when it is due."""

    def __init__(self, setting: WorkerSettings, bridge: ControlBridge, member: Member, admission: Admission) -> None:
        self._bridge = bridge
        self._member = member
        self._admission = admission
        self._sequence = 0
        self._failure: Failure | None = None
        self._device_watch: DeviceWatch | None = None
        self._stall_clock = StallClock()
        self.stalls = WorkerStall()
        self.pace = ReportPace(setting.spec.step_timeout_s)
        self.stream: LeaderStream | None = None
        self.is_due = True  # something has changed that must not wait for the next progress report
        self.recovery: Recovery | None = None  # the newest that this worker has measured
        self.findings_from = 0  # see `ClusterState`
        self.opened_evaluations = 0  # see `WorkerStatus`

    @property
    def has_leader(self) -> bool:
        return self.stream is not None and self.stream.leader is not None

    def note_failure(self, failure: Failure) -> None:
        """Report the script's exception with the next status. Of several local ranks, the first to fail counts."""
        if self._failure is None or failure.at < self._failure.at:
            self._failure = failure
        self.is_due = True

    def watch_device(self, script: ScriptStatus) -> None:
        """Start to measure how long the model's accelerator stalls, once the script has named one."""
        if script.device is not None and self._device_watch is None:
            self._device_watch = DeviceWatch(script.device)
            self._device_watch.start()

    def close(self) -> None:
        if self._device_watch is not None:
            self._device_watch.close()

    def send_if_due(self, now: float) -> None:
        """Send a status to the leader if something important changed, or a progress report or heartbeat is due."""
        lifeline.beat()
        reading = self._bridge.read()
        script = reading.status
        urgent_fields = self._urgent_fields(reading)
        where = (reading.position.applied, reading.position.computing, reading.begun, reading.exchanges)
        progress = (where, script.means, script.evaluated)
        view = self._admission.view
        self.pace.observe(now, is_local=script.is_local, is_large=view is not None and len(view.members) > LARGE_JOB)
        if self.stream is None or not (self.is_due or self.pace.is_due(now, urgent_fields, progress)):
            return
        self.is_due = False
        self.pace.sent(now, urgent_fields, progress)
        self._sequence += 1
        self.stream.send(self.status(reading))

    def _urgent_fields(self, reading: Reading) -> tuple[object, ...]:
        """Return the values whose changes are reported at once, because the leader or the user waits for them."""
        script = reading.status
        final_values = script.evaluated if script.done is not None else None  # the process may end soon
        delays_exit = self._member.leaving and reading.has_shard_state  # it may exit as soon as it has no shard state
        warnings = (script.warnings, script.findings, script.slow_exchange, len(script.decisions))
        saving = (script.is_saving, script.held, script.comparisons.open_step)
        return (
            script.activity,
            script.done,
            script.stops,
            script.saved,
            saving,
            script.unsaved,
            warnings,
            final_values,
            delays_exit,
            script.mismatched_peer,
            reading.settled,
        )

    def status(self, reading: Reading) -> WorkerStatus:
        """Return this worker's complete status, given a `reading` of its script's progress."""
        member = self._member
        script = reading.status
        peers = self._admission.peers
        is_ready = script.announcement is not None
        phase = phase_of(
            member,
            self._admission.joiner,
            is_caught_up=reading.is_caught_up,
            ready=is_ready,
            done=script.done is not None,
        )
        status = status_of(
            member,
            reading,
            phase,
            settled=reading.settled,
            reached=peers.probe.reached,
            sequence=self._sequence,
            pid=os.getpid(),
            host=socket.gethostname(),
            address=peers.address,
        )
        shared = {name: getattr(script, name) for name in SHARED_FIELDS}
        shared["main_duties"] = script.main_duties if is_ready else None
        shared["findings"] = tuple(finding for finding in script.findings if finding.step >= self.findings_from)
        speed = steps_per_s(script.applied_at)
        stall = self._measure_stall()
        return replace(
            status,
            **shared,
            # These three fields have other names in the message to the leader, whose format is fixed.
            doing=script.activity,
            astray=script.mismatched_peer,
            unread=script.read_error,
            blocked=peers.probe.blocked if member.view is None else (),
            is_probing=self._admission.is_probing,
            proposals=tuple(
                decision for decision in script.decisions.items() if decision[0] not in self._bridge.decided
            ),
            shards=reading.shards,
            opened_evaluations=self.opened_evaluations,
            failure=self._failure,
            samples_per_s=0.0 if script.training is None else speed * script.training.batch_size,
            steps_per_s=speed,
            recovery=self.recovery,
            pass_ms=reading.pass_us / 1000,
            device_wait_s=stall.seconds,
            in_collective=stall.in_collective,
        )

    def _measure_stall(self) -> Stall:
        """Return the stall of this worker's devices. The other local ranks report theirs in :attr:`stalls`."""
        now = time.monotonic()
        if self._device_watch is not None:
            self.stalls.ranks[0] = self._stall_clock.update(self._device_watch.sample(now), now)
        return self.stalls.at(now)


def steps_per_s(applied_at: tuple[float, ...]) -> float:
    if len(applied_at) < 2 or applied_at[-1] <= applied_at[0]:
        return 0.0
    return (len(applied_at) - 1) / (applied_at[-1] - applied_at[0])
