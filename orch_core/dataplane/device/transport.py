"""The choice of how gradients travel in one view: over its TCP links, or through a process group (a *collective*).

Every view starts with its links, so a step that a death has interrupted never waits for a collective to form. After the
first barrier, each *island* of members forms one in the background. Members report their progress in the barriers, so
all switch at the same step.

A collective is not encrypted. So an island is one host, or the whole view if the job runs with ``--insecure``.
"""

import json
import logging
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from orch_core.contracts.address import host_of
from orch_core.dataplane.device import collective
from orch_core.dataplane.device.collective import Collective
from orch_core.dataplane.device.device_rounds import DeviceRound, Island
from orch_core.dataplane.device.wait_thread import WaitThread
from orch_core.dataplane.reduce.rounds import Call, Operation, Round, RoundContext
from orch_core.dataplane.tensors.side_stream import SideStream
from orch_core.dataplane.wire.group import Group
from orch_core.protocol.sharding import reduction_routes

READY, FORMING = "ready", "forming"  # any other state is the reason why a member has no collective
FAILURES = 3  # after this many failed collectives, the same members use only their links
PROVEN = 1000  # a view that ends after this many barriers does not count as such a failure

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TransportOptions:
    """The job's settings for gradient transport: the options ``--transport``, ``--overlap`` and ``--insecure``."""

    transport: str = "auto"
    overlap: str = "auto"
    insecure: bool = False


class Transport:
    """The gradient transport of one view, which creates its rounds and switches to a collective once one has formed.

    `addresses` has the address of each member, or is empty if all are on one host. `before` is the previous view's
    transport.
    """

    def __init__(
        self,
        group: Group | None,
        device: torch.device,
        options: TransportOptions,
        addresses: Sequence[str] = (),
        before: "Transport | None" = None,
    ) -> None:
        self.group, self._device, self._options, self._addresses = group, device, options, tuple(addresses)
        self._names = [host_of(address) for address in addresses] or [""] * (1 if group is None else group.members)
        self.hosts = reduction_routes.together(self._names)
        self.barriers = 0
        self._islands = (tuple(range(len(self._names))),) if options.insecure else self.hosts
        self._island_members = next(island for island in self._islands if (0 if group is None else group.me) in island)
        self._wait_thread: WaitThread | None = None
        self._collective: Collective | None = None
        self._state = ""  # the collective's state, until all members have decided
        self._island: Island | None = None  # set once the collective is in use
        self._refused: str = "" if before is None else before._refused
        self._failures: int = 0
        if before is not None and before._addresses == self._addresses and before.barriers < PROVEN:
            self._failures = before._failures + (before._island is not None)

    @property
    def uses_collective(self) -> bool:
        return self._island is not None

    def close(self) -> None:
        """Release the memory of the waiting rounds after the group has been closed."""
        if self._island is not None:
            self._island.close()

    # ---------------------------------------------------------------- a step

    def begin(self, context: RoundContext, buckets: Sequence[int]) -> None:
        """Start a step in which each of `buckets` will have exactly one :meth:`round`."""
        if self._island is not None and buckets:
            self._island.begin(context, buckets)

    def round(
        self, call: Call[Operation], context: RoundContext, ended: Callable[[Tensor], None]
    ) -> Round | DeviceRound:
        """Create the round for `call`. Call from the thread that made the partial sums; the I/O thread starts the
        round.
        """
        operation = call.operation
        if self._device.type == "cpu" and self._island is None:
            return Round(call, context, ended)
        if self.group is None:
            return Round(
                call, context, ended, torch.empty(operation.size, dtype=operation.added_in, device=self._device)
            )
        return DeviceRound(call, context, ended, self._device, self._island or self._wait_thread_for(self.group))

    def _wait_thread_for(self, group: Group) -> WaitThread:
        if self._wait_thread is None:
            self._wait_thread = WaitThread(self._device, group.callbacks)
            self._wait_thread.start()
            group.at_abort(self._wait_thread.close)
        return self._wait_thread

    # ---------------------------------------------------------------- forming a collective

    def say(self) -> str:
        """Return this member's process-group status and new rendezvous keys, to be sent in the barrier."""
        state = self._state  # read first: if it is ready, the keys read afterwards are complete
        return state and json.dumps([state, {} if self._collective is None else self._collective.news()])

    def hear(self, said: Sequence[str]) -> None:
        """Process all members' statuses from a barrier: start forming a collective, switch to it, or give it up."""
        self.barriers += 1
        if self.barriers == 1 and self._is_wanted:
            self._begin_to_form()
        elif self._state:
            states, news = zip(*(json.loads(text or '["a member wants none", {}]') for text in said), strict=True)
            if self._collective is not None:
                for member in self._island_members:
                    self._collective.learn(news[member])
            if why := next((state for state in states if state not in (READY, FORMING)), ""):
                self._do_without(why)
            elif FORMING not in states:
                self._switch()

    @property
    def _is_wanted(self) -> bool:
        option = self._options.transport
        is_requested = option == "collective" or (option == "auto" and self._device.type != "cpu")
        return is_requested and any(len(island) > 1 for island in self._islands)

    def _begin_to_form(self) -> None:
        assert self.group is not None
        me, members = self.group.me, self._island_members
        why = f"it has failed {FAILURES} times" if self._failures >= FAILURES else collective.why_not(self._device)
        self._state = why or (READY if len(members) == 1 else FORMING)
        if self._state == FORMING:
            host = self._names[me] if self._options.insecure else ""
            self._collective = Collective(members.index(me), len(members), self._device, host)
            self.group.at_abort(self.let_go)
            threading.Thread(target=self._form, args=[self._collective], name="orch-forms", daemon=True).start()

    def _form(self, made: Collective) -> None:
        try:
            SideStream(self._device)
            made.form()
            state = READY
        except Exception as error:  # noqa: BLE001 - whatever a backend raises, the links still work
            state = " ".join(str(error).split())[:300] or type(error).__name__
        if self._collective is made:
            self._state = state
        else:
            made.abort()

    def _switch(self) -> None:
        assert self.group is not None
        self._state, self._island = (
            "",
            Island(self._islands, self._island_members, self._collective, self._wait_thread_for(self.group)),
        )
        logger.info("event=collective-in-use members=%d barriers=%d", len(self._island_members), self.barriers)

    def _do_without(self, why: str) -> None:
        assert self.group is not None
        self.let_go()
        if not self.group.me and not self._refused:
            said = f"gradients go through the host's memory, because the workers have no collective: {why}"
            print(f"orch: {said}; see docs/gpus.md", file=sys.stderr, flush=True)
        self._state, self._refused = "", why

    def let_go(self) -> None:
        """Abort the collective in the background. Any thread may call this, and it does not block."""
        made, self._collective = self._collective, None
        if made is not None:
            threading.Thread(target=made.abort, name="orch-aborts", daemon=True).start()
