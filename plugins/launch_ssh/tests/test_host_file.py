"""Tests of `--on ssh:@FILE`."""

from pathlib import Path

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_launch_ssh import host_file
from orch_runtime.cluster.submit import launch
from tests.support.run_options import parse_run


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    Path("ssh").touch(0o755)  # a plan only looks for it
    Path("train.py").touch()


def plan(text, *words):
    Path("hosts").write_text(text)
    options = parse_run(["--on", "ssh:@hosts", "--host", "127.0.0.1", "--coordinators", "1", *words, "train.py"])
    cluster = launch._plan(options, options.on, Path("job"))[0].cluster
    return cluster.target, cluster.per_host


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(
    "text",
    [
        "h1 slots=2\nme@h-2 slots=1\n",
        "# Zürich\r\n\r\n h1\tslots = 2 max_slots=4 # new\r\nme@h-2 max-slots=1",
        "h1:2\nme@h-2:1\n",
        "h1\nme@h-2\nh1\n",
    ],
)
def test_all_forms_give_the_same_hosts(text, encoding):
    Path("hosts").write_text(text, encoding)
    assert [*host_file.read("hosts").items()] == [("h1", 2), ("me@h-2", 1)]


@pytest.mark.parametrize("line", ["h2 slots=0", "h2 slot=2", "h2 8", "h2,h3", "-v", "h1 slots=2", "h1", "h2:x"])
def test_a_wrong_line_is_named(line):
    with pytest.raises(ConfigurationError, match="hosts, line 3: "):
        plan(f"h1 slots=2\n\n{line}\n", "--workers=1")


def test_the_job_records_the_hosts_and_fits_the_smallest():
    assert plan("h1\nfd00::2\n", "--workers=6") == ("h1,fd00::2", 3)
    unequal = "h1 slots=8\nh2 slots=4\n"
    assert plan(unequal, "--workers=2") == ("h1,h2", 4)
    assert plan(unequal, "--workers=2", "--procs-per-worker=2") == ("h1,h2", 2)
    assert plan(unequal, "--workers=12", "--per-host=6") == ("h1,h2", 6)
    with pytest.raises(ConfigurationError, match="room for 8 of 12 workers"):
        plan(unequal, "--workers=12")


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_a_file_in_another_encoding_is_refused(encoding):
    Path("hosts").write_text("h1 # Zürich\n", encoding)
    with pytest.raises(ConfigurationError, match="save it as UTF-8"):
        host_file.read("hosts")


def test_a_missing_or_empty_file_is_refused():
    with pytest.raises(ConfigurationError, match="cannot be read"):
        host_file.read("hosts")
    with pytest.raises(ConfigurationError, match="lists no hosts"):
        plan("# h1\n", "--workers=1")
