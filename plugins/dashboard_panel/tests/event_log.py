"""The events of a simulated job, from which the runtime's own code derives its history."""

from typing import Any

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Event
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_dashboard_panel.job_history import as_telemetry
from orch_dashboard_panel.store import Store
from orch_runtime.history.job import History
from orch_runtime.history.run import Run


class EventLog:
    """A list of events, each of which also reaches a dashboard's store as telemetry."""

    def __init__(self, store: Store, started_s: float) -> None:
        self._store, self._started_s = store, started_s
        self.events: list[Event] = []

    def add(self, at_s: float, kind: str, text: str, **fields: Any) -> None:
        self.events.append(Event(at_s, kind, text, number=len(self.events), **fields))
        self._store.add_event(as_telemetry(codec.to_json(self.events[-1])))

    def status(self, now_s: float, step: int) -> dict[str, Any]:
        """Return what `orch status --json` adds to the leader's answer while training advances."""
        run = Run(JobSpec(JobName("demo")), self._started_s, now_s, self.events, last_step=step)
        progress = {"state": "advancing", "idle_s": 0.0, "usual_step_s": None, "text": "training advances"}
        return {"history": History([run]).json(100), "progress": progress, "problems": [], "age_s": None}
