"""Shell scripts that start, follow and stop an agent on a remote host.

The remote `sh` reads a script from standard input, so the token never appears in a command line. An agent outlives the
connection. It holds a lock, so a script that is sent again finds it and does not start a second one. Its output goes to
a file on the host, which is streamed to the connected client.
"""

import shlex

from orch_core.contracts.launch import AgentCommand

# Descriptor 9 is the lock, which the agent inherits. `next` is the first byte of its output to send, counted from 1.
START = """\
exec 9>>{folder}/lock
if flock -n 9; then
  next=1
  setsid {command} >{folder}/out 2>&1 </dev/null &
  echo $! >{folder}/pid
fi
exec 9>&-
"""
# Streams the output until the agent ends or the client disconnects, which closes standard input (descriptor 3).
FOLLOW = """\
exec 3<&0
tail -c +$next -f {folder}/out & tail=$!
(flock -s {folder}/lock true; sleep 0.3; kill $tail) </dev/null 3<&- >/dev/null 2>&1 &
(cat <&3; kill $tail) >/dev/null 2>&1 &
exec 2>/dev/null
wait $tail
"""
STOP = """\
flock -n {folder}/lock true || kill "$(cat {folder}/pid)"
"""


def started(agent: AgentCommand, host: str, workers: int, seen: int) -> str:
    """Return a script that starts the agent unless it is running, and streams its output.

    If the agent is already running, the first `seen` bytes of its output are skipped.
    """
    exports = {**agent.environment, "ORCH_TOKEN": agent.token_file.read_text().strip()}
    lines = [f"export {name}={shlex.quote(value)}" for name, value in exports.items()]
    command = shlex.join(agent.argv(host, workers))
    return _script(agent, host, START + FOLLOW, *lines, f"next={seen + 1}", command=command)


def followed(agent: AgentCommand, host: str, seen: int) -> str:
    """Return a script that streams an existing agent's output, skipping the first `seen` bytes."""
    return _script(agent, host, FOLLOW, f"next={seen + 1}")


def stopped(agent: AgentCommand, host: str) -> str:
    """Return a script that sends the agent SIGTERM if it is running."""
    return _script(agent, host, STOP)


def _script(agent: AgentCommand, host: str, text: str, *first: str, command: str = "") -> str:
    """Return a complete script around `text`, in braces so that `sh` reads all of it before running anything."""
    folder = shlex.quote(f"{agent.environment.get('ORCH_HOME', '.orch')}/{agent.job}@{host}.agent")
    begin = f"cd {shlex.quote(agent.directory)} && (umask 077 && mkdir -p {folder} && touch {folder}/out) || exit"
    return "\n".join(["{", begin, *first, text.format(folder=folder, command=command), "exit", "}", ""])
