"""The components with which an agent starts its child processes and collects their output.

This module imports little, so that the fork server can begin to import torch while the agent's own modules still load.
"""

import os
from collections.abc import Mapping

from orch_core.contracts.job import JobFile
from orch_runtime.agent.folder import JobFolder
from orch_runtime.agent.spawn.environment import COLD_START, environment, fork_server_environment, fork_server_program
from orch_runtime.agent.spawn.fork_client import ForkClient
from orch_runtime.agent.spawn.log_pump import LogPump
from orch_runtime.agent.spawn.process import Spawner
from orch_runtime.local import code_versions, known_secrets
from orch_runtime.mode_traits import traits_of


class Spawning:
    """An agent's spawner, log pump and fork server, with the environments of its processes.

    `network` has further variables for all processes. `may_fork` is false if the host runs no workers, or others than
    orch's own.

    Attributes:
        spec: The job's settings, with the code and arguments for new workers.
        shared: The environment of all processes.
        worker_variables: `shared`, with the variables that select the code for new workers.
    """

    def __init__(
        self, folder: JobFolder, job: JobFile, pump: LogPump, network: Mapping[str, str], *, may_fork: bool
    ) -> None:
        known_secrets.declare(job.spec.secrets)
        self.spec = job.spec
        self.pump = pump
        self.spawner = Spawner(folder.path)
        self.shared = {**environment(os.environ, job, folder), **network}
        self.worker_variables = self.shared | code_versions.variables(folder.path, job.spec.code, job.spec)
        self.fork_server: ForkClient | None = None
        if may_fork and traits_of(job.spec.mode).uses_protocol and COLD_START not in self.shared:
            self.fork_server = ForkClient(
                self.spawner,
                pump,
                folder.log_of("nursery"),
                lambda agent, control: fork_server_program(self.spec, agent, control),
                fork_server_environment(self.worker_variables, job.spec),
                lambda: None,
            )
