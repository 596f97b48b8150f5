"""The `orch torchrun` command that messages suggest for a script that `orch run` cannot train."""

import shlex
from collections.abc import Sequence

from orch_core import plugins
from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.job import JobSpec
from orch_core.extras import EXTRAS, install_command

PLUGIN = ("command", "torchrun")


def for_arguments(arguments: Sequence[str]) -> str:
    """Return the command with these arguments, preceded by one that installs the plugin if it is missing."""
    command = shlex.join(["orch", "torchrun", *arguments])
    if any((plugin.kind, plugin.name) == PLUGIN for plugin in plugins.installed().available()):
        return command
    return f"{install_command(EXTRAS[PLUGIN])} && {command}"


def after_failure(spec: JobSpec, failure: Failure) -> str:
    """Return the way out if the leader has ended a job because its workers differ, or else "".

    A worker adds the way out to its own refusals, and knows more about the script: see `worker.refusals`.
    """
    differ = failure.kind == "drift" or (failure.kind == "configuration" and failure.step is not None)
    if not differ or failure.exception:
        return ""
    return f"unless the script calls orch.init(), this runs it unchanged: {for_job(spec, spec.per_worker_batches or 1)}"


def for_job(spec: JobSpec, processes: int = 0) -> str:
    """Return the `orch torchrun` command for a job's script and hosts, by default with a process for each worker."""
    processes = (spec.wrapper and spec.wrapper.processes) or processes or spec.workers
    if (cluster := spec.cluster) is None:
        where = ["--nproc-per-node", str(processes)]
    else:
        per_host = max(count for count in range(1, cluster.per_host + 1) if processes % count == 0)
        where = ["--nnodes", str(processes // per_host), "--nproc-per-node", str(per_host), "--on", str(cluster)]
        where += [word for name, value in cluster.options.items() for word in ("--on-opt", f"{name}={value}")]
        where += ["--send-folder"] if cluster.code else []
        where += ["--agent-prefix", shlex.join(cluster.agent_prefix)] if cluster.agent_prefix else []
        where += ["--agent-python", cluster.agent_python] if cluster.agent_python else []
    where += [word for name in spec.variables for word in ("--env", name)]  # the values must not reach logs
    where += [word for name in spec.secrets for word in ("--secret", name)]
    if spec.wrapper is not None:
        return for_arguments([*where, *spec.wrapper.words, *spec.args])
    script = f"./{spec.script}" if spec.script.startswith("-") else spec.script
    return for_arguments([*where, *(["-m"] if spec.module else []), script, *spec.args])
