"""One member's record of the optimizer state that it holds across views.

The rules are in :mod:`orch_runtime.protocol.sharding.optimizer_holders`. This module only keeps the record. Its caller,
the worker or the simulator, moves the tensors and uses :class:`OptimizerOwnership` as follows:

1. When a view begins, call `enter` and then `keep`.
2. When a training step begins, call `begin_step` and transfer the optimizer state that it lists. Then call `moved` and
   `keep`.
3. After an optimizer step, call `routes` and transfer the new parameter values that it lists.

`keep` returns the parameters whose optimizer state the caller must drop.
"""

from collections.abc import Callable, Collection, Iterable, Sequence

from orch_core.contracts.ids import Step
from orch_runtime.protocol.sharding.optimizer_holders import Holdings, pack, unpack, value_senders, without_surplus
from orch_runtime.protocol.sharding.unit_writers import share_of
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.view_plan import Plan

type Routes = dict[int, list[int]]  # by member: parameters


class OptimizerOwnership:
    """The parameters whose optimizer state this member holds, and the transfers that it takes part in.

    `sizes` has the size in bytes of each parameter whose optimizer state may be kept by only some members.

    If `of_blocks` is true, the object tracks blocks of partitioned weights instead, such as rows of an embedding table.
    There are two differences:

    * A worker begins with no blocks, because a joiner gets no gradients with which to keep them up to date.
    * Surplus copies are dropped as soon as a view begins. A worker that resumes from a checkpoint reports that it holds
      all blocks, but lacks the memory to load them all.
    """

    def __init__(self, sizes: Sequence[int], step_bytes: int | None = None, *, of_blocks: bool = False) -> None:
        self.sizes = sizes
        self.held = frozenset(() if of_blocks else range(len(sizes)))
        self.wanted: Sequence[Collection[int]] = ()  # the holders once all transfers of the view are complete
        self._step_bytes = step_bytes
        self._of_blocks = of_blocks
        self._plan: Plan | None = None
        self._holdings: Holdings | None = None
        self._begun = Step(-1)  # the newest step before which state has moved

    @property
    def all(self) -> str:
        """The bit mask, as text, with which a member reports that it holds the optimizer state of every parameter."""
        return pack(range(len(self.sizes)), len(self.sizes)) if self.sizes else ""

    @property
    def packed(self) -> str:
        """The parameters whose optimizer state this member holds, as the bit mask that it reports to other members."""
        return pack(self.held, len(self.sizes))

    @property
    def assigned(self) -> frozenset[int]:
        """The parameters whose optimizer state this member holds according to the record that all members share.

        The member may actually hold more (see `held`), if the view ended before it could drop surplus state.
        """
        assert self._plan is not None
        assert self._holdings is not None
        return self._holdings.held_by(self._plan.index)

    @property
    def holders(self) -> Sequence[Collection[int]]:
        """The indices of the members that hold each parameter's optimizer state, as agreed by all members."""
        return () if self._holdings is None else self._holdings.holders

    # ---------------------------------------------------------------- views

    def enter(self, plan: Plan, choose: Callable[[Sequence[Collection[int]]], Sequence[Collection[int]]]) -> None:
        """Plan which members keep the optimizer state of each parameter in a new view.

        `choose` is a function. It takes the members that now hold each parameter's state, and returns the members that
        should hold it. A leaving member also keeps its state until it exits, because another holder may die first.
        """
        reported = [unpack(text) if text else frozenset[int]() for text in plan.owned]
        at_once = plan.step == 0
        all_members = range(len(reported))
        held = [
            frozenset(all_members if at_once else (member for member in all_members if index in reported[member]))
            for index in range(len(self.sizes))
        ]
        leaving = {member for member, worker in enumerate(plan.view.workers) if worker in plan.view.leaving}
        wanted = [{*owners, *holders & leaving} for owners, holders in zip(choose(held), held, strict=True)]
        # A lagging holder of blocks is about to exit, so nobody may rely on its copies.
        if self._of_blocks and not any(reported[member] for member in plan.indices_of(plan.lagging)):
            held = without_surplus(held, wanted, are_loaded=plan.has_stepped)
        self.wanted = wanted
        self._holdings = Holdings(held, wanted, self.sizes, at_once=at_once, step_bytes=self._step_bytes)
        self._plan = plan

    def begin_step(self, step: Step, machine: Stepper) -> tuple[Routes, Routes] | None:
        """Return the transfers of optimizer state that this member takes part in before `step`.

        The result is a pair of dicts, (sends, receives). Each maps a peer's index to a list of parameter indices. The
        result is None if no member gains or drops optimizer state in this step.
        """
        plan = self._plan
        holdings = self._holdings
        if plan is None or holdings is None or holdings.settled or step <= max(plan.step, self._begun):
            return None  # some members may have begun the view's first step in an earlier view
        sends: Routes = {}
        receives: Routes = {}
        for transfer in holdings.begin_step():
            if transfer.source == plan.index:
                sends.setdefault(transfer.target, []).append(transfer.parameter)
            if transfer.target == plan.index:
                receives.setdefault(transfer.source, []).append(transfer.parameter)
        if sends or receives:
            machine.share.exchange(step)
        return sends, receives

    def moved(self, step: Step) -> None:
        """Record that this member has finished the transfers of optimizer state that were due before `step`.

        Call this and :meth:`keep` before loading the received state into the optimizer. If the view ends during the
        loading, the worker then still tells the next view that it holds that state.
        """
        assert self._holdings is not None
        self._begun = step
        self._holdings.moved()

    def keep(self, machine: Stepper) -> Collection[int]:
        """Return the parameters whose optimizer state this member must drop now, and record what it keeps.

        The record is also stored in `machine`, the worker's step state machine. Nothing is dropped after the view has
        ended, because the next view may already count on that state.
        """
        assert self._holdings is not None
        held = self.assigned
        machine.share.settle(machine.view, settled=self._holdings.settled)
        packed = pack(held, len(self.sizes))
        if held >= self.held:
            machine.share.own(packed)
        elif not machine.share.disown(machine.view, packed):
            return ()
        dropped = self.held - held
        self.held = held
        return dropped

    def have(self, step: Step, *, everything: bool) -> None:
        """Record that this worker has received the training state for the start of `step`.

        If `everything` is true, it came with the optimizer state of all parameters. Otherwise it came without any.
        """
        if step > 0:  # before the first step there is none
            self.held = frozenset(range(len(self.sizes)) if everything else ())

    # ---------------------------------------------------------------- what this member sends

    def routes(self, touched: Iterable[int], *, to_holders: bool = False) -> tuple[Routes, Routes]:
        """Return which new parameter values this member sends and receives after an optimizer step.

        `touched` lists the updated parameters. The result is a pair of dicts, (sends, receives). Each maps a peer's
        index to a list of parameter indices.

        Members that hold a parameter's optimizer state compute its new value themselves. If `to_holders` is true, they
        receive the sender's value anyway, because different hardware may compute slightly different values.
        """
        assert self._plan is not None
        assert self._holdings is not None
        me = self._plan.index
        holders = self._holdings.holders
        sends: Routes = {}
        receives: Routes = {}
        for index, sender in value_senders(holders, self.sizes, touched).items():
            up_to_date = {sender} if to_holders else holders[index]
            if sender == me:
                for member in {*range(len(self._plan.view.members))} - up_to_date:
                    sends.setdefault(member, []).append(index)
            elif me not in up_to_date:
                receives.setdefault(sender, []).append(index)
        return sends, receives

    def to_write(self) -> list[int]:
        """Return the parameters whose optimizer state this member writes to a checkpoint.

        Members that write to the same checkpoint storage divide the work, so that each state is written there once.
        """
        plan = self._plan
        holdings = self._holdings
        if plan is None or holdings is None:
            return sorted(self.held)
        stores = plan.stores or (1,) * len(plan.view.members)
        same_store = {member for member, store in enumerate(stores) if store == stores[plan.index]}
        workers = plan.view.workers
        holders = [[workers[member] for member in members & same_store] for members in holdings.holders]
        return share_of(plan.me, holders, self.sizes)
