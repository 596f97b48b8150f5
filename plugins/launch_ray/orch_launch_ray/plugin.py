"""The entry point ``orch.launch:ray``: `orch run --on ray`."""

from collections.abc import Mapping

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand
from orch_core.hookspecs import hookimpl
from orch_launch_ray.helper_client import connected
from orch_launch_ray.launcher import Ray
from orch_launch_ray.options import read


@hookimpl
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Ray:
    """Return a Ray launcher. `options` give the cluster's address and the resources to reserve for each agent."""
    if target:
        raise ConfigurationError(f"--on ray:{target} is not known: choose a cluster with --on-opt address={target}")
    wanted = read(options)
    return Ray(connected(wanted.address), wanted, agent)
