"""The history of a simulated job, as `orch history` derives it from the committed events, and the checks on it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from orch_core.contracts.cluster_state import ClusterState
from orch_runtime.history.event_files import MergedEvents
from orch_runtime.history.grouping import group
from orch_runtime.history.incident import Incident
from tests.simulator.checks import hold

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation


class History:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.events = MergedEvents()

    def committed(self, old: ClusterState | None, new: ClusterState) -> None:
        self.events.add(new.numbered_events(0 if old is None else old.events_total))

    def incidents(self) -> list[Incident]:
        return group(self.events.in_order(), self.simulation.world.now)

    def check(self) -> None:
        """Check what must hold for the history of every job that has ended."""
        lost = [worker for incident in self.incidents() for worker in incident.lost_workers]
        hold(len(lost) == len({*lost}), f"the history loses no worker twice: {lost}")
