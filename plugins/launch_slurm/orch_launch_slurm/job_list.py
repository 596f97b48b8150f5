"""The Slurm jobs of one run of an orch job, as squeue last showed them, and the requests that end them."""

import logging
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from orch_core.contracts.errors import OrchError
from orch_launch_slurm import groups
from orch_launch_slurm.commands import Commands, Job, list_jobs
from orch_launch_slurm.groups import Groups, job_of

PREFIX = "slurm-"  # of an agent's name; its ID follows
NEVER = float("-inf")
ASK_S = 3.0  # polling more often would burden the Slurm controller
QUIET_S = 60.0  # the interval grows by ASK_S for each QUIET_S without a change
SLOWEST = 10  # the longest interval, in units of ASK_S
PREEMPTION_ASK_S = 10.0

logger = logging.getLogger(__name__)


def interval_s(changed_at: float) -> float:
    """Return the time between two calls of squeue, given the monotonic time of the last change or request."""
    return ASK_S * min(max((time.monotonic() - changed_at) / QUIET_S, 1), SLOWEST)


class JobList:
    """The agents of the run whose Slurm jobs are called `name`, and whose output is in the shared folder `outputs`.

    An agent's ID is the number of its job, or `JOB-INDEX` for the member of a group.
    """

    def __init__(self, commands: Commands, name: str, outputs: Path) -> None:
        self._commands = commands
        self._name = name
        self._outputs = outputs
        self._groups = Groups(outputs, PREFIX)
        self._submitted: dict[str, int] = {}  # the size of each group, or 0; a site's submit filter may rename jobs
        self._kill_at: dict[str, float] = {}  # for the members that were asked to leave
        self._released: set[str] = set()  # ended members whose nodes need no further request
        self.jobs: Mapping[str, Job] = {}  # all of the user's jobs, by number
        self.agents: Mapping[str, Job] = {}  # by ID
        self.unlisted: dict[str, float] = {}  # when each agent was submitted that squeue has not shown yet
        self.asked_at = self.changed_at = NEVER

    def add(self, number: str, size: int) -> Collection[str]:
        """Record a job that was just submitted, with `size` members or 0, and return the IDs of its agents."""
        ids = [f"{number}-{index}" for index in range(size)] or [number]
        self._submitted[number] = size
        self.unlisted |= dict.fromkeys(ids, time.monotonic())
        self._expect_change()
        return ids

    def refresh(self, older_than_s: float = 0.0) -> None:
        if time.monotonic() - self.asked_at < older_than_s:
            return
        jobs = list_jobs(self._commands)
        sizes = {number: self._submitted.get(number) or groups.size_of(job, self._name) for number, job in jobs.items()}
        agents = {
            number: job
            for number, job in jobs.items()
            if not sizes[number] and (job.name == self._name or number in self._submitted)
        }
        agents |= self._groups.members(self._commands, jobs, {number: size for number, size in sizes.items() if size})
        self.asked_at = time.monotonic()
        if _states(agents) != _states(self.agents):
            self.changed_at = self.asked_at
        self.jobs = jobs
        self.agents = agents
        self.unlisted = {one: at for one, at in self.unlisted.items() if job_of(one) not in jobs}

    def has_ended(self, agent: str) -> bool:
        job = self.agents.get(agent) or self.jobs.get(job_of(agent))
        return agent not in self.unlisted if job is None else job.has_ended

    def stop(self, agent: str, kill_wait_s: float) -> None:
        """Send an agent SIGTERM, and SIGKILL after `kill_wait_s`. A group that still waits is cancelled as a whole."""
        number = job_of(agent)
        if agent != number:
            self.refresh()
        if agent == number or number not in self.jobs or not self.jobs[number].is_running:
            self.cancel([agent])
        elif agent in self._groups.steps and agent not in self._kill_at:
            self._signal(agent, groups.LEAVE)
            self._kill_at[agent] = time.monotonic() + kill_wait_s

    def cancel(self, agents: Collection[str]) -> None:
        """Cancel the whole jobs of these agents."""
        self._expect_change()
        if agents:
            numbers = dict.fromkeys(map(job_of, agents))
            self._commands.run("scancel", "--quiet", *numbers)  # a job that has ended is no error

    def tidy_groups(self) -> None:
        """Kill the members that do not leave, and release the nodes of those that have ended."""
        self._kill_at = {one: at for one, at in self._kill_at.items() if one in self._groups.steps}
        self._released &= self.agents.keys()
        ended = {one for one, job in self.agents.items() if not job.agent_state and self.jobs[job_of(one)].is_running}
        try:
            for one in [one for one, at in self._kill_at.items() if time.monotonic() >= at]:
                del self._kill_at[one]
                self._signal(one, "KILL")
            for number in {job_of(one) for one in ended - self._released}:
                self._release(number, {one for one in ended if job_of(one) == number})
        except (OrchError, ValueError) as error:  # for example, the job has just ended
            logger.warning("event=group-not-tidied why=%r", str(error))

    def _release(self, number: str, ended: Collection[str]) -> None:
        in_use = [job.node for one, job in self.agents.items() if job_of(one) == number and one not in ended]
        if not in_use:  # the batch script ends the job, unless its node is lost
            self.cancel([number])
            self._released.update(ended)
        elif all(in_use):  # the node of a member that is still starting is not known
            self._released.update(ended)  # a site may forbid it, so there is one attempt
            groups.shrink(self._commands, number, in_use, self._outputs)

    def _signal(self, member: str, name: str) -> None:
        self._expect_change()
        self._commands.run("scancel", "--quiet", "--ctld", f"--signal={name}", self._groups.steps[member])

    def _expect_change(self) -> None:
        self.asked_at = NEVER
        self.changed_at = time.monotonic()


class Preemptions:
    """A watch that sends SIGTERM to the agents of preempted jobs. It asks nothing of a cluster without preemption.

    The signal lets an agent use the site's `GraceTime`. When that time begins, Slurm signals a job's steps but not its
    batch script, which is what a single agent is.
    """

    def __init__(self, commands: Commands) -> None:
        self._commands = commands
        self._asked_at = NEVER
        self._warned: set[str] = set()

    def look(self, running: Collection[str]) -> None:
        """Signal each of the `running` jobs once if it is being preempted. An agent ignores a repeated SIGTERM."""
        if not running or time.monotonic() - self._asked_at < PREEMPTION_ASK_S or not self._commands.preempts:
            return
        self._asked_at = time.monotonic()
        self._warned.intersection_update(running)
        try:
            printed = self._commands.run("squeue", "--noheader", "--all", "--me", "--Format=JobID:32,PreemptTime:32")
            preempted = {
                row[0] for line in printed.splitlines() if len(row := line.split()) == 2 and row[1][0].isdigit()
            }
            for number in sorted(preempted.intersection(running) - self._warned):
                self._commands.run("scancel", "--quiet", "--ctld", "--batch", "--signal=TERM", number)
                self._warned.add(number)
        except OrchError as error:
            logger.warning("event=preemption-not-checked why=%r", str(error))


def _states(agents: Mapping[str, Job]) -> Mapping[str, str]:
    return {one: job.state for one, job in agents.items() if not job.has_ended}
