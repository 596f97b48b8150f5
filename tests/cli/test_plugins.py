"""`orch plugins new` and `orch plugins check`: what a plugin's author does in the first ten minutes."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from orch_core.cli.commands import plugins_template

TREE = Path(__file__).parents[2]
LONG = "a_name_that_has_40_characters_and_digits"
Run = Callable[..., tuple[object, str, str]]

BROKEN = """
import torch

from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor


class Mine(GradientSync):
    def __init__(self, ratio: float) -> None:
        self.calls = 0

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        print("to standard output")
        self.calls += 1
        return await comm.mean(bucket.grad * torch.rand(()))
"""
FEWER_ROUNDS = """
from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor


class Mine(GradientSync):
    def __init__(self, ratio: float) -> None:
        pass

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        mean = await comm.mean(bucket.grad)
        return mean if comm.shard == 3 else await comm.mean(mean)
"""


def python(*argv: str, **more: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *argv], env=os.environ | more, capture_output=True, text=True, timeout=110, check=False
    )


class GlobalStep:
    """A package as `orch plugins new` writes it, installed as the page says, but into a folder of its own."""

    def __init__(self, folder: Path, site: Path) -> None:
        self.folder = folder
        self.strategy = folder / "orch_sync_mine" / "strategy.py"
        self.env = {"PYTHONPATH": f"{site}:{folder}"}

    def orch(self, *argv: str) -> subprocess.CompletedProcess[str]:
        return python("-m", "orch_core.cli.main", *argv, **self.env)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> GlobalStep:
    home = tmp_path_factory.mktemp("author")
    done = python("-m", "orch_core.cli.main", "plugins", "new", "sync", "mine", "--dir", str(home / "mine"))
    assert done.returncode == 0, done.stderr
    [install] = re.findall(r"^  pip (install -e .*)$", done.stdout, re.MULTILINE)
    offline = ["--no-build-isolation", "--no-deps", "--target", str(home / "site"), "-q"]
    done = python("-m", "pip", *install.split(), *offline)
    assert done.returncode == 0, done.stderr
    return GlobalStep(home / "mine", home / "site")


@pytest.fixture
def broken(made: GlobalStep) -> object:
    """`broken(source)`: in place of the strategy, until the test ends."""
    good = made.strategy.read_text()
    yield made.strategy.write_text
    made.strategy.write_text(good)


def test_a_new_plugin_keeps_all_rules(made: GlobalStep) -> None:
    done = made.orch("plugins", "check", "sync:mine", "--sync-opt", "ratio=0.05")
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("sync plugin 'mine' (orch-sync-mine 0.1.0)\n")
    assert "it sends 5.0 % of what all-reduce sends" in done.stdout
    assert "broken" not in done.stdout


def test_a_new_plugins_own_tests_pass(made: GlobalStep) -> None:
    done = python("-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", str(made.folder), **made.env)
    assert done.returncode == 0, done.stdout
    assert "11 passed" in done.stdout


def test_a_new_plugin_is_in_our_own_style(tmp_path: Path, orch: Run) -> None:
    """With a short name and with the longest, because lines must fit."""
    for name in ("x", LONG):
        folder = tmp_path / name
        assert orch("plugins", "new", "sync", name, "--dir", str(folder))[0] == 0
        source = f'src = ["{folder}"]'
        for command in (["check"], ["format", "--check"]):
            config = ["--config", str(TREE / "pyproject.toml"), "--config", source, "--no-cache"]
            done = python("-m", "ruff", *command, *config, str(folder))
            assert done.returncode == 0, done.stdout


@pytest.mark.slow
def test_a_new_plugin_has_types(made: GlobalStep) -> None:
    package = str(made.folder / "orch_sync_mine")
    done = python("-m", "mypy", "--config-file", str(TREE / "pyproject.toml"), package, **made.env)
    assert done.returncode == 0, done.stdout


def test_what_is_broken_is_shown_with_its_line(made: GlobalStep, broken: Callable[[str], int]) -> None:
    broken(BROKEN)
    done = made.orch("plugins", "check", "sync:mine")
    assert done.returncode == 1
    shown = " ".join(done.stdout.split())
    assert "reduce changes self.calls: keep state with comm.stage, so that it moves with its shard" in shown
    assert f"{made.strategy}:13: self.calls += 1" in shown
    assert "reduce draws from torch's global generator: draw with generator=comm.rng(...)" in shown
    assert f"{made.strategy}:14: return await comm.mean(bucket.grad * torch.rand(()))" in shown
    assert "the other 8 checks run once this one passes" in shown
    assert "to standard output" in done.stderr


def test_other_rounds_are_shown_with_their_line_as_json(made: GlobalStep, broken: Callable[[str], int]) -> None:
    broken(FEWER_ROUNDS)
    done = made.orch("plugins", "check", "sync:mine", "--json")
    assert done.returncode == 1
    shown = json.loads(done.stdout)
    assert shown["plugin"] == {"name": "mine", "dist": "orch-sync-mine", "version": "0.1.0"}
    assert (shown["passed"], shown["sent"]) == (False, None)
    [check] = shown["checks"]
    assert check["broken"] == [
        {
            "sentence": "shard 3 returned after 1 round, but shard 0 goes on; every shard must issue the same rounds",
            "file": str(made.strategy),
            "line": 11,
            "source": "return mean if comm.shard == 3 else await comm.mean(mean)",
        }
    ]


@pytest.mark.parametrize(
    ("act", "how"), [("os.kill(os.getpid(), 9)", "killed by signal 9 (SIGKILL)"), ("os._exit(0)", "exit code 0")]
)
def test_a_strategy_that_ends_its_process_is_not_fine(
    made: GlobalStep, broken: Callable[[str], int], act: str, how: str
) -> None:
    broken(BROKEN.replace("self.calls += 1", f"import os; {act}"))
    done = made.orch("plugins", "check", "sync:mine")
    assert done.returncode == 1
    assert f"the process with the strategy has ended: {how}" in done.stdout


def test_a_strategy_that_cannot_be_made_is_one_sentence(made: GlobalStep, broken: Callable[[str], int]) -> None:
    broken("import nonsense")
    done = made.orch("plugins", "check", "sync:mine")
    assert done.returncode == 2
    assert done.stderr.startswith("orch: sync plugin 'mine' (orch-sync-mine 0.1.0) failed in orch_make_sync: ")
    assert "No module named 'nonsense'" in done.stderr


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (["allreduce"], "'allreduce' should look like sync:NAME"),
        (["consensus:raft"], "only sync plugins can be checked"),
        (["sync:allreduc"], "did you mean allreduce?"),
        (["sync:quantized", "--sync-opt", "ratio=1"], "has no options"),
        (["sync:allreduce", "--sync-opt", "ratio"], "should look like NAME=VALUE"),
    ],
)
def test_what_cannot_be_checked_is_one_sentence(orch: Run, argv: list[str], said: str) -> None:
    code, out, err = orch("plugins", "check", *argv)
    assert (code, out) == (2, "")
    assert said in err
    assert len(err.splitlines()) == 1


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("Mine", "cannot be called 'Mine'"),
        ("my-own", "cannot be called 'my-own'"),
        ("../mine", "cannot be called '../mine'"),
        (f"{LONG}s", "at most 40 characters"),
        ("tensor", "its class Tensor would hide one of orch's"),
        ("allreduce", "(orch-sync-allreduce 0.1.0) is installed already"),
    ],
)
def test_a_bad_name_is_one_sentence(
    orch: Run, name: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    code, out, err = orch("plugins", "new", "sync", name)
    assert (code, out) == (2, "")
    assert said in err
    assert len(err.splitlines()) == 1
    assert not list(tmp_path.iterdir())


def test_no_folder_is_written_over(orch: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    there = tmp_path / "orch-sync-mine"
    there.mkdir()
    (there / "kept").write_text("mine")
    code, _, err = orch("plugins", "new", "sync", "mine")
    assert code == 2
    assert err == "orch: 'orch-sync-mine' exists already: choose another folder with --dir\n"
    assert (there / "kept").read_text() == "mine"
    assert list(tmp_path.iterdir()) == [there]


def test_all_is_written_or_nothing(orch: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = dict(plugins_template.FILES) | {"README.md/below-a-file": ""}
    monkeypatch.setattr(plugins_template, "FILES", files)
    code, _, err = orch("plugins", "new", "sync", "mine", "--dir", str(tmp_path / "a" / "mine"))
    assert code == 2
    assert "cannot be written" in err
    assert not list((tmp_path / "a").iterdir())


def test_the_next_commands_are_printed(orch: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    code, out, _ = orch("plugins", "new", "sync", "my_own")
    assert code == 0
    assert [line.strip() for line in out.splitlines()[-3:]] == [
        "pip install -e ./orch-sync-my_own",
        "orch plugins check sync:my_own",
        "orch run --sync my_own train.py",
    ]
    assert "class MyOwn(GradientSync)" in (tmp_path / "orch-sync-my_own/orch_sync_my_own/strategy.py").read_text()
