"""The Slurm launcher, which runs each agent as a separate single-node Slurm job.

A lost node, a preemption or a time limit therefore affects one agent, and its replacement is scheduled independently.
Only agents that must start together share a job (:mod:`orch_launch_slurm.groups`).

A Slurm job refers only to files in the job's folder, which the nodes share, whichever host has submitted it. Slurm
writes the agents' output there, so there is nothing to collect.
"""

import contextlib
import functools
import hashlib
import json
import logging
import os
import re
import shlex
import shutil
import time
from collections.abc import Collection, Mapping, Sequence

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.launch import AgentCommand, AgentState, GroupLauncher
from orch_core.filesystem import write_atomically
from orch_launch_slurm import agent_script, groups, node_resources
from orch_launch_slurm.commands import OF_CLUSTER, Commands
from orch_launch_slurm.groups import job_of
from orch_launch_slurm.job_list import PREFIX, JobList, Preemptions, interval_s
from orch_launch_slurm.options import checked, default_grace_s, gpus, warning_s
from orch_launch_slurm.placement import Placement

SPREAD_S = 10.0  # how long a job waits for a node of its own before it may take any
NOT_FOR_NODES = ("Assoc", "BeginTime", "Dependency", "JobHeld", "PartitionDown", "PartitionInactive", "QOS")  # reasons
TOO_LARGE = re.compile(r"PartitionConfig|PartitionNodeLimit|Max\w*PerJob")  # reasons for which a job waits for ever
UNLISTED_S = 20.0  # a submitted job that squeue has not shown for this long has failed

logger = logging.getLogger(__name__)


class Slurm(GroupLauncher):
    """A launcher that submits each agent, or each group of agents, as its own Slurm job."""

    def __init__(self, options: Mapping[str, str], agent: AgentCommand) -> None:
        if shutil.which("sbatch") is None:
            raise ConfigurationError("--on slurm needs the program sbatch, which is not here: use a login node")
        self._options = checked(options, os.environ, agent.grace_s)
        self._agent = agent
        self._commands = Commands({**os.environ, **agent.environment})
        self._outputs = agent_script.outputs_of(agent)
        self._environment_file = self._outputs / "environment.json"
        self._is_prepared = False  # whether this launcher has saved or loaded that file
        self._just_submitted: set[str] = set()  # the caller must see even a job that fails at once
        self._restricted: dict[str, float] = {}  # when each job's excluded nodes were chosen
        self._set_aside: Collection[str] = ()
        self._dead: set[str] = set()
        self._group_requests: dict[str, tuple[int, int]] = {}  # the arguments of `start_group`, by job number

    def room(self, workers: int) -> int:
        """Return the default number of workers per agent: as many as its GPUs can hold, or 1 without GPUs."""
        return self._agent.workers_on(gpus(self._options))

    def gpu_warnings(self, workers: int) -> Sequence[str]:
        processes = workers * self._agent.procs_per_worker
        count = gpus(self._options)
        return [node_resources.sharing_warning("each node", processes, count)] if 0 < count < processes else []

    def neighbour(self) -> str:
        """Return the address of any node of the cluster."""
        return next((address for address, _ in self._commands.table("sinfo", "--Node", fields="oN")), "")

    def default_grace_s(self) -> float:
        return default_grace_s(self._options, self._commands.kill_wait_s)

    def take_over(self) -> None:
        """Adopt the submitting host's environment, and check that Slurm accepts jobs from this node."""
        try:
            saved = json.loads(self._environment_file.read_bytes())
        except (OSError, ValueError) as error:
            raise ConfigurationError(
                f"{self._environment_file} cannot be read here: put the job's folder on a shared file system"
            ) from error
        own = {name: os.environ[name] for name in (*OF_CLUSTER, *self._agent.secret_names) if name in os.environ}
        self._commands = Commands({**saved, **own, **self._agent.environment})
        self._is_prepared = True
        self._commands.run(*self._sbatch(self._placement(), 1, {"test-only": ""}))
        self._list = JobList(self._commands, self._job_name, self._outputs)
        self._list.refresh()
        self._restricted = dict.fromkeys(map(job_of, self._waiting()), time.monotonic())

    def exclude(self, machines: Collection[str]) -> None:
        self._set_aside = {*machines}

    def start(self, count: int, workers: int) -> None:
        self._prepare()
        placement = self._placement()
        for excluded in self._deal_nodes(placement, count, workers):
            try:
                self._submit(placement, workers, excluded)
            except ConfigurationError:  # no node of its share may fit
                if {*excluded} == {*placement.unwanted()}:
                    raise
                self._submit(placement, workers, placement.unwanted())

    def start_group(self, count: int, workers: int) -> None:
        """Submit one job with `count` nodes, or one job for each agent if the cluster cannot run such a job."""
        self._prepare()
        placement = self._placement()
        if self._can_group(placement, count):
            self._list.refresh()
            try:
                excluded, _ = placement.lasting_exclusion(self._list.agents.values())
                self._group_requests[self._submit(placement, workers, excluded, count)] = count, workers
            except ConfigurationError as error:
                logger.warning("event=group-refused why=%r", str(error))
            else:
                return
        self.start(count, workers)

    def agents(self) -> Mapping[str, AgentState]:
        self._list.refresh(older_than_s=self._interval_s)
        self._cancel_unlisted()
        self._split_large_groups()
        self._lift_exclusions()
        self._list.tidy_groups()
        singles = [one for one, job in self._list.agents.items() if job.is_running and one == job_of(one)]
        self._preemptions.look(singles)
        states = dict.fromkeys([*self._list.unlisted, *self._just_submitted], AgentState.PENDING)
        states |= {one: job.agent_state for one, job in self._list.agents.items() if job.agent_state}
        self._just_submitted.clear()
        return {f"{PREFIX}{one}": state for one, state in states.items()}

    def is_dead(self, name: str) -> bool:
        """Return whether the agent's Slurm job or step has ended. A job that is completing may still run its agent."""
        agent = _id(name)
        if not agent or agent in self._dead:
            return bool(agent)
        try:  # another launcher may have submitted a job that the last list lacks
            is_known = job_of(agent) in self._list.jobs or agent in self._list.unlisted
            self._list.refresh(older_than_s=self._interval_s if is_known else 0.0)
        except OrchError:
            return False
        if self._list.has_ended(agent):
            self._dead.add(agent)
        return agent in self._dead

    def why_pending(self) -> str:
        self._list.refresh()
        reasons = ", ".join(sorted({self._list.agents[one].reason for one in self._waiting()} - {"None"}))
        return reasons and f"Slurm's reason is {reasons}, which `man squeue` explains"

    def stop(self, name: str) -> None:
        """Send an agent SIGTERM, and SIGKILL after the cluster's KillWait (30 s by default)."""
        if agent := _id(name):
            self._list.stop(agent, self._commands.kill_wait_s)

    def preview(self, count: int, workers: int) -> str:
        return self._with_warning([shlex.join(self._sbatch(self._placement(), workers, {}))] * count)

    def preview_group(self, count: int, workers: int) -> str:
        placement = self._placement()
        if not self._can_group(placement, count):
            return self.preview(count, workers)
        return self._with_warning([shlex.join(self._sbatch(placement, workers, {}, count))])

    def close(self) -> None:
        self._environment_file.unlink(missing_ok=True)
        jobs = self._list
        try:
            jobs.refresh()
        finally:
            jobs.cancel([*jobs.unlisted, *(one for one in jobs.agents if jobs.jobs[job_of(one)].agent_state)])

    # ---------------------------------------------------------------- submitting

    @functools.cached_property
    def _run_id(self) -> str:
        return agent_script.run_id(self._agent)

    @property
    def _job_name(self) -> str:
        folder = hashlib.sha256(str(self._outputs).encode()).hexdigest()[:8]  # another may have a job of the same name
        return f"orch-{self._agent.job}-{folder}-{self._run_id}"

    def _with_warning(self, lines: Sequence[str]) -> str:
        return "\n".join([*lines, f"# {warning}"] if (warning := self._grace_warning()) else lines)

    def _grace_warning(self) -> str:
        if self._agent.grace_s is None or self._agent.grace_s <= self._commands.kill_wait_s:
            return ""
        return (
            f"--grace {self._agent.grace_s:g} holds at a time limit, but this cluster kills a cancelled or preempted "
            f"job after {self._commands.kill_wait_s} s (KillWait)"
        )

    def _prepare(self) -> None:
        """Save the environment for launchers on other hosts, before the first submission.

        Secrets are left out. Slurm has passed them to every agent, so those launchers use their own.
        """
        if self._is_prepared:
            return
        if warning := self._grace_warning():
            logger.warning("event=grace-exceeds-kill-wait why=%r", warning)
        self._outputs.mkdir(mode=0o700, parents=True, exist_ok=True)
        left_out = {*self._agent.environment, *self._agent.secret_names}
        shell = {name: value for name, value in self._commands.environment.items() if name not in left_out}
        write_atomically(self._environment_file, json.dumps(shell).encode(), mode=0o600)  # only its owner can read it
        self._is_prepared = True

    def _placement(self) -> Placement:
        return Placement(self._commands, self._options, self._set_aside)

    def _can_group(self, placement: Placement, count: int) -> bool:
        """Return whether a job with `count` nodes could start. Slurm may queue one for ever that could not."""
        if any(name.startswith("container") for name in self._options):  # srun is not in the container
            return False
        if self._options.keys() & {"nodelist", "nodefile"}:  # Slurm would add nodes that the user has not named
            return False
        try:
            return placement.has_nodes(count)
        except OrchError, ValueError:
            return True

    def _deal_nodes(self, placement: Placement, count: int, workers: int) -> Sequence[Sequence[str]]:
        """Return the nodes to exclude for each of `count` new jobs.

        Jobs that still wait get new shares of the nodes, too. Otherwise one could start on the same node as a new job.
        """
        try:
            needed = self._agent.cpus_for(workers)
            cpus = int(self._options.get("cpus-per-task") or placement.cpus_to_ask(needed) or needed)
            self._list.refresh()
            waiting = [one for one in self._waiting() if one == job_of(one)]
            exclusions = placement.exclusions(count + len(waiting), cpus, self._list.agents.values())
        except (OrchError, ValueError) as error:
            logger.warning("event=agents-not-spread why=%r", str(error))
            return [placement.unwanted()] * count
        for number, excluded in zip(waiting, exclusions, strict=False):
            if excluded:
                with contextlib.suppress(OrchError):  # the job has just started
                    self._commands.run("scontrol", "update", f"JobId={number}", f"ExcNodeList={','.join(excluded)}")
                    self._restricted[number] = time.monotonic()
        return exclusions[len(waiting) :]

    def _submit(self, placement: Placement, workers: int, excluded: Sequence[str], size: int = 0) -> str:
        """Submit the job of one agent, or of a group of `size` agents, and return its number."""
        more = {"exclude": ",".join(excluded)} if excluded else {}
        printed = self._commands.run(*self._sbatch(placement, workers, more, size))
        if not (found := re.search(r"^(\d+)(?:;\S+)?$", printed, re.MULTILINE)):
            raise ConfigurationError(f"sbatch --parsable printed no job number, but {printed.strip()!r}")
        if excluded:
            self._restricted[found[1]] = time.monotonic()
        self._just_submitted.update(self._list.add(found[1], size))
        return found[1]

    def _sbatch(self, placement: Placement, workers: int, more: Mapping[str, str], size: int = 0) -> Sequence[str]:
        """Return the sbatch command for one agent, or for a group of `size` agents, with `more` options."""
        cpus = placement.cpus_to_ask(self._agent.cpus_for(workers))
        before_limit_s = warning_s(self._options, self._agent.grace_s)
        options: Mapping[str, str] = {
            "job-name": self._job_name,
            "nodes": "1",
            "ntasks": "1",
            **({"cpus-per-task": str(cpus)} if cpus else {}),
            "signal": f"B:TERM@{before_limit_s}",
            "chdir": agent_script.first_directory(self._agent),
            "output": f"{str(self._outputs).replace('%', '%%')}/{PREFIX}%j.out",
            **self._options,
            **more,
        }
        if size:
            options = groups.sbatch_options(options, size, before_limit_s)
        words = [f"--{name}={value}" if value else f"--{name}" for name, value in options.items()]
        return ["sbatch", "--parsable", "--no-requeue", *words, f"--wrap={self._script(workers, is_group=size > 0)}"]

    def _script(self, workers: int, *, is_group: bool) -> str:
        """Return a job's script."""
        token_file = shlex.quote(str(agent_script.token_file_of(self._agent)))
        # A job that is still queued when the next run starts in this folder must not join that run.
        check = f"printf %s $(cat {token_file}) | sha256sum | grep -q ^{self._run_id} || exit"
        on_node = agent_script.on_node(self._agent, f"{PREFIX}{'$0' if is_group else '$SLURM_JOB_ID'}", workers)
        if is_group:
            output = f"{shlex.quote(str(self._outputs))}/{PREFIX}$member.out"
            return f"{check}; {groups.script(output, f'sh -c {shlex.quote(on_node)} $member')}"
        return f"{check}; {on_node}"

    # ---------------------------------------------------------------- tracking

    @functools.cached_property
    def _list(self) -> JobList:
        return JobList(self._commands, self._job_name, self._outputs)

    @functools.cached_property
    def _preemptions(self) -> Preemptions:
        return Preemptions(self._commands)

    @property
    def _interval_s(self) -> float:
        """The time between two calls of squeue. The loss of an agent leads to a submission, which resets it."""
        return interval_s(self._list.changed_at)

    def _waiting(self) -> Sequence[str]:
        return [one for one, job in self._list.agents.items() if job.state == "PD"]

    def _cancel_unlisted(self) -> None:
        """Cancel the jobs that squeue has never shown, and leave the reason as their last output."""
        for one in [one for one, at in self._list.unlisted.items() if self._list.asked_at - at >= UNLISTED_S]:
            self._list.cancel([one])
            self._explain(
                one,
                f"sbatch accepted job {job_of(one)}, but `squeue --me --all` does not list it, so it was "
                f"cancelled: check that both programs use the same cluster",
            )
            del self._list.unlisted[one]

    def _split_large_groups(self) -> None:
        """Replace each group that exceeds a limit for one job by single jobs. By default sbatch accepts such a job."""
        for number in self._group_requests.keys() & self._list.jobs.keys():
            job = self._list.jobs[number]
            if job.state == "PD" and TOO_LARGE.search(job.reason):
                self._list.cancel([number])
                count, workers = self._group_requests.pop(number)
                why = f"Slurm would never start {count} hosts as one job ({job.reason}), so each is a job of its own"
                for index in range(count):
                    self._explain(f"{number}-{index}", why)
                self.start(count, workers)

    def _explain(self, agent: str, why: str) -> None:
        """Leave the reason for an agent's cancellation as its last output."""
        with (self._agent.outputs / f"{PREFIX}{agent}.out").open("a") as output:
            print(why, file=output)

    def _lift_exclusions(self) -> None:
        """Let the jobs that have waited SPREAD_S for a node of their own take any node that is usable."""
        now = time.monotonic()
        jobs = self._list.jobs
        waiting = {*map(job_of, (*self._list.unlisted, *self._waiting()))}
        self._restricted = {number: at for number, at in self._restricted.items() if number in waiting}
        if not (due := [number for number, at in self._restricted.items() if now - at >= SPREAD_S]):
            return
        self._restricted |= dict.fromkeys(due, now)
        try:
            placement = self._placement()
            due = [number for number in due if number not in jobs or not jobs[number].reason.startswith(NOT_FOR_NODES)]
            if not due or placement.is_full():
                return  # jobs that start together after a long queue must still be apart
            excluded, may_change = placement.lasting_exclusion(self._list.agents.values())
            for number in due:
                self._commands.run("scontrol", "update", f"JobId={number}", f"ExcNodeList={','.join(excluded)}")
                if not may_change:
                    del self._restricted[number]
        except (OrchError, ValueError) as error:  # for example, the job has just started
            logger.warning("event=exclusion-not-lifted why=%r", str(error))


def _id(name: str) -> str:
    """Return an agent's ID in the :class:`JobList`, or "" for an agent that was started in another way."""
    found = re.fullmatch(rf"{PREFIX}(\d+(?:-\d+)?)", name)
    return found[1] if found else ""
