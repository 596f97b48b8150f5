"""Tests of the ssh launcher with a fake ssh, which runs the remote scripts locally."""

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_ssh.plugin import orch_make_launcher

TOKEN = "0123456789abcdef"
HERE = """#!/bin/sh
echo "$@" >>{folder}/typed
case "$*" in *gone*) echo "ssh: Could not resolve hostname gone"; exit 255;; esac
exec env -i PATH="$PATH" sh
"""
AGENT = """#!/bin/sh
echo "$ORCH_TOKEN $FLAVOUR $*"
echo "$HF_HOME, $CUDA_VISIBLE_DEVICES, $AWS_KEY, $SEEDS" >{folder}/variables
trap 'echo left; exit' TERM
while [ ! -e {folder}/over ]; do sleep 0.02; done
echo over
"""


class Site:
    """Fake hosts that are local folders, and a fake agent that prints its inputs and exits on request."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name, text in (("bin/ssh", HERE), ("agent", AGENT)):
            path = folder / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text.format(folder=shlex.quote(str(folder))))
            path.chmod(0o755)
        (folder / "token").write_text(f"{TOKEN}\n")
        (folder / "agents").mkdir()
        environment = {"FLAVOUR": "sweet & sour"}
        self.command = AgentCommand(
            "job",
            str(folder / "agent"),
            ("--join", "a:1"),
            str(folder),
            folder / "token",
            folder / "agents",
            environment,
        )

    def output(self, host: str) -> str:
        return (self.folder / "agents" / f"{host}.out").read_text()

    def variables(self) -> str:
        path = self.folder / "variables"
        return path.read_text() if path.exists() else ""

    def until(self, truth: Callable[[], object]) -> None:
        deadline = time.monotonic() + 20
        while not truth():
            assert time.monotonic() < deadline, [path.read_text() for path in self.folder.glob("agents/*")]
            time.sleep(0.01)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    yield Site(tmp_path)
    (tmp_path / "over").touch()
    for lock in tmp_path.glob(".orch/*/lock"):
        subprocess.run(["flock", lock, "true"], check=True, timeout=20)


def test_an_agent_runs_on_each_host_and_its_output_comes_here(site: Site) -> None:
    ssh = orch_make_launcher("h1,h2,h3", {"Port": "22"}, site.command)
    assert ssh.room(8) == 3
    ssh.start(2, 3)
    assert ssh.agents() == {"h1": AgentState.RUNNING, "h2": AgentState.RUNNING}
    site.until(lambda: "--join" in site.output("h1"))
    said = "-m orch_core.cli.main agent --name h1 --workers 3 --join a:1"
    assert site.output("h1") == f"{TOKEN} sweet & sour {said}\n"
    (site.folder / "over").touch()
    site.until(lambda: not ssh.agents())
    assert site.output("h1").endswith("over\n")
    ssh.close()
    typed = (site.folder / "typed").read_text()
    assert TOKEN not in typed
    assert "-oPort=22 h1 sh" in typed


def test_libraries_find_their_variables_and_others_arrive_if_they_are_named(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"HF_HOME": "/models", "CUDA_VISIBLE_DEVICES": "3", "AWS_KEY": "it's", "SEEDS": "5"}.items():
        monkeypatch.setenv(name, value)
    for named, arrived in (("", "/models, , , \n"), ("AWS_*,SEEDS", "/models, , it's, 5\n")):
        ssh = orch_make_launcher("h1", {"env": named}, site.command)
        ssh.start(1, 1)
        site.until(lambda arrived=arrived: arrived == site.variables())  # type: ignore[misc]
        ssh.stop("h1")
        site.until(lambda ssh=ssh: not ssh.agents())  # type: ignore[misc]
        ssh.close()
    assert "it's" not in (site.folder / "typed").read_text()
    with pytest.raises(ConfigurationError, match="SEDS is not set here"):
        orch_make_launcher("h1", {"env": "SEDS"}, site.command)


def test_an_agent_outlives_the_connection_and_is_found_again(site: Site) -> None:
    first = orch_make_launcher("h1", {}, site.command)
    first.start(1, 1)
    site.until(lambda: "--join" in site.output("h1"))
    first._hang_up("h1")
    again = orch_make_launcher("h1", {}, site.command)
    again.start(1, 1)
    again.stop("h1")
    site.until(lambda: not again.agents())
    again.close()
    assert site.output("h1").count("--join") == 1, "one agent, and each line once"
    assert site.output("h1").endswith("left\n")


def test_a_host_that_does_not_answer_says_so_and_the_others_come_first(site: Site) -> None:
    ssh = orch_make_launcher("gone,h2", {}, site.command)
    ssh.start(1, 1)
    site.until(lambda: not ssh.agents())
    assert site.output("gone") == "ssh: Could not resolve hostname gone\n"
    ssh.start(1, 1)
    assert [*ssh.agents()] == ["h2"]
    (site.folder / "over").touch()
    site.until(lambda: not ssh.agents())
    ssh.close()


def test_what_would_be_typed_is_shown(site: Site) -> None:
    shown = orch_make_launcher("h1,h2", {"User": "me"}, site.command).preview(2, 4)
    assert [line.startswith("ssh -T ") and "-oUser=me" in line for line in shown.splitlines()] == [True, True]
    assert "--workers 4" in shown
    assert TOKEN not in shown
    assert "room for 8 workers" in orch_make_launcher("h1,h2", {}, site.command).preview(3, 4).splitlines()[2]


def test_hosts_are_needed_and_ssh_too(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for target in ("", "h1,h1"):
        with pytest.raises(ConfigurationError, match="each of them once"):
            orch_make_launcher(target, {}, site.command)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ConfigurationError, match="not installed here"):
        orch_make_launcher("h1", {}, site.command)
