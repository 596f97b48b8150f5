"""Slurm's command-line programs, and the environment in which they run.

sbatch passes its environment on to the job, and all programs read options from it. The environment of a process inside
an allocation describes that allocation, so it must not reach the next job.
"""

import functools
import re
import subprocess
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable

ANSWER_S = 30.0
#: Variables that would hide jobs or nodes from orch, or change what a submission is.
INTERFERING = ("SQUEUE_*", "SCANCEL_*", "SINFO_*", "SBATCH_ARRAY_INX", "SBATCH_WAIT")
#: Variables that Slurm sets inside an allocation.
OF_ALLOCATION = (
    *("SLURM_*", "SLURMD_*", "SRUN_*", "SBATCH_MEM_BIND*", "PMI_*", "PMIX_*", "ENVIRONMENT", "HOSTNAME", "TMPDIR"),
    *("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK", "CUDA_MPS_*"),
)
#: Variables that tell the programs how to reach the cluster.
OF_CLUSTER = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS", "SLURM_JWT")


class Commands:
    """A runner of Slurm's programs, with `environment` cleared of what must not reach them."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        dropped = (*INTERFERING, *(OF_ALLOCATION if "SLURM_JOB_ID" in environment else ()))
        self.environment = {
            name: value
            for name, value in environment.items()
            if name in OF_CLUSTER or not any(fnmatchcase(name, pattern) for pattern in dropped)
        }

    def run(self, *command: str) -> str:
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

    def setting(self, name: str, default: int) -> int:
        """Return a number from the cluster's slurm.conf, or `default` if the cluster does not show it."""
        found = re.search(rf"^{name}\s*=\s*(\d+)", self._configuration, re.MULTILINE)
        return int(found[1]) if found else default

    @functools.cached_property
    def _configuration(self) -> str:
        try:
            return self.run("scontrol", "show", "config")
        except OrchError:
            return ""
