"""The parts of the agent with which a plugin, such as `orch torchrun`, starts and supervises its own workers."""

from orch_runtime.agent.report.journals import Journals
from orch_runtime.agent.spawn.environment import COLD_START, FOREIGN_VARIABLES, FORK_SERVER, worker_environment
from orch_runtime.agent.spawn.fork_client import NAME, ForkClient
from orch_runtime.agent.spawn.orphan_guardian import WORKER_MARKER
from orch_runtime.agent.spawn.process import Child
from orch_runtime.agent.spawn.process_group import ProcessGroup, World
from orch_runtime.agent.worker_interface import Host, LocalWorkers, Situation
from orch_runtime.local.code_versions import variables as code_variables
from orch_runtime.recovery_spans import export as export_recovery
