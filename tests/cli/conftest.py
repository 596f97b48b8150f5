"""Fixtures that run the command line in the test process, and provide the folder of a running job."""

from collections.abc import Callable, Iterator
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from orch_core import plugins
from orch_core.cli import main
from orch_core.contracts.job import JobSpec
from orch_core.extras import EXTRAS, PARTS
from orch_runtime.agent import folder as folders


@pytest.fixture
def orch(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[object, str, str]]:
    """Provide `orch(*arguments)`, which runs the command line and returns its exit code, stdout and stderr."""

    def run(*arguments: str) -> tuple[object, str, str]:
        with pytest.raises(SystemExit) as caught:
            main.main(list(arguments))
        told = capsys.readouterr()
        return caught.value.code, told.out, told.err

    return run


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[folders.JobFolder]:
    """Provide the locked folder of a job named `job`, in a temporary ORCH_HOME."""
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    one = folders.claim(tmp_path, "job")
    one.describe(JobSpec(name="job"), 1)
    yield one
    one.close()


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change to a temporary directory with an empty `train.py`, and keep job folders in that directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ORCH_HOME", raising=False)
    Path("train.py").touch()


@pytest.fixture
def install_only(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Provide `install_only(*extras)`, which hides all optional plugins except those of the given extras."""

    def install(*extras: str) -> None:
        scanned, kept = entry_points(), [key for key, extra in EXTRAS.items() if extra in (*PARTS, *extras)]
        found = [entry for kind, name in kept for entry in scanned.select(group=f"orch.{kind}", name=name)]
        registry = plugins.Plugins(found)
        monkeypatch.setattr(plugins, "installed", lambda: registry)

    return install
