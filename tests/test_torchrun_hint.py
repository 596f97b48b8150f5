"""A script that needs torchrun gets a command that a shell splits into the script's own arguments."""

import os
import shlex
from types import SimpleNamespace

import pytest

from orch_core import extras, plugins
from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.errors import ConfigurationError, LoopError, NeedsTorchrun
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import ClusterSpec, JobSpec
from orch_runtime import torchrun_hint
from orch_runtime.worker.failures import refusals, script_errors
from orch_runtime.worker.process.settings import WorkerSettings


@pytest.fixture(autouse=True)
def available(monkeypatch):
    found = [SimpleNamespace(kind="command", name="torchrun")]
    monkeypatch.setattr(plugins, "installed", lambda: SimpleNamespace(available=lambda: found))
    monkeypatch.setattr(refusals, "_script", refusals._Script())
    return found


def job(**given):
    return JobSpec(JobName("test"), **{"workers": 4, "script": "train.py", **given})


def message_for(line):
    with pytest.raises(Exception) as raised:
        line()
    return script_errors.report(raised.value, script_errors.ScriptPosition(), WorkerSettings(job()), 0.0).message


def throw(error):
    raise error


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"args": ("a b", "$HOME", "it's", "")}, ["--nproc-per-node", "4", "train.py", "a b", "$HOME", "it's", ""]),
        ({"script": "pack.train", "module": True}, ["--nproc-per-node", "4", "-m", "pack.train"]),
        ({"script": "-odd.py"}, ["--nproc-per-node", "4", "./-odd.py"]),
        (
            {"cluster": ClusterSpec("slurm", options={"partition": "gpu"}, per_host=2)},
            ["--nnodes", "2", "--nproc-per-node", "2", "--on", "slurm", "--on-opt", "partition=gpu", "train.py"],
        ),
    ],
)
def test_the_suggested_torchrun_command_has_the_jobs_script_arguments_and_hosts(given, words):
    assert shlex.split(torchrun_hint.for_job(job(**given))) == ["orch", "torchrun", *words]


def test_the_suggested_torchrun_command_has_the_process_count_that_the_framework_requires():
    refusals.declare_processes(3)
    assert message_for(lambda: throw(NeedsTorchrun("no"))).endswith("--nproc-per-node 3 train.py")
    assert "--nnodes 1 --nproc-per-node 3 " in torchrun_hint.for_job(job(cluster=ClusterSpec("slurm", per_host=8)), 3)


def test_the_error_for_a_script_that_calls_orch_init_mentions_torchrun_only_if_the_script_needs_it():
    refusals.note_init()
    assert message_for(lambda: throw(LoopError("no"))) == "no"
    assert message_for(lambda: throw(NeedsTorchrun("no"))) == f"no. {refusals.NO_COMMAND}"


def test_orch_torchrun_is_also_suggested_when_the_leader_reports_diverged_workers():
    assert torchrun_hint.after_failure(job(), Failure("w0.1", "drift", "")).endswith("--nproc-per-node 1 train.py")
    assert not torchrun_hint.after_failure(job(), Failure("w0.1", "drift", "", exception="StatesDiffer"))


def test_the_suggested_command_first_installs_the_torchrun_plugin_if_it_is_missing(available):
    available.clear()
    assert torchrun_hint.for_arguments(["x.py"]) == f"{extras.install_command('torchrun')} && orch torchrun x.py"


@pytest.mark.parametrize(
    ("line", "processes"),
    [
        (lambda: os.environ["MASTER_ADDR"], 4),
        (lambda: int(os.environ.get("LOCAL_WORLD_SIZE")), 4),
        (lambda: throw(ValueError("Default process group has not been initialized")), 4),
        (lambda: throw(NeedsTorchrun("no FSDP", is_distributed=True)), 4),
        (lambda: throw(NeedsTorchrun("no itertools.cycle()")), 1),
        (lambda: throw(NeedsTorchrun("no Fabric", 2)), 2),
        (lambda: throw(LoopError("a batch was skipped")), 1),
        (lambda: throw(refusals.StatesDiffer("the initial states differ")), 1),
    ],
)
def test_the_error_for_a_script_that_needs_torchrun_ends_with_the_orch_torchrun_command(line, processes):
    assert message_for(line).endswith(f"unchanged: orch torchrun --nproc-per-node {processes} train.py")


@pytest.mark.parametrize(
    "line", [lambda: {}["loss"], lambda: int(os.environ.get("NO_SUCH_QZ")), lambda: throw(ConfigurationError("no"))]
)
def test_errors_that_torchrun_would_not_solve_do_not_suggest_torchrun(line):
    assert "torchrun" not in message_for(line)
