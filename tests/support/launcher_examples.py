"""The examples for 8 GPUs per host with InfiniBand in the launchers' READMEs."""

import re
import shlex
import subprocess
from pathlib import Path

from tests.support.launched import ORCH

PLUGINS = Path(__file__).parents[2] / "plugins"


def section(launcher: str) -> str:
    text = (PLUGINS / f"launch_{launcher}" / "README.md").read_text()
    return text.split("\n## 8 GPUs per host with InfiniBand\n")[1].partition("\n## ")[0]


def examples(launcher: str) -> list[list[str]]:
    """Return the example for `orch torchrun` and the one for `orch run`, as command lines of a dry run."""
    lines = re.findall(r"^\$ orch (.*)", section(launcher).replace("\\\n", ""), re.MULTILINE)
    assert [line.split()[0] for line in lines] == ["torchrun", "run"]
    return [[*ORCH, command, "--dry-run", *rest] for command, *rest in map(shlex.split, lines)]


def dry_runs(launcher: str, folder: Path) -> list[subprocess.CompletedProcess[str]]:
    """Run the examples in `folder`, for a launcher whose hosts do not exist, and return what they print."""
    (folder / "train.py").touch()
    commands = [[*words, "--host", "127.0.0.1", script] for *words, script in examples(launcher)]
    return [subprocess.run(words, cwd=folder, capture_output=True, text=True, check=True) for words in commands]
