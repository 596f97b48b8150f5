"""Each agent is a job of its own, on one node. So a lost node, a preemption or a time limit concerns one agent, and
what replaces it waits for nobody else.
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
WARNING_S = 60  # before the time limit, to leave without a loss
STATES = {  # others have ended, or end
    "PD": AgentState.PENDING,
    "CF": AgentState.PENDING,
    "R": AgentState.RUNNING,
    "S": AgentState.RUNNING,  # suspended: the leader does not hear it, but it may go on
    "ST": AgentState.RUNNING,
}
GPUS = ("gres", "gpus-per-node", "gpus")  # options that may say how many a node has
OURS = {  # options that orch sets, and why nobody else may
    **dict.fromkeys(("nodes", "array"), "each agent is a job with one node, and --workers says how many there are"),
    "job-name": "orch finds its jobs by their name, which has that of --job in it",
    "output": "orch reads what its jobs print, and `orch logs` shows it",
    "wrap": "its jobs run orch's agent",
}
ANSWER_S = 30.0
ASK_S, NEVER = 3.0, float("-inf")  # clusters suffer from those who ask more often


class Slurm(Launcher):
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
        """One for each GPU of a node."""
        given = next((self._options[name] for name in GPUS if name in self._options), "")
        found = re.search(r"(?:^|:)(\d+)(?![^,(])", given)  # 4, gpu:4 or gpu:a100:4(S:0-1)
        return int(found[1]) if found else 1

    def neighbour(self) -> str:
        """Any node's address."""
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
        """SIGTERM, and SIGKILL after the cluster's KillWait, which is 30 s by default."""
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
        """The script is a line, and `exec` lets the agent itself have the signals."""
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
    """What it prints. `environment`: more variables, which sbatch passes on.

    Raises ConfigurationError if Slurm refuses it, and Unreachable if it does not answer.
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
