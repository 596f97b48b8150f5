"""Spreading of a job's agents over Slurm's nodes.

Slurm packs small jobs onto one node, and has no option that keeps two jobs apart. So the nodes with free processors and
GPUs are dealt out among the jobs that are submitted together, and each job excludes all nodes but its share. This is
only a preference: the launcher lifts the exclusion of a job that does not start soon although a node is free.
"""

import os
import socket
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

from orch_core.contracts.errors import OrchError
from orch_launch_slurm.commands import Commands, Job
from orch_launch_slurm.options import chooses_cpus, gpus, gpus_in

SLURMD_PORT = 6818
CONNECT_S = 1.0
PROBE_THREADS = 64
CPUS_PER_GPU = 4  # for a training process, its threads and its loaders; these are often two cores
GRES_COLUMNS = "--Format=NodeList:256,Gres:2048,GresUsed:2048"  # sinfo has no letter for the last one


@dataclass(frozen=True, slots=True)
class Node:
    """A node of the partitions that the agents are submitted to."""

    address: str
    idle_cpus: int  # 0 if Slurm knows that the node is down, or if it lacks the free GPUs for an agent
    cpus: int
    gpus: int  # 0 if that is unknown, or if agents ask for none
    is_in_service: bool  # it is neither down nor drained


class Placement:
    """The choice of processors to ask for, and of nodes to exclude, from one look at the cluster.

    `options` are the user's options of sbatch, and `set_aside` are nodes that must not get an agent.
    """

    def __init__(self, commands: Commands, options: Mapping[str, str], set_aside: Collection[str] = ()) -> None:
        self._commands = commands
        self._options = options
        self._set_aside = set_aside
        asked = options.get("partition") or commands.environment.get("SBATCH_PARTITION", "")
        self._partitions = asked.split(",") if asked else []

    def cpus_to_ask(self, processes: int) -> int | None:
        """Return `--cpus-per-task` for an agent, or None if the user or the site decides.

        That option switches off the site's DefCpuPerGPU, and sbatch refuses it together with `--cpus-per-gpu`. The
        number does not exceed the GPUs' share of any node, so that it rules out no node that has the GPUs.
        """
        wanted = gpus(self._options)
        if chooses_cpus(self._options) or (wanted and self._commands.has_job_default("DefCpuPerGPU", self._partitions)):
            return None
        shares = []
        with suppress(OrchError, ValueError):
            shares = [one.cpus * wanted // one.gpus for one in self._nodes.values() if 0 < wanted <= one.gpus]
        return max(processes, min([CPUS_PER_GPU * wanted, *shares]))

    def has_nodes(self, count: int) -> bool:
        """Return whether `count` different nodes could get an agent. True if sinfo shows none.

        A node that is out of service counts only if an agent fills it, since single jobs would then wait for it, too.
        """
        nodes = self._nodes
        unwanted = self.unwanted()
        wanted = gpus(self._options)
        if not any(node.gpus for node in nodes.values()):
            wanted = 0
        fit = [node for name, node in nodes.items() if node.gpus >= wanted and name not in unwanted]
        is_whole = self._options.get("exclusive") == ""
        return not nodes or sum(node.is_in_service or is_whole or node.gpus < 2 * wanted for node in fit) >= count

    def unwanted(self) -> Sequence[str]:
        """Return the nodes that every job must exclude: those that the user excludes, and those that are set aside."""
        known = {*self._nodes} if self._set_aside else set()  # sbatch refuses a name that is not a node's
        return [*self._excluded_by_user(), *sorted(known.intersection(self._set_aside))]

    def exclusions(self, count: int, cpus: int, jobs: Collection[Job]) -> Sequence[Sequence[str]]:
        """Return the nodes to exclude for each of `count` new jobs with `cpus` processors, next to the run's `jobs`."""
        if "nodelist" in self._options or "nodefile" in self._options:
            return [self.unwanted()] * count
        nodes = self._nodes
        unwanted = self.unwanted()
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
        """Return whether no node has room, so that a job would wait without its exclusion, too."""
        return not any(node.idle_cpus for node in self._nodes.values())

    def lasting_exclusion(self, jobs: Collection[Job]) -> tuple[Sequence[str], bool]:
        """Return the nodes that a waiting job must still exclude, and whether some of them may become usable."""
        lost = self._lost(self._nodes, jobs)
        return [*self.unwanted(), *lost], bool(lost or self._set_aside)

    @cached_property
    def _nodes(self) -> Mapping[str, Node]:
        return dict(self._read_nodes())

    def _read_nodes(self) -> Iterator[tuple[str, Node]]:
        wanted = gpus(self._options)
        lines = self._commands.run("sinfo", "--noheader", "--all", "--Node", GRES_COLUMNS) if wanted else ""
        rows = (row for line in lines.splitlines() if len(row := line.split()) == 3)
        counts = {name: (gpus_in(total), gpus_in(used)) for name, total, used in rows}
        for name, address, partition, state, cpus in self._commands.table("sinfo", "--Node", fields="NoPtC"):
            if partition.rstrip("*") in self._partitions if self._partitions else partition.endswith("*"):
                _, idle, other, total = map(int, cpus.split("/"))  # allocated/idle/other/total
                has, used = counts.get(name, (0, 0))
                is_unfit = "*" in state or (name in counts and has - used < wanted)
                yield (
                    name,
                    Node(address, 0 if is_unfit else idle, total, has, is_in_service=not other and "*" not in state),
                )

    def _excluded_by_user(self) -> Sequence[str]:
        given = self._options.get("exclude")
        if not given:
            return []
        return self._commands.hostnames(os.path.abspath(given) if "/" in given else given)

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
