"""The parts of an agent with which a mode starts and supervises its processes."""

from orch_runtime import recovery_spans
from orch_runtime.agent.report.journals import Journals
from orch_runtime.agent.spawn import orphan_guardian
from orch_runtime.agent.spawn.environment import COLD_START, FOREIGN_VARIABLES, FORK_SERVER, worker_environment
from orch_runtime.agent.spawn.fork_client import NAME, ForkClient
from orch_runtime.agent.spawn.process import Child
from orch_runtime.agent.spawn.process_group import ProcessGroup, World
from orch_runtime.agent.worker_interface import Host, LocalWorkers, Situation
from orch_runtime.local import code_versions
