"""The choice of how gradients travel in one view: over its TCP links, or through a process group (a *collective*).

Every view starts with TCP links. So when a worker dies, the interrupted step can finish without waiting for a new
process group. After the view's first step, the members create process groups in the background (see `formation.py`).
All members then switch to the groups at the same step.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from orch_core.contracts.address import host_of
from orch_runtime.dataplane.device import backends
from orch_runtime.dataplane.device.collective import Collective
from orch_runtime.dataplane.device.device_round import DeviceRound, Island
from orch_runtime.dataplane.device.formation import Formation, FormationHistory, Placement
from orch_runtime.dataplane.device.ordered_calls import OrderedCalls
from orch_runtime.dataplane.device.wait_thread import WaitThread
from orch_runtime.dataplane.reduce.rounds import Call, Operation, Round, RoundContext
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.protocol.sharding import reduction_routes
from orch_runtime.protocol.sharding.member_tree import together

PROVEN_BARRIERS = 1000  # a view that ends after this many barriers does not count as a failure of its collective

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TransportOptions:
    """The job's settings for gradient transport: the options ``--transport``, ``--overlap`` and ``--insecure``."""

    transport: str = "auto"
    overlap: str = "auto"
    insecure: bool = False
    agent: str = ""  # distinguishes this worker's agent from the other agents of its host
    shares_device: bool = False  # the script has collectives of its own: see `ordered_calls.py`
    device_uuid: str = ""  # of this process's accelerator; empty if it is unknown


def describe_transport(device: torch.device, transport: str = "auto") -> tuple[str, str]:
    """Return how workers on `device` would exchange gradients ("links" or a backend's name), and why.

    `transport` is the value of ``--transport``. This neither forms a group nor initializes the device.
    """
    if not _asks_for_collective(device, transport):
        return "links", "--transport is links" if transport == "links" else "they are the default on CPUs"
    if why := backends.why_not(device):
        return "links", why
    return backends.name_for(device), "for workers that have one agent and a device each; other workers use the links"


def _asks_for_collective(device: torch.device, transport: str) -> bool:
    return transport == "collective" or (transport == "auto" and device.type != "cpu")


class Transport:
    """The channel through which the members of one view all-reduce their gradients.

    It uses the TCP links at first, and switches to a ``torch.distributed`` process group once one is ready.

    `addresses` has the address of each member, or is empty if all are on one host. `before` is the previous view's
    transport.
    """

    def __init__(
        self,
        group: PeerGroup | None,
        device: torch.device,
        options: TransportOptions,
        addresses: Sequence[str] = (),
        before: Transport | None = None,
    ) -> None:
        self.group = group
        self.options = options
        self._device = device
        self._addresses = tuple(addresses)
        members = range(1 if group is None else group.members)
        names = [host_of(address) for address in addresses] or [""] * len(members)
        self.host_names = names  # by member
        self.hosts = together(names)
        self.barriers = 0
        self.filled: Sequence[int] = ()  # the buckets, in the order in which the latest backward pass has filled them
        self._wait_thread: WaitThread | None = None
        self._collective: Collective | None = None
        self._is_ordered = options.shares_device and device.type != "cpu"  # gloo's groups do not block each other
        self.ordered: OrderedCalls | None = None  # set while a collective is in use whose calls need an order
        self._island: Island | None = None  # set once collectives are in use
        self._history: FormationHistory = FormationHistory() if before is None else before._history
        if before is not None and before._addresses == self._addresses and before.barriers < PROVEN_BARRIERS:
            self._history.breaks += before.uses_collective
        else:
            self._history.breaks = 0
        self._formation: Formation | None = None  # set until all members have decided
        has_partners = len(members) > (1 if options.insecure else len(self.hosts))
        if group is not None and has_partners and _asks_for_collective(device, options.transport):
            known = addresses or [*map(str, members)]
            placement = Placement(group.me, known, names, options.agent, options.insecure, options.device_uuid)
            self._formation = Formation(placement, device, self._history)

    @property
    def uses_collective(self) -> bool:
        return self._island is not None

    @property
    def is_forming(self) -> bool:
        """Whether the members are still agreeing on their process groups, or creating them."""
        return self._formation is not None

    def round_trip_s(self) -> float:
        """Return the round-trip time of this member's longest link without queueing, or 0 if it is unknown."""
        return 0.0 if self.group is None or len(self.hosts) == 1 else self.group.ends.round_trip_s()

    def close(self) -> None:
        """Abort the process group and free the memory of pending all-reduces. Call this after closing the links."""
        self.abort_collective()
        if self._island is not None:
            self._island.close()

    # ---------------------------------------------------------------- a step

    def begin(self, context: RoundContext, buckets: Sequence[int]) -> None:
        """Prepare the all-reduces of one step. `buckets` has the indices of the gradient buckets.

        The caller must then call :meth:`round` exactly once for each of these buckets.
        """
        if self._island is not None and buckets:
            self._island.begin(context, buckets, self.filled)

    def end_passes(self) -> None:
        """Record that the script has finished this step's backward passes, and start orch's delayed NCCL calls.

        Those calls were delayed because they could deadlock with the script's own collective calls. The script now
        makes no such calls until the gradient exchange has ended.
        """
        if self.ordered is not None:
            self.ordered.stop_holding()

    def round(
        self, call: Call[Operation], context: RoundContext, ended: Callable[[Tensor], None]
    ) -> Round | DeviceRound:
        """Create an all-reduce without starting it. The thread that runs the network I/O starts it later.

        `call` has the operation and this member's input tensors. Call this from the thread that computed those tensors.
        `ended` is called with the result.
        """
        operation = call.operation
        if self._device.type == "cpu" and self._island is None:
            return Round(call, context, ended)
        if self.group is None:
            return Round(
                call, context, ended, torch.empty(operation.size, dtype=operation.added_in, device=self._device)
            )
        scheduler = self._island or self._wait_thread_for(self.group)
        return DeviceRound(call, context, ended, self._device, scheduler, pins=not self.is_forming)

    def padded(self, size: int) -> int:
        """Round up the element count `size`, so that a tensor splits evenly among the members of the process group."""
        members = 1 if self._island is None else len(self._island.members)
        return members * reduction_routes.width(size, members)

    def _wait_thread_for(self, group: PeerGroup) -> WaitThread:
        if self._wait_thread is None:
            self._wait_thread = WaitThread(self._device, group.callbacks)
            self._wait_thread.start()
            group.at_abort(self._wait_thread.close)
        return self._wait_thread

    # ---------------------------------------------------------------- forming a collective

    def formation_report(self) -> str:
        """Return this member's progress in creating a process group, to be sent to all at the end of the step."""
        return "" if self._formation is None else self._formation.report()

    def advance_formation(self, reports: Sequence[str]) -> None:
        """Read every member's progress in creating process groups, and start using the groups once they are ready."""
        self.barriers += 1
        if (formation := self._formation) is None:
            return
        assert self.group is not None
        formation.advance(reports)
        if formation.collective is not self._collective:
            self._collective = formation.collective
            self.group.at_abort(self.abort_collective)
        if self._is_ordered and self._collective is not None:
            self._collective.settle()  # its self-test must not overlap with the script's collectives
        if formation.is_over:
            self._formation = None
            if formation.has_collectives:
                wait_thread = self._wait_thread_for(self.group)
                if self._is_ordered and self._collective is not None:
                    wait_thread = self.ordered = OrderedCalls(self._device, self.group.callbacks, wait_thread)
                    wait_thread.start()
                    self.group.at_abort(wait_thread.close)
                self._island = Island(formation.islands, formation.island, formation.collective, wait_thread)
                logger.info("event=collective-in-use members=%d barriers=%d", len(formation.island), self.barriers)

    def abort_collective(self) -> None:
        """Abort the process group in the background. Any thread may call this, and it does not block."""
        if (collective := self._collective) is not None:
            collective.release()
        if (ordered := self.ordered) is not None:
            ordered.close()
