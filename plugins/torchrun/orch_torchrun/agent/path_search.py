"""The agent's search for the paths of `--restart-args`, in a thread because a file server may be slow."""

import threading

from orch_core.contracts.ids import AgentId
from orch_torchrun import restart_args
from orch_torchrun.restart_args import Found, Search

POLL_S = 0.02


class PathSearch:
    """The answer of the agent `agent` to the leader's newest request."""

    def __init__(self, agent: AgentId) -> None:
        self._agent = agent
        self._thread: threading.Thread | None = None
        self.found: Found | None = None

    def reconcile(self, search: Search | None, now: float) -> float | None:
        """Begin a search that is requested of this agent, and return when to look for its result, if at all."""
        if search is None or search.agent != self._agent or (self.found is not None and self.found.search == search):
            return None
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._find, args=(search,), name="orch-path-search", daemon=True)
            self._thread.start()
        return now + POLL_S

    def _find(self, search: Search) -> None:
        self.found = restart_args.find(search)
