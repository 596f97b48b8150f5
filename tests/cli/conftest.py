"""Fixtures that run the command line in the test process, and provide the folder of a running job."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orch_core.cli import main
from orch_core.contracts.job import JobSpec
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
