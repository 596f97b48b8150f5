"""Documentation that cannot rot: links lead somewhere, and every command of README and docs/ does what its page says.

Each block of commands runs in a folder of its own, with the files that the pages show (`train.py`, `alerts.yaml`). A
block about a running job finds one.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass, fields
from pathlib import Path

import pytest

from orch_core import __version__
from orch_core.contracts.summary import Summary
from orch_testing.live import LiveJob, members, plain_weights, run_job, run_plain

TREE = Path(__file__).parents[1]
PAGE = TREE / "docs/guide/writing-a-sync-plugin.md"
FOLDERS = (".", "docs/**", "plugins/*", "examples/*", "benchmarks")
PAGES = [page for folder in FOLDERS for page in TREE.glob(f"{folder}/*.md")]
SOURCES = ("orch_core/**/*.py", "plugins/*/orch_*/**/*.py", "plugins/*/tests/*.py", "tests/**/*.py")


MANUAL = [TREE / "README.md", *sorted(TREE.glob("docs/**/*.md"))]
NOT_HERE = {  # what a command has in it -> why it does not run here
    "git clone": "it needs the network",
    "pip install": "tests/installation runs it",
    "pip freeze": "tests/installation runs it",
    "make ": "it is about a clone of the repository; CI runs `make test`",
    "s3://": "it needs a bucket; the tests of plugins/checkpoint_obstore have one",
    "orch coordinator": "it needs a second host; tests/integration has some",
    "orch agent": "it needs a second host; tests/integration has some",
    "orch attach": "it needs a job on other hosts; plugins/launch_ssh tests it",
    "orch run --on": "it needs other hosts; the tests of plugins/launch_* have some",
    "any worker may die": "it needs a framework and its data; plugins/integration_* test such scripts",
    "--per-worker-batches": "it needs a framework; plugins/integration_* compare such jobs with torchrun",
    "srun": "it needs SLURM",
    "sudo": "it needs systemd, which checks the unit itself",
    "journalctl": "it needs systemd",
    "orch check ": "the tests of plugins/check run it",
    "orch replay": "it needs a job with that step; the tests of plugins/replay run it",
    "--resume --guard-opt": "it needs a job that the guard has stopped; `orch demo poison` runs it",
    "--resume-from 200 --skip-steps": "it needs a job with that checkpoint; the tests of plugins/guard skip steps",
    "orch demo": "the tests of plugins/demo run all of them",
    "ORCH_HOME=orch-demo": "it opens the page of an ended job, as tests/integration/test_dashboard.py does",
    "cd orch-demo": "test_night.py of plugins/dashboard_panel asks that job",
    "vault://": "it needs packages that pip installs; tests/integration/test_outside_plugins.py has them",
    "sync largest": "it needs a package that pip installs; the fixture `author` does without pip",
    "sync:largest": "it needs a package that pip installs; the fixture `author` does without pip",
}
ENDLESS, SHORT = "run.epochs(100_000)", "run.epochs(2)"
STEP = "optimizer.step()"


def blocks(page: Path) -> dict[str, str]:
    """File name -> content, of each block that opens with its file's name."""
    found = re.findall(r"^```\w+\n# (\S+)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)
    return dict(found)


class Author:
    """Somebody who has nothing but the page, and a folder."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.package = home / "orch-sync-largest"
        self.env = os.environ | {"PYTHONPATH": f"{home}:{self.package}"}

    def run(self, *argv: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", *argv], cwd=self.home, env=self.env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def install(self) -> None:
        """As pip would, but without waiting for it."""
        project = tomllib.loads((self.package / "pyproject.toml").read_text())["project"]
        info = self.home / "orch_sync_largest-0.1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 0.1.0\n")
        [(group, entries)] = project["entry-points"].items()
        lines = "".join(f"{name} = {value}\n" for name, value in entries.items())
        (info / "entry_points.txt").write_text(f"[{group}]\n{lines}")


@pytest.fixture(scope="module")
def author(tmp_path_factory: pytest.TempPathFactory) -> Author:
    one = Author(tmp_path_factory.mktemp("author"))
    one.run("orch_core.cli.main", "plugins", "new", "sync", "largest")
    one.install()
    for name, text in blocks(PAGE).items():
        file = one.package / name
        if name == "orch_sync_largest/plugin.py":
            assert text in file.read_text(), "the page shows what was written"
        else:
            assert file.exists(), "the page replaces it"
            file.write_text(text)
    return one


@pytest.mark.live
@pytest.mark.smoke
@pytest.mark.proves("a custom sync strategy", "testing", "orch plugins", "orch plugins new")
def test_the_pages_strategy_is_listed_and_trains_through_a_kill(author: Author, tmp_path: Path) -> None:
    assert "orch-sync-largest" in author.run("orch_core.cli.main", "plugins")
    env, script = author.env | {"ORCH_FAILPOINTS": "applied:4:kill@w1.1"}, TREE / "tests/scripts/small.py"
    ended = run_job(tmp_path, script, workers=2, options=["--sync=largest", "--coordinators=1"], env=env)
    assert ended.code == 0, ended.output[-3000:]
    assert (ended.summary["lost_steps"], len(ended.summary["recoveries"])) == (0, 1)
    assert ended.summary["weights_sha256"] != plain_weights(script)


@pytest.mark.live
@pytest.mark.proves("orch plugins check")
def test_the_pages_strategy_is_checked_with_the_words_of_the_page(author: Author) -> None:
    shown = author.run("orch_core.cli.main", "plugins", "check", "sync:largest", "--sync-opt", "ratio=0.01")
    assert f"$ orch plugins check sync:largest --sync-opt ratio=0.01\n{shown}```" in PAGE.read_text()


@pytest.mark.slow
def test_the_pages_tests_pass(author: Author) -> None:
    assert "11 passed" in author.run("pytest", "-q", "-W", "error", "-p", "no:cacheprovider", str(author.package))


def test_the_pages_strategy_has_less_than_15_lines() -> None:
    [_, strategy] = blocks(PAGE)["orch_sync_largest/strategy.py"].split("class ")
    assert len([line for line in strategy.splitlines() if line]) < 15


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(TREE)))
def test_every_link_leads_somewhere(page: Path) -> None:
    for target, heading in re.findall(r"\]\((?!https?://)([^)#]*)#?([^)]*)\)", page.read_text()):
        file = page.parent / target if target else page
        assert file.exists(), target
        assert not heading or heading in headings(file), f"{target}#{heading}"


def test_every_page_that_a_file_cites_exists() -> None:
    """Messages and docstrings name pages by their path from the root of the repository."""
    files = [*PAGES, TREE / "Makefile", *(file for pattern in SOURCES for file in TREE.glob(pattern))]
    cited = {found for file in files for found in re.findall(r"\b(docs/[\w/-]+\.md)#?([\w-]*)", file.read_text())}
    assert len(cited) > 10
    for page, heading in cited:
        assert (TREE / page).exists(), page
        assert not heading or heading in headings(TREE / page), f"{page}#{heading}"


def test_the_index_lists_every_page() -> None:
    index = TREE / "docs/README.md"
    listed = {index.parent / target for target in re.findall(r"\]\(([^)#]+)", index.read_text())}
    assert set(TREE.glob("docs/*/**/*.md")) - listed == set()


def test_every_field_of_the_summary_is_documented() -> None:
    section = (TREE / "docs/reference/history.md").read_text().partition("## The summary")[2].partition("\n## ")[0]
    assert {field.name for field in fields(Summary)} - {*re.findall(r"`(\w+)`", section)} == set()


def headings(page: Path) -> set[str]:
    """As links name them: lower case, without punctuation, with dashes for spaces."""
    prose = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)  # comments are no headings
    found = re.findall(r"^#+ (.*)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in found}


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="it needs systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    text = blocks(TREE / "docs/guide/unattended.md")["/etc/systemd/system/training.service"]
    unit = tmp_path / "training.service"
    for command, complains in (("/srv/training/.venv/bin/orch", True), (sys.executable, False)):
        unit.write_text(text.replace("/srv/training/.venv/bin/orch", command))
        done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
        assert bool(done.stdout + done.stderr) is complains, done.stderr


@dataclass(frozen=True)
class Commands:
    """A block of them, without those that cannot run here."""

    page: Path
    lines: tuple[str, ...]

    @property
    def needs_job(self) -> bool:
        return not re.search(r"orch run|python|orch (alerts|plugins)", self.lines[0])

    @property
    def marks(self) -> list[pytest.MarkDecorator]:
        """The marks for the features whose end-to-end test this block is."""
        features = [("orch alerts",), ("orch doctor",), ("orch jobs", "jobs")]
        return [pytest.mark.proves(*one) for one in features if any(line.startswith(one[0]) for line in self.lines)]

    def __str__(self) -> str:
        return f"{self.page.relative_to(TREE)}: {self.lines[0].partition('#')[0].strip()}"


def commands() -> list[Commands]:
    found = []
    for page in MANUAL:
        for block in re.findall(r"^```\w*\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
            lines = re.findall(r"^\$ ((?:.*\\\n)*.*)", block, re.MULTILINE)
            if here := tuple(line for line in lines if not any(words in line for words in NOT_HERE)):
                found.append(Commands(page, here))
    return found


class Reader:
    """Somebody who types what a page says."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        fast = {"OMP_NUM_THREADS": "1", "ORCH_SEED": "7"}  # see tests.support.warm
        self.env = os.environ | fast | {"ORCH_HOME": str(folder / "home")}
        for page in [*MANUAL, TREE / "docs/guide/quick-start.md"]:  # pages on frameworks have a train.py, too
            for name, text in blocks(page).items():
                if "/" not in name:
                    (folder / name).write_text(text)
        self.script = (folder / "train.py").read_text()
        assert "run.epochs(200)" in self.script and STEP in self.script

    def train(self, epochs: str) -> None:
        """Have the script of the quick start train for so long."""
        script = self.script.replace("run.epochs(200)", epochs)
        if epochs == ENDLESS:  # at full speed it would use all cores
            script = "import time\n" + script.replace(STEP, f"{STEP}; time.sleep(0.1)")
        (self.folder / "train.py").write_text(script)

    def type(self, line: str) -> str:
        words = shlex.split(re.sub(r"--workers \d+", "--workers 2", line), comments=True)  # as many as CI has cores
        env = dict(self.env)
        while "=" in words[0]:
            name, _, env[name] = words.pop(0).partition("=")
        programs = {"orch": (sys.executable, "-m", "orch_core.cli.main"), "python": (sys.executable,)}
        command = [*programs.get(Path(words[0]).name, words[:1]), *words[1:]]
        done = subprocess.run(
            command, cwd=self.folder, env=env, capture_output=True, text=True, timeout=100, check=False
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout


@pytest.mark.live
@pytest.mark.parametrize("block", [pytest.param(one, marks=one.marks) for one in commands()], ids=str)
def test_every_command_runs(block: Commands, tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    with contextlib.ExitStack() as stack:
        if block.needs_job:
            reader.train(ENDLESS)
            job = stack.enter_context(LiveJob(tmp_path, "train.py", shards=None))
            job.wait_settled(3)
            job.orch("checkpoint", "now")
            job.wait("a checkpoint", lambda status: status["checkpoint"])
        else:
            reader.train(SHORT)
        for line in block.lines:
            if "PID" in line:
                victim = members(json.loads(job.orch("status", "--json")))[-1]
                line = line.replace("PID", str(victim["pid"]))
            reader.type(line)
            if line.startswith("kill"):
                job.wait_out(victim["id"])
                job.wait_settled(3)
            if line.startswith("orch stop"):
                assert job.finish().code == 0
                reader.train(SHORT)  # no worker reads the script any more


LOOPS = [
    block
    for page in ("docs/guide/training-scripts.md", "docs/reference/training-api.md")
    for block in re.findall(r"^```python\n(.*?)^```$", (TREE / page).read_text(), re.M | re.S)
    if "loss.backward()" in block
]
BEFORE_LOOPS = """
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import orch_core as orch

run = orch.init()
inputs = torch.randn(256, 5, 1)
dataset = TensorDataset(inputs.flatten(1), (inputs.sum((1, 2)) > 0).long())
model = torch.nn.Linear(5, 2)
data = TensorDataset(inputs, inputs.cumsum(1))
rnn, head = torch.nn.GRU(1, 4, batch_first=True), torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW([*model.parameters(), *rnn.parameters(), *head.parameters()])
history = []
run.prepare(model, rnn, head, optimizer)
"""


@pytest.mark.live
@pytest.mark.parametrize("loop", LOOPS, ids=lambda loop: str(LOOPS.index(loop)))
def test_every_loop_of_the_training_api_trains(loop: str, tmp_path: Path) -> None:
    """Several shards are what an ordinary loop has to be ready for."""
    script = tmp_path / "train.py"
    script.write_text(BEFORE_LOOPS + loop.replace("epochs(10)", "epochs(2)"))
    ended = run_plain(tmp_path, script)
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    assert "docs/reference/training-api.md" not in ended.output  # as every warning about a loop ends
    assert ended.summary["steps"] == 2 * (256 // (20 if "rnn(" in loop else 64))


def test_the_map_shows_calls_that_exist() -> None:
    chains = re.findall(
        r"^[├└ ]*((?:\w+\.)?\w+) +(\w+/[\w/]+\.py) ", (TREE / "ARCHITECTURE.md").read_text(), re.MULTILINE
    )
    assert len(chains) > 20
    for name, file in chains:
        text = (TREE / "plugins/runtime/orch_runtime" / file).read_text()
        owner, _, function = name.rpartition(".")
        assert re.search(rf"def {function}\(", text), (name, file)
        assert not owner or re.search(rf"class {owner}\b", text), (name, file)


def test_the_changelog_begins_with_the_present_version() -> None:
    assert re.findall(r"^## (\S+)", (TREE / "CHANGELOG.md").read_text(), re.MULTILINE)[0] == __version__


def test_every_make_target_that_a_file_cites_exists() -> None:
    files = [*PAGES, *TREE.glob(".ci/*.py"), *(file for pattern in SOURCES for file in TREE.glob(pattern))]
    cited = {name for file in files for name in re.findall(r"(?:`|\$ )make ([a-z-]+)", file.read_text())}
    assert cited - {*re.findall(r"^([a-z-]+):", (TREE / "Makefile").read_text(), re.MULTILINE)} == set()


@pytest.mark.thorough
@pytest.mark.skipif(shutil.which("actionlint") is None, reason="`make install-all-tools` installs actionlint")
def test_the_workflows_are_valid() -> None:
    subprocess.run(["actionlint"], cwd=TREE, check=True)
