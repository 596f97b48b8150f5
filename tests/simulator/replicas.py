"""Replicas on mixed hardware: the real :class:`Lineage`, with a number that stands for the last bits of a state.

`Script.state` stays that of an undisturbed run. `Replica.rounding` is what the kernels have added to it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from orch_core.contracts.ids import Step
from orch_runtime.protocol.worker.lineage import Lineage, Stamp, number_of
from tests.simulator.checks import hold

if TYPE_CHECKING:
    from tests.simulator.worker import Worker

Said = tuple[Stamp, int]  # a stamp and the rounding of its state


class Replica:
    """One worker's hardware, and its effects on the state."""

    def __init__(self, worker: Worker) -> None:
        self.worker, self.hardware = worker, number_of(worker.member.hardware)
        self.lineage = Lineage(may_drift=bool(worker.simulation.swarm.align_every))
        self.rounding = self.hardware  # of the initial state
        self.has_ended = False

    @property
    def said(self) -> Said:
        return self.lineage.stamp, self.rounding

    def change(self, *cause: object) -> None:
        """Change the last bits, as this hardware does for `cause`. Without the option only the initial ones differ."""
        if self.lineage.may_drift:
            self.rounding = number_of(repr((self.rounding, self.hardware, cause)))

    def receive(self, said: Said, step: Step, barrier: tuple[Stamp, ...]) -> None:
        self.lineage.receive(said[0], self.hardware, step, barrier)
        self.rounding = said[1]

    def compare(self, members: Collection[Said]) -> None:
        """Check what the members have said, as a comparison does."""
        lineages = {stamp.lineage for stamp, _ in members}
        is_equal = len({(stamp.lineage, rounding) for stamp, rounding in members}) == len(lineages)
        hold(is_equal, f"members of one lineage differ without damage, so the job would roll back: {members}")

    def end(self) -> None:
        """Check a worker that runs the rest of its script."""
        self.has_ended = True
        replicas = (worker.script.replica for worker in self.worker.simulation.workers.values())
        hold(len({one.rounding for one in replicas if one.has_ended}) == 1, "all members end with the same bits")
