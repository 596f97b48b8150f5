"""The Slurm launcher, which runs each agent as a separate single-node Slurm job.

A lost node, a preemption or a time limit therefore affects one agent, and its replacement is scheduled independently.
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
import tempfile
import time
from collections.abc import Mapping, Sequence

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.launch import AgentCommand, AgentState, Launcher
from orch_launch_slurm.commands import OF_CLUSTER, Commands, Job, list_jobs
from orch_launch_slurm.options import MARGIN_S, WARNING_S, checked, gpus, warning_s
from orch_launch_slurm.placement import Placement

PREFIX = "slurm-"  # of an agent's name; the job's number follows
KILL_WAIT_S = 30  # Slurm's default time from SIGTERM to SIGKILL
ASK_S, NEVER = 3.0, float("-inf")  # polling more often would burden the Slurm controller
SPREAD_S = 10.0  # how long a job waits for a node of its own before it may take any
NOT_FOR_NODES = ("Assoc", "BeginTime", "Dependency", "JobHeld", "PartitionDown", "PartitionInactive", "QOS")  # reasons
UNLISTED_S = 20.0  # a submitted job that squeue has not shown for this long has failed

logger = logging.getLogger(__name__)


class Slurm(Launcher):
    """A launcher that submits each agent as its own Slurm job."""

    def __init__(self, options: Mapping[str, str], agent: AgentCommand) -> None:
        if shutil.which("sbatch") is None:
            raise ConfigurationError("--on slurm needs the program sbatch, which is not here: use a login node")
        self._options, self._agent = checked(options, os.environ, agent.grace_s), agent
        self._commands = Commands({**os.environ, **agent.environment})
        self._outputs = agent.job_folder / "agents" if agent.job_folder else agent.outputs
        self._token_file = agent.job_folder / "token" if agent.job_folder else agent.token_file
        self._environment_file = self._outputs / "environment.json"
        self._is_prepared = False  # whether this launcher has saved or loaded that file
        self._jobs: Mapping[str, Job] = {}  # all of the user's jobs, by number
        self._asked_at = NEVER
        self._submitted: set[str] = set()  # a site's submit filter may rename jobs
        self._unlisted: dict[str, float] = {}  # when each job was submitted that squeue has not shown yet
        self._just_submitted: set[str] = set()  # the caller must see even a job that fails at once
        self._restricted: dict[str, float] = {}  # when each job's excluded nodes were chosen
        self._dead: set[str] = set()

    def room(self, workers: int) -> int:
        """Return the default number of workers per agent: as many as its GPUs can hold, or 1 without GPUs."""
        return self._agent.workers_on(gpus(self._options))

    def neighbour(self) -> str:
        """Return the address of any node of the cluster."""
        return next((address for address, _ in self._commands.table("sinfo", "--Node", fields="oN")), "")

    def default_grace_s(self) -> float:
        """Return a time that ends before Slurm kills an agent, both at its time limit and after `scancel`."""
        limit_s = min(self._kill_wait_s, warning_s(self._options, None), WARNING_S)
        return max(limit_s - MARGIN_S, limit_s / 2, 1.0)

    def take_over(self) -> None:
        """Adopt the submitting host's environment, and check that Slurm accepts jobs from this node."""
        try:
            saved = json.loads(self._environment_file.read_bytes())
        except (OSError, ValueError) as error:
            raise ConfigurationError(
                f"{self._environment_file} cannot be read here: put the job's folder on a shared file system"
            ) from error
        own = {name: os.environ[name] for name in OF_CLUSTER if name in os.environ}
        self._commands, self._is_prepared = Commands({**saved, **own, **self._agent.environment}), True
        self._commands.run(*self._sbatch(1, {"test-only": ""}))
        self._refresh()
        self._restricted = {number: time.monotonic() for number, job in self._ours().items() if job.state == "PD"}

    def start(self, count: int, workers: int) -> None:
        self._prepare()
        for excluded in self._deal_nodes(count, workers):
            number = self._submit(workers, excluded)
            self._unlisted[number] = time.monotonic()
            self._submitted.add(number)
            self._just_submitted.add(number)
            self._asked_at = NEVER

    def agents(self) -> Mapping[str, AgentState]:
        self._refresh(older_than_s=ASK_S)
        self._cancel_unlisted()
        self._lift_exclusions()
        states = dict.fromkeys([*self._unlisted, *self._just_submitted], AgentState.PENDING)
        states |= {number: job.agent_state for number, job in self._ours().items() if job.agent_state}
        self._just_submitted.clear()
        return {f"{PREFIX}{number}": state for number, state in states.items()}

    def is_dead(self, name: str) -> bool:
        """Return whether the agent's Slurm job has ended. A job that is completing may still run its agent."""
        number = _number(name)
        if not number or number in self._dead:
            return bool(number)
        try:  # another launcher may have submitted a job that the last list lacks
            self._refresh(older_than_s=ASK_S if number in self._jobs or number in self._unlisted else 0.0)
        except OrchError:
            return False
        if self._jobs[number].has_ended if number in self._jobs else number not in self._unlisted:
            self._dead.add(number)
        return number in self._dead

    def why_pending(self) -> str:
        self._refresh()
        reasons = ", ".join(sorted({job.reason for job in self._ours().values() if job.state == "PD"} - {"None"}))
        return reasons and f"its reason is {reasons}, which `man squeue` explains"

    def stop(self, name: str) -> None:
        """Cancel an agent's Slurm job: SIGTERM, then SIGKILL after the cluster's KillWait (30 s by default)."""
        if number := _number(name):
            self._cancel([number])

    def preview(self, count: int, workers: int) -> str:
        lines = [shlex.join(self._sbatch(workers, {}))] * count
        return "\n".join([*lines, f"# {warning}"] if (warning := self._grace_warning()) else lines)

    def close(self) -> None:
        self._environment_file.unlink(missing_ok=True)
        try:
            self._refresh()
        finally:
            self._cancel([*self._unlisted, *(number for number, job in self._ours().items() if job.agent_state)])

    # ---------------------------------------------------------------- submitting

    @functools.cached_property
    def _run_id(self) -> str:
        """A name for this run of the job, derived from its token, which every run makes anew."""
        try:
            token = self._agent.token_file.read_text().strip()
        except FileNotFoundError:  # a dry run
            token = ""
        return hashlib.sha256(token.encode()).hexdigest()[:8]

    @property
    def _job_name(self) -> str:
        folder = hashlib.sha256(str(self._outputs).encode()).hexdigest()[:8]  # another may have a job of the same name
        return f"orch-{self._agent.job}-{folder}-{self._run_id}"

    @property
    def _kill_wait_s(self) -> int:
        return self._commands.setting("KillWait", KILL_WAIT_S)

    def _grace_warning(self) -> str:
        if self._agent.grace_s is None or self._agent.grace_s <= self._kill_wait_s:
            return ""
        return (
            f"--grace {self._agent.grace_s:g} holds at a time limit, but this cluster kills a cancelled or preempted "
            f"job after {self._kill_wait_s} s (KillWait)"
        )

    def _prepare(self) -> None:
        """Save the environment for launchers on other hosts, before the first submission. It may contain secrets."""
        if self._is_prepared:
            return
        if warning := self._grace_warning():
            logger.warning("event=grace-exceeds-kill-wait why=%r", warning)
        self._outputs.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=self._outputs, delete=False) as draft:  # only its owner can read it
            json.dump(self._commands.environment, draft)
        os.replace(draft.name, self._environment_file)
        self._is_prepared = True

    def _deal_nodes(self, count: int, workers: int) -> Sequence[Sequence[str]]:
        """Return the nodes to exclude for each of `count` new jobs.

        Jobs that still wait get new shares of the nodes, too. Otherwise one could start on the same node as a new job.
        """
        try:
            cpus = int(self._options.get("cpus-per-task", workers * self._agent.procs_per_worker))
            self._refresh()
            jobs = self._ours()
            waiting = [number for number, job in jobs.items() if job.state == "PD"]
            exclusions = Placement(self._commands, self._options).exclusions(count + len(waiting), cpus, jobs.values())
        except (OrchError, ValueError) as error:
            logger.warning("event=agents-not-spread why=%r", str(error))
            return [()] * count
        for number, excluded in zip(waiting, exclusions, strict=False):
            if excluded:
                with contextlib.suppress(OrchError):  # the job has just started
                    self._commands.run("scontrol", "update", f"JobId={number}", f"ExcNodeList={','.join(excluded)}")
                    self._restricted[number] = time.monotonic()
        return exclusions[len(waiting) :]

    def _submit(self, workers: int, excluded: Sequence[str]) -> str:
        """Submit one job and return its number. If Slurm refuses it with the `excluded` nodes, try without."""
        try:
            printed = self._commands.run(*self._sbatch(workers, {"exclude": ",".join(excluded)} if excluded else {}))
        except ConfigurationError:
            if not excluded:
                raise
            return self._submit(workers, ())
        if not (found := re.search(r"^(\d+)(?:;\S+)?$", printed, re.MULTILINE)):
            raise ConfigurationError(f"sbatch --parsable printed no job number, but {printed.strip()!r}")
        if excluded:
            self._restricted[found[1]] = time.monotonic()
        return found[1]

    def _sbatch(self, workers: int, more: Mapping[str, str]) -> Sequence[str]:
        """Return the sbatch command for one agent, with `more` options."""
        options = {
            "job-name": self._job_name,
            "nodes": "1",
            "ntasks": "1",
            "cpus-per-task": str(workers * self._agent.procs_per_worker),
            "signal": f"B:TERM@{warning_s(self._options, self._agent.grace_s)}",
            "chdir": str(self._outputs) if self._agent.sends_script else self._agent.directory,
            "output": f"{str(self._outputs).replace('%', '%%')}/{PREFIX}%j.out",
            **self._options,
            **more,
        }
        words = [f"--{name}={value}" if value else f"--{name}" for name, value in options.items()]
        return ["sbatch", "--parsable", "--no-requeue", *words, f"--wrap={self._script(workers)}"]

    def _script(self, workers: int) -> str:
        """Return a job's script. It ends with `exec`, so that signals reach the agent."""
        token_file, directory = shlex.quote(str(self._token_file)), shlex.quote(self._agent.directory)
        # A job that is still queued when the next run starts in this folder must not join that run.
        steps = [f"printf %s $(cat {token_file}) | sha256sum | grep -q ^{self._run_id} || exit"]
        if self._agent.sends_script:
            steps.append(f"mkdir -p {directory} 2>/dev/null && [ -w {directory} ] && cd {directory}")
        argv = shlex.join(self._agent.argv("NAME", workers)).replace(" NAME ", f" {PREFIX}$SLURM_JOB_ID ", 1)
        return "; ".join([*steps, f"exec {argv} --token-file {token_file}"])

    # ---------------------------------------------------------------- tracking

    def _refresh(self, older_than_s: float = 0.0) -> None:
        if time.monotonic() - self._asked_at < older_than_s:
            return
        self._jobs, self._asked_at = list_jobs(self._commands), time.monotonic()
        self._unlisted = {number: at for number, at in self._unlisted.items() if number not in self._jobs}

    def _ours(self) -> Mapping[str, Job]:
        name = self._job_name
        return {number: job for number, job in self._jobs.items() if job.name == name or number in self._submitted}

    def _cancel(self, numbers: Sequence[str]) -> None:
        self._asked_at = NEVER
        if numbers:
            self._commands.run("scancel", "--quiet", *numbers)  # a job that has ended is no error

    def _cancel_unlisted(self) -> None:
        """Cancel the jobs that squeue has never shown, and leave the reason as their last output."""
        for number in [number for number, at in self._unlisted.items() if self._asked_at - at >= UNLISTED_S]:
            self._cancel([number])
            with (self._agent.outputs / f"{PREFIX}{number}.out").open("a") as output:
                print(
                    f"sbatch accepted job {number}, but `squeue --me --all` does not list it, so it was cancelled: "
                    f"check that both programs use the same cluster",
                    file=output,
                )
            del self._unlisted[number]

    def _lift_exclusions(self) -> None:
        """Let the jobs that have waited SPREAD_S for a node of their own take any node that is not lost."""
        now, jobs = time.monotonic(), self._ours()
        waiting = {*self._unlisted, *(number for number, job in jobs.items() if job.state == "PD")}
        self._restricted = {number: at for number, at in self._restricted.items() if number in waiting}
        if not (due := [number for number, at in self._restricted.items() if now - at >= SPREAD_S]):
            return
        self._restricted |= dict.fromkeys(due, now)
        try:
            placement = Placement(self._commands, self._options)
            due = [number for number in due if number not in jobs or not jobs[number].reason.startswith(NOT_FOR_NODES)]
            if not due or placement.is_full():
                return  # jobs that start together after a long queue must still be apart
            excluded, may_change = placement.lasting_exclusion(jobs.values())
            for number in due:
                self._commands.run("scontrol", "update", f"JobId={number}", f"ExcNodeList={','.join(excluded)}")
                if not may_change:
                    del self._restricted[number]
        except (OrchError, ValueError) as error:  # for example, the job has just started
            logger.warning("event=exclusion-not-lifted why=%r", str(error))


def _number(name: str) -> str:
    """Return the number of an agent's Slurm job, or "" for an agent that was started in another way."""
    found = re.fullmatch(rf"{PREFIX}(\d+)", name)
    return found[1] if found else ""
