"""A worker's progress reports: that it is ready to train, which shard it computes, and that training has ended."""

from collections.abc import Callable, Sequence

import torch

from orch_core import failpoints
from orch_core.contracts.cluster_state import Training
from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.contracts.job import JobStatus
from orch_runtime.local import local_ranks
from orch_runtime.local.crash_note import NoteWriter
from orch_runtime.messages.status import CrashNote
from orch_runtime.protocol.worker.fingerprints import SEPARATOR
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.failures.device_guard import DeviceGuard
from orch_runtime.worker.internals import pinned_imports
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.process.settings import WorkerSettings
from orch_runtime.worker.state import hardware
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step import sync_plugins
from orch_runtime.worker.view.control_bridge import Announcement, ControlBridge
from orch_runtime.worker.view.standalone import SummaryFile


class Reporter:
    """The object that reports the script's progress to the leader and the agent.

    `device` and `is_mean` are callbacks. `device` returns the device on which this worker trains. `is_mean` returns
    whether gradients are combined by plain averaging, as opposed to compression, for example.
    """

    def __init__(
        self,
        setting: WorkerSettings,
        bridge: ControlBridge,
        guard: DeviceGuard | None,
        prepared: Prepared,
        checkpoints: CheckpointWriter,
        device: Callable[[], torch.device],
        is_mean: Callable[[], bool],
        outputs: ScriptOutputs,
    ) -> None:
        self._outputs = outputs
        self._any_hardware = setting.spec.mixed_hardware
        self._sync = setting.spec.sync
        self._is_mean = is_mean
        self._bridge = bridge
        self._guard = guard
        self._device = device
        self._prepared = prepared
        self._checkpoints = checkpoints
        self._notes = NoteWriter(setting.folder / "notes" / setting.process) if setting.folder is not None else None
        self.summary = SummaryFile(setting, bridge)
        self.has_announced = False

    def joins(self) -> bool:
        """Return whether this worker is joining a job that is already training.

        If it is, this also tells the leader that the worker is ready to catch up.
        """
        if not local_ranks.current().decided("joining", self._bridge.job_runs):
            return False
        self._announce(None)
        return True

    def get_ready(self, training: Training) -> None:
        """Tell the job that this worker is ready to train. Do nothing if that has already been reported."""
        if not self.has_announced:
            self._announce(training)

    def _announce(self, training: Training | None) -> None:
        self.has_announced = True
        pinned_imports.end_setup()
        model: tuple[str, ...] = ()
        if training is not None:
            numbers = f"loops {training.epochs} epochs, {training.samples} samples, batch size {training.batch_size}"
            model = (numbers, *self._prepared.describe())
        device = self._device()
        parts = hardware.describe(device)
        any_cpu = hardware.takes_any_cpu(self._prepared, is_mean=self._is_mean())
        fingerprint = hardware.fingerprint(device, parts, any_cpu=any_cpu, any_hardware=self._any_hardware)
        fingerprint = SEPARATOR.join([fingerprint, *sync_plugins.versions(self._sync)])
        store_id = self._checkpoints.open(self._is_starting)
        announcement = Announcement(fingerprint, model, training, store_id, SEPARATOR.join(parts))
        self._bridge.tell_now(announcement=announcement, training=training, activity="")
        failpoints.reach("before-first-view", 0)

    def _is_starting(self) -> bool:
        """Return whether no worker of the job trains yet."""
        self._bridge.job_runs()  # waits for the first cluster state
        return not self._bridge.news.living

    def note(self, step: GlobalStep | None, shard: Shard = Shard(0), samples: Sequence[int] = ()) -> None:
        """Record the step, shard and samples being computed, for the agent to read if this process is killed."""
        if self._guard is not None and step is not None:
            self._guard.computes(step)
        if self._notes is not None:
            self._notes.write(None if step is None else CrashNote(step, shard, tuple(samples)))

    def tell_epoch(self, epoch: int) -> None:
        self._bridge.tell(epoch=epoch)

    def finished(self, resumed_at: GlobalStep) -> None:
        """Record that all workers have agreed to end training. Without `orch run`, also write the job's summary."""
        done = self._bridge.read().status.done
        self._outputs.end_training()
        if self._guard is not None:
            self._guard.training_ended()
        if done is not None:
            self.summary.write(JobStatus.FINISHED, resumed_at)  # the status "stopped" is reserved for `orch stop`
