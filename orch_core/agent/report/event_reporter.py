"""What an agent tells of its job: to people, to ``events.jsonl``, to telemetry and to plugins' hooks.

Nothing here waits: disks and plugins have threads of their own.
"""

import functools
import logging
import time
from collections.abc import Iterable
from typing import Any

from orch_core import plugins, telemetry
from orch_core.agent.background import BackgroundExecutor
from orch_core.agent.report.status import EventLog
from orch_core.contracts.cluster_state import ClusterState, Event, View
from orch_core.contracts.ids import MAIN, AgentId, GlobalStep, ViewNumber
from orch_core.contracts.job import JobFile
from orch_core.contracts.status import Progress
from orch_core.contracts.summary import Summary
from orch_core.protocol.agent.children import Process

CHORES_S, HOOKS_S = 3.0, 5.0  # for disks and plugins, at the end
METRICS_LIMIT = 64  # names that a script logs, in telemetry

logger = logging.getLogger(__name__)


class EventReporter:
    """`agent`: which one this is, if there are several that may export the job's events and means. `tells`: whether it
    does; None: if it has the main worker."""

    def __init__(self, job: JobFile, events: EventLog, agent: AgentId | None, tells: bool | None = None) -> None:
        self._job, self._events, self._agent, self._always = job, events, agent, tells
        self._view_told = ViewNumber(0)
        self.chores, self._hooks = BackgroundExecutor("agent-chores"), BackgroundExecutor("agent-hooks")

    def start(self) -> None:
        self.chores.start()
        self._hooks.start()

    def close(self) -> None:
        """Wait for disks."""
        self.chores.close(CHORES_S)

    def end(self, summary: Summary) -> None:
        """Call the plugins' last hook; one that hangs delays this for HOOKS_S at most."""
        self.tell_hooks("orch_run_ended", summary=summary)
        self._hooks.close(HOOKS_S)

    def tell_hooks(self, hook: str, **arguments: Any) -> None:
        self._hooks.do(plugins.installed().broadcast, hook, **arguments)

    def tell(self, kind: str, text: str, step: GlobalStep | None, took_s: float | None = None) -> None:
        """An event that only this agent has seen."""
        logger.warning("event=%s text=%r", kind, text)
        self.chores.do(self._events.add, Event(time.time(), kind, text, step=step, took_s=took_s))

    def hear(self, cluster_state: ClusterState, processes: Iterable[Process]) -> None:
        """A document has come. `processes`: of this host."""
        self.chores.do(functools.partial(self._events.append, tells=self._tells(cluster_state)), cluster_state)
        for view in cluster_state.views:
            if view.number > self._view_told:
                self._view_told = view.number
                self._tell_deaths(cluster_state, view, processes)
                self.tell_hooks("orch_view_changed", view=view)

    def measure(self, cluster_state: ClusterState | None, progress: Progress) -> None:
        """Export the newest values that the script logs. Those of each step, and the loss, come from the workers."""
        if cluster_state is None or not self._tells(cluster_state):
            return
        for name, value in list(progress.means.items())[:METRICS_LIMIT]:
            if value is not None and name != "loss":
                telemetry.LOGGED.set(value, {"orch.name": name})
        for name, value in list(progress.evaluated.items())[:METRICS_LIMIT]:
            if value is not None:
                telemetry.EVALUATED.set(value, {"orch.name": name})

    def _tells(self, cluster_state: ClusterState) -> bool:
        """Only one agent exports the job's events and means. Not the leader: with its death the events of its last half
        second would be lost, which are the ones that matter."""
        if self._always is not None:
            return self._always
        return self._agent is None or any(a.agent == self._agent for a in cluster_state.assignments if a.place == MAIN)

    def _tell_deaths(self, cluster_state: ClusterState, view: View, processes: Iterable[Process]) -> None:
        """Export a span for each death: from the exit that this agent has seen to the view without the worker."""
        if not view.cause.is_failure:
            return
        trace = telemetry.trace_of(telemetry.RECOVERY, self._job.job, cluster_state.started_at, view.number)
        before = next((v.workers for v in cluster_state.views if v.number == view.number - 1), ())
        now, unix_ns = time.monotonic(), time.time_ns()
        for process in processes:
            seen_at = process.exited_at if process.dying_at is None else process.dying_at
            if seen_at is None or process.worker not in before or process.worker in view.workers:
                continue
            begin = unix_ns - int((now - seen_at) * 1e9)
            code = process.exit_code if process.dying_of is None else -process.dying_of
            facts: dict[str, telemetry.Attribute] = {
                "worker": process.worker,
                "view": int(view.number),
                "exit_code": code or 0,
            }
            telemetry.past_span(telemetry.DEATH, begin, unix_ns, trace=trace, parent=trace.root, attributes=facts)
