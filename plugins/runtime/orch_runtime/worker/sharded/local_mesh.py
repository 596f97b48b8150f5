"""The ``torch.distributed`` world of one worker's processes, over which PyTorch shards the model."""

import os
import socket
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.dataplane.device import backends
from orch_runtime.local.local_ranks import LocalRanks
from orch_runtime.worker.internals import distributed_patches
from orch_runtime.worker.process.settings import LOOPBACK
from orch_runtime.worker.sharded.write_watch import WriteWatch


class LocalMesh:
    """The device mesh of one worker's processes, with a data-parallel ("dp") and a tensor-parallel ("tp") dimension.

    A shard's samples are divided along "dp" into parts called *slices*. Processes in the same tensor-parallel group
    read the same slice.

    The mesh's collectives are not encrypted. `across_hosts` is true if the job nevertheless allows them between hosts.
    """

    def __init__(self, ranks: LocalRanks, *, across_hosts: bool = False) -> None:
        self.ranks = ranks
        self._across_hosts = across_hosts
        self._mesh: DeviceMesh | None = None
        self.tp = 1
        self.writes = WriteWatch()
        self.unaveraged: Sequence[str] = ()  # the frozen parameters whose gradients FSDP would not average

    @property
    def exists(self) -> bool:
        """Whether the script has called ``run.mesh``."""
        return self._mesh is not None

    @property
    def slices(self) -> int:
        return self.ranks.size // self.tp

    @property
    def slice(self) -> int:
        """This process's data-parallel rank within its worker. It selects the part of each shard that is read here."""
        return self.ranks.rank // self.tp

    @property
    def ranks_of_other_slices(self) -> Sequence[int]:
        """The other local ranks in this process's data-parallel group, which read different samples."""
        rank = self.ranks.rank
        return [other for other in range(rank % self.tp, self.ranks.size, self.tp) if other != rank]

    def gather_slices[T](self, place: str, value: T) -> list[T]:
        """All-gather `value`, and return one entry per data-parallel rank. All local ranks must call this."""
        return self.ranks.gather(place, value)[:: self.tp]

    def device_mesh(self, device: torch.device, tp: int) -> DeviceMesh:
        """Return the mesh, and at the first call create the default process group. All local ranks must call this."""
        if type(tp) is not int or tp < 1 or self.ranks.size % tp:
            raise ConfigurationError(
                f"run.mesh(tp={tp!r}): tp must divide the {self.ranks.size} processes of a worker (--procs-per-worker)"
            )
        if self._mesh is None:
            if dist.is_initialized():
                raise ConfigurationError("run.mesh() creates the process group itself: leave out init_process_group()")
            self._init_process_group(device)
            distributed_patches.install(lambda place: self.ranks.gather(place, None))
            self.writes.install()
            self._mesh = _mesh_of(torch.arange(self.ranks.size, device="cpu").view(-1, tp), device)
            self.tp = tp
            distributed_patches.track_random_numbers(self._mesh, device)
        if tp != self.tp:
            raise ConfigurationError(f"run.mesh(tp={tp}) after run.mesh(tp={self.tp}): a job has only one mesh")
        return self._mesh

    def _init_process_group(self, device: torch.device) -> None:
        ranks = self.ranks
        store = None
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        backends.choose_network(device, across_hosts=self._across_hosts)

        def serve() -> int:
            nonlocal store
            listener = socket.create_server((LOOPBACK, 0))  # TCPStore by itself would listen on all interfaces
            port: int = listener.getsockname()[1]
            store = dist.TCPStore(
                LOOPBACK, port, None, True, wait_for_workers=False, master_listen_fd=listener.detach()
            )
            return port

        port = ranks.decided("run.mesh()", serve)
        backend = dist.Backend.default_device_backend_map[device.type]
        if device.type != "cpu":  # gloo serves offloaded local shards, and barriers, for which NCCL guesses the device
            backend = f"cpu:gloo,{device.type}:{backend}"
        dist.init_process_group(
            backend, store=store or dist.TCPStore(LOOPBACK, port), rank=ranks.rank, world_size=ranks.size
        )


def _mesh_of(ranks: torch.Tensor, device: torch.device) -> DeviceMesh:
    """Build a device mesh from the 2-D grid `ranks`, with a new process group for each row and column.

    PyTorch's ``init_device_mesh`` is not used, because it may reuse the default process group. orch raises an error
    when a script calls a collective on that group.
    """
    groups = [dist.new_subgroups_by_enumeration(rows.tolist())[0] for rows in (ranks.T, ranks)]
    return DeviceMesh.from_group(groups, device.type, ranks, mesh_dim_names=("dp", "tp"))
