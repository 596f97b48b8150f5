"""The local files with the output of a job's agents, and the kubectl processes that fill them."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from orch_launch_kubernetes.kubectl import Kubectl
from orch_launch_kubernetes.pod_log_copier import Log, add_note
from orch_launch_kubernetes.pod_status import Agent

LAST_WORDS_S = 2.0  # how long a call waits for the rest of the output of agents that have ended
SILENT_S = 5.0  # a running pod's node that sends nothing for this long is skipped
ENDED_SILENT_S = 20.0  # the same for an ended pod, whose output may be deleted next
ATTEMPTS = 3  # to read a pod's output to its end
PARALLEL = 8  # kubectl processes that read at once, besides those that follow running pods


class Outputs:
    """The copier of agents' output into `folder`.

    With `last_lines`, it copies only that many lines of each agent that has ended, which explain a failed start.
    """

    def __init__(self, kubectl: Kubectl, folder: Path, last_lines: int | None = None) -> None:
        self._kubectl, self._folder = kubectl, folder
        self._options = [] if last_lines is None else [f"--tail={last_lines}"]
        self._following: dict[str, Log] = {}
        self._finishing: dict[str, Log] = {}
        self._attempts: Counter[str] = Counter()
        self._complete: set[str] = set()

    @property
    def has_news(self) -> bool:
        """Whether a copy has ended since :meth:`update`, so that its agent has probably ended, too."""
        return any(log.has_ended() for log in (*self._following.values(), *self._finishing.values()))

    def is_complete(self, name: str) -> bool:
        """Return whether the agent `name` has ended and nothing is left to copy."""
        return name in self._complete

    def is_unreadable(self, name: str) -> bool:
        """Return whether all attempts to read the output of the ended agent `name` have failed."""
        return self._attempts[name] >= ATTEMPTS and name not in self._finishing and name not in self._complete

    def update(self, agents: Mapping[str, Agent]) -> None:
        """Follow the output of running agents, and read the rest of those that have ended, in the background."""
        running = {name: agent for name, agent in agents.items() if agent.state is not None and agent.has_output}
        _close([self._following.pop(name) for name in self._following.keys() - running.keys()], LAST_WORDS_S)
        _close([self._finishing.pop(name) for name in self._finishing.keys() - agents.keys()], 0.0)
        for name, agent in running.items():
            if not self._options and (name not in self._following or self._following[name].has_ended()):
                _close([self._following.pop(name)] if name in self._following else [], 0.0)
                with suppress(BlockingIOError):
                    self._following[name] = Log(self._kubectl, agent.pod, self._path(name), ["--follow"])
        self._finish({name: agent for name, agent in agents.items() if agent.state is None})

    def collect(self, agents: Mapping[str, Agent]) -> None:
        """Copy the output that `agents` have printed so far, and wait for it."""
        self.close(0.0)
        wanted = {name: agent for name, agent in agents.items() if name not in self._complete}
        with ThreadPoolExecutor(PARALLEL, thread_name_prefix="collect") as threads:
            list(threads.map(self._collect, wanted, wanted.values()))

    def close(self, patience_s: float) -> None:
        """Wait up to `patience_s` for all copies to end, and stop those that remain."""
        _close([*self._following.values(), *self._finishing.values()], patience_s)
        self._following.clear()
        self._finishing.clear()

    def _finish(self, ended: Mapping[str, Agent]) -> None:
        """Read ended agents' output to its end. `kubectl logs --follow` may stop early without reporting an error."""
        for name, agent in ended.items():
            if name in self._complete or name in self._finishing or self._attempts[name] >= ATTEMPTS:
                continue
            with suppress(BlockingIOError):
                if not agent.has_output:
                    self._explain(name, agent)
                    self._complete.add(name)
                elif len(self._finishing) < PARALLEL:
                    self._finishing[name] = Log(self._kubectl, agent.pod, self._path(name), self._options)
                    self._attempts[name] += 1
        deadline = time.monotonic() + LAST_WORDS_S
        for name, log in [*self._finishing.items()]:
            has_ended = log.has_ended(min(deadline, log.progress_at + LAST_WORDS_S) - time.monotonic())
            if has_ended or time.monotonic() - log.progress_at >= ENDED_SILENT_S:
                if self._finishing.pop(name).close():
                    self._complete.add(name)
                with suppress(BlockingIOError):
                    self._explain(name, ended.get(name))

    def _collect(self, name: str, agent: Agent) -> None:
        with suppress(BlockingIOError):  # another process is copying this agent's output
            for _ in range(ATTEMPTS if agent.has_output else 0):
                log = Log(self._kubectl, agent.pod, self._path(name))
                silent_s = ENDED_SILENT_S if agent.state is None else SILENT_S
                while (left_s := log.progress_at + silent_s - time.monotonic()) > 0 and not log.has_ended(left_s):
                    pass
                is_silent = not log.has_ended()
                if log.close() or is_silent:
                    break
            self._explain(name, agent)

    def _explain(self, name: str, agent: Agent | None) -> None:
        if agent is not None and agent.state is None and agent.why:
            add_note(self._path(name), agent.why)

    def _path(self, name: str) -> Path:
        return self._folder / f"{name}.out"


def _close(logs: Sequence[Log], patience_s: float) -> None:
    deadline = time.monotonic() + patience_s
    for log in logs:
        log.has_ended(deadline - time.monotonic())
        log.close()
