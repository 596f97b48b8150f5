"""`orch plugins check` for consensus plugins, checkpoint stores and telemetry plugins."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.generated_plugins import GeneratedPackage
from tests.support.manual import TREE, example
from tests.support.otlp_receiver import Receiver

pytestmark = pytest.mark.slow

HANG = "__import__('threading').Event().wait()"
CRASH = "__import__('os')._exit(3)"


def python(folder: Path, *argv: str, **env: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *argv]
    return subprocess.run(command, cwd=folder, env=os.environ | env, capture_output=True, text=True, check=False)


def check(folder: Path, *argv: str, **env: str) -> subprocess.CompletedProcess[str]:
    return python(folder, "-m", "orch_core.cli.main", "plugins", "check", *argv, **env)


def failures(plugin: GeneratedPackage, *argv: str) -> dict[str, dict[str, Any]]:
    """Check a plugin that must fail, and return the violation of each failed check."""
    done = check(plugin.folder, *argv, "--json", **plugin.env)
    assert done.returncode == 1, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["passed"] is False
    return {one["check"]: one["broken"][0] for one in report["checks"] if one["broken"]}


# ---- consensus -------------------------------------------------------------------------------------------------------


@pytest.fixture
def shared(tmp_path: Path) -> GeneratedPackage:
    return GeneratedPackage(tmp_path, "consensus", "shared")


def test_raft_passes_with_its_majorities_and_membership_changes(tmp_path: Path) -> None:
    done = check(tmp_path, "consensus:raft")
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "  ok      without a majority nothing is committed" in done.stdout
    assert "  ok      only the leader changes the group" in done.stdout


def test_the_generated_backend_passes_all_but_the_tests_of_majorities(shared: GeneratedPackage) -> None:
    done = check(shared.folder, "consensus:shared", f"--consensus-opt=folder={shared.folder}/store", **shared.env)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("consensus plugin 'shared' (orch-consensus-shared 0.1.0)\n")
    assert (done.stdout.count("\n  ok  "), done.stdout.count("\n  skip  ")) == (20, 2)


def test_the_generated_backend_passes_its_tests_the_manuals_test_and_type_checking(shared: GeneratedPackage) -> None:
    (shared.folder / "tests/test_manual.py").write_text(example("plugins/consensus.md", "PluginReplicas"))
    chosen = ["-k", "test_shared or two_runs"]
    done = python(shared.folder, "-m", "pytest", "-q", "-W", "error", "tests", *chosen, **shared.env)
    assert "22 passed, 2 skipped" in done.stdout, done.stdout
    settings = ["--config-file", str(TREE / "pyproject.toml"), str(shared.package)]
    done = python(TREE, "-m", "mypy", *settings, **shared.env)
    assert done.returncode == 0, done.stdout


def test_a_backend_that_mixes_up_runs_fails_before_it_writes_more(shared: GeneratedPackage) -> None:
    shared.edit("plugin.py", "folder / spec.run_key", "folder / spec.job")
    arguments = ("consensus:shared", f"--consensus-opt=folder={shared.folder}/store")
    [(name, broken)] = failures(shared, *arguments).items()
    assert name == "two runs have separate leaders and documents"
    assert "keep a separate state for each ReplicaSpec.run_key" in broken["sentence"]
    assert (shared.folder / "store/orch-check/record").read_bytes().endswith(b"\nfirst")


def test_a_backend_that_cannot_be_created_is_refused(shared: GeneratedPackage) -> None:
    done = check(shared.folder, "consensus:shared", **shared.env)
    assert done.returncode == 2
    assert done.stderr == "orch: give --consensus-opt folder=PATH, the absolute path of a shared folder\n"


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("await asyncio.Event().wait()", "the check hangs"),
        (HANG, "the check hangs"),
        ("raise KeyError('oops')", "KeyError: 'oops'"),
    ],
    ids=["waits", "blocks", "raises"],
)
def test_a_backends_fault_is_shown_with_its_line(shared: GeneratedPackage, fault: str, said: str) -> None:
    shared.edit("replica.py", "self._task = asyncio.create_task(self._run())", fault)
    options = (f"--consensus-opt=folder={shared.folder}/store", "--timeout=2")
    [broken] = failures(shared, "consensus:shared", *options).values()
    assert broken["sentence"].startswith(said)
    assert (broken["file"], broken["source"]) == (str(shared.package / "replica.py"), fault)


def test_a_backend_that_crashes_when_it_is_imported_fails(shared: GeneratedPackage) -> None:
    (shared.package / "plugin.py").write_text(CRASH)
    assert failures(shared, "consensus:shared") == {
        "loading the plugin": {"sentence": "the process with the plugin has ended: exit code 3"}
    }


def test_without_pytest_the_command_says_how_to_install_it(
    orch: Callable[..., tuple[object, str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "pytest", None)
    code, out, err = orch("plugins", "check", "consensus:raft")
    assert (code, out) == (2, "")
    assert "need pytest: run " in err
    assert "[testing]" in err


# ---- checkpoint stores -----------------------------------------------------------------------------------------------

# The suite uses these keys too, so they would be overwritten or deleted without the prefix.
USERS_FILES = {"kept": b"mine", "a/b.bin": b"mine too", "key": b"also mine"}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A folder with the user's own files."""
    for name, content in USERS_FILES.items():
        (tmp_path / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "data" / name).write_bytes(content)
    return tmp_path / "data"


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.always
def test_the_local_store_passes_and_is_left_as_it_was(data: Path) -> None:
    before = sorted(data.rglob("*"))
    done = check(data.parent, "./data", "--json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["passed"], report["plugin"]["name"]) == (0, True, "local")
    assert len(report["checks"]) == 12
    assert (files_in(data), sorted(data.rglob("*"))) == (USERS_FILES, before)


@pytest.mark.always
@pytest.mark.parametrize(
    ("module", "old", "new", "failed"),
    [
        ("plugin.py", "Path(path)", "Path(path.partition('/orch-check')[0])", "a longer URL is a prefix of the keys"),
        ("store.py", " if key.startswith(prefix))", ") + ['kept']", "a stream that fails leaves the object as it was"),
        ("store.py", "file.seek(start)", CRASH, "an object is what was put last"),
        ("store.py", "file.seek(start)", HANG, "an object is what was put last"),
    ],
    ids=["ignores the path", "lists other keys", "crashes", "hangs"],
)
def test_a_faulty_store_fails_and_is_left_as_it_was(data: Path, module: str, old: str, new: str, failed: str) -> None:
    vault = GeneratedPackage(data.parent, "checkpoint", "vault")
    vault.edit(module, old, new)
    assert failed in failures(vault, f"vault://{data}", *(["--timeout=3"] if new == HANG else []))
    assert files_in(data) == USERS_FILES


# ---- telemetry -------------------------------------------------------------------------------------------------------


def test_otlp_passes_and_sends_the_spans_of_the_smoke_test(tmp_path: Path) -> None:
    with Receiver() as receiver:
        done = check(tmp_path, "telemetry:otlp", **receiver.environment("grpc"))
        assert done.returncode == 0, done.stdout + done.stderr
        assert {span.name for span in receiver.spans} == {"check", "step"}


def test_the_generated_exporter_passes_and_gets_its_option(tmp_path: Path) -> None:
    lines = GeneratedPackage(tmp_path, "telemetry", "lines")
    done = check(tmp_path, "telemetry:lines", f"--telemetry-opt=folder={tmp_path}/out", **lines.env)
    assert done.returncode == 0, done.stdout + done.stderr
    assert '"name": "step"' in next(tmp_path.glob("out/orch-check/*")).read_text()


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("telemetry.listen(self)", "pass", "start() must call orch_core.telemetry.listen"),
        ("in telemetry.drain()", "in []", "must call orch_core.telemetry.drain"),
        ("def meter_for(", "def meter(", "AttributeError"),
        ("self._thread.join(timeout_s)", HANG, "the check hangs"),
    ],
    ids=["does not listen", "does not drain", "has no meters for workers", "hangs"],
)
def test_a_faulty_exporter_fails(tmp_path: Path, old: str, new: str, said: str) -> None:
    lines = GeneratedPackage(tmp_path, "telemetry", "lines")
    lines.edit("exporter.py", old, new)
    [broken] = failures(lines, "telemetry:lines", *(["--timeout=2"] if new == HANG else [])).values()
    assert said in broken["sentence"]
