"""The wait at the end of a job until its hosts have sent their checkpoints and files to the host that submitted it.

The hosts are released only afterwards.
"""

import logging
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import MAIN, slot_and_incarnation
from orch_core.contracts.launch import AgentState, Launcher
from orch_core.contracts.summary import Summary
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.cluster.output.status_lines import Holding
from orch_runtime.cluster.results.receiver import ResultReceiver
from orch_runtime.frontend.output import final_state
from orch_runtime.local.temporary_places import hosts_vanish
from orch_runtime.mode_traits import traits_of

EXIT_WAIT_S = 10.0  # time for agents to exit by themselves after the job
RESULTS_WAIT_S = 30.0  # more time for an agent that has results, but is not delivering them
POLL_S = 0.2

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Undelivered:
    """The checkpoints and saved files that remote hosts have failed to send to the host that submitted the job."""

    holdings: Mapping[str, Holding] = field(default_factory=dict)
    holders: Sequence[str] = ()  # those hosts that still run, and so must not be removed
    unheard: str = ""  # the main worker's host, if it has ended without any report
    complete_files: Collection[str] = ()  # that other hosts have sent

    def added_to(self, summary: Summary) -> Summary:
        """Return the job's `summary` with warnings about files that were not copied back from remote hosts.

        If a needed file is missing, the summary is marked as failed.
        """
        for host, holding in self.holdings.items():
            lost = [file for file in holding.files if holding.ran_end or file not in self.complete_files]
            if host in self.holders:
                text = (
                    f"the results on {host} have not reached this host, so orch leaves the job's hosts running: copy "
                    f"{', '.join(holding.places)} from there, and then remove the hosts"
                )
            elif lost:
                text = f"{host} has ended before it had sent {', '.join(lost)}: write the script's files to a volume"
            else:
                continue  # `final_state` decides whether a checkpoint is missing
            failed = final_state.failed(summary, text)
            summary = replace(summary, warnings=(*summary.warnings, text)) if failed is summary else failed
        if self.unheard:
            text = f"{self.unheard} has ended without a report on its results, so the script's files may be missing"
            summary = replace(summary, warnings=(*summary.warnings, text))
        return summary


def await_hosts(
    launcher: Launcher, outputs: RemoteLogs, receiver: ResultReceiver, state: ClusterState | None, wait_s: float
) -> Undelivered:
    """Wait for the remote agents of an ended job to send their checkpoints and saved files here, and to exit.

    Return a description of what has not arrived. The wait normally ends after `wait_s` seconds. It is extended while a
    transfer is running, or if a live host still has something to send.
    """
    since = time.monotonic()
    main_host = _main_host(state)
    while True:
        running = _running(launcher, outputs)
        held = {
            host: holding
            for host, holding in outputs.holdings.items()
            if not holding.is_delivered and host not in receiver.delivered
        }
        holders = [host for host in held if running is None or host in running]
        unheard = "" if main_host in (*outputs.holdings, *receiver.delivered) else main_host
        is_expected = holders or (unheard and (running is None or unheard in running))
        since = time.monotonic() if receiver.is_busy else since
        if running == [] or time.monotonic() >= since + wait_s + (RESULTS_WAIT_S if is_expected else 0.0):
            return Undelivered(held, holders, unheard, {*receiver.complete_files})
        time.sleep(POLL_S)


def with_final_checkpoint(summary: Summary, outputs: RemoteLogs) -> Summary:
    """Return the job's `summary`, updated with the final checkpoint that a remote agent has named in its output.

    If no agent has named one, or the agent's report is from an earlier step, return `summary` unchanged.
    """
    seen = None if outputs.record is None else outputs.record.summary
    is_news = seen is not None and seen.final_checkpoint and seen.steps >= summary.steps
    return replace(summary, final_checkpoint=seen.final_checkpoint) if seen is not None and is_news else summary


def _main_host(state: ClusterState | None) -> str:
    """Return the host whose output files must be fetched at the end of a job, or "" if there is none.

    That is the host on which the worker in slot `w0` completed the script. Nothing has to be fetched if the hosts'
    disks outlast the job, or if the script saves its files without orch.
    """
    if state is None or not hosts_vanish(state.job) or traits_of(state.job.mode).script_saves:
        return ""
    ended = (slot for slot in state.places if slot.worker in state.ended)
    return next((slot.host for slot in ended if slot_and_incarnation(slot.worker)[0] == MAIN), "")


def _running(launcher: Launcher, outputs: RemoteLogs) -> list[str] | None:
    """Return the names of an ended job's agents that are still running, according to a scheduler such as Slurm.

    Return None if the query fails. This also cancels agents that still wait in the scheduler's queue, and reads all new
    output of the agents.
    """
    try:
        agents = launcher.agents()
        for name in [name for name, state in agents.items() if state is AgentState.PENDING]:
            launcher.stop(name)
        if AgentState.RUNNING not in agents.values():
            launcher.collect()  # their last lines
        while outputs.read():
            pass
    except (OSError, OrchError) as error:
        logger.warning("event=agents-unknown why=%r", str(error))
        return None
    return [name for name, state in agents.items() if state is AgentState.RUNNING]
