"""Slurm's command-line programs, the environment in which they run, and the user's jobs as squeue lists them.

sbatch passes its environment on to the job, and all programs read options from it. The environment of a process inside
an allocation describes that allocation, so it must not reach the next job.
"""

import functools
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable
from orch_core.contracts.launch import AgentState

ANSWER_S = 30.0
KILL_WAIT_S = 30  # Slurm's default time from SIGTERM to SIGKILL
#: Variables that would hide jobs or nodes from orch, or change what a submission is.
INTERFERING = ("SQUEUE_*", "SCANCEL_*", "SINFO_*", "SBATCH_ARRAY_INX", "SBATCH_WAIT")
#: Variables that Slurm sets inside an allocation.
OF_ALLOCATION = (
    *("SLURM_*", "SLURMD_*", "SRUN_*", "SBATCH_MEM_BIND*", "PMI_*", "PMIX_*", "ENVIRONMENT", "HOSTNAME", "TMPDIR"),
    *("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK", "CUDA_MPS_*"),
)
#: Variables that tell the programs how to reach the cluster.
OF_CLUSTER = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS", "SLURM_JWT")
#: The states of a job, as short codes of squeue(1).
WAITING = {"PD", "CF", "RD", "RF", "RH", "RQ"}
ENDING = {"CG", "SO"}  # the job's processes may still be running
ENDED = {"BF", "CA", "CD", "DL", "F", "NF", "OOM", "PR", "RV", "TO"}


class Commands:
    """A runner of Slurm's programs, with `environment` cleared of what must not reach them."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        dropped = (*INTERFERING, *(OF_ALLOCATION if "SLURM_JOB_ID" in environment else ()))
        self.environment = {
            name: value
            for name, value in environment.items()
            if name in OF_CLUSTER or not any(fnmatchcase(name, pattern) for pattern in dropped)
        }

    def run(self, *command: str, folder: Path | None = None) -> str:
        """Run a program and return its output. Raises ConfigurationError if it fails, and Unreachable on a timeout."""
        try:
            done = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=ANSWER_S,
                check=False,
                env=self.environment,
                cwd=folder,
            )
        except subprocess.TimeoutExpired as error:
            raise Unreachable(f"{command[0]} does not answer") from error
        except OSError as error:
            raise ConfigurationError(f"{command[0]} cannot be run: {error.strerror}") from error
        if done.returncode:
            raise ConfigurationError(f"{command[0]} says: {' '.join(done.stderr.split())}")
        return done.stdout

    def table(self, program: str, *options: str, fields: str) -> Sequence[Sequence[str]]:
        """Return the rows that squeue or sinfo prints, including hidden partitions, with one letter per column."""
        columns = "|".join(f"%{letter}" for letter in fields)
        lines = self.run(program, "--noheader", "--all", *options, f"--format={columns}").splitlines()
        rows = (line.strip().split("|", len(fields) - 1) for line in lines)
        return [row for row in rows if len(row) == len(fields)]

    def hostnames(self, nodes: str) -> Sequence[str]:
        """Return the names in a list of nodes such as `n[1-4],m`, or in a file. This does not ask the controller."""
        return self.run("scontrol", "show", "hostnames", nodes).split()

    def setting(self, name: str, default: int) -> int:
        """Return a number from the cluster's slurm.conf, or `default` if the cluster does not show it."""
        found = re.search(rf"^{name}\s*=\s*(\d+)", self._configuration, re.MULTILINE)
        return int(found[1]) if found else default

    @property
    def kill_wait_s(self) -> int:
        """The cluster's time from SIGTERM to SIGKILL."""
        return self.setting("KillWait", KILL_WAIT_S)

    @property
    def preempts(self) -> bool:
        """Whether the cluster may preempt jobs."""
        return bool(re.search(r"^PreemptType\s*=\s*preempt/(?!none)", self._configuration, re.MULTILINE))

    def has_job_default(self, name: str, partitions: Sequence[str]) -> bool:
        """Return whether the site sets a default such as DefCpuPerGPU in all `partitions`, or in its default one."""
        default = re.compile(rf"\bJobDefaults\s*=\s*\S*\b{name}=[1-9]")
        words = {f"PartitionName={partition}" for partition in partitions} or {"Default=YES"}
        chosen = [line for line in self._partitions.splitlines() if not words.isdisjoint(line.split())]
        return bool(default.search(self._configuration) or (chosen and all(map(default.search, chosen))))

    @functools.cached_property
    def _configuration(self) -> str:
        return self._show("config")

    @functools.cached_property
    def _partitions(self) -> str:
        return self._show("partition", "--oneliner", "--all")

    def _show(self, *words: str) -> str:
        try:
            return self.run("scontrol", "show", *words)
        except OrchError:
            return ""


@dataclass(frozen=True, slots=True)
class Job:
    """A Slurm job. `state` is one of the short codes of squeue(1), and `node` is "" until the job has started."""

    state: str
    node: str
    reason: str
    name: str

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED

    @property
    def is_running(self) -> bool:
        return self.agent_state is AgentState.RUNNING

    @property
    def agent_state(self) -> AgentState | None:
        """The state of the job's agent, or None if the job is ending or has ended. A suspended job may resume."""
        if self.state in ENDING | ENDED:
            return None
        return AgentState.PENDING if self.state in WAITING else AgentState.RUNNING


def list_jobs(commands: Commands) -> Mapping[str, Job]:
    """Return all of the user's jobs by number, including those that ended in the last few minutes (MinJobAge)."""
    return {number: Job(*rest) for number, *rest in commands.table("squeue", "--me", "--states=all", fields="itNrj")}
