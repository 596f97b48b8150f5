"""A script that runs real jobs with a dashboard, injects faults, and saves their telemetry next to this file.

    PYTHONPATH=plugins/dashboard_panel/tests .venv/bin/python -m recordings.record unlucky partition

Each job takes several minutes. Noise from a busy host is useful, because the rules must be correct there too.
"""

import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from orch_dashboard_panel.replay import load
from orch_demo import multi_host_job
from orch_demo.network_relays import Relays
from orch_testing.live import LiveJob, members
from recordings import stored

HERE = Path(__file__).parent
SCRIPT = HERE / "train.py"
POLL_S = 0.2
SEALED_S = 35.0  # time until the dashboard has written the points to disk

#: Loaded into every process of a job: while the file SLOW_DISK exists, writes take as many seconds as it specifies to
#: reach the disk.
SLOW = """
import os, time
def slow(real):
    def call(descriptor):
        try:
            with open(os.environ["SLOW_DISK"]) as file:
                time.sleep(float(file.read()))
        except (KeyError, OSError, ValueError):
            pass
        return real(descriptor)
    return call
os.fsync, os.fdatasync = slow(os.fsync), slow(os.fdatasync)
"""


@dataclass(frozen=True, slots=True)
class Play:
    disturb: Callable[[LiveJob], None]
    workers: int = 3
    args: Sequence[str] = ()  # of the script
    options: Sequence[str] = ()


def rest(job: LiveJob, seconds: float) -> None:
    ends = time.monotonic() + seconds
    job.until("the time is over", lambda: time.monotonic() > ends or time.sleep(POLL_S), seconds + 60)


def kill(job: LiveJob, place: str) -> None:
    def look() -> int | None:
        status = job.status()
        found = [row["pid"] for row in members(status) if row["id"].startswith(f"{place}.")] if status else []
        return found[0] if found else None

    os.kill(job.until(f"{place} trains", look), signal.SIGKILL)


def unlucky(job: LiveJob) -> None:
    rest(job, 60)
    for place in ("w2", "w1", "w2"):
        kill(job, place)
        rest(job, 30)


def bad_place(job: LiveJob) -> None:
    rest(job, 40)
    for _ in range(8):
        kill(job, "w1")
        rest(job, 14)


def storm(job: LiveJob) -> None:
    """Kill a process every three seconds: a random worker, or every sixth time the leader."""
    rest(job, 40)
    for count in range(24):
        if count % 6 == 3:
            os.kill(job.leader_pid(), signal.SIGKILL)
        else:
            kill(job, random.choice(["w0", "w1", "w2", "w3"]))
        rest(job, 3)


def while_file(name: str, text: str, before_s: float, lasts_s: float) -> Callable[[LiveJob], None]:
    """Return a fault injector that creates the file `name` in the job's folder after `before_s`, for `lasts_s`."""

    def disturb(job: LiveJob) -> None:
        rest(job, before_s)
        (job.folder / name).write_text(text)
        rest(job, lasts_s)
        (job.folder / name).unlink()
        rest(job, 30)

    return disturb


PLAYS = {
    "calm": Play(lambda job: rest(job, 150)),
    "unlucky": Play(unlucky),
    "bad-place": Play(bad_place, options=["--max-restarts", "100"]),
    "storm": Play(storm, workers=4, options=["--max-restarts", "100"]),
    "slow-worker": Play(while_file("slow", "", 60, 120), args=["--slow", "w1"]),
    "slow-worker-equal-deal": Play(while_file("slow", "", 60, 120), args=["--slow", "w1"], options=["--deal", "equal"]),
    "slow-disk": Play(while_file("disk", "0.4", 0, 180)),
    "one-slow-write": Play(while_file("disk", "0.4", 60, 1)),
    "hang": Play(while_file("stuck", "", 90, 400)),
    "evaluations": Play(lambda job: rest(job, 240), args=["--evaluate-every", "100"]),
}


def play(name: str, folder: Path) -> Path:
    """Run the scenario `name` and return the folder of its job."""
    it = PLAYS[name]
    (folder / "sitecustomize.py").write_text(SLOW)
    env = {"PYTHONPATH": str(folder), "SLOW_DISK": str(folder / "disk")}
    options = ["--dashboard", "--dashboard-port", "0", "--checkpoint-every", "20s", *it.options]
    with LiveJob(folder, SCRIPT, *it.args, workers=it.workers, shards=12, options=options, env=env) as job:
        job.wait_settled(it.workers)
        it.disturb(job)
        rest(job, SEALED_S)
    return job.home / job.name


def partition(folder: Path) -> Path:
    """Run a job on three hosts, isolate the leader's host for half a minute, and return the job's folder."""
    multi_host_job.SCRIPT = SCRIPT
    with Relays(multi_host_job.HOSTS) as hosts:
        job = multi_host_job.Site(folder / "site", hosts)
        job.start(dashboard=True)
        status = job.until("everybody trains", lambda: (s := job.status("a")) and s["view"] and s["step"] > 5 and s)
        time.sleep(60)
        hosts.isolate({str(status["leader"]).removeprefix("c-")})
        time.sleep(30)
        hosts.heal()
        time.sleep(60 + SEALED_S)
        job.end()
    return folder / "site" / multi_host_job.DESK / f"{multi_host_job.JOB}@{multi_host_job.DESK}"


def main(names: Sequence[str]) -> None:
    for name in names or [*PLAYS, "partition"]:
        with tempfile.TemporaryDirectory(prefix="orch-recording-") as made:
            folder = Path(made)
            recorded = load(partition(folder) if name == "partition" else play(name, folder))
        ends = [recorded.points(series, -np.inf, np.inf)[0][[0, -1]] for series in recorded.series.values()]
        path = HERE / f"{name}.json.xz"
        stored.write(path, recorded, float(np.min(ends)), float(np.max(ends)) - SEALED_S)
        print(f"{path.name}: {path.stat().st_size} bytes", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
