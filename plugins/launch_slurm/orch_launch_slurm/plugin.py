"""The entry point ``orch.launch:slurm``: `orch run --on slurm` and `orch run --on slurm:allocation`."""

from collections.abc import Mapping

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, Launcher
from orch_core.hookspecs import hookimpl
from orch_launch_slurm.allocation import TARGET, Allocation
from orch_launch_slurm.launcher import Slurm


@hookimpl
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Launcher:
    """Return a Slurm launcher. `options` are long options of sbatch(1)."""
    kind, _, job_id = target.partition("=")
    if kind == TARGET:
        return Allocation(job_id, options, agent)
    if target:
        raise ConfigurationError(
            f"--on slurm:{target} is not known: choose a partition with --on-opt partition={target}, or use "
            f"--on slurm:{TARGET} in your own Slurm job"
        )
    return Slurm(options, agent)
