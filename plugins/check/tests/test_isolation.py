"""A run can read the user's files, and changes nothing of theirs. These scripts do not import torch."""

import contextlib
import re
import socket
import textwrap
import time

import pytest

from orch_check import isolation, sandboxed_run
from orch_check.sandbox import NONE, OVERLAY, READ_ONLY
from orch_core.contracts.errors import ConfigurationError

pytestmark = pytest.mark.slow


@pytest.fixture
def project(tmp_path, monkeypatch):
    folder = tmp_path / "user" / "my project, 1"
    (folder / "out").mkdir(parents=True)
    (folder / "out" / "model").write_text("precious")
    (folder / "large").write_text("x" * (2 << 20))
    (folder.parent / "data").write_text("input")
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def run(project, tmp_path):
    def run(source, mode=OVERLAY, *, network=False, timeout_s=60.0):
        try:
            isolation.choose_isolation(mode, tmp_path / "scratch", network=network)
        except ConfigurationError as error:
            pytest.skip(str(error))
        setup = sandboxed_run.Setup(("-c", textwrap.dedent(source)), (), 0, isolation.Sandbox(mode, network), timeout_s)
        return sandboxed_run.run(setup, tmp_path / "scratch" / "run", lambda step: None, workers=False, steps=1)

    return run


def contents(folder):
    return {path: path.read_text() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.parametrize("mode", [OVERLAY, READ_ONLY, NONE])
def test_relative_paths_can_be_read_and_written_without_a_trace(run, project, tmp_path, mode):
    before = contents(project.parent)
    source = """
        import os, shutil
        print(open("../data").read(), open("out/model").read(), len(open("large").read()))
        os.system("echo new > out/model && echo new > created")
        print(open("out/model").read())
        shutil.rmtree("out")
    """
    outcome = run(source, mode)
    assert (outcome.failure, outcome.output.split()) == ("", ["input", "precious", "2097152", "new"])
    assert contents(project.parent) == before
    assert not list((tmp_path / "scratch").iterdir())


@pytest.mark.parametrize(("mode", "written"), [(OVERLAY, "new"), (READ_ONLY, "precious")])
def test_absolute_paths_are_protected_from_any_code(run, project, mode, written):
    before = contents(project.parent)
    source = f"""
        import os
        os.environ["P"] = {str(project)!r}
        os.system('(echo new > "$P/out/model"; echo new > "$P/created"; rm "$P/../data"; : > large) 2> /dev/null')
        print(open(os.environ["P"] + "/out/model").read())
    """
    assert run(source, mode).output.split() == [written]
    assert contents(project.parent) == before


@pytest.mark.parametrize("network", [False, True])
def test_servers_can_be_reached_only_if_the_network_is_allowed(run, network):
    with socket.create_server(("127.0.0.1", 0)) as server:
        outcome = run(f"import socket; socket.create_connection({server.getsockname()})", network=network)
    assert ("ConnectionRefusedError" in outcome.output, bool(outcome.failure)) == (not network, not network)


@pytest.mark.parametrize("network", [False, True])
def test_without_overlays_the_ports_of_servers_can_be_reached_only_if_the_network_is_allowed(run, network):
    source = "import socket; socket.create_connection(('127.0.0.1', {}))"
    with socket.create_server(("127.0.0.1", 0)) as of_job:
        assert run(source.format(of_job.getsockname()[1]), READ_ONLY, network=network).failure == ""
    with server_on_a_low_port() as server:
        outcome = run(source.format(server.getsockname()[1]), READ_ONLY, network=network)
    assert ("PermissionError" in outcome.error) == (not isolation.Sandbox(READ_ONLY, network).has_network)


def server_on_a_low_port():
    for port in range(9100, 9200):
        with contextlib.suppress(OSError):
            return socket.create_server(("127.0.0.1", port))
    raise AssertionError("no port is free")


def test_the_users_jobs_and_trackers_are_out_of_reach(run, project, monkeypatch):
    for name in ("ORCH_HOME", "ORCH_CHECKPOINT", "ORCH_SUMMARY", "OTEL_EXPORTER_OTLP_ENDPOINT", "MLFLOW_TRACKING_URI"):
        monkeypatch.setenv(name, "the-users")
    (project / "wandb.py").write_text("def init(mode=None): print(mode)")
    source = "import os, wandb; wandb.init(mode='online'); print('the-users' in os.environ.values())"
    assert run(source, NONE).output.split() == ["disabled", "False"]


def test_nothing_is_pushed_to_the_hub(run, monkeypatch):
    pytest.importorskip("huggingface_hub")
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:1")
    source = """
        import huggingface_hub as hub
        print(hub.create_repo("me/model", exist_ok=True).repo_id)
        hub.upload_folder(repo_id="me/model", folder_path="out", run_as_future=True).result()
        hub.HfApi().upload_file(repo_id="me/model", path_or_fileobj="out/model", path_in_repo="model")
    """
    outcome = run(source)
    assert (outcome.failure, outcome.output) == ("", "me/model")


def test_the_users_sitecustomize_still_runs(run, project, monkeypatch):
    (project / "sitecustomize.py").write_text("print('customized')")
    monkeypatch.setenv("PYTHONPATH", str(project))
    assert run("", NONE).output.split() == ["customized"] * 2  # in the sandbox's own process, and in the script's


@pytest.mark.parametrize(
    "write",
    [
        "open(path, 'w')",
        "os.makedirs(path + '/below')",
        "subprocess.run(f'echo > \"{path}\"', shell=True, check=True)",
        "subprocess.run(['touch', path], check=True)",
    ],
    ids=["open", "makedirs", "shell", "program"],
)
def test_a_write_that_the_sandbox_refuses_is_named(run, project, write):
    path = project.parent / "new"
    with pytest.raises(sandboxed_run.SandboxError, match=re.escape(f"cannot redirect a write to {path},")):
        run(f"import os, subprocess; path = {str(path)!r}; {write}", READ_ONLY)


def test_a_refused_download_gets_the_advice_to_fill_the_cache(run, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    with pytest.raises(sandboxed_run.SandboxError, match="fill the cache"):
        run("import os; os.makedirs(os.environ['HF_HOME'] + '/hub/models--new')", READ_ONLY)


@pytest.mark.parametrize("earlier", ["print(error)", "traceback.print_exc()"])
def test_a_refused_write_that_the_script_has_survived_does_not_excuse_a_later_error(run, project, earlier):
    source = f"""
        import traceback
        try:
            open({str(project / "new")!r}, "w")
        except OSError as error:
            {earlier}
        raise MemoryError
    """
    assert run(source, READ_ONLY).error.splitlines()[0] == "MemoryError"


def test_a_permission_that_the_script_lacks_anyway_is_not_blamed_on_the_sandbox(run):
    assert "PermissionError" in run("import subprocess; subprocess.run('out/model')", READ_ONLY).error


def test_a_script_that_hangs_is_ended(run):
    assert "no optimizer step for 0.5 s" in run("import time; time.sleep(600)", NONE, timeout_s=0.5).failure


def test_what_the_script_leaves_running_is_ended(run):
    import psutil

    pid = int(run("import subprocess; print(subprocess.Popen(['sleep', '600'], start_new_session=True).pid)").output)
    deadline = time.monotonic() + 60  # SIGKILL takes effect when the process next gets a core
    with contextlib.suppress(psutil.NoSuchProcess):
        while psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
            assert time.monotonic() < deadline
            time.sleep(0.01)
