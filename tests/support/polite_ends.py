"""A randomized check that repeatedly stopping a job gracefully and resuming it does not change the result.

The script must be able to pause at a named point of its training, as `tests/scripts/epochs.py` does::

    def test_polite_ends(tmp_path):
        survive_polite_ends(tmp_path, SCRIPT, seed=1, rounds=5)

The seed determines everything except timing. On failure, the error has a note for each round.
"""

import functools
import json
import os
import random
import signal
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from orch_core import plugins
from orch_testing.live import Ended, LiveJob, run_plain
from tests.support.power_cuts import newest

BATCHES = 5  # of the script in a loop
SHAPES = ((1, 1), (1, 2), (2, 1))  # of its epochs: loops over batches, and steps with each batch
ENDLESS = {"EPOCHS": "100000", "PAUSE": "0.01"}  # until the job is told to end
RESULTS = "results.json"  # the script writes it in its working directory
WORKERS = (1, 2, 3)
CHECKPOINTS = ("1", "4", "60s")  # how often they are written
INTERRUPTED = 130
AT_ANY_TIME_S = 1.0  # at most, after the first worker's start
LATER_S = 0.2  # at most, from an order to the moment at which the script goes on

Until = Callable[[str, Callable[[], Any]], Any]


def survive_polite_ends(folder: Path, script: Path, *, seed: int, rounds: int) -> None:
    """Stop and resume a single-host job `rounds` times, in varying ways, then compare it with an undisturbed run."""
    with Training(folder, script, seed) as training:
        ways = Deck(training.rng, [*WAYS])
        for _ in range(rounds):
            _run_until_told_to_end(training, ways.draw())
        workers = training.rng.choice(WORKERS)
        training.begin_last(f"{workers} workers")
        with _job(training, workers, {}) as job:
            ended = job.finish()
        training.check_beginning(ended)
        training.check_end(ended)


class Deck:
    """A shuffled deck that yields every option once before repeating any, so that few rounds cover all options."""

    def __init__(self, rng: random.Random, cards: Sequence[str]) -> None:
        self._rng, self._cards = rng, cards
        self._left: list[str] = []

    def draw(self) -> str:
        self._left = self._left or self._rng.sample(self._cards, len(self._cards))
        return self._left.pop()


@dataclass(frozen=True, slots=True)
class Moment:
    """The point in a training at which the test stops the job."""

    name: str  # as the script knows it, which waits there; "": at any time
    folder: Path
    wait_s: float

    @property
    def environment(self) -> dict[str, str]:
        return {"MOMENT": self.name, "HERE": str(self.folder / "here"), "GO": str(self.folder / "go")}

    def wait(self, until: Until, workers: Callable[[], list[int]]) -> None:
        if self.name:
            until(f"the script is at {self.name!r}", (self.folder / "here").exists)
        else:
            until("a worker", workers)
            time.sleep(self.wait_s)

    def go_on(self) -> None:
        """Release the paused script after a random delay, so that the stop request may or may not have arrived."""
        if self.name:
            time.sleep(self.wait_s)
        (self.folder / "go").touch()


class Training:
    """One training that spans several successive jobs. As a context manager it adds their history to any error."""

    def __init__(self, folder: Path, script: Path, seed: int) -> None:
        self.folder, self.script, self.seed = folder, script, seed
        self.rng = random.Random(seed)
        self.shards = self.rng.choice((2, 3))
        self.loops, self.trips = SHAPES[seed % len(SHAPES)]
        self.reached = 0  # steps
        self._moments = Deck(self.rng, ["at any time", "before", "batch", "step", "last step", "after"])
        self._diary: list[str] = []
        self._steps = folder / "steps"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            error.add_note("\n".join([f"seed {self.seed}, {self.shards} shards, {self.shape}", *self._diary]))

    @property
    def steps(self) -> int:
        """The number of steps in an epoch."""
        return self.loops * BATCHES * self.trips

    @property
    def epochs(self) -> int:
        """The total number of epochs, chosen so that the last round trains at least one whole epoch."""
        return self.reached // self.steps + 2

    @property
    def shape(self) -> dict[str, str]:
        return {"LOOPS": str(self.loops), "TRIPS": str(self.trips)}

    @property
    def environment(self) -> dict[str, str]:
        return {"EPOCHS": str(self.epochs), "STEPS": str(self._steps), **self.shape}

    def note(self, *facts: str) -> None:
        """Add facts to the history of the current round."""
        self._diary[-1] = ", ".join([self._diary[-1], *facts])

    def begin(self, *facts: str) -> Moment:
        """Begin a round, and return the randomly chosen moment at which its job is stopped."""
        self._diary.append(f"from step {self.reached}")
        folder = self.folder / f"round{len(self._diary)}"
        folder.mkdir()
        name = self._moment()
        moment = Moment(name, folder, self.rng.random() * (LATER_S if name else AT_ANY_TIME_S))
        self.note(*facts, f"told to end at {name or 'any time'} ({moment.wait_s:.2f} s)")
        return moment

    def begin_last(self, *facts: str) -> None:
        """Begin the final, undisturbed round."""
        (self.folder / RESULTS).unlink(missing_ok=True)
        self._diary.append(f"from step {self.reached} to the end")
        self.note(*facts)

    def _moment(self) -> str:
        epoch, soon = self.reached // self.steps, self.reached + self.rng.randrange(self.steps)
        match self._moments.draw():
            case "batch":
                return f"batch {soon - soon % self.trips}"
            case "step":
                return f"step {soon}"
            case "last step":
                return f"step {self.steps * (epoch + 1) - 1}"
            case "before":
                return f"before {epoch + self.rng.randrange(2)}"
            case "after":
                return f"after {epoch}"
        return ""

    def disturb(self, until: Until, workers: Callable[[], list[int]]) -> None:
        """Randomly kill a worker, and randomly wait for its replacement. A sole worker is spared to keep the state."""
        what = self.rng.choice(("", "", "a worker was killed", "a worker joins"))
        if what and len(there := workers()) > 1:
            self.note(what)
            with suppress(ProcessLookupError):
                os.kill(there[-1], signal.SIGKILL)
            if what == "a worker joins":
                until("the next worker", lambda: {*workers()} - {*there})

    def check(self, stores: Iterable[Path], output: str) -> None:
        """Assert that the newest checkpoint of an ended job includes every step that was made."""
        made = max(map(int, self._steps.read_text().split())) if self._steps.exists() else 0
        self.note(f"{made} steps")
        kept = max(newest(plugins.installed().make_checkpoint_store(str(path))) for path in stores)
        assert kept == made, f"{made} steps were made, and the newest checkpoint is of step {kept}\n{output}"
        self.reached = made

    def check_beginning(self, ended: Ended) -> None:
        assert ended.summary is not None
        if ended.summary["views"]:  # else it was told to end before it had read a checkpoint
            assert ended.summary["resumed_at"] == self.reached, ended.output[-4000:]

    def check_end(self, ended: Ended) -> None:
        """Assert that the final round succeeded with the results of an undisturbed run."""
        assert ended.code == 0, ended.output[-4000:]
        there = undisturbed(self.script, self.shards, self.epochs, **self.shape)
        wrong = differences(what_came_out(self.folder, ended), there)
        assert not wrong, "\n".join(["an undisturbed job has other results:", *wrong])


# ---------------------------------------------------------------- one host


def _stop(job: LiveJob) -> None:
    job.orch("stop")


def _press_ctrl_c(job: LiveJob) -> None:
    """Send SIGINT to the job's process group, as a terminal does."""
    assert job.process is not None
    os.killpg(job.process.pid, signal.SIGINT)


def _terminate(job: LiveJob) -> None:
    assert job.process is not None
    job.kill(job.process.pid, signal.SIGTERM)


def _terminate_all(job: LiveJob) -> None:
    """Send SIGTERM to every process of the job, as systemd and SLURM do."""
    for pid in job.processes():
        job.kill(pid, signal.SIGTERM)


BY_ITSELF = "run.stop()"  # in the script
WAYS: Mapping[str, tuple[Callable[[LiveJob], None], int]] = {  # what ends a job -> how, and its exit code
    "orch stop": (_stop, 0),
    "Ctrl-C": (_press_ctrl_c, INTERRUPTED),
    "SIGTERM to orch run": (_terminate, INTERRUPTED),
    "SIGTERM to all processes": (_terminate_all, INTERRUPTED),
    BY_ITSELF: (lambda job: None, 0),
}


def _run_until_told_to_end(training: Training, way: str) -> None:
    workers, every = training.rng.choice(WORKERS), training.rng.choice(CHECKPOINTS)
    moment = training.begin(f"{workers} workers", f"a checkpoint every {every}", way)
    stop = {"STOP_AT": moment.name or f"step {training.reached}"} if way == BY_ITSELF else {}
    tell, code = WAYS[way]
    with _job(training, workers, {**ENDLESS, **moment.environment, **stop}, "--checkpoint-every", every) as job:
        moment.wait(job.until, job.workers)
        training.disturb(job.until, job.workers)
        tell(job)
        moment.go_on()
        ended = job.finish()
    training.note(f"{ended.wall_s:.1f} s")
    assert (ended.code, ended.leftovers) == (code, ()), ended.output[-4000:]
    training.check_beginning(ended)
    training.check([job.home / job.name / "checkpoints"], ended.output[-4000:])


def _job(training: Training, workers: int, env: Mapping[str, str], *options: str) -> LiveJob:
    return LiveJob(
        training.folder,
        training.script,
        workers=workers,
        shards=training.shards,
        options=["--coordinators", "1", *options, *(["--resume"] if training.reached else [])],
        env={**training.environment, **env},
    )


# ---------------------------------------------------------------- results


def what_came_out(folder: Path, ended: Ended) -> dict[str, Any]:
    """Return a job's weights hash and step counts, merged with the results that its script wrote."""
    assert ended.summary is not None
    summed_up = {name: ended.summary[name] for name in ("steps", "lost_steps", "weights_sha256")}
    return {**summed_up, **json.loads((folder / RESULTS).read_text())}


def differences(here: Mapping[str, Any], there: Mapping[str, Any]) -> list[str]:
    """Return one line for each result that differs. For lists, show only the first differing element."""
    found = []
    for name, one in here.items():
        other = there[name]
        if one != other and isinstance(one, list):
            at = next((at for at, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), len(one))
            found.append(f"{name}[{at}]: {one[at : at + 1]} instead of {other[at : at + 1]}")
        elif one != other:
            found.append(f"{name}: {one} instead of {other}")
    return found


@functools.cache
def undisturbed(script: Path, shards: int, epochs: int, **env: str) -> dict[str, Any]:
    """Run the script under plain Python and return its results (cached)."""
    with tempfile.TemporaryDirectory() as folder:
        ended = run_plain(Path(folder), script, shards=shards, env={"EPOCHS": str(epochs), **env})
        assert ended.code == 0, ended.output
        return what_came_out(Path(folder), ended)
