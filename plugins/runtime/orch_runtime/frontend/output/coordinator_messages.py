"""The lines with which `orch coordinator` shows what its job does and waits for."""

from collections.abc import Callable

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import workers_in
from orch_runtime.agent.spawn.log_pump import clean
from orch_runtime.history.wording import counted


class CoordinatorMessages:
    """A printer of each change of the job's members. `joining` tells the user how to add a worker."""

    def __init__(self, joining: str, show: Callable[[str], None]) -> None:
        self._joining = joining
        self._show = show
        self._shown = ""

    def look(self, state: ClusterState | None) -> None:
        """Print a line if the situation has changed. `state` is None until a leader has been elected."""
        text = self._describe(state)
        if text and text != self._shown:
            self._shown = text
            self._show(clean(text))

    def _describe(self, state: ClusterState | None) -> str:
        if state is None:
            return "waiting for the election of a leader"
        if state.is_ending:
            return ""
        members = workers_in(state.living_members)
        if state.view is None or not members:
            return f"waiting for {counted(state.wanted, 'worker')}: {self._joining}"
        text = f"{members} of {counted(state.wanted, 'worker')} in the job ({state.view.reason})"
        return text if members >= state.wanted else f"{text}; to add one, {self._joining}"
