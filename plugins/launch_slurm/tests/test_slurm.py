"""Tests of the Slurm launcher with fake Slurm commands, which record their arguments and print prepared files."""

import os
import re
import shlex
import socket
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_slurm import job_list, launcher
from orch_launch_slurm.placement import deal
from orch_launch_slurm.plugin import orch_make_launcher

PROGRAMS = {
    "sbatch": """
env >environment
case "$*" in *partition=none*) echo "sbatch: error: invalid partition" >&2; exit 1;; esac
if [ -e refused ] && echo "$*" | grep -qf refused; then echo "sbatch: error: refused" >&2; exit 1; fi
echo x >>submitted; echo $((100 + $(wc -l <submitted)))""",
    "squeue": 'case "$*" in *--steps*) cat steps;; *--all*) [ -n "$SQUEUE_PARTITION" ] || cat queue;; esac',
    "scancel": "",
    "scontrol": 'case "$2" in config|partition) cat "$2";; hostnames) echo "$3" | tr , "\\n";; esac',
    "sinfo": """case "$*" in *%C) cat nodes;; *GresUsed*) cat gres;; *) printf '10.0.0.7|a\\n10.0.0.8|b\\n';; esac""",
}


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in ("bin", "agents"):
            (folder / name).mkdir()
        for name, text in PROGRAMS.items():
            program = folder / "bin" / name
            program.write_text(f'#!/bin/sh\ncd {folder}\necho "{name} $*" >>typed\n{text}\n')
            program.chmod(0o755)
        self.write(token="first\n", queue="", nodes="", config="", typed="", steps="", partition="", gres="")
        self.command = AgentCommand(
            "job", "python", ("--join", "a:1"), "/work", folder / "token", folder / "agents", job_folder=folder
        )

    def write(self, **files: str) -> None:
        for name, text in files.items():
            (self.folder / name).write_text(text)

    def launcher(self, options=None, **changes):
        return orch_make_launcher("", options or {}, replace(self.command, **changes))

    def launcher_of_agent(self, **changes):
        """Return a launcher as an agent creates it, with a folder of its own."""
        own = self.folder / "own"
        own.mkdir()
        (own / "token").write_text((self.folder / "token").read_text().strip())
        return self.launcher(token_file=own / "token", outputs=own, **changes)

    def job_name(self, **changes) -> str:
        return re.findall(r"--job-name=(\S+)", self.launcher(**changes).preview(1, 1))[0]

    def queue(self, *jobs: str) -> None:
        """Make squeue list jobs of the current run, each given as `number|state|node|reason`."""
        self.write(queue="".join(f"{job}|{self.job_name()}\n" for job in jobs))

    def nodes(self, **addresses: str) -> None:
        self.write(nodes="".join(f"{name}|{address}|main*|idle|0/8/0/8\n" for name, address in addresses.items()))

    def typed(self, program: str) -> list[str]:
        return [line for line in (self.folder / "typed").read_text().splitlines() if line.startswith(program)]

    def excluded(self) -> list[str]:
        return ["".join(re.findall(r"--exclude=(\S+)", line)) for line in self.typed("sbatch")]

    def environment(self) -> dict[str, str]:
        """Return the environment of the latest sbatch."""
        return dict(line.partition("=")[::2] for line in (self.folder / "environment").read_text().splitlines())


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    return Site(tmp_path)


def test_each_agent_is_a_job_with_one_node(site: Site) -> None:
    slurm = site.launcher({"partition": "gpu", "gres": "gpu:4", "exclusive": ""})
    slurm.start(2, 4)
    one, other = site.typed("sbatch")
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
    agent = "exec python -Pm orch_core.cli.main agent --name slurm-$SLURM_JOB_ID --workers 4 --join a:1"
    assert one.endswith(f"; {agent} --token-file {site.folder}/token")
    assert slurm.preview(2, 4).count("sbatch ") == 2


def test_more_workers_than_gpus_get_a_warning(site: Site) -> None:
    slurm = site.launcher({"gres": "gpu:4"})
    assert "5 processes for 4 GPUs" in slurm.gpu_warnings(5)[0]
    assert not slurm.gpu_warnings(4)
    assert not site.launcher().gpu_warnings(5)


def test_agents_are_jobs_that_wait_or_run(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SQUEUE_PARTITION", "another")
    site.queue("7|PD||None", "8|R|a|None", "9|CG|a|None", "10|F|a|None")
    slurm = site.launcher()
    assert slurm.agents() == {"slurm-7": AgentState.PENDING, "slurm-8": AgentState.RUNNING}
    slurm.agents()
    assert len(site.typed("squeue")) == 1, "the cluster is not asked again at once"
    slurm.stop("slurm-8")
    slurm.collect()
    slurm.detach()
    assert site.typed("scancel") == ["scancel --quiet 8"]
    slurm.close()
    assert site.typed("scancel")[-1] == "scancel --quiet 7 8"
    assert slurm.neighbour() == "10.0.0.7"


def test_an_agent_is_dead_only_when_its_job_has_ended(site: Site, monkeypatch) -> None:
    site.queue("7|CG|a|None", "8|NF|a|None")
    slurm = site.launcher()
    slurm.agents()
    site.queue("7|CG|a|None", "8|NF|a|None", "9|R|b|None")  # submitted by another launcher
    names = ["slurm-9", "slurm-7", "slurm-8", "slurm-6", "by-hand"]
    assert [name for name in names if slurm.is_dead(name)] == ["slurm-8", "slurm-6"]
    site.queue("7|CA|a|None")
    monkeypatch.setattr(job_list, "ASK_S", 0.0)
    assert slurm.is_dead("slurm-7")


def test_a_job_that_squeue_never_shows_counts_until_it_is_cancelled(site: Site, monkeypatch) -> None:
    slurm = site.launcher()
    slurm.start(2, 1)
    slurm.agents()
    assert slurm.agents() == dict.fromkeys(["slurm-101", "slurm-102"], AgentState.PENDING)
    assert not slurm.is_dead("slurm-101")
    slurm.close()
    assert site.typed("scancel") == ["scancel --quiet 101 102"]
    monkeypatch.setattr(launcher, "UNLISTED_S", 0.0)
    assert not slurm.agents()
    assert site.typed("scancel")[1:] == ["scancel --quiet 101", "scancel --quiet 102"]
    assert "does not list it" in (site.folder / "agents" / "slurm-101.out").read_text()


def test_a_job_that_fails_at_once_is_listed_once(site: Site) -> None:
    slurm = site.launcher()
    slurm.start(1, 1)
    site.queue("101|F|a|None")
    assert [[*slurm.agents()], [*slurm.agents()]] == [["slurm-101"], []]


def test_jobs_of_one_name_in_two_folders_leave_each_others_agents_alone(site: Site) -> None:
    site.queue("7|R|a|None")
    assert not site.launcher(job_folder=site.folder / "other").agents()


def run_script(slurm) -> str:
    """Run the script of a job here, and return its output."""
    script = shlex.split(slurm.preview(1, 1))[-1].removeprefix("--wrap=")
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False).stdout


def test_a_new_run_ignores_the_jobs_of_the_last_and_they_do_not_join_it(site: Site) -> None:
    site.queue("7|PD||None")
    first = site.launcher(python="echo")
    assert "--join" in run_script(first)
    site.write(token="second\n")
    assert not site.launcher().agents()
    assert run_script(first) == ""


def test_the_directory_is_created_for_a_script_that_is_sent(site: Site) -> None:
    (site.folder / "python").write_text("#!/bin/sh\npwd\n")
    (site.folder / "python").chmod(0o755)
    slurm = site.launcher(python=str(site.folder / "python"), directory=str(site.folder / "new"), sends_script=True)
    assert f"--chdir={site.folder}/agents " in slurm.preview(1, 1)
    assert run_script(slurm) == f"{site.folder}/new\n"


def test_an_agent_submits_exactly_what_the_submitting_host_would(site: Site, monkeypatch) -> None:
    monkeypatch.setenv("SBATCH_ACCOUNT", "lab")
    monkeypatch.setenv("HF_TOKEN", "made-up-7f3a")
    first = site.launcher(environment={"ORCH_PROXY": "p:1"}, secret_names=("HF_TOKEN",))
    first.start(1, 2)
    submitted = site.environment()
    assert (submitted["SBATCH_ACCOUNT"], submitted["ORCH_PROXY"]) == ("lab", "p:1")
    saved = site.folder / "agents" / "environment.json"
    assert saved.stat().st_mode & 0o777 == 0o600
    assert "made-up-7f3a" not in saved.read_text()
    for name in ("SLURM_JOB_ID", "SLURM_MEM_PER_CPU", "CUDA_VISIBLE_DEVICES", "OTEL_EXPORTER_OTLP_HEADERS", "SCRATCH"):
        monkeypatch.setenv(name, "1")
    second = site.launcher_of_agent(environment={"ORCH_PROXY": "p:1"}, secret_names=("HF_TOKEN",))
    second.take_over()
    second.start(1, 2)
    one, trial, other = site.typed("sbatch")
    assert (other, site.environment()) == (one, submitted)
    assert "--test-only" in trial
    first.close()
    assert not saved.exists()


def test_an_agent_that_cannot_submit_does_not_take_over(site: Site) -> None:
    second = site.launcher_of_agent()
    with pytest.raises(ConfigurationError, match="shared file system"):
        second.take_over()
    site.launcher().start(1, 1)
    site.write(refused="test-only\n")
    with pytest.raises(ConfigurationError, match="refused"):
        second.take_over()


def test_a_command_inside_an_allocation_does_not_pass_that_on(site: Site, monkeypatch) -> None:
    names = {"SLURM_JOB_ID", "SLURM_MEM_PER_CPU", "CUDA_VISIBLE_DEVICES", "TMPDIR", "SLURM_CONF", "SBATCH_QOS"}
    for name in names:
        monkeypatch.setenv(name, "1")
    site.launcher().start(1, 1)
    assert names & site.environment().keys() == {"SLURM_CONF", "SBATCH_QOS"}


@pytest.mark.parametrize(("kill_wait_s", "grace_s"), [(30, 25), (300, 55), (4, 2)])
def test_the_default_grace_period_ends_before_slurm_kills(site: Site, kill_wait_s: int, grace_s: int) -> None:
    site.write(config=f"KillOnBadExit = 0\nKillWait                = {kill_wait_s} sec\n")
    assert site.launcher().default_grace_s() == grace_s
    assert "--signal=B:TERM@60 " in site.launcher().preview(1, 1)


def test_a_longer_grace_period_moves_the_warning(site: Site) -> None:
    shown = site.launcher({"time": "1:00:00"}, grace_s=120).preview(1, 1)
    assert "--signal=B:TERM@125 " in shown
    assert shown.endswith("after 30 s (KillWait)")
    for limit in ("3", "3:05", "0:03:00", "0-0:3"):
        with pytest.raises(ConfigurationError, match="no time to train"):
            site.launcher({"time": limit}, grace_s=120)
    with pytest.raises(ConfigurationError, match="less time than --grace 120"):
        site.launcher({"signal": "B:TERM@90"}, grace_s=120)


def test_nodes_are_dealt_out_and_shared_only_if_there_are_too_few() -> None:
    assert deal(2, "abcde", {"a": 1}, ()) == [{"b", "d"}, {"c", "e"}]
    assert deal(3, "abc", {"a": 1}, {"b"}) == [{"c"}, {"b"}, {"a", "c"}]
    assert deal(4, "ab", {}, ()) == [{"a"}, {"b"}, {"a"}, {"b"}]


def test_jobs_exclude_each_others_nodes_until_they_have_waited(site: Site, monkeypatch) -> None:
    site.nodes(a="", b="", c="", d="")
    slurm = site.launcher({"exclude": "d"})
    slurm.start(3, 1)
    assert site.excluded() == ["b,c,d", "a,c,d", "a,b,d"]
    site.queue("101|PD||Resources", "102|PD||Resources", "103|F|c|None")
    slurm.agents()
    assert not site.typed("scontrol update")
    monkeypatch.setattr(launcher, "SPREAD_S", 0.0)
    monkeypatch.setattr(job_list, "ASK_S", 0.0)
    slurm.agents()
    slurm.agents()
    assert site.typed("scontrol update") == [f"scontrol update JobId={n} ExcNodeList=d" for n in (101, 102)]


def test_a_job_that_still_waits_shares_the_nodes_with_later_ones(site: Site) -> None:
    site.nodes(a="", b="", c="")
    slurm = site.launcher()
    slurm.start(1, 1)
    site.queue("101|PD||PartitionDown")
    slurm.start(2, 1)
    assert site.typed("scontrol update") == ["scontrol update JobId=101 ExcNodeList=b,c"]
    assert site.excluded()[-2:] == ["a,c", "a,b"]


def test_jobs_stay_apart_while_they_wait_for_something_else_than_a_node(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(launcher, "SPREAD_S", 0.0)
    monkeypatch.setattr(job_list, "ASK_S", 0.0)
    site.nodes(a="", b="")
    slurm = site.launcher({})
    slurm.start(2, 1)
    site.queue("101|PD||PartitionDown", "102|PD||QOSMaxJobsPerUserLimit")
    slurm.agents()
    assert not site.typed("scontrol update")


def test_a_node_that_does_not_answer_gets_no_agent_unless_none_answers(site: Site) -> None:
    site.nodes(a="127.0.0.2", b="127.0.0.1")
    site.queue("7|R|a|None", "8|R|b|None")
    with socket.create_server(("127.0.0.1", 0)) as slurmd:
        site.write(config=f"SlurmdPort = {slurmd.getsockname()[1]}\n")
        site.launcher().start(2, 1)
    site.launcher().start(2, 1)
    assert site.excluded() == ["a", "a", "b", "a"]


def test_a_job_that_fits_none_of_its_nodes_may_take_any(site: Site) -> None:
    site.nodes(a="", b="")
    site.write(refused="exclude=a\n")
    site.launcher().start(2, 1)
    assert site.excluded() == ["b", "a", ""]


@pytest.mark.parametrize(
    ("options", "room"),
    [
        ({}, 1),
        ({"gres": "gpu"}, 1),
        ({"gres": "gpu:4"}, 4),
        ({"gres": "gpu:a100:8"}, 8),
        ({"gpus-per-node": "h100:2"}, 2),
        ({"gpus": "4"}, 4),
        ({"gres": "lscratch:100,gpu:2"}, 2),
        ({"gres": "lscratch:100", "gpus": "2"}, 2),
        ({"gres": "gpumem:16"}, 1),
        ({"gres": "gpu:2080ti"}, 1),
        ({"gres": "gpu:a100:2,gpu:v100:1"}, 3),
        ({"gpus-per-task": "4"}, 4),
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
    site.queue("7|PD||Priority", "8|PD||None", "9|PD||Priority", "10|F|a|NonZeroExitCode")
    assert orch_make_launcher("", {}, site.command).why_pending().startswith("Slurm's reason is Priority, which")


def test_options_may_be_typed_as_for_sbatch(site: Site) -> None:
    assert " --time=10 " in orch_make_launcher("", {"--time": "10", "nodes": "1"}, site.command).preview(1, 1)


@pytest.mark.parametrize("name", ["nodes", "--array", "job-name", "output", "clusters"])
def test_options_with_which_orch_would_lose_its_agents_are_refused(site: Site, name: str) -> None:
    with pytest.raises(ConfigurationError, match=f"leave out --on-opt {name.lstrip('-')}: "):
        orch_make_launcher("", {name: "2"}, site.command)


PARTITIONS = """\
PartitionName=main Default=YES JobDefaults=(null)
PartitionName=h100 Default=NO JobDefaults=DefMemPerGPU=9000,DefCpuPerGPU=12
"""


@pytest.mark.parametrize(
    ("options", "defaults", "asked"),
    [
        ({}, "DefCpuPerGPU=12", ["8"]),
        ({"gres": "gpu:8"}, "(null)", ["32"]),
        ({"gres": "gpu:8"}, "DefCpuPerGPU=12", []),
        ({"gres": "gpu:8", "partition": "h100"}, "(null)", []),
        ({"gres": "gpu:8", "partition": "h100,main"}, "(null)", ["32"]),
        ({"gres": "gpu:8", "cpus-per-gpu": "12"}, "(null)", []),
        ({"gres": "gpu:8", "cpus-per-task": "9"}, "DefCpuPerGPU=12", ["9"]),
        ({"gres": "gpu:8", "exclusive": ""}, "(null)", []),
        ({"gres": "gpu:8", "exclusive": "user"}, "(null)", ["32"]),
    ],
)
def test_processors_are_left_to_the_user_or_the_site(site: Site, options, defaults: str, asked: list[str]) -> None:
    site.write(config=f"JobDefaults             = {defaults}\n", partition=PARTITIONS)
    shown = site.launcher(options).preview(1, 8)
    assert re.findall(r"--cpus-per-task=(\d+)", shown) == asked
    assert "--mem" not in shown


def test_a_job_asks_only_for_the_processors_that_go_with_its_gpus_and_for_nodes_with_free_gpus(site: Site) -> None:
    site.nodes(a="", b="", c="")
    site.write(gres="a gpu:h100:4(S:0,1) gpu:h100:3(IDX:0,2-3)\nb gpu:4 gpu:(null):2(IDX:0-1)\nc (null) gpu:0\n")
    site.launcher({"gpus": "2"}).start(1, 2)
    assert "--cpus-per-task=4 " in site.typed("sbatch")[0]
    assert site.excluded() == ["a,c"]


def test_a_node_that_is_set_aside_stays_excluded_until_it_is_taken_back(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(launcher, "SPREAD_S", 0.0)
    site.nodes(a="", b="", c="")
    site.write(refused="exclude=a,b\n")
    slurm = site.launcher()
    slurm.exclude(["a", "started-by-hand"])
    slurm.start(2, 1)
    slurm.start_group(2, 1)
    assert site.excluded() == ["a,c", "a,b", "a", "a"]
    site.queue("101|PD||Resources")
    slurm.agents()
    assert "scontrol update JobId=101 ExcNodeList=a" in site.typed("scontrol update")
    slurm.exclude([])
    slurm.agents()
    assert "scontrol update JobId=101 ExcNodeList=" in site.typed("scontrol update")


def test_a_group_is_one_job_that_outlives_a_node(site: Site) -> None:
    slurm = site.launcher({"gpus": "8", "switches": "1"})
    slurm.start_group(2, 8)
    [typed] = site.typed("sbatch")
    assert {"--nodes=2", "--ntasks-per-node=1", "--gpus-per-node=8", "--no-kill", "--switches=1"} <= {*typed.split()}
    assert slurm.agents() == dict.fromkeys(["slurm-101-0", "slurm-101-1"], AgentState.PENDING)
    slurm.stop("slurm-101-1")
    assert site.typed("scancel") == ["scancel --quiet 101"]


@pytest.mark.parametrize(("count", "refused"), [(3, "nothing"), (2, "nodes=2")])
def test_a_group_that_could_never_start_becomes_single_jobs(site: Site, count: int, refused: str) -> None:
    site.nodes(a="", b="")
    site.write(refused=f"{refused}\n")
    slurm = site.launcher()
    slurm.start_group(count, 1)
    assert [*slurm.agents()] == [f"slurm-{101 + index}" for index in range(count)]


@pytest.mark.parametrize(
    ("reason", "is_split"), [("PartitionNodeLimit", True), ("QOSMaxGRESPerJob", True), ("QOSMaxGRESPerUser", False)]
)
def test_a_group_that_exceeds_a_limit_for_one_job_becomes_single_jobs(site: Site, reason: str, is_split: bool) -> None:
    slurm = site.launcher()
    slurm.start_group(2, 1)
    site.queue(f"101|PD||{reason}")
    assert ({"slurm-102", "slurm-103"} <= slurm.agents().keys()) == is_split
    slurm.agents()
    assert site.typed("scancel") == ["scancel --quiet 101"] * is_split
    assert len(site.typed("sbatch")) == 1 + 2 * is_split


@pytest.mark.parametrize(("options", "jobs"), [({}, 2), ({"gpus": "4"}, 2), ({"gpus": "8"}, 1), ({"exclusive": ""}, 1)])
def test_agents_that_can_share_a_node_do_not_wait_for_a_drained_one(site: Site, options, jobs: int) -> None:
    site.write(nodes="a||main*|idle|0/8/0/8\nb||main*|drain|0/0/8/8\n", gres="a gpu:8 gpu:0\nb gpu:8 gpu:0\n")
    site.launcher(options).start_group(2, 1)
    assert len(site.typed("sbatch")) == jobs


def test_agents_stay_on_the_node_that_the_user_names(site: Site) -> None:
    site.nodes(a="", b="")
    site.launcher({"nodelist": "a"}).start_group(2, 1)
    assert ["--nodes=1" in typed for typed in site.typed("sbatch")] == [True, True]


def test_the_members_of_a_group_start_and_end_one_by_one(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(job_list, "ASK_S", 0.0)
    site.write(queue=f"7|R|n1,n2,n3|None|{site.job_name()}-x3\n", steps="7.batch|n1|batch\n7.1|n1|orch-0\n")
    (site.folder / "agents" / "slurm-7-1.out").touch()
    slurm = site.launcher()
    assert slurm.agents() == {"slurm-7-0": AgentState.RUNNING, "slurm-7-2": AgentState.PENDING}
    assert [slurm.is_dead(f"slurm-7-{index}") for index in range(3)] == [False, True, False]

    site.write(steps="7.1|n1|orch-0\n7.2|n3|orch-2\n", config="KillWait = 0 sec\n")
    slurm.stop("slurm-7-2")
    slurm.stop("slurm-7-2")
    slurm.agents()
    assert site.typed("scancel") == [
        "scancel --quiet --ctld --signal=URG 7.2",
        "scancel --quiet --ctld --signal=KILL 7.2",
    ]

    site.write(queue=f"7|R|n2,n3|None|{site.job_name()}-x3\n")  # n1 is lost, with the script that would end the job
    assert [*slurm.agents()] == ["slurm-7-2"]
    assert slurm.is_dead("slurm-7-0")
    site.write(steps="")
    assert not slurm.agents()
    assert site.typed("scancel")[-1] == "scancel --quiet 7"
    assert not slurm.is_dead("slurm-7-2"), "squeue may only have failed to show the steps"


def test_slurm_is_asked_less_often_while_nothing_changes(site: Site, monkeypatch) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    for module in (launcher, job_list):
        monkeypatch.setattr(module, "time", clock)
    site.queue("7|R|a|None")
    slurm = site.launcher()

    def calls_from(start: int) -> int:
        site.write(typed="")
        for clock.now in range(start, start + 30):
            slurm.agents()
        return len(site.typed("squeue"))

    assert [calls_from(0), calls_from(3600)] == [10, 1]
    slurm.stop("slurm-7")
    assert calls_from(3630) == 10
