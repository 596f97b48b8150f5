import json
import os
import subprocess
import sys

import pytest

from orch_core.contracts.job import JobSpec
from orch_runtime.agent import folder as folders
from orch_runtime.frontend.job_dashboard import sending_to, with_headers


def shell(*args, cwd, **env):
    return subprocess.run(
        [sys.executable, "-m", "orch_core.cli.main", *args],
        cwd=cwd,
        env={**os.environ, **env},
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "train.py"
    path.write_text("print('never runs')\n")
    return path


def test_orch_run_exits_with_2_and_names_the_path_if_orch_home_is_below_a_regular_file(
    orch, script, tmp_path, monkeypatch
):
    (tmp_path / "plain-file").write_text("")
    monkeypatch.setenv("ORCH_HOME", str(tmp_path / "plain-file" / "home"))
    code, _, err = orch("run", "--workers", "1", str(script))
    assert code == 2
    assert "plain-file" in err
    assert err.count("\n") == 1


def test_orch_run_exits_with_2_and_names_the_path_if_the_disk_is_full(orch, script, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(folders, "check_space", full)
    monkeypatch.setenv("ORCH_HOME", str(tmp_path / "home"))
    code, _, err = orch("run", "--workers", "1", "--job", "mine", str(script))
    assert code == 2
    assert str(tmp_path / "home" / "mine") in err
    assert "No space left" in err


def test_orch_run_exits_with_2_if_a_job_of_that_name_is_running(orch, script, tmp_path, monkeypatch):
    monkeypatch.setenv("ORCH_HOME", str(tmp_path / "home"))
    held = folders.claim(tmp_path / "home", "mine")
    code, _, err = orch("run", "--workers", "1", "--job", "mine", str(script))
    held.close()
    assert code == 2
    assert "'mine' is running" in err


def test_orch_run_exits_with_2_if_the_proc_file_system_shows_the_processes_of_another_container(
    orch, script, tmp_path, monkeypatch
):
    """`unshare --pid` keeps the outer /proc, whose PIDs denote other processes, and a job kills processes by PID."""
    monkeypatch.setenv("ORCH_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(os, "getpid", lambda: 2)
    code, _, err = orch("run", "--workers", "1", str(script))
    assert code == 2
    assert "shows another container's processes" in err
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize(
    ("subcommand", "words"), [("status", "is no job"), ("stop", "no job is running"), ("logs", "is no job")]
)
def test_each_subcommand_reports_when_there_is_no_job(orch, tmp_path, monkeypatch, subcommand, words):
    monkeypatch.setenv("ORCH_HOME", str(tmp_path / "nowhere"))
    code, out, err = orch(subcommand)
    assert code == 2
    assert f"{words} in" in err
    assert out == ""
    code, out, err = orch(subcommand, "--job", "x")
    assert code == 2
    assert "there is no job called 'x'" in err


def test_orch_stop_reports_that_a_job_has_already_ended(orch, tmp_path, monkeypatch):
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    ended_job(tmp_path)
    code, _, err = orch("stop", "--job", "old")
    assert code == 2
    assert "job old is not running" in err


@pytest.mark.slow
def test_the_agent_and_its_command_never_load_torch(tmp_path):
    modules = ", ".join(
        f"orch_runtime.{name}"
        for name in ("agent.agent", "cli.commands.run", "frontend.output.display", "cli.commands.status")
    )
    program = f"import sys, {modules}\nsys.exit('torch' in sys.modules or 'numpy' in sys.modules)"
    told = subprocess.run([sys.executable, "-c", program], check=False)
    assert told.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "avoided"),
    [
        (["agent.agent", "api.agent", "api.cli", "api.jobs", "cli.commands.status"], "orch_runtime.cluster"),
        (["cluster.submit.launch"], "grpc"),  # the submitting host's agent is forked later
    ],
)
def test_a_command_loads_no_package_before_it_needs_it(modules, avoided):
    names = ", ".join(f"orch_runtime.{name}" for name in modules)
    program = f"import sys, {names}\nsys.exit({avoided!r} in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def ended_job(root, summary=None):
    folder = folders.claim(root, "old")
    folder.describe(JobSpec(name="old"), 1)
    if summary is not None:
        (folder.path / "summary.json").write_text(json.dumps(summary))
    folder.close()
    return folder.path


def test_telemetry_goes_to_the_dashboard_except_for_data_types_that_have_their_own_otlp_endpoint():
    """Timeouts are in milliseconds, an empty variable counts as unset, and per-signal variables take precedence."""
    otlp = "OTEL_EXPORTER_OTLP_"
    everything = {
        f"{otlp}ENDPOINT": "http://127.0.0.1:1",
        f"{otlp}PROTOCOL": "grpc",
        f"{otlp}TIMEOUT": "10000",
        f"{otlp}METRICS_DEFAULT_HISTOGRAM_AGGREGATION": "base2_exponential_bucket_histogram",
    }
    assert sending_to("http://127.0.0.1:1", {f"{otlp}TIMEOUT": "", f"{otlp}TRACES_ENDPOINT": ""}) == everything
    told = {
        f"{otlp}PROTOCOL": "http/protobuf",
        f"{otlp}TIMEOUT": "500",
        f"{otlp}TRACES_ENDPOINT": "http://127.0.0.1:2/v1/traces",
        f"{otlp}LOGS_PROTOCOL": "http/protobuf",
    }
    assert sending_to("http://127.0.0.1:1", told) == everything | {
        f"{otlp}TIMEOUT": "500",
        f"{otlp}TRACES_PROTOCOL": "http/protobuf",
        f"{otlp}LOGS_PROTOCOL": "grpc",
    }


def test_the_dashboards_header_joins_the_users_own_and_stays_away_from_other_receivers() -> None:
    otlp = "OTEL_EXPORTER_OTLP_"
    own = {f"{otlp}HEADERS": "key=all", f"{otlp}LOGS_HEADERS": "key=logs", f"{otlp}TRACES_ENDPOINT": "http://other"}
    assert with_headers("a=b", own) == {f"{otlp}METRICS_HEADERS": "key=all,a=b", f"{otlp}LOGS_HEADERS": "key=logs,a=b"}
    assert with_headers("", own) == {}
