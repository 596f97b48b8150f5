"""The functions from which a plugin, such as `orch torchrun`, builds the leader's decisions. None performs I/O."""

from orch_core.contracts.host_messages import HostFailure
from orch_runtime.messages.status import ProcessState, Progress, WorkerProgress
from orch_runtime.protocol.agent.worker_restarts import (
    FIRST_DELAY_S,
    FORGIVING_STEPS,
    LONGEST_DELAY_S,
    WINDOW_S,
    Intent,
    Process,
)
from orch_runtime.protocol.checkpoint.names import name_of
from orch_runtime.protocol.exit_codes import cause_of, how_it_ended
from orch_runtime.protocol.leader.bad_hosts import MEMORY_S as HOST_MEMORY_S
from orch_runtime.protocol.leader.bad_hosts import Capacity, Verdict, machine_of, may_get_workers, set_aside
from orch_runtime.protocol.leader.bad_hosts import judge as judge_failure
from orch_runtime.protocol.leader.bad_hosts import review as review_hosts
from orch_runtime.protocol.leader.dashboard_placement import choose as place_dashboard
from orch_runtime.protocol.leader.failure_detector import SILENCE_S, STALE_S, Observed
from orch_runtime.protocol.leader.fleet_placement import choose as place_fleet
from orch_runtime.protocol.leader.hang_detector import next_report_s
from orch_runtime.protocol.leader.next_cluster_state import NextClusterState
from orch_runtime.protocol.leader.next_cluster_state import command as apply_command
from orch_runtime.protocol.leader.pluggable_rules import Rules
from orch_runtime.protocol.leader.slot_assignment import LOST_S, heard_agents
