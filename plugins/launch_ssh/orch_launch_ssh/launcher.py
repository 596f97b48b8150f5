"""The ssh launcher, which runs one agent on each host of a list.

An agent is named after its host, and counts as running for as long as the ssh connection to it is open.
"""

import shlex
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, AgentState, Launcher
from orch_launch_ssh import remote

OPTIONS = {"BatchMode": "yes", "ConnectTimeout": "5", "ServerAliveInterval": "3", "ServerAliveCountMax": "3"}
AGAIN_S = 5.0  # between attempts to reconnect to an agent
END_S = 2.0


class Ssh(Launcher):
    """A launcher that starts at most one agent on each of the given hosts over ssh."""

    def __init__(self, hosts: Sequence[str], options: Mapping[str, str], agent: AgentCommand) -> None:
        if not hosts or len({*hosts}) < len(hosts):
            raise ConfigurationError("--on ssh needs hosts, each of them once: --on ssh:h1,h2,h3")
        if shutil.which("ssh") is None:
            raise ConfigurationError("--on ssh needs the program ssh, which is not installed here")
        self._hosts, self._agent = hosts, agent
        self._ssh = ["ssh", "-T", *(f"-o{name}={value}" for name, value in {**OPTIONS, **options}.items())]
        self._connections: dict[str, subprocess.Popen[bytes]] = {}
        self._tried_at = dict.fromkeys(hosts, 0.0)

    def room(self, workers: int) -> int:
        return -(-workers // len(self._hosts))

    def attempts(self) -> int:
        """Return how many agent starts to attempt before giving up: one for each host."""
        return len(self._hosts)

    def neighbour(self) -> str:
        return self._hosts[0].rpartition("@")[2]

    def start(self, count: int, workers: int) -> None:
        for host in self._free()[:count]:
            self._connect(host, remote.started(self._agent, host, workers, self._seen(host)))

    def agents(self) -> Mapping[str, AgentState]:
        return {host: AgentState.RUNNING for host, ssh in self._connections.items() if ssh.poll() is None}

    def follow(self, name: str) -> None:
        if name in self._free() and time.monotonic() - self._tried_at[name] >= AGAIN_S:
            self._connect(name, remote.followed(self._agent, name, self._seen(name)))

    def stop(self, name: str) -> None:
        subprocess.run(
            [*self._ssh, name, "sh"], input=remote.stopped(self._agent, name).encode(), capture_output=True, check=False
        )

    def preview(self, count: int, workers: int) -> str:
        command = shlex.join(self._ssh)
        lines = [f"{command} {host} {shlex.quote(shlex.join(self._agent.argv(host, workers)))}" for host in self._hosts]
        if count > len(lines):
            lines.append(f"# these hosts have room for {len(lines) * workers} workers: the others would wait for more")
        return "\n".join(lines[:count])

    def close(self) -> None:
        for host in self.agents():
            self.stop(host)
        for host in [*self._connections]:
            self._hang_up(host)

    def _free(self) -> Sequence[str]:
        """Return the hosts without a connection, least recently tried first."""
        return sorted(
            {*self._hosts} - {*self.agents()}, key=lambda host: (self._tried_at[host], self._hosts.index(host))
        )

    def _seen(self, host: str) -> int:
        """Return how many bytes the local copy of an agent's output has."""
        output = self._agent.outputs / f"{host}.out"
        return output.stat().st_size if output.exists() else 0

    def _connect(self, host: str, script: str) -> None:
        """Run `script` on `host` over a new ssh connection, and append its output to the host's output file.

        The connection ends with this process, because its standard input is then closed.
        """
        self._hang_up(host)
        self._tried_at[host] = time.monotonic()
        with (self._agent.outputs / f"{host}.out").open("ab") as output:
            ssh = subprocess.Popen(
                [*self._ssh, host, "sh"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                bufsize=0,  # the script fits into the pipe
                start_new_session=True,  # Ctrl-C is for orch
            )
        assert ssh.stdin is not None
        self._connections[host] = ssh
        try:
            ssh.stdin.write(script.encode())
        except BrokenPipeError:
            pass  # ssh has exited, and its output explains why

    def _hang_up(self, host: str) -> None:
        ssh = self._connections.pop(host, None)
        if ssh is None:
            return
        assert ssh.stdin is not None
        ssh.stdin.close()
        try:
            ssh.wait(END_S)
        except subprocess.TimeoutExpired:
            ssh.kill()
            ssh.wait()
