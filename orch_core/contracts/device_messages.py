"""The messages about accelerators: between a worker and its agent, and in the cluster state."""

from dataclasses import dataclass
from enum import StrEnum

from orch_core.contracts.ids import AgentId, WorkerId

VARIABLE = "ORCH_DEVICE_BRIEF"  # a worker's `HostDevices`, as JSON


@dataclass(frozen=True, slots=True)
class Device:
    """A GPU or other accelerator, as detected by the first worker that the job started on the device's host."""

    name: str  # its entry in CUDA_VISIBLE_DEVICES, or its index
    uuid: str = ""  # empty if the backend does not report one
    kind: str = "cuda"


@dataclass(frozen=True, slots=True)
class HostDevices:
    """The facts about the host's devices that an agent gives to a new worker."""

    report: str = ""  # the path of the file for the worker's `DeviceReport`
    devices: tuple[Device, ...] = ()  # empty until a worker has found some
    troubled: bool = False  # a device of this host has failed, so indices may have shifted and devices may hang
    trains_on_cpu: bool = False  # an earlier worker had a working device, and kept its model on the CPU
    joins: bool = False  # other workers hold the training state
    siblings: tuple[int, ...] = ()  # the local indices of the worker's other processes


class DeviceState(StrEnum):
    """The state of a worker's device, as the worker sees it."""

    CHECKING = "checking"  # the worker is in a call that never returns if the device hangs
    FINE = "fine"
    FAILED = "failed"  # the device failed during use, and may work again in a new process
    UNFIT = "unfit"  # even a new process cannot use the device


@dataclass(frozen=True, slots=True)
class DeviceReport:
    """A worker's report to its agent on whether the worker's GPU works, and on which GPUs the host has."""

    state: DeviceState = DeviceState.FINE
    why: str = ""
    devices: tuple[Device, ...] = ()  # all devices of the worker's host
    trains_on_cpu: bool = False  # see `HostDevices`


@dataclass(frozen=True, slots=True)
class OutOfService:
    """A device on which an agent starts no more workers."""

    agent: AgentId
    host: str
    device: str  # `Device.name`; empty on a host without accelerators, which then runs one worker fewer
    worker: WorkerId  # the last worker that used the device
    why: str
    machine: str = ""  # see `AgentStatus`
    cause: str = "device"  # see `HostFailure`

    @property
    def text(self) -> str:
        """The message that informs the user that the device is out of service."""
        what = f"device {self.device} of {self.host}" if self.device else f"a place for a worker on {self.host}"
        return f"{what} is out of service: {self.why}"


@dataclass(frozen=True, slots=True)
class Rejection:
    """The leader's refusal to admit a new worker whose versions, device or precision differ from the job's."""

    worker: WorkerId
    why: str


def too_few_devices(processes: int, devices: int) -> str:
    """Return the error message for a host that has fewer GPUs than ``--procs-per-worker`` requires."""
    return (
        f"--procs-per-worker {processes} needs {processes} GPUs on each host, but there "
        f"{'is only 1' if devices == 1 else f'are only {devices}'}: use fewer processes, or `orch torchrun` to shard a "
        "model over several hosts"
    )
