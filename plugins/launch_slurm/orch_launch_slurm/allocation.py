"""The launcher of `--on slurm:allocation`, which runs one agent on each node of the user's own Slurm job.

Each agent is a job step, so that it can be listed, stopped and lost by itself. A step outlives the node of the `srun`
that has created it. An agent has the name of its node, with a random suffix. Its step's name also has the run's ID, so
any host can find the steps of a run, and takes none for those of a run before a requeue.
"""

import functools
import os
import secrets
import shlex
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.launch import AgentCommand, AgentState, Launcher
from orch_launch_slurm import agent_script, job_variables
from orch_launch_slurm.commands import ENDED, Commands
from orch_launch_slurm.groups import SRUN
from orch_launch_slurm.job_list import NEVER, interval_s
from orch_launch_slurm.node_resources import NodeResources, sharing_warning
from orch_launch_slurm.options import container_options, default_grace_s

TARGET = "allocation"
#: The suffix of a resolved target whose nodes are unequal, so that each agent runs as many workers as its GPUs hold.
BY_GPUS = "/by-gpus"


@dataclass(frozen=True, slots=True)
class Step:
    """The job step of an agent. `id` is what `scancel` takes."""

    id: str
    node: str


class Allocation(Launcher):
    """A launcher for the running Slurm job `job_id`. An empty `job_id` selects the one in which this process runs."""

    def __init__(self, job_id: str, options: Mapping[str, str], agent: AgentCommand) -> None:
        self._job_id = job_id.removesuffix(BY_GPUS) or os.environ.get("SLURM_JOB_ID", "")
        self._is_by_gpus = job_id.endswith(BY_GPUS)
        self._agent = agent
        if not self._job_id:
            raise ConfigurationError(
                f"--on slurm:{TARGET} needs a Slurm job: run the command in an sbatch script or after salloc, or use "
                "--on slurm, which submits its own jobs"
            )
        self._container_options = container_options(options)
        if shutil.which("srun") is None:
            raise ConfigurationError(
                f"--on slurm:{TARGET} needs the program srun, which is not here: if the sbatch script runs in a "
                "container, replace #SBATCH --container-image with --on-opt container-image=IMAGE"
            )
        self._environment = {**os.environ, **agent.environment}
        self._commands = Commands(self._environment)
        self._outputs = agent_script.outputs_of(agent)
        self._started: dict[str, tuple[str, subprocess.Popen[bytes]]] = {}  # the node and the srun of each own agent
        self._starts = Counter[str]()  # by node
        self._nodes: Sequence[str] = ()  # those that the Slurm job still has
        self._steps: Mapping[str, Step] = {}  # by agent
        self._set_aside: Collection[str] = ()
        self._asked_at = self._changed_at = NEVER

    def resolved_target(self) -> str:
        return f"{TARGET}={self._job_id}{BY_GPUS if self._is_by_gpus else ''}"

    def room(self, workers: int) -> int:
        """Return the number of workers per agent that spreads `workers` over all nodes but the spares.

        If the workers have GPUs of their own only when they are spread unevenly, each agent follows its node's GPUs
        instead. :meth:`resolved_target` passes that choice on, and the result only makes orch ask for every node.
        """
        self._look()
        if len(self._nodes) <= self._agent.spares:
            raise ConfigurationError(
                f"Slurm job {self._job_id} has {len(self._nodes)} nodes, which leaves none for workers beside "
                f"{self._agent.spares} spare hosts: ask for more nodes"
                if self._nodes
                else f"Slurm job {self._job_id} is not running"
            )
        even_share = -(-workers // (len(self._nodes) - self._agent.spares))
        capacities = [self._capacity(node) for node in self._nodes]
        is_unequal = min(capacities) < max(capacities)
        self._is_by_gpus = is_unequal and min(capacities) < even_share and workers <= sum(capacities)
        if not self._is_by_gpus:
            return even_share
        agents = max(1, sum(map(bool, capacities)) - self._agent.spares)
        share = -(-workers // agents)
        reaches_all = -(-workers // share) >= agents
        return share if reaches_all else max(1, share - 1)

    def gpu_warnings(self, workers: int) -> Sequence[str]:
        self._look()
        if self._is_by_gpus:
            idle = ", ".join(node for node in self._nodes if not self._capacity(node))
            return [f"this job leaves {idle} idle, with too few GPUs for one worker"] if idle else []
        processes = workers * self._agent.procs_per_worker
        if not (short := [node for node in self._nodes if 0 < self._gpus(node) < processes]):
            return []
        return [sharing_warning(", ".join(short), processes, min(map(self._gpus, short)))]

    def neighbour(self) -> str:
        self._look()
        addresses = {row[0]: row[1] for row in self._commands.table("sinfo", "--Node", fields="No")}
        return next((addresses[node] for node in reversed(self._nodes) if node in addresses), "")

    def default_grace_s(self) -> float:
        return default_grace_s({}, self._commands.kill_wait_s)

    def take_over(self) -> None:
        """Check that Slurm answers on this node. An agent already has the environment of the batch script."""
        self._look()

    def exclude(self, machines: Collection[str]) -> None:
        self._set_aside = {*machines}

    def start(self, count: int, workers: int) -> None:
        """Start agents on nodes that have none. A Slurm job cannot get other nodes for those that it has lost."""
        for node in self._free_nodes()[:count]:
            name = f"{node}-{secrets.token_hex(2)}"
            self._outputs.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self._starts:
                self._resources.save(self._resources_file)
            with (self._outputs / f"{name}.out").open("ab") as output:  # srun's own errors
                srun = subprocess.Popen(
                    self._srun(name, node, workers),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    env=self._step_environment(),
                    start_new_session=True,
                )
            self._started[name] = node, srun
            self._starts[node] += 1
            self._expect_change()

    def agents(self) -> Mapping[str, AgentState]:
        starting = [*self._started]  # the caller must see even an agent that fails at once
        self._look()
        return dict.fromkeys(starting, AgentState.PENDING) | dict.fromkeys(self._steps, AgentState.RUNNING)

    def is_dead(self, name: str) -> bool:
        """Return whether the agent's step has ended, or Slurm has taken its node out of the job."""
        try:
            self._look()
            if name not in self._steps and time.monotonic() - self._asked_at > 1.0:  # it may be newer than the list
                self._asked_at = NEVER
                self._look()
        except OrchError:
            return False
        return name not in self._steps and name not in self._started and (self._outputs / f"{name}.out").exists()

    def stop(self, name: str) -> None:
        self._signal([name], "TERM")

    def preview(self, count: int, workers: int) -> str:
        return "\n".join(shlex.join(self._srun(f"{node}-NAME", node, workers)) for node in self._free_nodes()[:count])

    def close(self) -> None:
        """Kill the remaining agents, and leave the Slurm job to the rest of its batch script."""
        self._asked_at = NEVER
        self._signal([*self.agents()], "KILL")

    # ---------------------------------------------------------------- GPUs

    @functools.cached_property
    def _resources(self) -> NodeResources:
        try:
            return NodeResources.load(self._resources_file)
        except OSError, ValueError:
            return NodeResources.query(self._commands, self._job_id)

    @property
    def _resources_file(self) -> Path:
        """The record for launchers on other hosts, because Slurm may omit each node's GPUs once a node is lost."""
        return self._outputs / f"{self._step_prefix}{self._job_id}-resources.json"

    def _gpus(self, node: str) -> int:
        return self._resources.gpus.get(node, 0)

    def _capacity(self, node: str) -> int:
        """Return how many workers fit on `node` without sharing a GPU."""
        return self._gpus(node) // self._agent.procs_per_worker

    # ---------------------------------------------------------------- steps

    @functools.cached_property
    def _step_prefix(self) -> str:
        return f"orch-{agent_script.run_id(self._agent)}-"

    def _srun(self, name: str, node: str, workers: int) -> list[str]:
        room = self._capacity(node) if self._is_by_gpus else workers
        restore = job_variables.restoring_script(self._environment)
        script = f'exec >>"$0" 2>&1; {restore}; {agent_script.on_node(self._agent, shlex.quote(name), room)}'
        return [
            *SRUN.split(),
            *("--whole", "--quiet", f"--jobid={self._job_id}", f"--nodelist={node}"),
            *(f"--job-name={self._step_prefix}{name}", f"--chdir={agent_script.first_directory(self._agent)}"),
            *self._resources.srun_options(node),
            *self._container_options,
            *("sh", "-c", script, str(self._outputs / f"{name}.out")),
        ]

    def _step_environment(self) -> dict[str, str]:
        kept = job_variables.for_srun(self._environment)
        return {**self._commands.environment, **kept, **self._agent.environment}

    def _free_nodes(self) -> list[str]:
        """Return the nodes without an agent, beginning with those on which the fewest agents have been tried."""
        self._look()
        taken = {step.node for step in self._steps.values()} | {node for node, _ in self._started.values()}
        free = (node for node in self._nodes if node not in taken and node not in self._set_aside)
        usable = (node for node in free if not self._is_by_gpus or self._capacity(node))
        return sorted(usable, key=lambda node: (self._starts[node], -self._gpus(node)))

    def _signal(self, names: Sequence[str], signal_name: str) -> None:
        self._look()
        for name in names:
            if name in self._steps:  # --ctld, because scancel would wait for a lost node
                self._commands.run("scancel", "--quiet", "--ctld", f"--signal={signal_name}", self._steps[name].id)
            elif name in self._started:
                self._started[name][1].kill()

    def _look(self) -> None:
        """List the job's nodes and the run's steps again, if that is due. Raises OrchError."""
        if exited := [name for name, (_, srun) in self._started.items() if srun.poll() is not None]:
            self._expect_change()
        if time.monotonic() - self._asked_at < interval_s(self._changed_at):
            return
        jobs = self._commands.table("squeue", "--me", fields="AtN")
        held = next((nodes for one, state, nodes in jobs if one == self._job_id and state not in ENDED), "")
        nodes = self._commands.hostnames(held) if held else ()
        # Some releases still list the step of a lost node after they have removed that node from the job.
        steps = {
            name.removeprefix(self._step_prefix): Step(step, node)
            for step, node, name in self._commands.table("squeue", "--me", "--steps", fields="iNj")
            if name.startswith(self._step_prefix) and node in nodes
        }
        if (nodes, steps) != (self._nodes, self._steps):
            self._changed_at = time.monotonic()
        self._nodes = nodes
        self._steps = steps
        self._asked_at = time.monotonic()
        self._started = {name: one for name, one in self._started.items() if name not in exited and one[0] in nodes}

    def _expect_change(self) -> None:
        self._asked_at = NEVER
        self._changed_at = time.monotonic()
