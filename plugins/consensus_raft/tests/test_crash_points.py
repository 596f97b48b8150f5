"""A group grows from one voter to two and shrinks again, with a crash at each effect boundary in turn.

As in a job, the founder restarts with `joins` as soon as it has committed anything.
"""

import itertools

import pytest

from changing_groups import ChangingCluster, Churn
from orch_consensus_raft.events import AddLearner, Effect, Persist, Promote, Remove, Request, Send, Transfer
from orch_consensus_raft.node import Node
from simulation import Faults, Process

STEP_S, MAX_STEPS = 0.02, 500


class CrashesOnce(ChangingCluster):
    """A simulation in which one process, or `both`, crash at the effect boundary with the number `point`."""

    def __init__(self, point: int, *, both: bool) -> None:
        self.boundaries_left, self._both = point, both
        super().__init__(point, 1, Faults(down_s=0.1, disk_s=0.005), Churn(), Node)
        self.churn = None
        self.add_process()

    def end_with(self, survivor: str) -> None:
        """Add and promote c1, and then remove the voter that is not `survivor`, with a proposal before each request."""
        for _ in range(MAX_STEPS):
            if self.history.changes == 3:
                return
            for me, process in self.processes.items():
                self.propose(me)
                if process.leads is not None:
                    self.post(me, self._next_request(self.node(me), survivor), 0.0)
            self.advance(STEP_S)
        pytest.fail(f"the group is stuck at {self.history.configuration}")

    def _next_request(self, leader: Node, survivor: str) -> Request:
        if self.history.changes == 0:
            return AddLearner(leader.term, "c1", "c1:1", {"c0": "c0:1"})
        if self.history.changes == 1:
            return Promote(leader.term, "c1")
        if leader.id != survivor:
            return Transfer(leader.term, survivor)
        return Remove(leader.term, "c1" if survivor == "c0" else "c0")

    def _crashes(self, process: Process, effect: Effect) -> bool:
        self.boundaries_left -= isinstance(effect, Send | Persist)
        if self.boundaries_left or not isinstance(effect, Send | Persist):
            return False
        for me in self.ids if self._both else (process.id,):
            self.crash_and_restart(me)
        return True


@pytest.mark.slow
@pytest.mark.parametrize("survivor", ["c0", "c1"])
@pytest.mark.parametrize("both", [False, True], ids=["one crashes", "both crash"])
def test_a_group_grows_and_shrinks_whenever_it_crashes(survivor: str, both: bool) -> None:
    for point in itertools.count(1):
        cluster = CrashesOnce(point, both=both)
        cluster.end_with(survivor)
        if cluster.boundaries_left > 0:
            break
        cluster.advance(1.0)
        assert list(cluster.history.configuration.members) == [survivor]
        cluster.check_agreement()
        assert cluster.checked_liveness
    assert point > 50
