"""The terminal output of `orch run`: worker output as it arrives, a live status line, and a final summary.

A dedicated thread does all the writing, so a blocked terminal (Ctrl-S, a slow link, a pager) never delays the
supervision of the job. Its queue is bounded: when the queue is full, the oldest output is dropped and a message reports
that. Worker output goes to stdout and orch's own messages go to stderr. If stderr is not a terminal, plain lines are
printed instead of the live line: at each event, and every few seconds.
"""

import io
import os
import select
import shutil
import statistics
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import IntEnum, auto
from pathlib import Path
from typing import TextIO

from orch_core.contracts.cluster_state import ClusterState, Event, Failure
from orch_core.contracts.event_kinds import EventKind, Visibility
from orch_core.contracts.ids import LARGE_JOB, WorkerId, process_name, slot_and_incarnation, workers_in
from orch_core.contracts.insight import Insight
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.contracts.summary import Summary
from orch_core.filesystem import is_full
from orch_runtime.agent.report.display_interface import JobSnapshot
from orch_runtime.agent.spawn.log_pump import clean
from orch_runtime.frontend.output import large_job_messages
from orch_runtime.frontend.output.error_reports import ErrorReports
from orch_runtime.frontend.output.lost_speed import LostSpeedNotice
from orch_runtime.frontend.output.progress_line import ProgressLine
from orch_runtime.frontend.output.repeated_tracebacks import RepeatedTracebacks
from orch_runtime.history.story import totals
from orch_runtime.history.wording import counted, lasted
from orch_runtime.host_summary import slot_ranges
from orch_runtime.local import known_secrets
from orch_runtime.local.priority import lower_priority
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.leader.missed_work import REPEATS_WORK
from orch_runtime.protocol.time_estimate import remaining_s

OUTPUT_LIMIT = 64 * 1024 * 1024  # maximum number of characters of worker output queued for the terminal
ENTRY_SIZE = 256  # overhead that is counted for each queue entry
REFRESH_S = 0.25
PLAIN_S = 5.0
COLLECTED_SLOWDOWN = 1.05  # the ratio of two consecutive intervals between status lines
STILL_S = 3.0  # after this long without a step, the last measured speed is no longer shown
PAUSED_S = 2.0  # a longer gap between two status lines means that this process may have been suspended
BLOCKED_S = 10.0  # on close, give up on a terminal that accepts no output for this long
WRITE_SIZE = 64 * 1024
WIDEST = 110
SAMPLES_SHOWN = 20
MEANS_SHOWN = 3
WAITS_SHOWN = 3  # in the status line of a large job
LOG_TAIL = 8192
LAST_LINES = 10
QUIET_EVENTS = frozenset(kind for kind in EventKind if Visibility.QUIET in kind.visibility)


class Display:
    """The terminal display of a running job, which prints worker output, events and a status line.

    Only events after the Unix time `since` are printed. Set `is_collected` to true if a system such as Slurm writes the
    output to a log. The interval between status lines then keeps growing, so that a week of training logs only a few
    hundred of them.
    """

    def __init__(
        self,
        folder: Path,
        out: TextIO | None = None,
        own: TextIO | None = None,
        *,
        since: float = 0.0,
        is_collected: bool = False,
    ) -> None:
        self._plain_s = PLAIN_S
        self._slowdown = COLLECTED_SLOWDOWN if is_collected else 1.0
        self._logs = folder / "logs"
        self._out = _Stream(sys.stdout if out is None else out)
        self._own = _Stream(sys.stderr if own is None else own)
        self._work = threading.Condition()
        self._output: deque[tuple[str, str]] = deque()
        self._waiting = 0  # characters in `_output`
        self._left_out: Counter[str] = Counter()  # worker -> lines
        self._messages: deque[str] = deque(maxlen=10_000)
        self._offered: Sequence[str] = ()
        self._snapshot: JobSnapshot | None = None
        self._formatter = StatusFormatter(since)
        self._lost_speed = LostSpeedNotice()
        self._plain_at = time.monotonic() + PLAIN_S / 2
        self._plain_text = ""
        self._drawn_at = time.monotonic()
        self._line = ProgressLine(self._own.write)
        self._closing = False
        self._final_text = ""
        self._tracebacks = None if is_collected else RepeatedTracebacks()  # collected output becomes the logs
        self._reports = None if is_collected else ErrorReports()
        self._thread = threading.Thread(target=self._run, name="display", daemon=True)

    # ---------------------------------------------------------------------------------- called by the agent

    def output(self, worker: str, text: str) -> None:
        with self._work:
            self._output.append((worker, text))
            self._waiting += len(text) + ENTRY_SIZE
            while self._waiting > OUTPUT_LIMIT and len(self._output) > 1:
                oldest, lost = self._output.popleft()
                self._waiting -= len(lost) + ENTRY_SIZE
                self._left_out[oldest] += lost.count("\n")
            self._work.notify()

    def show(self, snapshot: JobSnapshot) -> None:
        with self._work:
            changed = self._snapshot is None or self._snapshot.cluster_state is not snapshot.cluster_state
            self._snapshot = snapshot
            if changed:
                self._work.notify()

    def announce(self, sentence: str) -> None:
        line = _one_line(known_secrets.redact(sentence))
        with self._work:
            self._messages.append(line)
            self._work.notify()

    def offer(self, lines: Sequence[str]) -> bool:
        with self._work:
            if self._offered:
                return False
            self._offered = lines
            self._work.notify()
            return True

    # ---------------------------------------------------------------------------------- called by `orch run`

    def start(self) -> None:
        self._thread.start()

    def close(self, final_text: str = "") -> None:
        """Print all pending output and then `final_text`, and stop the display's background thread.

        If the terminal does not accept output, this returns after a timeout.
        """
        with self._work:
            self._closing = True
            self._final_text = final_text
            self._work.notify()
        written = -1
        while self._thread.is_alive() and written != (written := self._out.written + self._own.written):
            self._thread.join(BLOCKED_S)

    @property
    def width(self) -> int:
        return max(20, min(WIDEST, shutil.get_terminal_size((WIDEST, 24)).columns))

    # ---------------------------------------------------------------------------------- the thread

    def _run(self) -> None:
        lower_priority()
        while True:
            with self._work:
                if not (self._output or self._messages or self._offered or self._closing):
                    self._work.wait(REFRESH_S)
                output, self._output = self._output, deque()
                self._waiting = 0
                left_out, self._left_out = self._left_out, Counter()
                messages = [*self._offered, *self._messages]
                self._offered = ()
                self._messages.clear()
                snapshot = self._snapshot
                closing = self._closing
            news = []
            if snapshot is not None:
                news = self._formatter.new_messages(snapshot) + self._lost_speed.messages(snapshot, time.monotonic())
            self._write(self._filtered(output, snapshot), left_out, [*news, *messages])
            if closing and not (self._output or self._messages or self._offered):
                if self._reports is not None:
                    self._write(self._reports.remaining(self._final_text), {}, ())
                self._line.clear()
                self._own.write(self._final_text)
                return
            if snapshot is not None:
                self._draw(snapshot)

    def _filtered(self, output: Iterable[tuple[str, str]], snapshot: JobSnapshot | None) -> list[tuple[str, str]]:
        """Return the workers' `output` without repeated errors, and with the error reports that are due now."""
        if self._reports is None or self._tracebacks is None:
            return [*output]
        now = time.monotonic()
        kept = [
            (worker, self._tracebacks.shorten(worker, self._reports.take_from(worker, text, now), now))
            for worker, text in output
        ]
        if not self._closing:  # otherwise the closing text may show them
            kept += self._reports.due(None if snapshot is None else snapshot.cluster_state, now)
        return [(worker, text) for worker, text in kept if text]

    def _write(self, output: Sequence[tuple[str, str]], left_out: Mapping[str, int], messages: Sequence[str]) -> None:
        lines = [f"orch: {text}\n" for text in messages]
        lines += [
            f"orch: {n} lines of {worker} were left out here; the whole output is in {self._logs / worker}.out\n"
            for worker, n in left_out.items()
        ]
        if not (lines or output):
            return
        self._line.clear()
        self._own.write("".join(lines))
        for worker, text in output:
            prefix = f"{short_id(worker)} | "
            self._out.write(prefix + text[:-1].replace("\n", f"\n{prefix}") + text[-1:])

    def _draw(self, snapshot: JobSnapshot) -> None:
        now = time.monotonic()
        if now - self._drawn_at > PAUSED_S:
            self._formatter.note_pause(now)
        self._drawn_at = now
        text = self._formatter.line(snapshot, now, self.width - 1 if self._own.is_terminal else None)
        if self._own.is_terminal:
            self._line.show(text)
        elif now >= self._plain_at:
            self._plain_at = now + self._plain_s
            self._plain_s = self._plain_s * self._slowdown
            if text != self._plain_text:
                self._plain_text = text
                self._own.write(f"orch: {text}\n")


class Weight(IntEnum):
    """The kinds of item in the terminal's status line, from the most to the least important.

    If the line is too long, the least important items are dropped first.
    """

    STEP = auto()
    MEAN = auto()
    EVALUATED = auto()
    WAIT = auto()
    LEFT = auto()
    SPEED = auto()
    WORKERS = auto()
    VIEW = auto()
    LEADER = auto()


Part = tuple[Weight, str]


class StatusFormatter:
    """A formatter of a job's events and status line that remembers what it has already reported.

    Events up to the Unix time `since` are skipped.
    """

    def __init__(self, since: float = 0.0) -> None:
        self._since = since
        self._events = 0
        self._saved_at = float("-inf")  # time of the last checkpoint that was printed
        self._doing: dict[WorkerId, tuple[str, float]] = {}  # worker -> (activity, start time)
        self._step: tuple[int, float] | None = None  # (latest step, time when it was first seen)
        self._outdated_until = float("-inf")

    def new_messages(self, snapshot: JobSnapshot) -> list[str]:
        """Return messages for the events that are new since the previous call."""
        cluster_state = snapshot.cluster_state
        if cluster_state is None:
            return []
        new = cluster_state.events_total - self._events
        self._events = max(self._events, cluster_state.events_total)
        events = cluster_state.events[-new:] if new > 0 else ()
        news = [event for event in events if self._should_print(event, cluster_state.job)]
        if not _is_large(cluster_state):
            return [_one_line(event.text) for event in news]
        starts = cluster_state.views_total <= 1  # then the status line counts the workers instead
        lines = large_job_messages.event_lines(
            event for event in news if not (starts and event.kind == EventKind.ASSIGNED)
        )
        return [_one_line(line) for line in lines]

    def _should_print(self, event: Event, job: JobSpec) -> bool:
        """Return whether a job's event should be shown in the terminal.

        Checkpoint events are rate-limited, because a job with short epochs may save after each one. For example, if
        checkpoints are due every 10 minutes, at most one is shown every 5 minutes. There is no limit if the interval is
        given in steps.
        """
        if event.kind == EventKind.CHECKPOINT and not job.checkpoint_every_steps:
            if event.at < self._saved_at + job.checkpoint_every_s / 2:
                return False
            self._saved_at = event.at
        return event.kind not in QUIET_EVENTS and event.at > self._since

    def note_pause(self, now: float) -> None:
        """Record that this process did not run for a while before `now`, for example because it was suspended.

        The job may have advanced meanwhile, so no stall is reported until a new report has had time to arrive.
        """
        self._outdated_until = now + STILL_S

    def line(self, snapshot: JobSnapshot, now: float, width: int | None = None) -> str:
        """Return the status line, at most `width` characters long, or of any length if `width` is None.

        The line has no control characters, and orch's own part of it is ASCII.
        """
        is_current = now >= self._outdated_until
        parts = _numbers(snapshot, self._seconds_since_step(snapshot, now), time.time(), is_current=is_current)
        waits = self._waits(snapshot, now)
        if is_current:
            parts += [(Weight.WAIT, wait) for wait in waits]
        if snapshot.stopping or (snapshot.cluster_state is not None and snapshot.cluster_state.stop):
            parts.insert(0, (Weight.STEP, "ending"))
        return _fit_to_width(parts or [(Weight.STEP, "starting")], width)

    def _seconds_since_step(self, snapshot: JobSnapshot, now: float) -> float:
        """Return the number of seconds since the step number last changed."""
        step = int(snapshot.progress.step) if snapshot.progress is not None else 0
        if self._step is None or self._step[0] != step:
            self._step = (step, now)
        return now - self._step[1]

    def _waits(self, snapshot: JobSnapshot, now: float) -> list[str]:
        doing = {p.worker: "starting" for p in snapshot.processes if p.alive}
        if snapshot.progress is not None:
            if not snapshot.progress.workers and _is_large(snapshot.cluster_state):
                doing = {}  # only one agent of a large job receives the workers' progress
            for worker in snapshot.progress.workers:
                if worker.id in doing and snapshot.leader is None:
                    doing[worker.id] = ""  # the last report is outdated
                elif worker.id in doing:
                    idle = worker.state in ("starting", "ready")
                    doing[worker.id] = _one_line(worker.doing) or (worker.state if idle else "")
        known = self._doing
        self._doing = {w: known[w] if w in known and known[w][0] == what else (what, now) for w, what in doing.items()}
        frozen = [p.worker for p in snapshot.processes if p.alive and p.stopped]
        stuck = snapshot.cluster_state.stuck if snapshot.cluster_state is not None else ()
        frames = {entry.worker: f": {_one_line(entry.frame)}" for entry in stuck if entry.frame}
        waits = {
            worker: f"{what}, {now - since:.0f} s{frames.get(worker, '')}"
            for worker, (what, since) in self._doing.items()
            if what and now - since >= 1.0
        }
        states = [*((worker, "frozen") for worker in frozen), *waits.items()]
        if _is_large(snapshot.cluster_state):
            return _grouped(states)
        return [f"{short_id(worker)}: {what}" for worker, what in states]


def _is_large(cluster_state: ClusterState | None) -> bool:
    if cluster_state is None:
        return False
    return max(cluster_state.wanted, len(cluster_state.view.members) if cluster_state.view else 0) > LARGE_JOB


def _grouped(states: Iterable[tuple[WorkerId, str]]) -> list[str]:
    """Group a large job's workers by their current activity, and return short texts for the status line.

    Only the smallest groups are listed, because they usually contain the workers that hold up the job. The remaining
    workers are just counted.
    """
    groups: dict[str, list[WorkerId]] = {}
    for worker, what in states:
        groups.setdefault(what, []).append(worker)
    smallest = sorted(groups.items(), key=lambda group: len(group[1]))
    items = [f"{slot_ranges(workers)}: {what}" for what, workers in smallest[:WAITS_SHOWN]]
    others = sum(len(workers) for _, workers in smallest[WAITS_SHOWN:])
    return [*items, f"and {others} more"] if others else items


def _numbers(snapshot: JobSnapshot, still_s: float, wall: float, *, is_current: bool) -> list[Part]:
    cluster_state = snapshot.cluster_state
    progress = snapshot.progress
    parts: list[Part] = []
    if progress is not None and (progress.step or progress.training):
        total = f"/{progress.training.steps}" if progress.training and progress.training.steps is not None else ""
        parts.append((Weight.STEP, f"step {progress.step}{total}"))
        parts += [(Weight.MEAN, text) for text in means_text(progress.means)]
        if progress.evaluated:
            parts.append((Weight.EVALUATED, f"evaluated {', '.join(means_text(progress.evaluated))}"))
        if still_s >= STILL_S and (snapshot.leader is None or not is_current):  # only a leader reports the steps
            parts.append((Weight.WAIT, f"as of {still_s:.0f} s ago"))
        elif still_s >= STILL_S:
            parts.append((Weight.WAIT, f"no step for {still_s:.0f} s"))
        elif progress.samples_per_s:
            parts.append((Weight.SPEED, f"{progress.samples_per_s:,.0f} samples/s"))
            left_s = None if cluster_state is None else remaining_s(cluster_state, progress, wall)
            if left_s is not None:
                parts.append((Weight.LEFT, f"{lasted(left_s)} left"))
        elif not traits_of(snapshot.spec.mode).chooses_samples and progress.steps_per_s:
            parts.append((Weight.SPEED, f"{progress.steps_per_s:,.3g} steps/s"))
    if cluster_state is not None and cluster_state.view is not None:
        each = f" x {snapshot.spec.procs_per_worker} processes" if snapshot.spec.procs_per_worker > 1 else ""
        parts.append((Weight.WORKERS, _who(cluster_state.view.workers) + each))
        if _is_large(cluster_state) and (absent := cluster_state.wanted - workers_in(cluster_state.view.workers)) > 0:
            parts.append((Weight.WAIT, f"{absent} missing"))
        parts.append((Weight.VIEW, f"view {cluster_state.view.number}"))
    elif cluster_state is not None and progress is not None and progress.workers and _is_large(cluster_state):
        ready = workers_in([worker.id for worker in progress.workers if worker.state == "ready"])
        parts.append((Weight.WAIT, f"{ready} of {cluster_state.wanted} workers are ready"))
    elif snapshot.importing:
        parts.append((Weight.WAIT, "workers are importing torch"))
    if cluster_state is not None and cluster_state.status is JobStatus.WAITING:
        parts.append((Weight.WAIT, f"waiting for {counted(cluster_state.job.min_workers, 'worker')}"))
    if snapshot.leader:
        parts.append((Weight.LEADER, f"leader {snapshot.leader}"))
    elif cluster_state is not None:
        parts.append((Weight.WAIT, "no leader"))
    return parts


def _fit_to_width(parts: Sequence[Part], width: int | None) -> str:
    """Join the parts of the status line in order, dropping the least important ones until the line fits `width`."""
    kept = list(parts)
    while width is not None and len(kept) > 1 and len(_joined(kept)) > width:
        heaviest = max(weight for weight, _ in kept)
        last = max(i for i, (weight, _) in enumerate(kept) if weight == heaviest)
        del kept[last]
    return _joined(kept)[:width]


def _joined(parts: Iterable[Part]) -> str:
    return "  ".join(text for _, text in parts)


def means_text(means: Mapping[str, float | None], limit: int | None = MEANS_SHOWN) -> list[str]:
    return [f"{clean(name)} {_number(value)}" for name, value in list(means.items())[:limit]]


def summary_text(summary: Summary, folder: Path, width: int) -> str:
    """Format the table that is printed when a job ends."""
    how = {
        JobStatus.FINISHED: "finished",
        JobStatus.STOPPED: "was stopped",
        JobStatus.INTERRUPTED: "was interrupted",
        JobStatus.FAILED: "failed",
    }[summary.status]
    first = f", the first after {summary.first_step_s:.1f} s" if summary.first_step_s is not None else ""
    rows = [("job", f"{summary.job} {how} after {summary.wall_s:.1f} s")]
    if summary.left:
        rows = [("job", f"{summary.job} continues; this command left it after {summary.wall_s:.1f} s")]
    if summary.status is JobStatus.FAILED and summary.first_step_s is None and summary.steps <= summary.resumed_at:
        # Without a step, the figures would all be zero, and would only push the error off the screen.
        warnings = [("WARNING", clean(text)) for text in summary.warnings]
        return render([*rows, *warnings, ("folder", str(folder))], width)
    resumed = f", from step {summary.resumed_at} on" if summary.resumed_at else ""
    rows.append(("steps", f"{summary.steps}{resumed}{first}, {summary.steps_per_s:.1f} steps/s"))
    if traits_of(summary.mode).chooses_samples:
        until = summary.samples_until_step
        limit = "" if until is None else f" up to step {until}, after which no leader counted them"
        rows.append(("samples", f"{summary.samples} in {counted(summary.epochs, 'epoch')}{limit}"))
    if summary.final:
        rows.append(("last step", ", ".join(means_text(summary.final, None))))
    if summary.evaluated:
        metrics = ", ".join(means_text(summary.evaluated, None))
        rows.append(("evaluated", f"{metrics} after step {summary.evaluated_at}"))
    rows.append(("views", _views(summary)))
    rows.append(("recoveries", _recoveries(summary)))
    if summary.history is not None:
        rows.append(("history", totals(summary.history, summary.mode)))
    if traits_of(summary.mode).restarts_all and (summary.recoveries or summary.lost_steps):
        unknown = sum(recovery.repeated_steps is None for recovery in summary.recoveries)
        more = f", and an unknown number after {counted(unknown, 'restart')}" if unknown else ""
        known = f"{counted(summary.lost_steps, 'step')}{more}"
        rows.append(("repeated", "an unknown number of steps" if unknown and not summary.lost_steps else known))
    elif summary.rollbacks:
        why = f"after {counted(summary.rollbacks, 'rollback')}, because the workers' states differed"
        rows.append(("repeated", f"{counted(summary.lost_steps, 'step')}, {why}"))
    elif summary.lost_steps and any(view.reason == REPEATS_WORK for view in summary.views):
        rows.append(("repeated", f"{counted(summary.lost_steps, 'step')}, because {REPEATS_WORK}"))
    elif summary.lost_steps:
        why = "because all workers that had the newest state died"
        rows.append(("LOST STEPS", f"{summary.lost_steps} were computed again, {why}"))
    if summary.weights_sha256:
        exact = "" if summary.bit_exact else f" (not bit-exact: {summary.inexact})"
        rows.append(("weights", f"sha256 {summary.weights_sha256}{exact}"))
    if summary.repeat_with:
        rows.append(("repeat with", summary.repeat_with))
    rows += insight_rows(summary.insights) if summary.failure is None else []
    rows += [("WARNING", clean(text)) for text in summary.warnings]
    rows.append(("folder", str(folder)))
    return render(rows, width)


def insight_rows(insights: Sequence[Insight]) -> list[tuple[str, str]]:
    """Format the first of the performance findings `insights` as rows for the table printed at the end of a job.

    The result is empty unless that finding advises the user to change something.
    """
    if not insights or not insights[0].calls_for_change:
        return []
    first = insights[0]
    return [("insight", clean(f"{first.title}: {first.evidence}")), ("try", clean(f"{first.action} ({first.gain})"))]


def _views(summary: Summary) -> str:
    views = summary.views
    # view numbers are skipped if a sole coordinator loses its log
    count = views[0].number - 1 + len(views) if views else 0
    last = f", the last with {_who(views[-1].members)}" if views else ""
    noun = "restart" if traits_of(summary.mode).restarts_all else "replaced worker"
    restarts = f", {counted(summary.restarts, noun)}" if summary.restarts else ""
    leaders = f", {counted(summary.leader_changes, 'change')} of the leader" if summary.leader_changes else ""
    return f"{count}{last}{restarts}{leaders}"


def _recoveries(summary: Summary) -> str:
    times = [r.total_ms for r in summary.recoveries]
    if not times:
        return "none"
    return f"{len(times)}, in {statistics.median(times):.0f} ms (median), at most {max(times):.0f} ms"


def failure_text(failure: Failure, log: Path) -> str:
    """Format a job's first failure with its traceback, step, shard and samples.

    The text is printed last, because the earlier output mostly shows consequences of this failure.
    """
    if failure.kind == "guard":  # all workers have found it, and the message names the step and the samples
        return f"orch: {_one_line(failure.message)}\n"
    lines = []
    traceback = "\n".join(map(clean, failure.traceback.splitlines())).strip("\n")
    if traceback:
        lines += ["", traceback, ""]
    elif failure.kind == "exit" and (tail := _last_lines(log)):
        lines += ["", *tail, ""]
    details = [str(failure.worker)]
    if failure.local_rank is not None and failure.exception:  # the message for a death names the rank
        details.append(f"local rank {failure.local_rank}")
    if failure.step is not None:
        details.append(f"step {failure.step}")
    if failure.shard is not None:
        details.append(f"shard {failure.shard}")
    if failure.samples:
        shown = ", ".join(map(str, failure.samples[:SAMPLES_SHOWN]))
        more = len(failure.samples) - SAMPLES_SHOWN
        details.append(f"samples {shown}" + (f" and {more} more" if more > 0 else ""))
    message = _one_line(failure.message)
    where = details if len(details) > 1 or failure.worker not in message else []
    lines.append(f"orch: {', '.join(where)}: {message}" if where else f"orch: {message}")
    if log.exists():
        lines.append(f"orch: the output of {process_name(failure.worker, failure.local_rank)} is in {log}")
    return "\n".join(lines) + "\n"


def _last_lines(log: Path) -> list[str]:
    """Return the last non-empty lines of a worker's log, the only evidence if it exited without an exception."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_TAIL))
            lines = file.read().decode("utf-8", "replace").splitlines()
    except OSError:
        return []
    return [clean(line) for line in lines if line.strip()][-LAST_LINES:]


def render(rows: Sequence[tuple[str, str]], width: int) -> str:
    """Format rows as two columns without borders, so that the table displays in any locale."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table.grid(padding=(0, 2))
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for name, value in rows:
        table.add_row(Text(name), Text(clean(value)))
    file = io.StringIO()
    Console(file=file, width=width, color_system=None, force_terminal=False).print(table)
    return "".join(f"{line.rstrip()}\n" for line in file.getvalue().splitlines())


def short_id(worker: str) -> str:
    """Shorten a worker's ID for display: ``w2.1`` becomes ``w2``, but a replacement such as ``w2.3`` is unchanged."""
    try:
        slot, incarnation = slot_and_incarnation(worker)
    except ValueError:
        return worker
    return str(slot) if incarnation == 1 else worker


def _one_line(text: str) -> str:
    return " ".join(clean(text).split())


def _who(members: Collection[WorkerId]) -> str:
    workers = workers_in(members)
    servers = len(members) - workers
    return counted(workers, "worker") + (f" and {counted(servers, 'server')}" if servers else "")


def _number(value: float | None) -> str:
    return "not finite" if value is None else f"{value:.4g}"


class _Stream:
    """A writer for stdout or stderr that does not raise when a write fails.

    It tolerates a full disk, and pipes that are full, closed or non-blocking.
    """

    def __init__(self, stream: TextIO | None) -> None:
        self.written = 0
        self._is_in_line = self._is_torn = False  # a full disk has cut off the last line
        self._encoding = getattr(stream, "encoding", None) or "utf-8"
        self._fd = -1
        try:
            if stream is not None:
                stream.flush()
                self._fd = stream.fileno()
        except OSError, ValueError:
            pass
        self._dead = self._fd < 0  # the stream is closed, or has no descriptor, as in a notebook
        self.is_terminal = not self._dead and os.isatty(self._fd) and os.environ.get("TERM", "dumb") != "dumb"

    def write(self, text: str) -> None:
        if self._dead or not text:
            return
        data = memoryview(("\n" * self._is_torn + text).encode(self._encoding, "backslashreplace"))
        while data:
            try:
                done = os.write(self._fd, data[:WRITE_SIZE])
            except BlockingIOError:
                select.select([], [self._fd], [], 1.0)
                continue
            except OSError as error:
                self._dead = not is_full(error)  # the reader has closed the pipe; training continues
                self._is_torn = self._is_in_line
                return
            self._is_in_line = done > 0 and data[done - 1] != ord("\n")
            self._is_torn = False
            self.written += done
            data = data[done:]
