"""A filter for the terminal that shows each error of the script once, however many workers report it.

An error that ends the job is shown in the job's closing text, so the workers' reports of it are left out. An error that
the job survives is shown as soon as that is known. The workers' logs keep every report.
"""

from dataclasses import dataclass, field

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import worker_and_local_rank
from orch_core.timeouts import scaled
from orch_runtime.local.error_report import find_heading

JUDGED_WITHIN_S = scaled(5.0)  # a report is shown after this long, unless the job is failing
REPORTS_KEPT = 64  # distinct ones that wait, and likewise that were shown


@dataclass(slots=True)
class Report:
    """One worker's report of an error, which may arrive in several pieces."""

    worker: str
    length: int  # in lines
    at: float  # when its heading arrived, on the monotonic clock
    lines: list[str] = field(default_factory=list)

    @property
    def signs(self) -> tuple[str, ...]:
        """The texts that identify the mistake: the innermost line of code, and the kind of exception.

        The message and the outer calls are left out, because they may depend on the worker and its samples.
        """
        frames = [index for index, line in enumerate(self.lines) if line.startswith('  File "')]
        if not frames:
            return (" ".join(" ".join(self.lines).removeprefix("orch: ").split()),)
        exception = next((line for line in self.lines[frames[-1] :] if not line.startswith(" ")), "")
        return self.lines[frames[-1]].strip(), exception.partition(":")[0].strip()


class ErrorReports:
    """The filter that takes the workers' error reports out of their output, and decides which of them to show."""

    def __init__(self) -> None:
        self._arriving: dict[str, Report] = {}  # by worker
        self._waiting: dict[tuple[str, ...], Report] = {}  # by their signs
        self._shown: dict[tuple[str, ...], str] = {}  # the worker that has reported each first

    def take_from(self, worker: str, text: str, now: float) -> str:
        """Return a worker's output `text`, which consists of whole lines, without its error report."""
        passed = ""
        if worker not in self._arriving:
            if len(self._waiting) >= REPORTS_KEPT or (found := find_heading(text)) is None:
                return text
            before, length, text = found
            passed = before if before.endswith("\n") or not before else f"{before}\n"
            self._arriving[worker] = Report(worker, length, now)
        report = self._arriving[worker]
        *lines, rest = text.split("\n", report.length - len(report.lines))
        report.lines += lines
        if len(report.lines) == report.length:
            self._complete(report)
        return passed + rest

    def due(self, cluster_state: ClusterState | None, now: float) -> list[tuple[str, str]]:
        """Return the reports of the errors that have not ended the job, as pairs of a worker and a text."""
        for report in [report for report in self._arriving.values() if now >= report.at + JUDGED_WITHIN_S]:
            self._complete(report)  # its worker was killed while it wrote
        if not self._waiting or (cluster_state is not None and cluster_state.failure is not None):
            return []
        dead = frozenset() if cluster_state is None else cluster_state.dead_set
        return [
            self._show(report)
            for report in [*self._waiting.values()]
            if now >= report.at + JUDGED_WITHIN_S or worker_and_local_rank(report.worker)[0] in dead
        ]

    def remaining(self, closing_text: str) -> list[tuple[str, str]]:
        """Return the waiting reports of errors that `closing_text` does not show, as pairs of a worker and a text."""
        for report in [*self._arriving.values()]:
            self._complete(report)
        closing = " ".join(closing_text.split())
        others = [report for signs, report in self._waiting.items() if not all(sign in closing for sign in signs)]
        return [self._show(report) for report in others]

    def _complete(self, report: Report) -> None:
        del self._arriving[report.worker]
        self._waiting.setdefault(report.signs, report)

    def _show(self, report: Report) -> tuple[str, str]:
        signs = report.signs
        del self._waiting[signs]
        if signs in self._shown:
            return report.worker, f"(the same error as {self._shown[signs]})\n"
        self._shown[signs] = report.worker
        if len(self._shown) > REPORTS_KEPT:
            del self._shown[next(iter(self._shown))]
        return report.worker, "".join(f"{line}\n" for line in report.lines)
