"""A worker's side of state that only some members hold and update, and that moves between them when the view changes.

The state consists of numbered *units*, each of which has its own owners. A unit is the optimizer state of a parameter
(:mod:`.parameter_owners`), or a block of partitioned weights (:mod:`.block_owners`).
:mod:`orch_runtime.protocol.worker.optimizer_ownership` tracks which members hold which units.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from orch_core import failpoints
from orch_core.contracts.address import split
from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Step, is_server
from orch_core.contracts.sync import Keeper
from orch_runtime.dataplane.wire.peer_group import Blob, PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Kind
from orch_runtime.protocol.worker.optimizer_ownership import OptimizerOwnership
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.view.control_bridge import ControlBridge

#: A function like :meth:`GradientSync.owners`.
type Place = Callable[[Sequence[int], Sequence[Keeper], Sequence[Collection[int]]], Sequence[Collection[int]]]


class Owners(ABC):
    """The base class that manages a worker's share of distributed state, which only some members hold and update.

    The state consists of parts, called *units*: one parameter's optimizer state, or one block of partitioned weights.
    The function `place` chooses the members that own each unit. It comes from the sync strategy `strategy_name`.

    Attributes:
        names: The names of all units, including those on other members.
        touched: Numbers that identify what the last ``optimizer.step()`` has updated. All members must agree on them.
    """

    def __init__(
        self,
        names: Collection[str],
        ownership: OptimizerOwnership,
        place: Place,
        strategy_name: str,
        bridge: ControlBridge,
    ) -> None:
        self.names = frozenset(names)
        self.touched: Sequence[int] = ()
        self._ownership = ownership
        self._place = place
        self._strategy_name = strategy_name
        self._bridge = bridge
        self._groups: list[tuple[dict[str, Any], list[Tensor]]] = []  # of the optimizer that is being stepped
        if self.names:
            with bridge as stepper:
                stepper.share.own(ownership.packed)

    @property
    def all(self) -> str:
        """The set of all parts of the distributed state, encoded as when members announce what they hold."""
        return self._ownership.all

    # ---------------------------------------------------------------- optimizer steps

    def leave_out(self, optimizer: Optimizer, is_left_out: Callable[[Tensor], bool]) -> None:
        """Remove some parameters from the optimizer's groups until :meth:`put_back`, so that its step skips them."""
        self.put_back()
        self._groups = [(group, group["params"]) for group in optimizer.param_groups]
        for group, parameters in self._groups:
            group["params"] = [parameter for parameter in parameters if not is_left_out(parameter)]

    def put_back(self) -> None:
        """Put all parameters back into the optimizer's parameter groups.

        During `optimizer.step()`, the parameters that other members update are removed from the groups. Without this
        call, they would stay removed after an exception in `step()`.
        """
        for group, parameters in self._groups:
            group["params"] = parameters
        self._groups = []

    @abstractmethod
    def exchange(self, group: PeerGroup | None, step: Step, mark: int) -> None:
        """Send and receive the values that all members need after an optimizer step. Raises ViewBroken."""

    @abstractmethod
    def values(self) -> tuple[Tensor, ...]:
        """Return copies of the updated values that the members have exchanged after the last optimizer step.

        They are meant for a joiner, which takes no part in that exchange.
        """

    @abstractmethod
    def take(self, values: Sequence[Tensor]) -> None:
        """Install the results of an optimizer step on a joiner. `values` comes from a member's :meth:`values`."""

    # ---------------------------------------------------------------- views

    def enter(self, plan: Plan) -> None:
        """Decide which members own each part of the distributed state in a new view.

        Then drop the parts that this worker no longer has to hold.
        """
        if self.names:
            self._ownership.enter(plan, lambda held: self._choose(plan, held))
            self._keep()

    def _choose(self, plan: Plan, held: Sequence[Collection[int]]) -> Sequence[Collection[int]]:
        """Ask the sync strategy which members should own each part of the distributed state, and return its answer.

        `held` lists, for each part, the members that have it now. Raises StrategyError for an invalid answer.
        """
        leaving = plan.view.leaving
        keepers = [
            Keeper(
                member.address and split(member.address)[0],  # the worker of a standalone job has no address
                serves=is_server(member.worker),
                leaves=member.worker in leaving,
                has_loaded=plan.has_stepped,
            )
            for member in plan.view.members
        ]
        wanted = self._place(self._ownership.sizes, keepers, held)
        if len(wanted) != len(held) or not all(members and {*members} <= {*range(len(keepers))} for members in wanted):
            raise StrategyError(
                f"strategy {self._strategy_name}: {self._place.__name__}() must name at least one of the "
                f"{len(keepers)} members for each of the {len(held)} parameters or blocks"
            )
        return wanted

    def begin_step(self, step: Step, group: PeerGroup | None) -> None:
        """Transfer the optimizer state or weights that are due to move to other members at the start of `step`.

        Raises ViewBroken if the transfer is interrupted.
        """
        with self._bridge as stepper:
            routes = self._ownership.begin_step(step, stepper)
        if routes is None:
            return
        sends, receives = routes
        received: dict[int, Blob] = {}
        if group is not None and (sends or receives):
            packed = {member: Blob.joined([self.export(index) for index in which]) for member, which in sends.items()}
            received = group.exchange_blobs(Kind.OWNED, step, packed, receives)
        self._ownership.moved(step)
        self._keep()
        for member, blob in received.items():
            for index, unit in zip(receives[member], blob.split(), strict=True):
                self._install(index, unit)
                failpoints.reach("owned-received", step)

    def _keep(self) -> None:
        """Drop the parts of the distributed state that this worker no longer needs, and report the remaining size."""
        with self._bridge as stepper:
            dropped = self._ownership.keep(stepper)
        self._bridge.tell(owned_bytes=sum(self._ownership.sizes[index] for index in self._ownership.held))
        for index in dropped:
            self._drop(index)

    def have(self, step: Step, *, everything: bool) -> None:
        """Record that this worker has received the training state for `step`.

        Some parts of the state are normally held by only a few members. If `everything` is true, the worker has
        received all of those parts. Otherwise it has received none of them.
        """
        self._ownership.have(step, everything=everything)

    @abstractmethod
    def _install(self, index: int, blob: Blob) -> None:
        """Install part `index` of the distributed state from `blob`, the result of another member's :meth:`export`."""

    @abstractmethod
    def _drop(self, index: int) -> None:
        """Delete this worker's copy of part `index` of the distributed state."""

    # ---------------------------------------------------------------- checkpoints and comparisons

    @abstractmethod
    def export(self, index: int) -> Blob:
        """Serialize part `index` of the distributed state: one parameter's optimizer state, or one block of weights.

        The tensors are not copied. The second item of the result's header is the name of the part.
        """

    def to_write(self) -> list[Blob]:
        """Return the serialized parts of the distributed state that this member must write to a checkpoint."""
        return [self.export(index) for index in self._ownership.to_write() if self._is_loaded(index)]

    def spare(self) -> list[Blob]:
        """Return this member's serialized copies of the parts of the state that other members write to a checkpoint."""
        indices = self._ownership.held.difference(self._ownership.to_write())
        return [self.export(index) for index in sorted(indices) if self._is_loaded(index)]

    def _is_loaded(self, index: int) -> bool:
        """Return whether this worker has the current values of part `index` of the distributed state in memory."""
        return index in self._ownership.held

    @abstractmethod
    def digests(self, *, is_thorough: bool) -> list[int]:
        """Return checksums of parts of the distributed state, with which the members compare their copies.

        A part that this worker does not hold has `NOT_HERE` in place of a checksum. Unless `is_thorough` is true, so
        may parts that would take too long to hash.
        """

    @abstractmethod
    def entries(self) -> list[str]:
        """Return a readable name for each piece of state that :meth:`digests` computes a checksum of.

        Error messages use these names to say which state differs between members.
        """
