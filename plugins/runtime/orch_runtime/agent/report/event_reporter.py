"""Delivery of a job's events to ``events.jsonl``, telemetry and plugin hooks.

Disk writes, process table scans and hooks run on their own threads, so that they never block the agent's loop.
"""

import logging
import queue
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from orch_core import plugins, telemetry
from orch_core.contracts.cluster_state import ClusterState, Event, View
from orch_core.contracts.ids import MAIN, AgentId, ViewNumber, slot_and_incarnation
from orch_core.contracts.job import JobFile
from orch_core.contracts.summary import Summary
from orch_runtime.agent.report.reporter import EventLog
from orch_runtime.local.priority import lower_priority
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.agent.worker_restarts import Process

TASKS_S = 3.0  # how long shutdown waits for disk writes
HOOKS_S = 5.0  # how long it waits for plugin hooks
METRICS_LIMIT = 64  # maximum number of logged names that are exported to telemetry
WAITING_LIMIT = 10_000  # maximum number of queued tasks; beyond it the thread must be hung, and tasks are dropped

Task = Callable[[], object]

logger = logging.getLogger(__name__)


class EventReporter:
    """The component of an agent that passes the job's events to the event log, to telemetry and to plugin hooks.

    To avoid duplicates, only one agent of a job sends events and the script's logged values to telemetry. `exports`
    says whether this agent does:

    * True: It always does.
    * False: It does only while it runs the job's dashboard in place of another host.
    * None: It does while it runs the view's first living member. Another agent thus takes over if this host is lost.

    `agent` is this agent's ID, or None if the job has no other agent.
    """

    def __init__(self, job: JobFile, events: EventLog, agent: AgentId | None, exports: bool | None = None) -> None:
        self._job = job
        self._events = events
        self._agent = agent
        self._always = exports
        self._reported_view = ViewNumber(0)
        self._queued_events = 0
        self.tasks = BackgroundExecutor("agent-chores")
        self._hooks = BackgroundExecutor("agent-hooks")

    def start(self) -> None:
        self.tasks.start()
        self._hooks.start()

    def close(self) -> None:
        """Wait up to `TASKS_S` seconds for pending background tasks, such as disk writes."""
        self.tasks.close(TASKS_S)

    def end(self, summary: Summary) -> None:
        """Call the plugins' `orch_run_ended` hook, waiting at most `HOOKS_S` seconds for it."""
        self.call_hooks("orch_run_ended", summary=summary)
        self._hooks.close(HOOKS_S)

    def call_hooks(self, hook: str, **arguments: Any) -> None:
        self._hooks.do(plugins.installed().broadcast, hook, **arguments)

    def add(self, event: Event) -> None:
        """Write an event that this agent has observed itself, and not received from the leader, to the logs."""
        logger.warning("event=%s text=%r", event.kind, event.text)
        self.tasks.do(self._events.add, event)

    def on_update(self, cluster_state: ClusterState, processes: Iterable[Process]) -> None:
        """Handle a cluster state from the leader: log its new events, and tell telemetry and plugins about new views.

        `processes` are this host's workers. If the death of one has caused a new view, that death is exported to
        telemetry, too.
        """
        if (new := cluster_state.events_total - self._queued_events) > 0:
            # Only the new events are queued: behind a disk that hangs, whole states would fill the memory.
            self._queued_events = cluster_state.events_total
            events = cluster_state.events[-new:]
            update = ClusterState(self._job.spec, self._job.started_at, events=events, events_total=self._queued_events)
            self.tasks.do(self._events.append, update, exports=self._exports(cluster_state))
        for view in cluster_state.views_from(self._reported_view + 1):
            self._reported_view = view.number
            self._export_deaths(cluster_state, view, processes)
            self.call_hooks("orch_view_changed", view=view)

    def measure(self, cluster_state: ClusterState | None, progress: Progress) -> None:
        """Send the averages of the script's logged values, and its evaluation results, to telemetry.

        Only one agent of the job sends them. On the other agents, this does nothing. The training loss and the values
        of single steps are not sent here, because `JournalExport` sends them along with the step timings.
        """
        if cluster_state is None or not self._exports(cluster_state):
            return
        for name, value in list(progress.means.items())[:METRICS_LIMIT]:
            if value is not None and name != "loss":
                telemetry.LOGGED.set(value, {"orch.name": name})
        for name, value in list(progress.evaluated.items())[:METRICS_LIMIT]:
            if value is not None:
                telemetry.EVALUATED.set(value, {"orch.name": name})

    def _exports(self, cluster_state: ClusterState) -> bool:
        """Return whether this agent is the one that sends the job's events and logged values to telemetry.

        An agent has this task, and not the leader, because telemetry is sent with a delay of up to half a second. If
        the leader sent the events, its death would lose the latest ones, which matter most.
        """
        if self._always is not None:
            placement = cluster_state.dashboard
            return self._always or (placement is not None and placement.agent == self._agent)
        if self._agent is None:
            return True
        view = cluster_state.view
        members = () if view is None else cluster_state.living_members or view.workers
        slot = slot_and_incarnation(members[0])[0] if members else MAIN
        assignment = cluster_state.assignment_of.get(slot)
        return assignment is not None and assignment.agent == self._agent

    def _export_deaths(self, cluster_state: ClusterState, view: View, processes: Iterable[Process]) -> None:
        """Export a trace span for each worker on this host whose death has led to the new `view`.

        The span lasts from when the agent noticed the death until the view arrived.
        """
        if not view.cause.is_failure:
            return
        trace = telemetry.trace_of(telemetry.RECOVERY, self._job.job, cluster_state.started_at, view.number)
        before = next((v.workers for v in cluster_state.views_from(view.number - 1) if v.number < view.number), ())
        now = time.monotonic()
        unix_ns = time.time_ns()
        for process in processes:
            seen_at = process.exited_at if process.dying_at is None else process.dying_at
            if seen_at is None or process.left or process.worker not in before or process.worker in view.workers:
                continue
            begin = unix_ns - int((now - seen_at) * 1e9)
            code = process.exit_code if process.dying_of is None else -process.dying_of
            attributes: dict[str, telemetry.Attribute] = {
                "worker": process.worker,
                "view": int(view.number),
                "exit_code": code or 0,
            }
            telemetry.past_span(telemetry.DEATH, begin, unix_ns, trace=trace, parent=trace.root, attributes=attributes)


class BackgroundExecutor:
    """A thread that runs queued tasks in order. It is a daemon thread, so a hanging task does not block the exit."""

    def __init__(self, name: str) -> None:
        self._waiting: queue.Queue[Task | None] = queue.Queue(WAITING_LIMIT)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def do[**P](self, task: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
        """Queue a task without blocking. If the queue is full, drop the task and log a warning."""
        try:
            self._waiting.put_nowait(lambda: task(*args, **kwargs))
        except queue.Full:
            logger.warning("event=chore-lost thread=%s", self._thread.name)

    def close(self, timeout_s: float) -> None:
        """Stop the background thread after its queued tasks, and wait up to `timeout_s` for it.

        If the queue is full, do nothing.
        """
        if self._thread.ident is None:
            return
        try:
            self._waiting.put_nowait(None)
        except queue.Full:
            return
        self._thread.join(timeout_s)

    def _run(self) -> None:
        lower_priority()
        while (task := self._waiting.get()) is not None:
            try:
                task()
            except Exception:
                logger.exception("event=chore-failed thread=%s", self._thread.name)
