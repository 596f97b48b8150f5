"""The Slurm launcher, which runs each agent as a separate single-node Slurm job.

A lost node, a preemption or a time limit therefore affects one agent, and its replacement is scheduled independently.
"""

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.launch import AgentCommand, AgentState, Launcher

PREFIX = "slurm-"  # of an agent's name; the job's number follows
WARNING_S = 60  # SIGTERM comes this long before the time limit, so the agent can leave without losing work
STATES = {  # jobs in other states have ended or are ending
    "PD": AgentState.PENDING,
    "CF": AgentState.PENDING,
    "R": AgentState.RUNNING,
    "S": AgentState.RUNNING,  # suspended: it sends no statuses, but may resume
    "ST": AgentState.RUNNING,
}
GPUS = ("gres", "gpus-per-node", "gpus")  # options that may give the number of GPUs per node
OURS = {  # options that orch sets itself, and why the user may not
    **dict.fromkeys(("nodes", "array"), "each agent is a job with one node, and --workers says how many there are"),
    "job-name": "orch finds its jobs by their name, which has that of --job in it",
    "output": "orch reads what its jobs print, and `orch logs` shows it",
    "wrap": "its jobs run orch's agent",
}
ANSWER_S = 30.0
ASK_S, NEVER = 3.0, float("-inf")  # polling more often would burden the Slurm controller


class Slurm(Launcher):
    """A launcher that submits each agent as its own Slurm job."""

    def __init__(self, options: Mapping[str, str], agent: AgentCommand) -> None:
        if shutil.which("sbatch") is None:
            raise ConfigurationError("--on slurm needs the program sbatch, which is not here: use a login node")
        self._options, self._agent = {name.lstrip("-"): value for name, value in options.items()}, agent
        for name, why in OURS.items():
            if name in self._options and (name, self._options[name]) != ("nodes", "1"):
                raise ConfigurationError(f"leave out --on-opt {name}: {why}")
        folder = hashlib.sha256(str(agent.outputs).encode()).hexdigest()
        self._name = f"orch-{agent.job}-{folder[:8]}"  # another folder may have a job of the same name
        self._known: Mapping[str, AgentState] = {}
        self._asked_at = NEVER

    def room(self, workers: int) -> int:
        """Return the default number of workers per agent: one for each GPU requested per node, or 1 without GPUs."""
        given = next((self._options[name] for name in GPUS if name in self._options), "")
        found = re.search(r"(?:^|:)(\d+)(?![^,(])", given)  # 4, gpu:4 or gpu:a100:4(S:0-1)
        return int(found[1]) if found else 1

    def neighbour(self) -> str:
        """Return the address of any node of the cluster."""
        return next(iter(_run(["sinfo", "--noheader", "--Node", "--format=%o"]).split()), "")

    def start(self, count: int, workers: int) -> None:
        self._asked_at = NEVER
        for _ in range(count):
            _run(self._sbatch(workers), self._agent.environment)

    def agents(self) -> Mapping[str, AgentState]:
        if time.monotonic() - self._asked_at >= ASK_S:
            rows = _run(["squeue", "--noheader", "--me", f"--name={self._name}", "--format=%i %t"]).splitlines()
            states = (row.split() for row in rows)
            self._known = {f"{PREFIX}{number}": STATES[state] for number, state in states if state in STATES}
            self._asked_at = time.monotonic()
        return self._known

    def why_pending(self) -> str:
        asked = ["squeue", "--noheader", "--me", f"--name={self._name}", "--states=PD", "--format=%r"]
        reasons = ", ".join(sorted({*_run(asked).splitlines()} - {"None"}))
        return reasons and f"its reason is {reasons}, which `man squeue` explains"

    def stop(self, name: str) -> None:
        """Cancel an agent's Slurm job: SIGTERM, then SIGKILL after the cluster's KillWait (30 s by default)."""
        self._asked_at = NEVER
        _run(["scancel", name.removeprefix(PREFIX)])

    def is_dead(self, name: str) -> bool:
        return name.startswith(PREFIX)

    def preview(self, count: int, workers: int) -> str:
        return "\n".join([shlex.join(self._sbatch(workers))] * count)

    def close(self) -> None:
        for name in self.agents():
            self.stop(name)

    def _sbatch(self, workers: int) -> Sequence[str]:
        """Return the sbatch command for one agent. Its one-line script uses `exec`, so that signals reach the agent."""
        options = {
            "job-name": self._name,
            "nodes": "1",
            "ntasks": "1",
            "cpus-per-task": str(workers),
            "signal": f"B:TERM@{WARNING_S}",
            "chdir": self._agent.directory,
            "output": f"{self._agent.outputs}/{PREFIX}%j.out",
            **self._options,
        }
        argv = shlex.join([*self._agent.argv("NAME", workers), "--token-file", str(self._agent.token_file)])
        script = f"exec {argv.replace(' NAME ', f' {PREFIX}$SLURM_JOB_ID ', 1)}"
        words = [f"--{name}={value}" if value else f"--{name}" for name, value in options.items()]
        return ["sbatch", "--parsable", "--no-requeue", *words, f"--wrap={script}"]


def _run(command: Sequence[str], environment: Mapping[str, str] | None = None) -> str:
    """Run a Slurm command and return its output. `environment` holds additional variables, which sbatch passes on.

    Raises ConfigurationError if the command fails, and Unreachable if it times out.
    """
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=ANSWER_S,
            check=False,
            env={**os.environ, **(environment or {})},
        )
    except subprocess.TimeoutExpired as error:
        raise Unreachable(f"{command[0]} does not answer") from error
    if done.returncode:
        raise ConfigurationError(f"{command[0]} says: {' '.join(done.stderr.split())}")
    return done.stdout
