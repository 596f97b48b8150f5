"""Tests that `orch torchrun` reads torchrun's command lines, and refuses by name what it cannot honor."""

import shlex

import click
import pytest
from torch.distributed.run import get_args_parser

from orch_core.contracts.errors import ConfigurationError
from orch_torchrun.cli import command as module
from orch_torchrun.cli import rendezvous
from orch_torchrun.settings import settings_of


@pytest.fixture
def parse(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ORCH_TOKEN", "secret")
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    (tmp_path / "train.py").touch()
    monkeypatch.setattr(module, "execute_run", lambda options: (options, None))
    monkeypatch.setattr(rendezvous, "execute", lambda options, at, *_, founds, **__: (options, (at, founds)))
    return lambda line: module.command.main(shlex.split(line), standalone_mode=False)


def test_every_flag_of_the_installed_torchrun_is_known_in_every_spelling():
    ours = {name for param in module.command.params for name in param.opts}
    theirs = {name for action in get_args_parser()._actions for name in action.option_strings} - {"-h", "--help"}
    assert {name.replace("_", "-") for name in theirs} <= ours


@pytest.mark.parametrize("flag", ["--nproc-per-node 3", "--nproc_per_node=3", "--nproc 3"])
def test_spellings_and_abbreviations_work_and_the_scripts_arguments_stay_as_they_are(parse, flag):
    spec = parse(f"{flag} -r 0:1,2:3 train.py --nnodes 2 --my_flag -- -h")[0].asked
    assert (spec.workers, spec.args) == (3, ("--nnodes", "2", "--my_flag", "--", "-h"))
    assert (settings_of(spec).redirects, settings_of(spec).restart_limit) == ((1, 0, 3), None)


def test_m_is_a_switch_and_pet_variables_are_defaults(parse, monkeypatch):
    monkeypatch.setenv("PET_NPROC_PER_NODE", "2")
    spec = parse("-m --max_restarts 7 train x")[0].asked
    assert (spec.module, spec.script, spec.workers, settings_of(spec).restart_limit) == (True, "train", 2, 7)


@pytest.mark.parametrize(
    ("flags", "endpoint", "founds"),
    [
        ("--master_addr h --node_rank 1", "h:29500", False),
        ("--master-addr [::1] --master-port 7", "[::1]:7", True),
        ("--rdzv-backend c10d --rdzv-endpoint h --node-rank 1", "h:29400", None),
        ("--rdzv-backend c10d --rdzv-endpoint h:9 --rdzv-conf is_host=0,read_timeout=5", "h:9", False),
    ],
)
def test_several_hosts_meet_where_torchruns_would(parse, flags, endpoint, founds):
    _, meeting = parse(f"--nnodes 2 {flags} train.py")
    assert meeting == (endpoint, founds)


def test_the_flags_that_torch_2_14_adds_are_known(parse):
    assert parse("--log_line_prefix_template '${hostname}:${rank}: ' train.py x")[0].asked.args == ("x",)
    with pytest.raises(click.UsageError, match="--print-completion is not supported"):
        parse("--print-completion bash")


@pytest.mark.parametrize(
    ("conf", "limit_s"),
    [("", 15), ("keep_alive_interval=20", 60), ("keep_alive_interval=1,keep_alive_max_attempt=2", 2)],
)
def test_the_limit_of_a_silence_is_that_of_torchruns_heartbeats(parse, conf, limit_s):
    assert settings_of(parse(f"--nnodes 2 --rdzv-conf={conf} train.py")[0].asked).keep_alive_s == limit_s


@pytest.mark.parametrize(("conf", "limit_s"), [("", None), ("join_timeout=90", 90)])
def test_with_on_a_job_waits_for_its_hosts_as_long_as_the_user_allows(parse, conf, limit_s):
    spec = parse(f"--nnodes 2 --on ssh:a,b --rdzv-conf={conf} train.py")[0].asked
    assert settings_of(spec).join_timeout_s == limit_s


def test_the_job_gets_the_health_check(parse):
    assert parse("--health-check 'dcgmi diag -r 1' train.py")[0].asked.health_check == "dcgmi diag -r 1"


def test_with_on_each_host_gets_its_processes(parse):
    options, _ = parse("--nnodes 2:3 --nproc-per-node 4 --on ssh:a,b,c train.py")
    assert (options.asked.workers, options.asked.min_workers, options.on.per_host) == (12, 8, 4)


@pytest.mark.parametrize(
    "flags",
    [
        *("--numa-binding node", "--logs-specs x", "--event-log-handler console", "--duplicate-stdout-filters a"),
        *("--rdzv-backend etcd --nnodes 2", "--rdzv-conf protocol=https", "--nnodes 3:2", "--nproc-per-node 0"),
        *("--tee 4", "--node-rank 2 --nnodes 2", "--standalone --nnodes 2", "--signals-to-handle SIGKILL"),
        *("--master-addr h --on ssh:a", "--nproc-per-node gpu --on ssh:a", "--no-python", "--local-ranks-filter a"),
        *("--rdzv-conf keep_alive_max_attempt=1.5", "--rdzv-conf keep_alive_interval=soon"),
    ],
)
def test_what_cannot_be_honored_is_refused_by_name(parse, flags):
    with pytest.raises(click.UsageError, match=flags.split()[0]):
        parse(f"{flags} train.py")


def test_without_a_token_the_message_says_how_to_make_one(parse, monkeypatch):
    monkeypatch.delenv("ORCH_TOKEN")
    with pytest.raises(ConfigurationError, match=r"token_hex.*--token-file.*ORCH_TOKEN"):
        parse("--nnodes 2 train.py")
