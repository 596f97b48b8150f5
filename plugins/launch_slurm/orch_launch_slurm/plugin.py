"""The entry point ``orch.launch:slurm``: `orch run --on slurm`."""

from collections.abc import Mapping

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand
from orch_core.hookspecs import hookimpl
from orch_launch_slurm.launcher import Slurm


@hookimpl
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Slurm:
    """Return a Slurm launcher. `options` are long options of sbatch(1)."""
    if target:
        raise ConfigurationError(
            f"--on slurm:{target} is not known: choose a partition with --on-opt partition={target}"
        )
    return Slurm(options, agent)
