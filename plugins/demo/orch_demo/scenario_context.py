"""The `Scenario` description, and the `Stage` that collects a running scenario's messages, claims and charts."""

import shutil
import textwrap
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click

from orch_demo.charts import Chart, Lines, Mark, Series
from orch_demo.claims import Claim
from orch_demo.job import SCRIPT, Job, alone
from orch_demo.step_log import Entry, speeds

SHORT = 0.25  # of the usual time
WIDEST = 110  # columns of text
WINDOW_S = 0.5  # for each point in a chart of the speed


@dataclass(frozen=True, slots=True)
class Scenario:
    name: str
    about: str  # one line of the list
    plan: str  # description that is printed at the start
    lasts_s: int  # on two cores
    play: Callable[[Stage], None]


@dataclass(slots=True)
class Stage:
    folder: Path  # of the report
    dashboard: bool = False
    short: bool = False
    began: float = field(default_factory=time.monotonic)
    story: list[tuple[float, str]] = field(default_factory=list)  # the messages, with their times
    claims: list[Claim] = field(default_factory=list)
    charts: list[Chart] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)  # what happened when, for charts over time
    figures: dict[str, Any] = field(default_factory=dict)  # of report.json

    def say(self, text: str) -> None:
        """Print a message with the seconds since the demo began, and keep it for the report."""
        at_s = self.since(time.monotonic())
        self.story.append((at_s, text))
        margin = f"{at_s:7.1f} s  "
        click.echo(textwrap.fill(text, width(), initial_indent=margin, subsequent_indent=" " * len(margin)))

    def show_dashboard(self, address: str) -> None:
        """Print the dashboard's address on one line. The report omits the address, because it contains a token."""
        click.echo(f"{self.since(time.monotonic()):7.1f} s  Dashboard: {address} (while this job runs)")

    def claim(self, claim: Claim) -> None:
        self.claims.append(claim)

    def mark(self, text: str, at: float | None = None) -> float:
        """Record an event for the charts at the monotonic time `at` (default: now), and return that time."""
        at = time.monotonic() if at is None else at
        self.marks.append(Mark(self.since(at), text))
        return at

    def since(self, at: float) -> float:
        """Convert a monotonic time to seconds since the demo began."""
        return at - self.began

    def seconds(self, usual: float) -> float:
        return usual * SHORT if self.short else usual

    def job(self, name: str, *args: str, workers: int, shards: int | None = None, options: Sequence[str] = ()) -> Job:
        return Job(
            self.folder / "jobs",
            name,
            *args,
            workers=workers,
            shards=shards,
            options=options,
            dashboard=self.dashboard,
        )

    def greet(self, job: Job, workers: int) -> None:
        """Print the job's command line, and wait until all workers train and step 10 is reached."""
        self.say(" ".join(["orch run", "--workers", str(workers), *job.options, SCRIPT.name]))
        if job.has_dashboard:
            self.show_dashboard(job.address())
        job.wait_full(workers)
        job.wait_step(10)

    def chart(self, chart: Chart) -> None:
        self.charts.append(chart)

    def chart_speed(self, about: str, steps: Sequence[Entry], name: str = "") -> None:
        """Add a chart of the steps per second over time, with the recorded events."""
        curve = [(self.since(at), value) for at, value in speeds(steps, WINDOW_S)]
        self.chart(Lines("Steps per second", about, [Series(name, curve)], marks=self.marks))

    def compare(self, summary: dict[str, Any], *args: str) -> list[Entry]:
        """Repeat a job's training in one process, claim that the weights are equal, and return that process's steps."""
        steps = summary["steps"]
        self.say(f"The job has ended after {steps:,} steps. Now one process repeats them, alone and undisturbed.")
        repeated, entries = alone(self.folder / "jobs" / "alone", summary, *args)
        self.figures |= {
            "weights_sha256": summary["weights_sha256"],
            "alone_weights_sha256": repeated["weights_sha256"],
        }
        same = Claim.equal(
            "The weights are those of one undisturbed process, bit for bit",
            summary["weights_sha256"],
            repeated["weights_sha256"],
        )
        self.say("The weights are the same, bit for bit." if same.holds else "The weights differ.")
        self.claim(same)
        return entries


def width() -> int:
    return max(40, min(WIDEST, shutil.get_terminal_size((WIDEST, 24)).columns))
