"""The entry points ``orch.launch:kubernetes`` and ``orch.launch:k8s``: `orch run --on kubernetes`."""

from collections.abc import Mapping

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand
from orch_core.hookspecs import hookimpl
from orch_launch_kubernetes.launcher import Kubernetes


@hookimpl
def orch_make_launcher(target: str, options: Mapping[str, str], agent: AgentCommand) -> Kubernetes:
    """Return a Kubernetes launcher. :mod:`orch_launch_kubernetes.manifests` lists the `options`."""
    if target:
        raise ConfigurationError(
            f"--on kubernetes:{target} is not known: choose a cluster with --on-opt context={target}, or a namespace "
            f"with --on-opt namespace={target}"
        )
    return Kubernetes(options, agent)
