"""Spreading of a job's agents over Slurm's nodes.

Slurm packs small jobs onto one node, and has no option that keeps two jobs apart. So the nodes with free processors are
dealt out among the jobs that are submitted together, and each job excludes all nodes but its share. This is only a
preference: the launcher lifts the exclusion of a job that does not start soon although a node is free.
"""

import os
import socket
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from orch_launch_slurm.commands import Commands, Job

SLURMD_PORT = 6818
CONNECT_S = 1.0
PROBE_THREADS = 64


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the partitions that the agents are submitted to."""

    address: str
    idle_cpus: int  # 0 if Slurm knows that the node is down


class Placement:
    """The choice of nodes to exclude for new agents. `options` are the user's options of sbatch."""

    def __init__(self, commands: Commands, options: Mapping[str, str]) -> None:
        self._commands, self._options = commands, options

    def exclusions(self, count: int, cpus: int, jobs: Collection[Job]) -> Sequence[Sequence[str]]:
        """Return the nodes to exclude for each of `count` new jobs with `cpus` processors, next to the run's `jobs`."""
        if "nodelist" in self._options or "nodefile" in self._options:
            return [()] * count
        nodes, unwanted = self._nodes(), self._excluded_by_user()
        load = Counter(job.node for job in jobs if not job.has_ended)
        usable = [name for name, node in nodes.items() if node.idle_cpus >= cpus and name not in unwanted]
        lost = self._lost(nodes, jobs) if sum(not load[name] for name in usable) < count else []
        usable = sorted((name for name in usable if name not in lost), key=lambda name: -nodes[name].idle_cpus)
        usable = usable or [name for name in nodes if name not in (*unwanted, *lost)]  # whichever becomes free
        if not usable:
            return [[*unwanted, *lost]] * count
        failed = {job.node for job in jobs if job.has_ended and job.state not in ("CD", "TO")}
        return [sorted({*nodes, *unwanted} - share) for share in deal(count, usable, load, failed)]

    def is_full(self) -> bool:
        """Return whether no node has a free processor, so that a job would wait without its exclusion, too."""
        return not any(node.idle_cpus for node in self._nodes().values())

    def lasting_exclusion(self, jobs: Collection[Job]) -> tuple[Sequence[str], bool]:
        """Return the nodes that a waiting job must still exclude, and whether a lost node is among them."""
        lost = self._lost(self._nodes(), jobs)
        return [*self._excluded_by_user(), *lost], bool(lost)

    def _nodes(self) -> Mapping[str, Node]:
        asked = self._options.get("partition") or self._commands.environment.get("SBATCH_PARTITION", "")
        return {
            name: Node(address, 0 if "*" in state else int(cpus.split("/")[1]))  # allocated/idle/other/total
            for name, address, partition, state, cpus in self._commands.table("sinfo", "--Node", fields="NoPtC")
            if (partition.rstrip("*") in asked.split(",") if asked else partition.endswith("*"))
        }

    def _excluded_by_user(self) -> Sequence[str]:
        given = self._options.get("exclude")
        if not given:
            return []
        return self._commands.run(
            "scontrol", "show", "hostnames", os.path.abspath(given) if "/" in given else given
        ).split()

    def _lost(self, nodes: Mapping[str, Node], jobs: Collection[Job]) -> Sequence[str]:
        """Return the nodes of running jobs whose slurmd does not accept a connection.

        Slurm keeps sending jobs to a dead node until SlurmdTimeout, five minutes by default. If no node answers, not
        even one without an agent, a firewall is the more likely cause, and no node counts as lost.
        """
        used = sorted({job.node for job in jobs if not job.has_ended} & nodes.keys())
        if not used:
            return []
        probed = [*used, *sorted(nodes.keys() - used, key=lambda name: -nodes[name].idle_cpus)[:1]]
        port = self._commands.setting("SlurmdPort", SLURMD_PORT)
        with ThreadPoolExecutor(PROBE_THREADS, "slurm-probe") as pool:
            answers = [*pool.map(lambda name: _accepts(nodes[name].address, port), probed)]
        return [name for name, answer in zip(used, answers, strict=False) if not answer] if any(answers) else []


def deal(count: int, nodes: Sequence[str], load: Mapping[str, int], failed: Collection[str]) -> Sequence[set[str]]:
    """Return the nodes that each of `count` new agents may use.

    Nodes with the fewest agents (`load`) come first, and among those the ones on which no agent has just `failed`.
    Shares overlap only if there are fewer nodes than agents.
    """
    ranks = {node: (load.get(node, 0), node in failed) for node in nodes}
    shares: list[set[str]] = []
    while len(shares) < count:
        lowest = min(ranks.values())
        best = [node for node in nodes if ranks[node] == lowest]
        hands = min(count - len(shares), len(best))
        shares += [{*best[first::hands]} for first in range(hands)]
        ranks |= dict.fromkeys(best, (lowest[0] + 1, lowest[1]))
    return shares


def _accepts(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), CONNECT_S).close()
    except OSError:
        return False
    return True
