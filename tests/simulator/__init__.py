"""The simulator: runs the real protocol code in virtual time, with random faults that all follow from one seed.

``Simulation(seed).run()`` runs one random job; ``python -m tests.simulator --seeds N`` many. What is real:
`Member`, `Stepper`, `cluster.decide`, `children.reconcile`, `deal`, `feeding`, the leader's clock. What is modelled:
processes, links, the script's thread, and consensus, which is replaced by its guarantees.
"""

from tests.simulator.simulation import Outcome, Simulation
from tests.simulator.swarm import Swarm
from tests.simulator.world import Violation

__all__ = ["Outcome", "Simulation", "Swarm", "Violation"]
