"""Tests of the Slurm launcher with fake Slurm commands, which record their arguments."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_slurm.plugin import orch_make_launcher

PROGRAMS = {
    "sbatch": 'case "$*" in *partition=none*) echo "sbatch: error: invalid partition" >&2; exit 1;; esac; echo 7',
    "squeue": 'case "$*" in *%r) printf "Priority\\nNone\\nPriority\\n";; *) printf "7 PD\\n8 R\\n9 CG\\n";; esac',
    "scancel": "",
    "sinfo": 'printf "10.0.0.7\\n10.0.0.8\\n"',
}


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "bin").mkdir()
        for name, text in PROGRAMS.items():
            program = folder / "bin" / name
            program.write_text(f'#!/bin/sh\necho "{name} $*" >>{folder}/typed\n{text}\n')
            program.chmod(0o755)
        self.command = AgentCommand("job", "python", ("--join", "a:1"), "/work", folder / "token", folder / "agents")

    def typed(self) -> list[str]:
        return (self.folder / "typed").read_text().splitlines()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    return Site(tmp_path)


def test_each_agent_is_a_job_with_one_node(site: Site) -> None:
    slurm = orch_make_launcher("", {"partition": "gpu", "gres": "gpu:4", "exclusive": ""}, site.command)
    slurm.start(2, 4)
    one, other = site.typed()
    assert one == other
    for word in (
        "--nodes=1",
        "--job-name=orch-job-",
        "--chdir=/work",
        "--partition=gpu",
        "--gres=gpu:4",
        "--exclusive ",
    ):
        assert word in one
    assert f"--output={site.folder}/agents/slurm-%j.out" in one
    agent = "exec python -m orch_core.cli.main agent --name slurm-$SLURM_JOB_ID --workers 4 --join a:1"
    assert one.endswith(f"--wrap={agent} --token-file {site.folder}/token")
    assert slurm.preview(2, 4).count("sbatch ") == 2


def test_agents_are_jobs_that_wait_or_run(site: Site) -> None:
    slurm = orch_make_launcher("", {}, site.command)
    assert slurm.agents() == {"slurm-7": AgentState.PENDING, "slurm-8": AgentState.RUNNING}
    slurm.agents()
    assert len(site.typed()) == 1, "the cluster is not asked again at once"
    slurm.stop("slurm-8")
    assert site.typed()[-1] == "scancel 8"
    slurm.close()
    assert {"scancel 7", "scancel 8"} <= {*site.typed()}
    assert slurm.neighbour() == "10.0.0.7"


def test_jobs_of_one_name_in_two_folders_leave_each_others_agents_alone(site: Site) -> None:
    for folder in ("one", "other"):
        orch_make_launcher("", {}, replace(site.command, outputs=site.folder / folder)).agents()
    one, other = (typed.split("--name=")[1].split()[0] for typed in site.typed())
    assert one != other


@pytest.mark.parametrize(
    ("options", "room"),
    [
        ({}, 1),
        ({"gres": "gpu"}, 1),
        ({"gres": "gpu:4"}, 4),
        ({"gres": "gpu:a100:8"}, 8),
        ({"gpus-per-node": "h100:2"}, 2),
        ({"gpus": "4"}, 4),
    ],
)
def test_a_host_has_room_for_a_worker_on_each_gpu(site: Site, options: dict[str, str], room: int) -> None:
    assert orch_make_launcher("", options, site.command).room(16) == room


def test_what_slurm_refuses_is_one_sentence(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigurationError, match="sbatch says: sbatch: error: invalid partition"):
        orch_make_launcher("", {"partition": "none"}, site.command).start(1, 1)
    with pytest.raises(ConfigurationError, match="--on-opt partition=gpu"):
        orch_make_launcher("gpu", {}, site.command)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ConfigurationError, match="use a login node"):
        orch_make_launcher("", {}, site.command)


def test_people_hear_why_jobs_wait(site: Site) -> None:
    assert orch_make_launcher("", {}, site.command).why_pending().startswith("its reason is Priority, which")


def test_options_may_be_typed_as_for_sbatch(site: Site) -> None:
    assert " --time=10 " in orch_make_launcher("", {"--time": "10", "nodes": "1"}, site.command).preview(1, 1)


@pytest.mark.parametrize("name", ["nodes", "--array", "job-name", "output"])
def test_options_with_which_orch_would_lose_its_agents_are_refused(site: Site, name: str) -> None:
    with pytest.raises(ConfigurationError, match=f"leave out --on-opt {name.lstrip('-')}: "):
        orch_make_launcher("", {name: "2"}, site.command)
