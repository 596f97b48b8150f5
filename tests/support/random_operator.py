"""A user who stops, kills, rewinds, moves and updates a real job at random, and follows orch's advice each time."""

import random
import shutil
from pathlib import Path

from orch_core.contracts.guard import format_steps, merge_steps
from orch_runtime.protocol.checkpoint.names import step_and_view
from tests.support.operated_job import RUN, OperatedJob

EPOCHS = 20


class RandomOperator:
    """The user of one job. `place` is a value for ``--checkpoint``, or "" for the job's folder."""

    def __init__(self, job: OperatedJob, seed: int, place: str) -> None:
        self._job, self._random, self._place = job, random.Random(seed), place
        self._gain, self._gains, self._skipped = 1.0, {0: 1.0}, list[int]()
        self._own_files: list[Path] = []
        self._command = ""

    def operate(self, actions: int) -> None:
        """Train with this many random actions, and with going back once, and check the result."""
        job, choose = self._job, self._random.choice
        sync = choose(["allreduce", "allreduce", "paramserver", "topk", "powersgd"])
        options = [
            f"--workers 2 --shards {choose([2, 3])} --sync {sync} --max-restarts 9 --check-every 4",
            f"--checkpoint-every {choose([3, 5, 7])} {choose(['', '', '--keep-last 2'])}",
            choose(["", "--job named"]),
            f"--checkpoint {self._place}" * bool(self._place),
        ]
        self._command = f"{RUN} {' '.join(options)} train.py"
        job.start(f"{self._command} 1.0")
        kinds = [self._stop, self._cut_power, self._go_back, self._update, self._flip, self._start_anew_by_mistake]
        kinds += [self._kill_a_worker, self._raise] * (sync == "allreduce")
        kinds += [self._stop_without_store] * ("://" not in self._place) + [self._move] * 2 * (self._place == "store")
        job.reach(15)
        job.live.wait("a checkpoint", lambda status: status["checkpoint"])
        for act in self._random.sample([self._go_back, *self._random.choices(kinds, k=actions)], actions + 1):
            job.live.wait_settled(2)
            job.reach(job.reach(1)["step"] + self._random.randint(1, 8))
            print(act.__name__, options)
            act()
        ended = job.finish()
        job.check_weights(ended, ",".join(f"{gain}@{step}" for step, gain in self._gains.items()))
        assert ended.summary is not None
        assert ended.summary["skipped_steps"] == self._skip_steps()
        rows = job.ask("checkpoint ls")
        assert (rows[-1]["step"], rows[-1]["trust"]) == (12 * EPOCHS, "compared")
        for row in rows:
            assert job.type(f"checkpoint verify {row['name']} --job {job.live.name}").returncode == row["in_doubt"]
        assert [path for path in self._own_files if not path.exists()] == []

    def _skip_steps(self) -> str:
        return format_steps(merge_steps([(step, step) for step in self._skipped]))

    def _trains_from(self, step: int) -> None:
        self._gains = {since: gain for since, gain in self._gains.items() if since < step} | {step: self._gain}

    def _resume(self, words: str) -> str:
        self._job.start(words)
        name = self._job.printed(r"continues from checkpoint (\S+),")
        self._trains_from(step_and_view(name)[0])
        return name

    def _follow_advice(self) -> int:
        """Run the command that `orch status` prints, or `orch resume`, check what it does, and return its step."""
        end = self._job.ask("status")["end"]
        printed = end["command"].removeprefix("orch ")
        name = self._resume(self._random.choice([printed, printed, "resume"]))
        step, announced = step_and_view(name)[0], end["checkpoint"]
        is_unreported = "://" in self._place and step > announced["step"]  # the status does not wait for a bucket
        assert name == announced["name"] or is_unreported
        assert self._job.live.wait_members(2)["view"]["at_step"] >= step
        assert "other arguments" not in self._job.live.output()
        return step

    def _stop(self) -> None:
        ended = self._job.stop()
        assert ended.code == 0 and ended.summary is not None, ended.output
        assert self._follow_advice() == ended.summary["steps"]

    def _cut_power(self) -> None:
        self._job.cut_power()
        self._follow_advice()

    def _go_back(self) -> None:
        """Go back with another factor and a skipped step, and cut the power at once or after the first step."""
        job = self._job
        assert job.stop().code == 0
        rows = [row for row in job.ask("checkpoint ls") if "newest" in row["kept"] or "resumes" in row["kept"]]
        row = self._random.choice(rows[:-1] or rows)
        self._gain += 0.25
        self._skipped = [*(step for step in self._skipped if step < row["step"]), row["step"] + 1]
        back = f"--resume-from {row[self._random.choice(['name', 'step'])]} --skip-steps {self._skip_steps()}"
        self._resume(f"{RUN} --job {job.live.name} {back} train.py {self._gain}")
        if self._random.random() < 0.5:
            job.live.wait_step(row["step"] + 1)
        self._cut_power()

    def _update(self) -> None:
        self._gain += 0.125
        done = self._job.type(f"update -- {self._gain}")
        assert done.returncode == 0, done.stderr
        self._trains_from(int(done.stdout.split()[-2]))

    def _flip(self) -> None:
        before = self._job.live.output().count("all workers return")
        self._job.order("frozen-w1-0")
        self._job.live.until("a rollback", lambda: self._job.live.output().count("all workers return") > before)
        self._job.live.wait_settled(2)
        self._job.reach(self._job.reach(1)["step"] + 14)  # otherwise a second flip looks like the script's fault

    def _kill_a_worker(self) -> None:
        self._job.live.wait_out(self._job.live.kill_worker())
        self._job.live.wait_settled(2)
        self._cut_power()

    def _raise(self) -> None:
        self._job.order("raise-w0-0")
        assert self._job.live.finish().code == 1
        self._follow_advice()

    def _start_anew_by_mistake(self) -> None:
        job, name = self._job, self._job.live.name
        assert job.stop().code == 0
        job.start(f"{self._command} {self._gain}")
        step = int(job.printed(r"an earlier run of job \S+ came to step (\d+)"))
        remedy = job.printed(r"(--resume-from \S+) continues it")
        job.cut_power()
        assert step_and_view(self._resume(f"{RUN} {remedy} train.py {self._gain}"))[0] == step
        assert job.live.name == name

    def _stop_without_store(self) -> None:
        order = self._job.order("store-fails")
        self._job.reach(self._job.reach(1)["step"] + 3)
        assert self._job.stop().code == 1
        order.unlink()
        self._follow_advice()

    def _move(self) -> None:
        """Continue from a backup that orch or `cp` has made, with an export beside it. All of that must stay."""
        job, place = self._job, f"{self._place}-backup"
        assert job.stop().code == 0
        if self._random.random() < 0.5:
            assert job.type(f"checkpoint copy {place}").returncode == 0
        else:
            shutil.copytree(job.folder / self._place, job.folder / place)
        assert job.type(f"checkpoint export {place}/{job.live.name}/{place} --format hf").returncode == 0
        complete = [file.parent for file in (job.folder / place).rglob("manifest.json")]
        self._own_files += [
            file for folder in (*complete, job.folder / place / job.live.name / place) for file in folder.iterdir()
        ]
        self._command, self._place = self._command.replace(self._place, place), place
        self._resume(f"{RUN} --resume --checkpoint {place} train.py {self._gain}")


def operate(folder: Path, seed: int, *, place: str = "", kind: str = "", actions: int = 2) -> None:
    """Run one randomly operated job in `folder`. `kind` selects the script's loop."""
    with OperatedJob(folder, KIND=kind, EPOCHS=str(EPOCHS)) as job:
        RandomOperator(job, seed, place).operate(actions)
