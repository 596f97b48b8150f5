"""A private ``torch.distributed`` process group (NCCL on GPUs) that moves tensor slices between members.

The group never adds, so results do not depend on it. It is not the default group, so the script's libraries do not see
it. It needs no rendezvous server: each member has its own store, whose entries are exchanged in the step barriers.
"""

import base64
import os
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

PATIENCE = timedelta(minutes=15)  # longer than orch waits before it ends a view
LOOPBACK = "127.0.0.1"

#: Disable PyTorch's watchdog, which would kill a process whose peer has died, or abort a transfer silently.
NCCL = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
}


def why_not(device: torch.device) -> str:
    """Return why this process cannot create a process group for `device`, or "" if it can."""
    if not (dist.is_available() and hasattr(dist.HashStore, "list_keys")):
        return f"PyTorch {torch.__version__} is too old for it"
    is_known = {"cpu": dist.is_gloo_available(), "cuda": dist.is_nccl_available()}.get(device.type, _plugin(device))
    return "" if is_known else f"orch knows no backend of torch.distributed for {device.type}"


class Collective:
    """A process group among the members of one island (see `transport.py`).

    Its operations block until the other members call them, so they run in a separate thread. They raise RuntimeError on
    failure. `host` is the address at which other hosts reach this member, or "" to listen on loopback only.
    """

    def __init__(self, rank: int, size: int, device: torch.device, host: str) -> None:
        self._rank, self._size, self._device, self._host = rank, size, device, host
        self._store = dist.HashStore()
        self._store.set_timeout(PATIENCE)
        self._shared: set[str] = set()
        self._backend: Any = None
        self._aborted = False
        if device.type == "cuda":
            os.environ.update(NCCL if host else {**NCCL, "NCCL_SOCKET_IFNAME": "=lo"})

    def news(self) -> dict[str, str]:
        """Return this member's new rendezvous keys, to be sent to its peers. Call from the script thread."""
        keys = [key for key in self._store.list_keys() if key not in self._shared]
        self._shared.update(keys)
        return {key: base64.b64encode(self._store.get(key)).decode() for key in keys}

    def learn(self, news: Mapping[str, str]) -> None:
        """Import a peer's rendezvous keys. Call from the script thread."""
        for key in news.keys() - self._shared:
            self._shared.add(key)
            self._store.set(key, base64.b64decode(news[key]))

    def form(self) -> None:
        """Create the process group and test both operations, which also makes NCCL open its connections."""
        self._backend = self._made()
        size, device = self._size, self._device
        table = torch.arange(size * size, dtype=torch.float32, device=device).view(size, size)
        found = torch.empty(size * size, dtype=torch.float32, device=device)
        self.gather(self.scatter(table[self._rank], [1] * size, [1] * size), found)
        if not torch.equal(found.view(size, size), table.T):
            raise RuntimeError("it has delivered other numbers than were sent")

    def scatter(self, value: Tensor, sends: Sequence[int], receives: Sequence[int]) -> Tensor:
        """Run an all-to-all: send ``sends[i]`` elements of the flat `value` to member i, and receive ``receives[i]``.

        Returns the received elements, concatenated in member order.
        """
        received = value.new_empty(sum(receives))
        self._living.alltoall_base(received, value, list(receives), list(sends), dist.AllToAllOptions()).wait()
        return received

    def gather(self, value: Tensor, into: Tensor) -> None:
        """Run an all-gather that writes every member's `value` to `into`, concatenated in member order."""
        self._living._allgather_base(into, value).wait()

    def abort(self) -> None:
        """Abort the operations in progress. Call from another thread; this may take seconds."""
        self._aborted = True
        if self._backend is not None:
            self._backend.abort()

    @property
    def _living(self) -> Any:
        if self._aborted:
            raise RuntimeError("it was aborted")
        return self._backend

    def _made(self) -> Any:
        given = self._store, self._rank, self._size
        if self._device.type == "cpu":
            return gloo(*given, PATIENCE, self._host or LOOPBACK)
        if self._device.type == "cuda":
            options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
            options._timeout, options.config.blocking = PATIENCE, 0  # non-blocking, so that forming can be aborted
            return dist.ProcessGroupNCCL(*given, options)
        return _plugin(self._device)(*given, PATIENCE)


def gloo(store: Any, rank: int, size: int, timeout: timedelta, host: str = LOOPBACK) -> Any:
    kind: Any = dist.ProcessGroupGloo
    options = kind._Options()
    options._devices, options._timeout, options._threads = [kind.create_device(hostname=host)], timeout, 1
    return kind(store, rank, size, options)


def _plugin(device: torch.device) -> Any:
    """Return the factory of the backend that the device's own package has registered, or None."""
    found = dist.Backend._plugins.get(dist.Backend.default_device_backend_map.get(device.type, "").upper())
    return None if found is None or found.extended_api else found.creator_fn
