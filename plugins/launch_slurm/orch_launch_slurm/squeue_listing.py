"""The user's Slurm jobs, as squeue lists them."""

from collections.abc import Mapping
from dataclasses import dataclass

from orch_core.contracts.launch import AgentState
from orch_launch_slurm.commands import Commands

WAITING = {"PD", "CF", "RD", "RF", "RH", "RQ"}
ENDING = {"CG", "SO"}  # the job's processes may still be running
ENDED = {"BF", "CA", "CD", "DL", "F", "NF", "OOM", "PR", "RV", "TO"}


@dataclass(frozen=True, slots=True)
class Job:
    """A Slurm job. `state` is one of the short codes of squeue(1), and `node` is "" until the job has started."""

    state: str
    node: str
    reason: str
    name: str

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED

    @property
    def agent_state(self) -> AgentState | None:
        """The state of the job's agent, or None if the job is ending or has ended. A suspended job may resume."""
        if self.state in ENDING | ENDED:
            return None
        return AgentState.PENDING if self.state in WAITING else AgentState.RUNNING


def list_jobs(commands: Commands) -> Mapping[str, Job]:
    """Return all of the user's jobs by number, including those that ended in the last few minutes (MinJobAge)."""
    return {number: Job(*rest) for number, *rest in commands.table("squeue", "--me", "--states=all", fields="itNrj")}
