"""Demo jobs: `script/train.py` under `orch run`, and the same training in a single process."""

import json
import re
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from orch_core.contracts.event_kinds import EventKind
from orch_demo import step_log
from orch_testing.live import Ended, Hung, LiveJob, is_full, kill_marked

SCRIPT = Path(__file__).parent / "script" / "train.py"
SEED = 7
ENDLESS = 10_000_000  # steps: the demo ends the job
SEEN_S = 0.25
START_S = 300.0  # until new workers train: they import torch, which takes a minute where much else runs
ALONE_S = 600.0
ADDRESS = re.compile(r"^orch: dashboard: (\S+)", re.MULTILINE)

Status = dict[str, Any]


class Job(LiveJob):
    """A demo's `orch run` job, which trains until it is stopped."""

    def __init__(
        self,
        folder: Path,
        name: str,
        *args: str,
        workers: int,
        shards: int | None = None,
        options: Sequence[str] = (),
        dashboard: bool = False,
    ) -> None:
        self.diary = folder / name / "diary"
        self.has_dashboard = dashboard
        self.options = [*(() if shards is None else ("--shards", str(shards))), *options]  # as a user gives them
        self.seen: list[tuple[float, Status]] = []  # every status received, with its time
        more = ["--dashboard"] if dashboard else []
        given = ("--steps", str(ENDLESS), "--diary", str(self.diary), *args)
        super().__init__(
            folder / name,
            SCRIPT,
            *given,
            workers=workers,
            shards=shards,
            seed=SEED,
            options=[*options, *more],
            name=name,
        )
        self.env = {k: v for k, v in self.env.items() if not of_the_user(k)} | {"ORCH_HOME": str(self.home)}

    def __enter__(self) -> Job:
        self.diary.mkdir(parents=True, exist_ok=True)  # a resumed job adds to it
        self.diary.parent.chmod(0o700)  # the job's output will contain the dashboard's token
        return super().__enter__()

    def __exit__(self, *_: object) -> None:
        """End the job and wait until none of its processes is left, even after Ctrl-C."""
        super().__exit__()
        kill_marked(self.marker)

    def status(self, timeout_s: float = 1.0) -> Status | None:
        status = super().status(timeout_s)
        if status is not None:
            self.seen.append((time.monotonic(), status))
        return status

    def address(self) -> str:
        """Wait for and return the URL of the job's dashboard."""
        return self.until("the dashboard's address", lambda: ADDRESS.search(self.output()))[1]

    def steps(self) -> list[step_log.Entry]:
        """Return the steps that the job has completed so far."""
        return step_log.progress(self.diary)

    def diaries(self) -> dict[str, list[step_log.Entry]]:
        """Return the step logs, by worker id."""
        return step_log.read(self.diary)

    def wait_full(self, workers: int) -> Status:
        """Wait until exactly `workers` members train in a formed view and no other worker is alive."""
        return self.wait(f"{workers} workers train", lambda s: is_full(s, workers), START_S)

    def wait_seconds(self, seconds: float) -> tuple[float, float]:
        """Let the job train for `seconds`, and return the monotonic start and end times."""
        began = time.monotonic()
        while (left := began + seconds - time.monotonic()) > 0:
            self.wait("the time is over", lambda _: True)  # checks that the job is alive, and records its status
            time.sleep(min(left, SEEN_S))
        return began, time.monotonic()

    def end(self) -> dict[str, Any]:
        """Run `orch stop` and return the job's summary. Raise Hung if the job fails."""
        self.orch("stop")
        return summary_of(self.finish())

    def events(self, kind: EventKind) -> list[dict[str, Any]]:
        return events_of(self.home / self.name, kind)


def events_of(folder: Path, kind: EventKind) -> list[dict[str, Any]]:
    """Return the events of one kind from a job's folder. Their `at` field is Unix time."""
    path = folder / "events.jsonl"
    whole = path.read_text().rpartition("\n")[0] if path.exists() else ""  # the last line may be half written
    return [event for event in map(json.loads, whole.splitlines()) if event["kind"] == kind]


def alone(folder: Path, summary: Mapping[str, Any], *args: str) -> tuple[dict[str, Any], list[step_log.Entry]]:
    """Repeat a finished job's training in a single process, and return that run's summary and steps.

    Raises:
        Hung: The process failed or did not end in time.
    """
    diary = folder / "diary"
    diary.mkdir(parents=True)
    run = LiveJob(folder, SCRIPT, name="alone")
    run.command = [sys.executable, str(SCRIPT), "--steps", str(summary["steps"]), "--diary", str(diary), *args]
    run.env = {k: v for k, v in run.env.items() if not of_the_user(k)}
    run.env |= {"ORCH_SEED": str(summary["seed"]), "ORCH_SHARDS": summary["cuts"]}
    run.env |= {"ORCH_SUMMARY": str(run.summary_path), "ORCH_SKIP_STEPS": summary["skipped_steps"]}
    with run:
        ended = run.finish(ALONE_S)
    return summary_of(ended, "the training in one process"), step_log.progress(diary)


def summary_of(ended: Ended, what: str = "the job") -> dict[str, Any]:
    """Return the summary of a run that has succeeded, and otherwise raise Hung. `what` names the run."""
    if ended.code != 0 or ended.summary is None:
        raise Hung(f"{what} ended with exit code {ended.code}\n{ended.output[-4000:]}")
    return ended.summary


def of_the_user(variable: str) -> bool:
    """Return whether an environment variable is a user's orch setting, which demo jobs must not inherit."""
    return variable.startswith("ORCH_") and not variable.startswith("ORCH_TEST_")
