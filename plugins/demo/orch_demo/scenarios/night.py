"""The night demo: an unattended job suffers a series of failures, which `orch status` then has to explain."""

import json
import os
import shlex
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Self

import click

from orch_core import plugins
from orch_core.contracts.event_kinds import EventKind
from orch_demo import fillable_disk
from orch_demo.charts import Lines, Series
from orch_demo.claims import Claim
from orch_demo.corruptible_dataset import Samples
from orch_demo.fillable_disk import SmallDisk
from orch_demo.job import SCRIPT, SEED, Job, of_the_user
from orch_demo.scenario_context import Scenario, Stage
from orch_testing.live import ORCH, LiveJob, members

NAME = "night"
WORKERS = 3
CALM_S = 75.0  # between two failures
SAVED_S = 15  # of --checkpoint-every
TIMEOUT_S = 20  # of --step-timeout
SHORT_SAVED_S = 2  # in a short night
SHORT_TIMEOUT_S = 6  # likewise
DISK = 128 * 2**20  # bytes: orch leaves 64 MiB of each disk free
UNWRITTEN = "could not write"
SCRIPTS = ("night.py", "train.py")


def play(stage: Stage) -> None:
    folder = stage.folder / NAME
    samples = Samples(folder / "samples")
    for name in SCRIPTS:
        shutil.copy(SCRIPT.with_name(name), folder)
    missing = fillable_disk.why_not()
    with nullcontext() if missing else SmallDisk(folder / "disk", DISK) as small:
        if missing:
            stage.say(f"The demo leaves out the full disk, because {missing}.")
        night = Night(stage, samples, small)
        night.until_the_first_power_cut()
        night.until_the_second_power_cut()
        night.until_the_script_fails()
    night.morning()


class Start(Job):
    """One run of the night's job, started with the same command each time, as a supervisor would."""

    def __init__(self, folder: Path, words: list[str], *, dashboard: bool) -> None:
        super().__init__(folder.parent, folder.name, workers=WORKERS, dashboard=dashboard)
        self.home = folder / ".orch"  # where people find it without ORCH_HOME
        self.env = {key: value for key, value in self.env.items() if key != "ORCH_HOME"} | {"ORCH_SEED": str(SEED)}
        self.command = [*ORCH, *words]

    def __enter__(self) -> Self:
        return LiveJob.__enter__(self)  # this script writes no step log


class Night:
    def __init__(self, stage: Stage, samples: Samples, small: SmallDisk | None) -> None:
        self.stage = stage
        self.samples = samples
        self.disk = small
        self.folder = samples.folder.parent
        saved_s, timeout_s = (SHORT_SAVED_S, SHORT_TIMEOUT_S) if stage.short else (SAVED_S, TIMEOUT_S)
        self.has_page = any(found.kind == "dashboard" for found in plugins.installed().available())
        options = ["--step-timeout", str(timeout_s), "--checkpoint-every", f"{saved_s}s"]
        if small:
            options += ["--checkpoint", "disk"]
        if plugins.installed().has("guard", "default"):
            options += ["--guard-opt", "non-finite=warn"]
        if self.has_page:
            options.append("--dashboard")
        self.words = ["run", "--auto-resume", "--job", NAME, "--workers", str(WORKERS), *options, "night.py"]
        self.curve: list[tuple[float, float]] = []  # when the job was at which step
        self.told = Counter[str]()  # phrases that `orch status` should print for the failures

    def until_the_first_power_cut(self) -> None:
        with self._start() as job:
            self._calm(job)
            victim = members(job.wait_full(WORKERS))[-1]
            self._misfortune("hang", f"{victim['id']} hangs: it waits for a disk that never answers.", "has hung")
            os.kill(victim["pid"], signal.SIGUSR2)
            job.wait_out(victim["id"])
            job.wait_full(WORKERS)
            self.stage.say("orch has replaced it, and all three train again.")
            job.until("a checkpoint", partial(job.events, EventKind.CHECKPOINT))  # else the next start begins anew
            self._calm(job)
            if self.disk is not None:
                self._misfortune("disk full", "Another program fills the disk with the checkpoints.", UNWRITTEN)
                self.disk.fill()
                failures = partial(job.events, EventKind.CHECKPOINT_FAILED)  # the hang may have made one late
                job.until("a checkpoint fails", lambda: any(one["cause"] == "unwritten" for one in failures()))
                self._calm(job)
            self._misfortune("power cut", "The power fails: every process of the job is killed.", "power cut")

    def until_the_second_power_cut(self) -> None:
        with self._start() as job:
            if self.disk is not None:
                self.disk.tidy()
                self.stage.say("The disk has free space again.")
            job.until("a checkpoint", partial(job.events, EventKind.CHECKPOINT))
            self._calm(job)
            self._misfortune("NaN", "The program that prepares the samples divides by zero.", "not been finite")
            self.samples.spoil()
            job.until("the weights are not finite", partial(job.events, EventKind.CHECKPOINT_WARNING))
            self.stage.say("The loss is NaN, and so are the weights. orch keeps the last good checkpoint.")
            self._calm(job)
            self.samples.write()
            self._misfortune("power cut", "The samples are repaired, and the power fails again.", "power cut")

    def until_the_script_fails(self) -> None:
        with self._start() as job:
            job.until("a checkpoint", partial(job.events, EventKind.CHECKPOINT))
            self._calm(job)
            self._misfortune("bug", "New samples have a label that the script does not know.", "IndexError")
            self.samples.mislabel()
            ended = job.finish()
            self.stage.say(f"The script fails, and orch run ends with exit code {ended.code}.")
        self.samples.write()

    def morning(self) -> None:
        """Run `orch status` as a user would the next morning, and record claims about its output."""
        env = {key: value for key, value in os.environ.items() if not of_the_user(key)}
        ask = partial(subprocess.run, cwd=self.folder, env=env, stdout=subprocess.PIPE, text=True, check=False)
        shown = ask([*ORCH, "status"]).stdout
        here = Path.cwd()
        where = self.folder.relative_to(here) if self.folder.is_relative_to(here) else self.folder
        self.stage.say(f"To see what happened overnight, run: cd {where} && orch status")
        click.echo(f"\n{shown}")
        if self.has_page:
            self.stage.say("orch dashboard shows the same with charts. You can run the suggested command.")
        text = " ".join(shown.split())
        end = json.loads(ask([*ORCH, "status", "--json"]).stdout)["end"]
        explained = sum(min(text.count(words), count) for words, count in self.told.items())
        saved = end["checkpoint"]["step"] if end["checkpoint"] else 0
        self.stage.claim(Claim.equal("Faults that orch status explains", explained, self.told.total()))
        self.stage.claim(Claim.equal("Steps that the script's failure has cost", end["step"] - saved, 0))
        self.stage.figures |= {"end": end, "status": shown}
        about = "After a power cut the job resumes from its newest good checkpoint, so the line falls back to that."
        self.stage.chart(Lines("Steps made", about, [Series("", self.curve)], marks=self.stage.marks))

    @contextmanager
    def _start(self) -> Iterator[Start]:
        self.stage.say(shlex.join(["orch", *self.words]))
        with Start(self.folder, self.words, dashboard=self.has_page) as job:
            if self.stage.dashboard and self.has_page:
                self.stage.show_dashboard(job.address())
            job.wait_full(WORKERS)
            yield job
        self.curve += [(self.stage.since(at), status["step"]) for at, status in job.seen if status["step"]]

    def _misfortune(self, mark: str, text: str, told: str) -> None:
        self.stage.mark(mark)
        self.stage.say(text)
        self.told[told] += 1

    def _calm(self, job: Start) -> None:
        if not self.stage.short:
            job.wait_seconds(CALM_S)


SCENARIO = Scenario(
    NAME,
    "Power cuts, a hang, a full disk, a NaN and a bug, and one command that explains them",
    "Three workers train unattended, as if overnight. A worker hangs, the disk is full, the power fails, "
    "the samples are damaged, the power fails again, and in the end the script meets a label that it does not know. "
    "After each power cut the demo repeats the command, as systemd would. At the end, orch status must report "
    "what happened, how far the job got, what is saved, and how to continue.",
    720,
    play,
)
