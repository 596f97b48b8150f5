"""A job of `tests/scripts/operated.py` that a test starts, disturbs and resumes with the commands that a user types."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from orch_core.filesystem import write_atomically
from orch_testing.live import Ended, LiveJob, kill_marked

SCRIPT = Path(__file__).parents[1] / "scripts" / "operated.py"
ORCH = (sys.executable, "-m", "orch_core.cli.main")
RUN = "run --coordinators 1 --seed 7 --summary live.json"


class OperatedJob:
    """A project folder with `train.py`, and the run that was started there last. `env` is for the script."""

    def __init__(self, folder: Path, **env: str) -> None:
        self.folder, self.env = folder, env
        (folder / "orders").mkdir(parents=True)
        shutil.copy(SCRIPT, folder / "train.py")
        self.live = LiveJob(folder, "train.py", env=env)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.live.__exit__()

    def start(self, words: str, goal: int = 0) -> None:
        """Start `orch WORDS`, and wait until it has named its job. From step `goal` on it is slow, and cannot end."""
        self.live.__exit__()
        self.aim_at(goal)
        live = self.live = LiveJob(self.folder, "train.py", env=self.env)
        live.summary_path.unlink(missing_ok=True)
        live.command = [*ORCH, *shlex.split(words)]
        live.__enter__()
        live.name = self.printed(r"orch: job (\S+): ")

    def run(self, words: str) -> Ended:
        """Run `orch WORDS` to its end at full speed."""
        self.start(words, sys.maxsize)
        return self.live.finish()

    def printed(self, pattern: str) -> str:
        """Wait until the output matches `pattern`, and return its first group."""
        found = re.search(pattern, self.live.output())
        return str((found or self.live.until(pattern, lambda: re.search(pattern, self.live.output())))[1])

    def aim_at(self, step: int) -> None:
        write_atomically(self.folder / "orders/goal", str(step).encode())

    def reach(self, step: int) -> dict[str, Any]:
        self.aim_at(step)
        return self.live.wait_step(step)

    def order(self, name: str) -> Path:
        """Create the file that orders a fault, such as `flip-w1-14` or `store-fails`."""
        (path := self.folder / "orders" / name).touch()
        return path

    def finish(self) -> Ended:
        self.aim_at(sys.maxsize)
        return self.live.finish()

    def stop(self) -> Ended:
        self.live.orch("stop")
        return self.live.finish()

    def cut_power(self) -> None:
        for pid in self.live.processes():
            self.live.kill(pid, signal.SIGSTOP)
        kill_marked(self.live.marker)
        assert self.live.process is not None
        self.live.process.wait()

    def type(self, words: str) -> subprocess.CompletedProcess[str]:
        command = [*ORCH, *shlex.split(words)]
        return subprocess.run(command, cwd=self.folder, env=self.live.env, capture_output=True, text=True, check=False)

    def ask(self, words: str) -> Any:
        """Return the JSON of a command about this job."""
        done = self.type(f"{words} --json --job {self.live.name}")
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def check_weights(self, ended: Ended, gains: str = "1") -> None:
        """Check that the job has ended with the weights that one undisturbed worker gets with "repeat with"."""
        assert ended.code == 0 and ended.summary is not None, ended.output[-4000:]
        assert ended.summary["bit_exact"], ended.summary["inexact"]
        with OperatedJob(self.folder / "undisturbed", **self.env) as other:
            options = ended.summary["repeat_with"]
            assert f"repeat with {options}" in " ".join(ended.output.split())
            expected = other.run(f"{RUN} --workers 1 --checkpoint off {options} train.py {gains}")
        assert expected.summary is not None, expected.output
        assert ended.summary["weights_sha256"] == expected.summary["weights_sha256"], (gains, ended.output[-4000:])
