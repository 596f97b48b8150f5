"""One member's optimizer state: of which parameters it is here, from view to view (``holdings`` has the rules).

Tensors, links and the strategy belong to the driver: the worker, or the simulator. It calls, in this order::

    enter(plan, choose), keep(machine)                                 a view begins
    begin_step(step, machine), [optimizer state], moved(step), keep(machine)    a step of the script begins
    routes(touched), [new values]                                      an optimizer was stepped

:meth:`keep` returns the parameters whose optimizer state the driver drops now.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TypeAlias

from orch_core.contracts.ids import Step
from orch_core.protocol.sharding.optimizer_holdings import Holdings, pack, speakers, unpack
from orch_core.protocol.worker.member import Plan
from orch_core.protocol.worker.stepper import Stepper

Routes: TypeAlias = dict[int, list[int]]  # by member: parameters


class Ownership:
    """`sizes`: bytes of each parameter that can have owners."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self._sizes = sizes
        self.held = frozenset(range(len(sizes)))
        self._plan: Plan | None = None
        self._holdings: Holdings | None = None
        self._begun = Step(-1)  # the newest step before which state has moved

    @property
    def all(self) -> str:
        """As a hello says it."""
        return pack(range(len(self._sizes)), len(self._sizes)) if self._sizes else ""

    @property
    def holders(self) -> Sequence[Collection[int]]:
        """The members that have each parameter's state, as all of them know it."""
        return () if self._holdings is None else self._holdings.holders

    # ---------------------------------------------------------------- views

    def enter(self, plan: Plan, choose: Callable[[Sequence[Collection[int]]], Sequence[Collection[int]]]) -> None:
        """A view begins. `choose`: who should have each parameter's state, given who has it. Who leaves keeps what it
        has until it is gone, because another one may die before that."""
        said = [unpack(text) if text else frozenset[int]() for text in plan.owned]
        at_once = plan.step == 0
        everybody = range(len(said))
        held = [
            frozenset(everybody if at_once else (member for member in everybody if index in said[member]))
            for index in range(len(self._sizes))
        ]
        leaving = {member for member, worker in enumerate(plan.view.workers) if worker in plan.view.leaving}
        wanted = [{*owners, *holders & leaving} for owners, holders in zip(choose(held), held, strict=True)]
        self._plan, self._holdings = plan, Holdings(held, wanted, self._sizes, at_once=at_once)

    def begin_step(self, step: Step, machine: Stepper) -> tuple[Routes, Routes] | None:
        """What state this member sends before this step of the script, and what it receives. None: nothing changes."""
        plan, holdings = self._plan, self._holdings
        if plan is None or holdings is None or holdings.settled or step <= max(plan.step, self._begun):
            return None  # where the view began, some members had begun this step before
        sends: Routes = {}
        receives: Routes = {}
        for transfer in holdings.begin_step():
            if transfer.source == plan.index:
                sends.setdefault(transfer.target, []).append(transfer.parameter)
            if transfer.target == plan.index:
                receives.setdefault(transfer.source, []).append(transfer.parameter)
        if sends or receives:
            machine.exchange(step)
        return sends, receives

    def moved(self, step: Step) -> None:
        """All of that has been sent, and is here. Call it, and :meth:`keep`, before installing what has come: if the
        view ends meanwhile, the next hello has to say that it is here."""
        assert self._holdings is not None
        self._begun = step
        self._holdings.moved()

    def keep(self, machine: Stepper) -> Collection[int]:
        """This member has what the view says, or will say so in its next hello. What it may drop, and no longer has."""
        assert self._plan is not None
        assert self._holdings is not None
        held = self._holdings.held_by(self._plan.index)
        machine.settle(settled=self._holdings.settled)
        text = pack(held, len(self._sizes))
        if held >= self.held:
            machine.owned = text
        elif not machine.disown(text):
            return ()
        dropped, self.held = self.held - held, held
        return dropped

    def have(self, step: Step, *, everything: bool) -> None:
        """State(`step`) has come, with the optimizer state of all parameters or of none."""
        if step > 0:  # before the first step there is none
            self.held = frozenset(range(len(self._sizes)) if everything else ())

    # ---------------------------------------------------------------- what this member sends

    def routes(self, touched: Iterable[int]) -> tuple[Routes, Routes]:
        """These parameters were updated by those that hold their state: which new values this member sends, and which
        it receives."""
        assert self._plan is not None
        assert self._holdings is not None
        me, holders = self._plan.index, self._holdings.holders
        sends: Routes = {}
        receives: Routes = {}
        for index, speaker in speakers(holders, self._sizes, touched).items():
            if speaker == me:
                for member in {*range(len(self._plan.view.members))} - holders[index]:
                    sends.setdefault(member, []).append(index)
            elif me not in holders[index]:
                receives.setdefault(speaker, []).append(index)
        return sends, receives

    def to_write(self) -> list[int]:
        """Whose state this member writes to a checkpoint. Those that see the same store write one together."""
        plan, holdings = self._plan, self._holdings
        if plan is None or holdings is None:
            return sorted(self.held)
        stores = plan.stores or (1,) * len(plan.view.members)
        mine = {member for member, store in enumerate(stores) if store == stores[plan.index]}
        writers = [min(members & mine, default=-1) for members in holdings.holders]
        return [index for index, writer in enumerate(writers) if writer == plan.index]
