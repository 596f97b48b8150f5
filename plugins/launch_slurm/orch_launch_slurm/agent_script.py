"""The shell commands that start an agent on a node, and the files that they use in the job's shared folder."""

import hashlib
import shlex
from pathlib import Path

from orch_core.contracts.launch import MACHINE, AgentCommand


def outputs_of(agent: AgentCommand) -> Path:
    """Return the folder for the agents' output, which is the submitting host's whichever host starts an agent."""
    return agent.job_folder / "agents" if agent.job_folder else agent.outputs


def token_file_of(agent: AgentCommand) -> Path:
    return agent.job_folder / "token" if agent.job_folder else agent.token_file


def run_id(agent: AgentCommand) -> str:
    """Return a name for this run of the job, derived from its token, which every run makes anew."""
    try:
        token = agent.token_file.read_text().strip()
    except FileNotFoundError:  # a dry run
        token = ""
    return hashlib.sha256(token.encode()).hexdigest()[:8]


def first_directory(agent: AgentCommand) -> str:
    """Return the directory in which Slurm starts the commands. That of a script which is sent may not exist yet."""
    return str(outputs_of(agent)) if agent.sends_script else agent.directory


def on_node(agent: AgentCommand, name: str, workers: int) -> str:
    """Return commands that end with `exec` of the agent, so that signals reach it. `name` is shell text."""
    directory = shlex.quote(agent.directory)
    steps = [f"export {MACHINE}=$SLURMD_NODENAME"]
    if agent.sends_script:
        steps.append(f"mkdir -p {directory} 2>/dev/null && [ -w {directory} ] && cd {directory}")
    before, _, after = shlex.join(agent.argv("NAME", workers)).rpartition(" NAME ")  # a prefix may have that word too
    return "; ".join([*steps, f"exec {before} {name} {after} --token-file {shlex.quote(str(token_file_of(agent)))}"])
