"""Tests of the ssh launcher with a fake ssh, which runs the remote scripts locally."""

import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import MACHINE, AgentCommand, AgentState
from orch_launch_ssh import launcher
from orch_launch_ssh.output import OutputCopy
from orch_launch_ssh.plugin import orch_make_launcher
from orch_launch_ssh.variables import Variables
from orch_testing.polling import wait_until
from tests.support.launcher_examples import dry_runs

TOKEN = "0123456789abcdef"
HERE = """#!/bin/sh
echo "$@" >>{folder}/typed
while [ $# -gt 2 ]; do shift; done
case $1 in silent*) exec sleep 60;; esac
if [ $1 = gone ] || [ -e {folder}/$1.down ]; then echo "ssh: Could not resolve hostname $1" >&2; exit 255; fi
echo "Warning: Permanently added $1" >&2
echo "a line from .bashrc"
exec env -i PATH="$PATH" HOME={folder} sh
"""
AGENT = """#!/bin/sh
trap 'echo left; [ -e {folder}/lingers ] || exit' TERM
echo "$ORCH_TOKEN $FLAVOUR $*"
echo "$HF_HOME, $NCCL_DEBUG, $CUDA_VISIBLE_DEVICES, $AWS_KEY, $SEEDS" >{folder}/variables
env >{folder}/environment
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
        self.launchers = []

    def launcher(self, target, options=None, **changes):
        self.launchers.append(orch_make_launcher(target, options or {}, replace(self.command, **changes)))
        return self.launchers[-1]

    def other_launcher(self, target):
        """Return a launcher with a folder of its own, as on another host."""
        outputs = self.folder / f"other-{len(self.launchers)}"
        outputs.mkdir()
        return self.launcher(target, outputs=outputs)

    def output(self, host: str) -> str:
        path = self.folder / "agents" / f"{host}.out"
        return path.read_text() if path.exists() else ""

    def remote_output(self, host: str) -> str:
        return "".join(path.read_text() for path in sorted(self.folder.glob(f".orch/job@{host}.agent/*/*.out")))

    def kill(self, host: str) -> None:
        os.killpg(int((self.folder / ".orch" / f"job@{host}.agent" / "pid").read_text()), signal.SIGKILL)

    def variables(self) -> str:
        path = self.folder / "variables"
        return path.read_text() if path.exists() else ""

    def until(self, truth: Callable[[], object]) -> None:
        wait_until(truth, lambda: [path.read_text() for path in self.folder.glob("agents/*")])


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    site = Site(tmp_path)
    yield site
    for one in site.launchers:
        one.detach()
    (tmp_path / "over").touch()
    for lock in tmp_path.glob(".orch/*/lock"):
        subprocess.run(["flock", lock, "true"], check=True, timeout=20)


def test_an_agent_runs_on_each_host_and_its_output_comes_here(site: Site) -> None:
    ssh = site.launcher("h1,h2,h3", {"Port": "22"})
    assert ssh.room(8) == 3
    ssh.collect()  # waits until all hosts have answered, so that their order decides
    ssh.start(2, 3)
    assert ssh.agents() == {"h1": AgentState.RUNNING, "h2": AgentState.RUNNING}
    site.until(lambda: "--join" in site.output("h1"))
    said = "-Pm orch_core.cli.main agent --name h1 --workers 3 --join a:1"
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
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    with pytest.raises(ConfigurationError, match="SEDS is not set here"):
        site.launcher("h1", {"env": "SEDS"})
    for named, arrived in (("", "/models, INFO, , , \n"), ("AWS_*,SEEDS", "/models, INFO, , it's, 5\n")):
        ssh = site.launcher("h1", {"env": named})
        ssh.start(1, 1)
        site.until(lambda arrived=arrived: arrived == site.variables())  # type: ignore[misc]
        ssh.stop("h1")
        site.until(lambda ssh=ssh: not ssh.agents())  # type: ignore[misc]
        ssh.close()
    assert "it's" not in (site.folder / "typed").read_text()
    reader = site.launcher("h1", {"env": "SEDS"})  # as `orch logs` in another shell
    with pytest.raises(ConfigurationError, match="SEDS is not set here"):
        reader.start(1, 1)


def test_the_variables_of_network_plugins_are_forwarded() -> None:
    forwarded = {"FI_PROVIDER": "efa", "UCX_TLS": "rc"}
    sent = Variables("", {**forwarded, "LD_LIBRARY_PATH": "/opt/efa"}).for_agent("h1")
    assert {name: value for name, value in sent.items() if not name.startswith("ORCH_")} == forwarded
    assert sent[MACHINE] == "h1"


@pytest.mark.slow
def test_the_examples_of_the_readme_are_accepted_without_a_warning(site: Site, monkeypatch) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", "/opt/hpcx")
    assert [(run.stdout.count(" --workers 8 "), run.stderr) for run in dry_runs("ssh", site.folder)] == [(4, "")] * 2


def test_an_excluded_host_gets_no_agent_until_it_is_taken_back(site: Site) -> None:
    ssh = site.launcher("h1,h2")
    ssh.exclude(["h1"])
    ssh.start(2, 1)
    assert [*ssh.agents()] == ["h2"]
    site.until(lambda: "--join" in site.output("h2"))
    ssh.exclude([])
    ssh.start(1, 1)
    assert "h1" in ssh.agents()


def test_an_agent_outlives_the_connection_and_is_found_again(site: Site) -> None:
    first = site.launcher("h1")
    first.start(1, 1)
    site.until(lambda: "--join" in site.output("h1"))
    first.detach()
    again = site.launcher("h1")
    again.start(1, 1)
    again.stop("h1")
    site.until(lambda: not again.agents())
    again.close()
    assert site.output("h1").count("--join") == 1, "one agent, and each line once"
    assert site.output("h1").endswith("left\n")


def test_a_host_that_does_not_answer_comes_last_and_its_error_is_reported(site: Site) -> None:
    ssh = site.launcher("gone,h2")
    ssh.collect()
    ssh.start(1, 1)
    assert [*ssh.agents()] == ["h2"]
    ssh.start(1, 1)
    assert [*ssh.agents()] == ["gone", "h2"]
    site.until(lambda: "gone" not in ssh.agents())
    assert site.output("gone") == "ssh: Could not resolve hostname gone\n"


@pytest.mark.clock
def test_silent_hosts_delay_a_launcher_only_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launcher, "GLANCE_S", 0.2)
    monkeypatch.setattr(launcher, "ANSWER_S", 0.4)
    silent = [f"silent{number}" for number in range(10)]
    ssh = site.launcher(",".join(silent))
    began = time.monotonic()
    ssh.start(10, 1)
    for host in silent:
        ssh.stop(host)
        ssh.collect()
        assert not ssh.is_dead(host)
    ssh.close()
    assert time.monotonic() - began < 10 * launcher.ANSWER_S


def test_launchers_see_each_others_agents_and_use_other_hosts(site: Site) -> None:
    here, there = site.launcher("h1,h2,h3"), site.other_launcher("h1,h2,h3")
    assert not here.agents()
    there.collect()
    there.start(1, 1)
    site.until(lambda: "--name h1" in site.output("h1"))
    assert [*here.agents()] == ["h1"]
    third = site.other_launcher("h1,h2,h3")
    third.collect()
    third.start(1, 1)
    assert [*third.agents()] == ["h1", "h2"]


def test_launchers_that_choose_one_host_start_one_agent(site: Site) -> None:
    both = [site.launcher("h1"), site.other_launcher("h1")]
    for ssh in both:
        ssh.collect()
    for ssh in both:
        ssh.start(1, 1)
    site.until(lambda: "--join" in site.output("h1"))
    for ssh in both:
        ssh.detach()
    assert len([*site.folder.glob(".orch/*/*/*.out")]) == 1


def test_an_agent_is_dead_only_if_its_host_confirms_that(site: Site) -> None:
    first = site.launcher("h1")
    first.collect()
    other = site.other_launcher("h1")
    other.start(1, 1)
    other.detach()
    assert not first.is_dead("h1"), "it was free when this launcher last looked"
    site.until(lambda: "--join" in site.output("h1"))
    site.kill("h1")
    site.until(lambda: first.is_dead("h1"))
    assert site.launcher("h1").is_dead("h1"), "a new launcher finds out by itself"
    (site.folder / "h1.down").touch()
    assert not site.launcher("h1").is_dead("h1")
    assert not first.is_dead("by-hand")


def test_output_is_collected_once_although_agents_restart_and_ssh_fails(site: Site) -> None:
    other = site.other_launcher("h1")
    other.start(1, 1)
    site.until(lambda: "--workers 1" in site.remote_output("h1"))
    site.launcher("h1").collect()
    site.launchers[-1].detach()
    first_line = site.output("h1")

    (site.folder / "h1.down").touch()
    failing = site.launcher("h1")
    failing.start(1, 1)
    site.until(lambda: not failing.agents())
    failing.detach()
    (site.folder / "h1.down").unlink()

    other.stop("h1")
    site.until(lambda: not other.agents())
    (site.folder / "over").touch()
    other.start(1, 2)
    site.until(lambda: not other.agents())
    for _ in range(2):
        site.launcher("h1").collect()
    second_line = first_line.replace("--workers 1", "--workers 2")
    assert site.output("h1") == f"{first_line}ssh: Could not resolve hostname h1\nleft\n{second_line}over\n"
    site.launchers[-1].close()
    assert not site.remote_output("h1")


def test_a_new_run_gets_neither_the_agent_nor_the_output_of_the_last(site: Site) -> None:
    last = site.other_launcher("h1")
    last.start(1, 1)
    site.until(lambda: "--join" in site.remote_output("h1"))
    (site.folder / "token").write_text("new")
    new = site.launcher("h1")
    new.collect()
    assert (new.agents(), new.is_dead("h1"), site.output("h1")) == ({}, False, "")
    site.kill("h1")
    new.start(1, 1)
    site.until(lambda: "--join" in site.output("h1"))
    assert site.output("h1").startswith("new sweet")
    assert TOKEN not in site.output("h1")


def test_an_agent_gets_one_sigterm_however_often_it_is_stopped(site: Site) -> None:
    (site.folder / "lingers").touch()
    ssh = site.launcher("h1")
    ssh.start(1, 1)
    site.until(lambda: "--join" in site.output("h1"))
    ssh.stop("h1")
    site.until(lambda: "left" in site.output("h1"))
    ssh.stop("h1")
    ssh.collect()
    (site.folder / "over").touch()
    site.until(lambda: not ssh.agents())
    assert site.output("h1").count("left") == 1


def test_an_agent_takes_over_if_it_can_log_in_elsewhere(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", "/models")
    site.launcher("h1").start(1, 1)
    inherited = site.folder / "environment"
    site.until(lambda: inherited.exists() and "ORCH_SSH_HOST" in inherited.read_text())
    for line in inherited.read_text().splitlines():
        if line.startswith("ORCH_SSH_"):
            monkeypatch.setenv(*line.split("=", 1))
    monkeypatch.setenv("NCCL_DEBUG", "a setting of h1")
    with pytest.raises(ConfigurationError, match="gone: ssh: Could not resolve"):
        site.other_launcher("h1,gone").take_over()
    ssh = site.other_launcher("h1,gone,h2")
    ssh.take_over()
    (site.folder / "variables").unlink()
    ssh.start(1, 1)
    site.until(site.variables)
    assert site.variables().startswith("/models, , ")


def test_a_directory_must_exist_unless_the_script_is_sent(site: Site) -> None:
    (site.folder / "over").touch()
    for host, directory, sends_script in (("h1", "new", False), ("h2", "new", True), ("h3", "token/new", True)):
        ssh = site.launcher(host, directory=str(site.folder / directory), sends_script=sends_script)
        ssh.start(1, 1)
        site.until(lambda ssh=ssh: not ssh.agents())
        ssh.detach()
    assert f"{site.folder}/new" in site.output("h1")
    assert (site.folder / "new" / ".orch" / "job@h2.agent").is_dir()
    assert site.remote_output("h3").endswith("over\n"), "in the home directory"


def test_spare_hosts_stay_free(site: Site) -> None:
    assert site.launcher("h1,h2,h3", spares=1).room(8) == 4
    with pytest.raises(ConfigurationError, match="list at least 4 hosts"):
        site.launcher("h1,h2,h3", spares=3)


def test_a_copy_has_each_byte_once_after_overlapping_and_interrupted_writes(tmp_path: Path) -> None:
    copy, path = OutputCopy(tmp_path, "h1"), tmp_path / "h1.out"
    copy.append("1.out", 0, b"one\n")
    path.write_bytes(b"one\ntw")  # its writer was killed
    copy.append("1.out", 0, b"one\ntwo")
    copy.append("2.out", 0, b"three\n")
    assert path.read_bytes() == b"one\ntwo\nthree\n"
    path.unlink()
    assert copy.offsets() == {}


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


def start_and_kill(site: Site, target: str):
    """Return a launcher whose agent on h1 has run and is dead, and has left its lock and pid files."""
    ssh = site.launcher(target)
    ssh.collect()
    ssh.start(1, 1)
    site.until(lambda: "--join" in site.output("h1"))
    site.kill("h1")
    site.until(lambda: ssh.is_dead("h1"))
    return ssh


def test_launchers_that_restart_an_agent_at_the_same_time_start_one(site: Site) -> None:
    start_and_kill(site, "h1,h2")
    others = [site.other_launcher("h1,h2,gone") for _ in range(3)]
    with ThreadPoolExecutor(len(others)) as pool:
        started = list(pool.map(lambda one: one.restart(["h1", "h2", "gone", "unlisted"], 1), others))
    assert sorted(started) == [[], [], ["h1"]], "h2 has never had an agent of this run"
    site.until(lambda: site.remote_output("h1").count("--join") == 2)


def test_no_agent_is_restarted_after_the_end_of_its_job(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ssh = start_and_kill(site, "h1")
    monkeypatch.setattr(launcher.Scripts, "delete", lambda _: "")  # as when its output could not be copied
    ssh.close()
    assert site.remote_output("h1")
    assert not site.other_launcher("h1").restart(["h1"], 1)


def test_a_restart_gives_up_on_a_frozen_host(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launcher, "RESTART_S", 0.05)
    assert not site.launcher("silent").restart(["silent"], 1)


def test_the_submitting_host_gets_the_variables_of_an_agent_but_not_the_token(site: Site, monkeypatch) -> None:
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    ssh = site.launcher("h1")
    assert ssh.restart_submitter("login", "address", ["sh", "-c", "env | tee sent"])
    sent = (site.folder / "sent").read_text()
    assert {"NCCL_DEBUG=INFO", "FLAVOUR=sweet & sour"} <= {*sent.splitlines()}
    assert TOKEN not in sent
    assert not ssh.restart_submitter("login", "address", ["true"]), "its agent was running"


def test_the_submitting_host_gets_arguments_and_variables_verbatim(site: Site, monkeypatch) -> None:
    text = 'it\'s "$HOME" {a} *;\n`b`'
    monkeypatch.setenv("HF_HOME", text)
    argv = ["sh", "-c", 'printf %s "$0" "$HF_HOME" | tee sent', text]
    assert site.launcher("h1").restart_submitter("login", "address", argv)
    assert (site.folder / "sent").read_text() == 2 * text


@pytest.mark.parametrize(
    ("submitter", "logins"),
    [("", ["gone sh", "-oHostKeyAlias=login gone sh"]), ("me@door", ["me@door sh"]), ("none", [])],
)
def test_the_login_to_the_submitting_host_can_be_named_or_forbidden(site: Site, submitter, logins) -> None:
    (typed := site.folder / "typed").touch()
    site.launcher("h1", {"Port": "2222", "submitter": submitter}).restart_submitter("login", "gone", ["true"])
    assert [line.partition("-oPort=2222 ")[2] for line in typed.read_text().splitlines()] == logins
